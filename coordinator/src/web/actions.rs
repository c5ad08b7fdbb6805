//! What buttons do. Each is a verb of the command line, and makes the same call.

use pgleap_proto::fleet::fleet_server::Fleet as _;
use pgleap_proto::fleet::{
    CancelRequest, FinishRequest, HoldRequest, OperationStatus, ProceedRequest, RetryRequest, StartRequest,
    SwitchoverRequest, TrySwitchoverReply, TrySwitchoverRequest,
};
use pgleap_proto::traffic::Side;
use tonic::Status;

use super::login::Visitor;
use crate::api::Api;

/// What `start` has to accept, beside the names that a switchover knows.
pub(super) const WARNINGS: &str = "warnings";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Start,
    Hold,
    Proceed,
    Retry,
    Switchover,
    Reverse,
    Finish,
    Cancel,
}

/// What a person has confirmed.
#[derive(Debug, Default)]
pub(super) struct Order {
    pub request_id: String,
    pub accept: Vec<String>,
    pub dry_run: bool,
}

impl Action {
    pub fn verb(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn named(verb: &str) -> Option<Action> {
        use Action::{Cancel, Finish, Hold, Proceed, Retry, Reverse, Start, Switchover};
        [Start, Hold, Proceed, Retry, Switchover, Reverse, Finish, Cancel]
            .into_iter()
            .find(|action| action.verb() == verb)
    }

    /// PURE: those that the status recommends for this very operation, in its order. One that runs can be held or cancelled.
    pub fn offered(status: &OperationStatus) -> Vec<Action> {
        let commands = status.next.split("pgleap ").filter_map(|command| {
            let mut words = command.split([' ', ')']);
            let (verb, name) = (words.next()?, words.next()?);
            Action::named(verb).filter(|_| name == status.cluster || name == status.operation)
        });
        match commands.collect::<Vec<_>>() {
            none if none.is_empty() && status.state == "running" => vec![Action::Hold, Action::Cancel],
            some => some,
        }
    }

    /// PURE: the words on the button, and what a person should know before pressing it.
    pub fn words(self, status: &OperationStatus) -> (String, String) {
        let OperationStatus { cluster, old_major: old, new_major: new, .. } = status;
        let (writes, follows) = majors(status);
        let moved = |from, to| {
            format!(
                "Clients of {cluster} wait for a moment, and write to PostgreSQL {to} from then on. PostgreSQL {from} is closed to them and follows."
            )
        };
        match self {
            Action::Start => (
                format!("Start the upgrade to PostgreSQL {new}"),
                format!(
                    "The data of {cluster} are copied to the new hosts. PostgreSQL {old} goes on serving, and keeps WAL for the copy."
                ),
            ),
            Action::Hold => (
                "Hold".into(),
                "No further step begins. Those under way go on to their end, and slots keep WAL meanwhile."
                    .into(),
            ),
            Action::Proceed => ("Proceed".into(), "The operation goes on where it was held.".into()),
            Action::Retry => (
                "Retry".into(),
                "What has failed is tried again. Each step looks first, and does only what is missing."
                    .into(),
            ),
            Action::Switchover => (format!("Move the writes to PostgreSQL {new}"), moved(old, new)),
            Action::Reverse => (format!("Move the writes back to PostgreSQL {old}"), moved(new, old)),
            Action::Finish => (
                format!("Finish on PostgreSQL {writes}"),
                format!(
                    "{cluster} stays on PostgreSQL {writes}. The side with PostgreSQL {follows} follows no more: there is no way back after this."
                ),
            ),
            Action::Cancel => (
                format!("Cancel and stay on PostgreSQL {old}"),
                format!(
                    "The new cluster of PostgreSQL {new} is removed, and a later upgrade copies everything again. {cluster} is left as it was found."
                ),
            ),
        }
    }

    /// Calls the fleet service, which judges the visitor's role. Only a dry run has something to show.
    pub async fn perform(
        self,
        api: &Api,
        visitor: &Visitor,
        status: &OperationStatus,
        order: Order,
    ) -> Result<Option<TrySwitchoverReply>, Status> {
        let Order { request_id, accept, dry_run } = order;
        let name =
            if status.operation.is_empty() { status.cluster.clone() } else { status.operation.clone() };
        let to = if self == Action::Reverse { Side::Old } else { Side::New }.into();
        match self {
            Action::Start => {
                let (cluster, accept_warnings) =
                    (status.cluster.clone(), accept.iter().any(|name| name == WARNINGS));
                api.start(visitor.asks(StartRequest { cluster, request_id, accept_warnings }))
                    .await
                    .map(|_| None)
            }
            Action::Hold => api
                .hold(visitor.asks(HoldRequest { name, at: String::new(), request_id }))
                .await
                .map(|_| None),
            Action::Proceed => {
                api.proceed(visitor.asks(ProceedRequest { name, request_id })).await.map(|_| None)
            }
            Action::Retry => {
                api.retry(visitor.asks(RetryRequest { name, request_id, carry: false })).await.map(|_| None)
            }
            Action::Switchover | Action::Reverse if dry_run => api
                .try_switchover(visitor.asks(TrySwitchoverRequest { name, to, accept }))
                .await
                .map(|reply| Some(reply.into_inner())),
            Action::Switchover | Action::Reverse => api
                .switchover(visitor.asks(SwitchoverRequest { name, to, accept, request_id }))
                .await
                .map(|_| None),
            Action::Finish => {
                let request =
                    FinishRequest { name, decommission: false, request_id, stay_on: majors(status).0 };
                api.finish(visitor.asks(request)).await.map(|_| None)
            }
            Action::Cancel => {
                api.cancel(visitor.asks(CancelRequest { name, request_id })).await.map(|_| None)
            }
        }
    }
}

/// PURE: whether the new side takes the writes.
pub(super) fn has_moved(status: &OperationStatus) -> bool {
    status.traffic.as_ref().is_some_and(|traffic| traffic.writer == "new")
}

/// PURE: the major that takes the writes, and the other one.
pub(super) fn majors(status: &OperationStatus) -> (u32, u32) {
    if has_moved(status) {
        (status.new_major, status.old_major)
    } else {
        (status.old_major, status.new_major)
    }
}

/// PURE: what the words of a question depend on. An answer counts only as long as this is the same.
pub(super) fn situation(status: &OperationStatus) -> String {
    format!(
        "{} {} {}",
        status.operation,
        status.new_major,
        status.traffic.as_ref().map_or(0, |traffic| traffic.switchovers)
    )
}

/// PURE: what a refusal offers to accept: `--accept NAME`, `--accept-warnings`.
pub(super) fn acceptable(refusal: &str) -> impl Iterator<Item = &str> {
    let names = refusal.split("--accept").skip(1).filter_map(|rest| {
        rest.get(1..)?.split(|c: char| !c.is_alphanumeric() && !"-_.:@".contains(c)).next()
    });
    names.map(|name| name.trim_end_matches(['.', ':'])).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buttons_are_the_commands_of_the_status() {
        let offered = |state: &str, next: &str| {
            let (cluster, operation) = ("shop".into(), "shop-1".into());
            Action::offered(&OperationStatus {
                cluster,
                operation,
                state: state.into(),
                next: next.into(),
                ..Default::default()
            })
        };
        assert_eq!(
            offered("waiting", "pgleap switchover shop   (or: pgleap cancel shop-1)"),
            [Action::Switchover, Action::Cancel]
        );
        assert_eq!(offered("running", "pgleap watch shop-1"), [Action::Hold, Action::Cancel]);
        assert_eq!(offered("queued", "pgleap proceed rollout-7"), []);
        let refusal = "with --accept no-archive. Or start with --accept-warnings.";
        assert_eq!(acceptable(refusal).collect::<Vec<_>>(), ["no-archive", WARNINGS]);
        let refusal = "(--accept ddl:public.t_1@0a1b2c3d) or --accept ddl.";
        assert_eq!(acceptable(refusal).collect::<Vec<_>>(), ["ddl:public.t_1@0a1b2c3d", "ddl"]);
    }
}
