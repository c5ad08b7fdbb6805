//! The Raft leader's part of the web page: it creates login links, and handles each path.

use std::sync::Arc;

use hyper::StatusCode;
use pgleap_common::tls::Role;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::web_server::Web;
use pgleap_proto::fleet::{
    EndSessionsReply, EndSessionsRequest, LinkReply, LinkRequest, OperationStatus, PageReply, PageRequest,
};
use tonic::{Code, Request, Response, Status};

use super::actions::{Action, Order, situation};
use super::login::{self, Visitor, digest, new_secret};
use super::pages;
use crate::api::{Api, Extent};
use crate::raft::Raft;
use crate::raft::audit::{Auditor, CHANGE, READ};
use pgleap_core::fleet::{self, ClusterSpec, FleetSpec};
use pgleap_core::state::audit::Note;
use pgleap_core::state::sessions::Change;
use pgleap_core::state::{Command, Rejection, State};

/// The service behind the web page.
#[derive(Debug)]
pub(crate) struct Site {
    pub api: Arc<Api>,
    pub raft: Raft,
    pub audit: Auditor,
    /// Where browsers reach this coordinator. None: they do not.
    pub url: Option<String>,
}

#[tonic::async_trait]
impl Web for Site {
    async fn link(&self, request: Request<LinkRequest>) -> Result<Response<LinkReply>, Status> {
        let peer = self
            .audit
            .require(&request, READ, "log in to the web page", Note::new("web", "", "link", ""))
            .await?;
        let (url, link) = (self.url()?, new_secret());
        let session = login::session(&peer, &request, self.raft.now())?;
        let ends = format!("{:.0}", session.ends);
        self.change(&peer.to_string(), Change::Link(digest(&link), session)).await?;
        Ok(Response::new(LinkReply { url: format!("{url}/login?link={link}"), ends }))
    }

    async fn end_sessions(
        &self,
        request: Request<EndSessionsRequest>,
    ) -> Result<Response<EndSessionsReply>, Status> {
        let peer = self
            .audit
            .require(&request, CHANGE, "revoke sessions", Note::new("web", "", "sessions", ""))
            .await?;
        // A group that never had a session may have members that are too old for the entry.
        if self.raft.read().await?.state.sessions != Default::default() {
            self.change(&peer.to_string(), Change::EndAll).await?;
        }
        Ok(Response::new(EndSessionsReply {}))
    }

    async fn page(&self, request: Request<PageRequest>) -> Result<Response<PageReply>, Status> {
        let note = Note::new("web", "", "page", "");
        self.audit.require(&request, &[Role::Coordinator], "forward a browser's request", note).await?;
        Ok(Response::new(match self.answer(request.into_inner()).await {
            Ok(reply) => reply,
            // The caller looks for the next leader.
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            Err(status) => pages::refusal(http_status(&status), status.message()),
        }))
    }
}

impl Site {
    fn url(&self) -> Result<&str, Status> {
        self.url.as_deref().ok_or_else(|| {
            Diagnostic::unspecified("the leader of the coordinators does not serve the web page")
                .with_hint(
                    "Set PGLEAP_WEB=ADDRESS:7443 in coordinator.conf of each coordinator, and restart it.",
                )
                .into_status(Code::FailedPrecondition)
        })
    }

    async fn change(&self, by: &str, change: Change) -> Result<(), Status> {
        self.raft.propose(by, None, Command::Web { change }).await?;
        Ok(())
    }

    async fn answer(&self, request: PageRequest) -> Result<PageReply, Status> {
        let PageRequest { post, path, form, session: cookie } = request;
        let form = Form(form_urlencoded::parse(&form).into_owned().collect());
        let state = self.raft.read().await?.state;
        if path == "/login" {
            return self.log_in(&state, form.one("link"), post).await;
        }
        let session = state.sessions.of_cookie(&digest(&cookie), self.raft.now());
        let session = session.ok_or_else(|| {
            refuse(Code::Unauthenticated, "You are not logged in. Run `pgleap web` to get a link.")
        })?;
        let visitor = Visitor::of(session, &cookie);
        if post && !visitor.has_sent(form.one("token")) {
            return Err(refuse(
                Code::PermissionDenied,
                "This form does not belong to your session. Nothing was changed. Reload the page.",
            ));
        }
        let unknown = || refuse(Code::NotFound, "This page does not exist.");
        match (post, path.split('/').skip(1).collect::<Vec<_>>().as_slice()) {
            (false, [""]) => {
                let (mut status, spec) = (self.api.status_of("", Extent::Known).await?, spec(&state));
                let waiting = spec.clusters.iter().filter(|cluster| state.find(&cluster.name).is_none());
                status.operations.extend(waiting.map(not_started));
                Ok(pages::fleet(&visitor, &spec.name, status))
            }
            (false, ["clusters", name]) => {
                let status = self.status(&state, name, Extent::Whole).await?;
                Ok(pages::operation(
                    &visitor,
                    &status,
                    state.operations.get(&status.operation).map(|known| &known.events),
                ))
            }
            (_, ["clusters", name, verb]) => {
                let action = Action::named(verb).ok_or_else(unknown)?;
                let mut status = self.status(&state, name, Extent::Known).await?;
                if let Some(declared) = spec(&state).cluster(name).filter(|_| action == Action::Start) {
                    // The next operation may have other majors than the last one.
                    status = not_started(declared);
                }
                match post {
                    true if state.requests.get(form.one("request")).is_some() => {
                        Ok(pages::go_to(&pages::path(&status)))
                    }
                    true => self.act(&visitor, action, &status, &form).await,
                    false => Ok(pages::question(&visitor, action, &status, &[], &Ok(None))),
                }
            }
            (true, ["logout"]) => {
                self.change(&visitor.peer.to_string(), Change::LogOut(digest(&cookie))).await?;
                Ok(PageReply { session: Some(String::new()), ..pages::go_to("/") })
            }
            _ => Err(unknown()),
        }
    }

    /// Only the button consumes a link, because chat programs fetch links for previews.
    async fn log_in(&self, state: &State, link: &str, pressed: bool) -> Result<PageReply, Status> {
        let session = state.sessions.of_link(&digest(link), self.raft.now());
        let session =
            session.ok_or_else(|| Rejection::LinkVoid.diagnostic().into_status(Code::Unauthenticated))?;
        let person = login::person(session);
        if !pressed {
            return Ok(pages::login(&person, link));
        }
        let cookie = new_secret();
        self.change(&person.to_string(), Change::LogIn(digest(link), digest(&cookie))).await?;
        Ok(PageReply { session: Some(cookie), ..pages::go_to("/") })
    }

    async fn status(&self, state: &State, name: &str, extent: Extent) -> Result<OperationStatus, Status> {
        match (state.find(name), spec(state).cluster(name)) {
            (Some(known), _) => {
                Ok(self.api.status_of(&known.id, extent).await?.operations.pop().unwrap_or_default())
            }
            (None, Some(declared)) => Ok(not_started(declared)),
            (None, None) => Err(refuse(Code::NotFound, "The fleet has no such cluster.")),
        }
    }

    async fn act(
        &self,
        visitor: &Visitor,
        action: Action,
        status: &OperationStatus,
        form: &Form,
    ) -> Result<PageReply, Status> {
        let accept: Vec<String> = form.all("accept").map(str::to_owned).collect();
        let order = Order {
            request_id: form.one("request").to_owned(),
            accept: accept.clone(),
            dry_run: !form.one("dry-run").is_empty(),
        };
        let outcome = if form.one("situation") == situation(status) {
            action.perform(&self.api, visitor, status, order).await
        } else {
            Err(refuse(
                Code::Aborted,
                "A switchover has happened, or another operation has started, since this page was loaded. Nothing \
                 was changed. Review the action, and confirm it again.",
            ))
        };
        let confirmation = || pages::question(visitor, action, status, &accept, &outcome);
        match &outcome {
            Ok(None) => Ok(pages::go_to(&pages::path(status))),
            Ok(Some(_)) => Ok(confirmation()),
            Err(refusal) if refusal.metadata().contains_key(crate::raft::LEADER_KEY) => Err(refusal.clone()),
            Err(refusal) => Ok(PageReply { status: http_status(refusal).as_u16().into(), ..confirmation() }),
        }
    }
}

/// The fields of a form or a query.
struct Form(Vec<(String, String)>);

impl Form {
    fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    fn one(&self, name: &'static str) -> &str {
        self.all(name).next().unwrap_or_default()
    }
}

/// An error that only the page shows, and that is therefore written as sentences.
fn refuse(code: Code, text: &str) -> Status {
    Diagnostic::unspecified(text).into_status(code)
}

/// The active fleet file; an empty one if there is none.
fn spec(state: &State) -> Arc<FleetSpec> {
    state.fleet.as_ref().and_then(|file| fleet::parse_cached(&file.toml).ok()).unwrap_or_default()
}

fn not_started(cluster: &ClusterSpec) -> OperationStatus {
    OperationStatus {
        cluster: cluster.name.clone(),
        old_major: cluster.old.version,
        new_major: cluster.new.version,
        state: pages::NOT_STARTED.into(),
        next: format!("pgleap start {}", cluster.name),
        ..OperationStatus::default()
    }
}

fn http_status(status: &Status) -> StatusCode {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    }
}
