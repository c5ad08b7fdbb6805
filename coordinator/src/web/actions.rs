//! The actions of buttons. Each is a subcommand of the command line, and makes the same call.

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::states::OperationState;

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
    Reads,
    Diff,
    Resync,
}

impl Action {
    pub fn verb(self) -> String {
        if self == Action::Reads { "switch-reads".to_owned() } else { format!("{self:?}").to_lowercase() }
    }

    pub fn named(verb: &str) -> Option<Action> {
        use Action::{Cancel, Diff, Finish, Hold, Proceed, Reads, Resync, Retry, Reverse, Start, Switchover};
        [Start, Hold, Proceed, Retry, Switchover, Reverse, Finish, Cancel, Reads, Diff, Resync]
            .into_iter()
            .find(|action| action.verb() == verb)
    }

    /// None: the page has no button for it.
    fn of(subcommand: Subcommand) -> Option<Action> {
        match subcommand {
            Subcommand::Start => Some(Action::Start),
            Subcommand::Hold => Some(Action::Hold),
            Subcommand::Proceed => Some(Action::Proceed),
            Subcommand::Retry => Some(Action::Retry),
            Subcommand::Resync => Some(Action::Resync),
            Subcommand::Switchover => Some(Action::Switchover),
            Subcommand::Reverse => Some(Action::Reverse),
            Subcommand::Finish => Some(Action::Finish),
            Subcommand::Cancel => Some(Action::Cancel),
            Subcommand::None
            | Subcommand::Status
            | Subcommand::Watch
            | Subcommand::Evidence
            | Subcommand::Validate
            | Subcommand::Convert => None,
        }
    }

    /// The actions that the status recommends for this operation, with the final ones last.
    pub fn offered(status: &OperationStatus) -> Vec<Action> {
        let own =
            status.suggestions.iter().filter(|one| [&status.cluster, &status.operation].contains(&&one.name));
        let mut actions = Vec::from_iter(own.filter_map(|one| Action::of(one.subcommand())));
        if actions.is_empty() && status.is(OperationState::Running) {
            actions = vec![Action::Hold, Action::Cancel];
        }
        actions.extend(Action::next_move(status).filter(|action| !actions.contains(action)));
        actions.sort_by_key(|action| action.is_final());
        actions
    }

    /// The switchover or rollback that the operation's state permits. Its checklist may still have blockers.
    pub fn next_move(status: &OperationStatus) -> Option<Action> {
        let action = if has_moved(status) { Action::Reverse } else { Action::Switchover };
        (status.is(OperationState::Waiting) && !status.rehearsal && status.traffic.is_some())
            .then_some(action)
    }

    /// Whether it cannot be undone.
    pub fn is_final(self) -> bool {
        matches!(self, Action::Finish | Action::Cancel)
    }

    /// The label of the button, and the consequence of pressing it.
    pub fn label_and_consequence(self, status: &OperationStatus) -> (String, String) {
        let (cluster, old, new) = (&status.cluster, PgVersion(status.old_major), PgVersion(status.new_major));
        let (writes, subscriber) = majors(status);
        let moved = |from, to| {
            format!(
                "Writes of {cluster} move to PostgreSQL {to}. PostgreSQL {from} then replicates from it, so they can be moved back."
            )
        };
        match self {
            Action::Start if is_rehearsing(status) => (
                "Turn the rehearsal into a real upgrade".into(),
                format!("A switchover to PostgreSQL {new} becomes possible. No clients are moved yet."),
            ),
            Action::Start => (
                format!("Start the upgrade to PostgreSQL {new}"),
                format!(
                    "The data of {cluster} is copied to the new hosts. PostgreSQL {old} keeps serving clients, and \
                     retains WAL for the copy."
                ),
            ),
            Action::Reads => ("Shift reads".into(), format!("New connections through the load balancers follow this share. Writes stay on PostgreSQL {writes}, \
                     so reads on PostgreSQL {subscriber} can be slightly behind.")),
Action::Diff => ("Compare schemas".into(), "The catalogs of both primaries are read. Nothing is changed.".into()),
Action::Resync => ("Resynchronize a table".into(), format!("The table is emptied on PostgreSQL {subscriber}, copied again from PostgreSQL {writes}, and compared. \
                     Rows that only PostgreSQL {subscriber} has are lost. Until then, PostgreSQL {subscriber} serves no \
                     reads, and writes cannot be moved.")),
Action::Hold => (
                "Hold".into(),
                "No further step starts. Steps in progress complete, and the slots retain WAL meanwhile."
                    .into(),
            ),
            Action::Proceed => ("Proceed".into(), "The operation resumes where it was held.".into()),
            Action::Retry => (
                "Retry".into(),
                "What failed is retried. Each step does only what is missing. Local writes on the subscriber are not copied."
                    .into(),
            ),
            Action::Switchover => (format!("Switch over to PostgreSQL {new}"), moved(old, new)),
            Action::Reverse => (format!("Roll back to PostgreSQL {old}"), moved(new, old)),
            Action::Finish => (
                format!("Finish on PostgreSQL {writes}"),
                format!(
                    "{cluster} stays on PostgreSQL {writes}. Replication to PostgreSQL {subscriber} is dropped, so \
                     writes can no longer be switched to it. This cannot be undone."
                ),
            ),
            Action::Cancel => (
                format!("Cancel and stay on PostgreSQL {old}"),
                format!(
                    "The new PostgreSQL {new} cluster is removed, and a later upgrade copies everything again. \
                     {cluster} is restored to its original state."
                ),
            ),
        }
    }
}

/// Whether the new cluster accepts writes.
pub(super) fn has_moved(status: &OperationStatus) -> bool {
    status.traffic.as_ref().is_some_and(|traffic| traffic.writer == "new")
}

pub(super) fn is_rehearsing(status: &OperationStatus) -> bool {
    status.rehearsal && status.is(OperationState::Waiting)
}

/// The major version that accepts writes, and the other one.
pub(super) fn majors(status: &OperationStatus) -> (PgVersion, PgVersion) {
    let (old, new) = (PgVersion(status.old_major), PgVersion(status.new_major));
    if has_moved(status) { (new, old) } else { (old, new) }
}

/// What the text of a confirmation depends on. A confirmation is valid only as long as this is unchanged.
pub(super) fn situation(status: &OperationStatus) -> String {
    format!(
        "{} {} {}",
        pgleap_core::format::labelled(&status.operation, is_rehearsing(status)),
        status.new_major,
        status.traffic.as_ref().map_or(0, |traffic| traffic.switchovers)
    )
}

#[cfg(test)]
mod tests {
    use pgleap_proto::Next;

    use super::*;

    #[test]
    fn buttons_are_the_commands_of_the_status_whatever_its_remarks_say() {
        let offered = |state: &str, next: Next| {
            let mut status = OperationStatus {
                cluster: "shop".into(),
                operation: "shop-1".into(),
                state: state.into(),
                ..Default::default()
            };
            status.suggest(next);
            Action::offered(&status)
        };
        let switchover =
            Next::run(Subcommand::Switchover, "shop").or("or; else", Subcommand::Cancel, "shop-1");
        assert_eq!(offered("waiting", switchover), [Action::Switchover, Action::Cancel]);
        assert_eq!(
            offered("running", Next::run(Subcommand::Watch, "shop-1")),
            [Action::Hold, Action::Cancel]
        );
        assert_eq!(offered("queued", Next::run(Subcommand::Proceed, "rollout-7")), []);
        let cancel = Next::run(Subcommand::Cancel, "shop").remark("never: pgleap finish shop");
        assert_eq!(offered("stopped", cancel), [Action::Cancel]);
    }
}
