//! Turns a submitted form into the call of the fleet service, which checks the visitor's role.

use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use pgleap_core::apply_health::LAG;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::fleet_server::Fleet as _;
use pgleap_proto::fleet::validate_event::Kind;
use pgleap_proto::fleet::{
    CancelRequest, DiffReply, DiffRequest, FinishRequest, HoldRequest, OperationStatus, ProceedRequest,
    ResyncRequest, RetryRequest, StartRequest, SwitchReadsRequest, SwitchoverRequest, TrySwitchoverReply,
    TrySwitchoverRequest,
};
use pgleap_proto::traffic::Side;
use tonic::{Code, Status};

use super::actions::{Action, is_rehearsing, majors};
use super::login::Visitor;
use crate::api::Api;

const PREWARM_SECONDS: u32 = 5;
const RESYNC_START_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of a form or a query.
#[derive(Debug, Default)]
pub(super) struct Form(pub Vec<(String, String)>);

impl Form {
    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn one(&self, name: &'static str) -> &str {
        self.all(name).next().unwrap_or_default()
    }
}

/// The result of an action that changes nothing.
#[derive(Debug)]
pub(super) enum Findings {
    DryRun(Box<TrySwitchoverReply>),
    Diff(DiffReply),
}

pub(super) async fn perform(
    action: Action,
    api: &Api,
    visitor: &Visitor,
    status: &OperationStatus,
    form: &Form,
) -> Result<Option<Findings>, Status> {
    let (request_id, accept) =
        (form.one("request").to_owned(), Vec::from_iter(form.all("accept").map(str::to_owned)));
    let cluster = status.cluster.clone();
    let name = if status.operation.is_empty() { cluster.clone() } else { status.operation.clone() };
    let to = if action == Action::Reverse { Side::Old } else { Side::New }.into();
    let invalid = |text: &str| {
        Diagnostic::unspecified(format!("{text} Nothing was changed.")).into_status(Code::InvalidArgument)
    };
    match action {
        Action::Start => {
            let (accept_warnings, from_rehearsal) =
                (accept.iter().any(|name| name == Diagnostic::WARNINGS), is_rehearsing(status));
            api.start(visitor.request(StartRequest {
                cluster,
                request_id,
                accept_warnings,
                rehearsal: false,
                from_rehearsal,
            }))
            .await?;
        }
        Action::Hold => {
            _ = api.hold(visitor.request(HoldRequest { name, at: String::new(), request_id })).await?
        }
        Action::Proceed => _ = api.proceed(visitor.request(ProceedRequest { name, request_id })).await?,
        Action::Retry => {
            _ = api.retry(visitor.request(RetryRequest { name, request_id, carry: false, accept })).await?
        }
        Action::Cancel => _ = api.cancel(visitor.request(CancelRequest { name, request_id, accept })).await?,
        Action::Switchover | Action::Reverse if !form.one("dry-run").is_empty() => {
            return Ok(Some(Findings::DryRun(dry_run(api, visitor, &name, to).await?.into())));
        }
        Action::Switchover | Action::Reverse => {
            api.switchover(visitor.request(SwitchoverRequest {
                prewarm_seconds: PREWARM_SECONDS,
                name,
                to,
                accept,
                request_id,
            }))
            .await?;
        }
        Action::Finish if form.one("cluster").trim() != cluster => {
            return Err(invalid("That is not the name of this cluster."));
        }
        Action::Finish => {
            api.finish(visitor.request(FinishRequest {
                name,
                request_id,
                stay_on: majors(status).0.0,
                switchovers: status.traffic.as_ref().map(|traffic| traffic.switchovers),
                accept,
                ..FinishRequest::default()
            }))
            .await?;
        }
        Action::Reads => {
            let percent =
                form.one("percent").parse().map_err(|_| invalid("Enter a whole number from 0 to 100."))?;
            let accept_partial_transactions = !form.one("partial-transactions").is_empty();
            api.switch_reads(visitor.request(SwitchReadsRequest {
                name,
                percent,
                request_id,
                prewarm_seconds: PREWARM_SECONDS,
                accept_partial_transactions,
            }))
            .await?;
        }
        Action::Diff => {
            return Ok(Some(Findings::Diff(
                api.diff(visitor.request(DiffRequest { name })).await?.into_inner(),
            )));
        }
        Action::Resync => {
            let (table, database) = (form.one("table"), form.one("database").to_owned());
            // Users name their tables, and the page copies such names into this form.
            if table.is_empty() || table.contains('*') || database.is_empty() {
                return Err(invalid("Choose a database and one table. For wildcards, use pgleap resync."));
            }
            start_resync(
                api,
                visitor,
                ResyncRequest { name, tables: vec![table.to_owned()], database, accept },
            )
            .await?;
        }
    }
    Ok(None)
}

/// Lists every blocker. If consents would remove them all, it also estimates the pause with those.
async fn dry_run(api: &Api, visitor: &Visitor, name: &str, to: i32) -> Result<TrySwitchoverReply, Status> {
    let run = |accept| {
        api.try_switchover(visitor.request(TrySwitchoverRequest {
            name: name.to_owned(),
            to,
            accept,
            list_blockers: true,
        }))
    };
    let first = run(Vec::new()).await?.into_inner();
    if first.blockers.is_empty()
        || first.blockers.iter().any(|one| one.accept.is_empty() || one.accept == [LAG])
    {
        return Ok(first);
    }
    let accept = Vec::from_iter(first.blockers.iter().flat_map(|one| one.accept.clone()));
    let mut second = run(accept).await?.into_inner();
    second.blockers.extend(first.blockers);
    Ok(second)
}

/// Returns once the agent has found the table.
async fn start_resync(api: &Api, visitor: &Visitor, request: ResyncRequest) -> Result<(), Status> {
    let mut events = api.resync(visitor.request(request)).await?.into_inner();
    let progress = events
        .by_ref()
        .try_any(|event| std::future::ready(matches!(event.kind, Some(Kind::Progress(_) | Kind::Rows(_)))));
    let has_started = tokio::time::timeout(RESYNC_START_TIMEOUT, progress).await.unwrap_or(Ok(false))?;
    // The result is recorded only for a caller that waits for it.
    tokio::spawn(events.count());
    let text =
        "The agent has not confirmed the start. The cluster's page shows whether the table is being copied.";
    has_started.then_some(()).ok_or_else(|| Diagnostic::unspecified(text).into_status(Code::DeadlineExceeded))
}
