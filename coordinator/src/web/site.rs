//! The Raft leader's part of the web page: it creates login links, and handles each path.

use std::sync::Arc;

use hyper::StatusCode;
use pgleap_common::tls::Role;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::web_server::Web;
use pgleap_proto::fleet::{
    EndSessionsReply, EndSessionsRequest, LinkReply, LinkRequest, OperationStatus, PageReply, PageRequest,
    ReportReply, ReportRequest, SamplesReply, SamplesRequest,
};
use pgleap_proto::{Diagnostic, Next};
use tonic::{Code, Request, Response, Status};

use super::actions::{Action, is_rehearsing, situation};
use super::login::{self, Visitor, digest, new_secret};
use super::pages::{self, Cluster};
use super::perform::{Form, perform};
use super::report::Report;
use crate::api::{Api, Extent, find};
use crate::history::History;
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
    pub history: Arc<History>,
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

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportReply>, Status> {
        let (_, request) = self.audit.admit(request, READ, "show a report").await?;
        let state = self.raft.read().await?.state;
        let operation = find(&state, &request.name)?;
        let cluster = self.cluster(&state, &operation.id, Extent::Known).await?;
        let report = Report::of(operation, &cluster.status, &state.audit, cluster.now);
        Ok(Response::new(ReportReply {
            operation: operation.id.clone(),
            markdown: report.markdown(),
            html: pages::report_file(&report, &cluster),
        }))
    }

    async fn samples(&self, request: Request<SamplesRequest>) -> Result<Response<SamplesReply>, Status> {
        self.audit
            .require(&request, &[Role::Coordinator], "copy the samples", Note::new("web", "", "samples", ""))
            .await?;
        Ok(Response::new(SamplesReply { samples: self.history.after(&request.get_ref().after) }))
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
            (false, ["clusters", name]) => Ok(pages::operation(
                &visitor,
                &self.cluster(&state, name, Extent::Whole).await?,
                form.one("range"),
            )),
            (false, ["clusters", name, "log"]) => {
                let operation = find(&state, name)?;
                let step = match form.one("step") {
                    "" => None,
                    id => Some(operation.plan.step(id).ok_or_else(unknown)?),
                };
                Ok(pages::log(&visitor, operation, step, &self.api.output(&operation.id)))
            }
            (false, ["clusters", name, "report"]) => {
                let cluster = self.cluster(&state, name, Extent::Known).await?;
                Ok(pages::report(
                    &visitor,
                    &Report::of(find(&state, name)?, &cluster.status, &state.audit, cluster.now),
                    &cluster,
                ))
            }
            (_, ["clusters", name, verb]) => {
                let action = Action::named(verb).ok_or_else(unknown)?;
                let has_checklist = matches!(action, Action::Switchover | Action::Reverse);
                let mut cluster = self
                    .cluster(&state, name, if has_checklist { Extent::Whole } else { Extent::Known })
                    .await?;
                if let Some(declared) = spec(&state)
                    .cluster(name)
                    .filter(|_| action == Action::Start && !is_rehearsing(&cluster.status))
                {
                    // The next operation may have other majors than the last one.
                    cluster.status = not_started(declared);
                }
                match post {
                    true if state.requests.get(form.one("request")).is_some() => {
                        Ok(pages::go_to(&pages::path(&cluster.status)))
                    }
                    true => self.act(&visitor, action, &cluster, &form).await,
                    false => {
                        // A link may name a table, but must not give a consent.
                        let form = if action == Action::Resync { form } else { Form::default() };
                        Ok(pages::question(&visitor, action, &cluster, &form, &Ok(None)))
                    }
                }
            }
            (false, ["codes", code]) => pages::error_code(&visitor, code).ok_or_else(unknown),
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

    async fn cluster(&self, state: &State, name: &str, extent: Extent) -> Result<Cluster, Status> {
        let (status, operation) = (self.status(state, name, extent).await?, state.find(name).cloned());
        Ok(Cluster {
            topology: operation.as_ref().and_then(|operation| operation.plan.traffic_topology()),
            neighbors: operation.as_ref().and_then(|operation| self.api.cached_neighbors(operation)),
            samples: self.history.of(&status.operation),
            now: self.raft.now(),
            status,
            operation,
        })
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
        cluster: &Cluster,
        form: &Form,
    ) -> Result<PageReply, Status> {
        let status = &cluster.status;
        let outcome = if form.one("situation") == situation(status) {
            Box::pin(perform(action, &self.api, visitor, status, form)).await
        } else {
            Err(refuse(
                Code::Aborted,
                "A switchover has happened, or another operation has started, since this page was loaded. Nothing \
                 was changed. Review the action, and confirm it again.",
            ))
        };
        let confirmation = || pages::question(visitor, action, cluster, form, &outcome);
        match &outcome {
            Ok(None) => Ok(pages::go_to(&pages::path(status))),
            Ok(Some(_)) => Ok(confirmation()),
            Err(refusal) if refusal.metadata().contains_key(crate::raft::LEADER_KEY) => Err(refusal.clone()),
            Err(refusal) => Ok(PageReply { status: http_status(refusal).as_u16().into(), ..confirmation() }),
        }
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
    let mut status = OperationStatus {
        cluster: cluster.name.clone(),
        old_major: cluster.old.version,
        new_major: cluster.new.version,
        state: pages::NOT_STARTED.into(),
        ..OperationStatus::default()
    };
    status.suggest(Next::run(Subcommand::Start, &cluster.name));
    status
}

fn http_status(status: &Status) -> StatusCode {
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        _ => StatusCode::CONFLICT,
    }
}
