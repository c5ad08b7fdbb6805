//! The state of an operation in words.

use maud::{Html, html};
use pgleap_common::units::bytes;
use pgleap_core::codes::with_code;
use pgleap_proto::Code;
use pgleap_proto::fleet::{Blocker, OperationStatus};
use pgleap_proto::states::OperationState::{
    Cancelling, Finished, Finishing, Running, Stopped, Switching, Waiting,
};

use crate::web::actions::{has_moved, majors};
use crate::web::sentences::capitalized;

/// A subscriber that is further behind is shown as lagging, however little has been written.
const MAX_LAG_MS: i64 = 10_000;
/// What the intervals of heartbeats and samples add to the lag of an idle database.
const MEASURING_DELAY_MS: i64 = 2_000;

/// How replication between the two clusters is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Good,
    Checking,
    /// It keeps up, but the clusters differ, or a blocker cannot be accepted.
    Blocked,
    Lagging,
    Unknown,
    Failing,
}

impl Health {
    pub fn of(status: &OperationStatus) -> Health {
        let kinds = Vec::from_iter(
            status.problems.iter().filter(|one| one.needs_attention).map(|one| one.kind.as_str()),
        );
        let limit = status.traffic.as_ref().map_or(u64::MAX, |traffic| traffic.max_lag_bytes);
        let is_recent = status.traffic.as_ref().zip(status.subscriber()).is_some_and(|(traffic, node)| {
            traffic.max_lag_ms > 0 && node.lag_ms - MEASURING_DELAY_MS <= traffic.max_lag_ms.cast_signed()
        });
        let lags = status.lag_bytes() > Some(limit) && !is_recent
            || status.subscriber().is_some_and(|node| node.lag_ms > MAX_LAG_MS);
        if status.is(Stopped)
            || status.needs_attention && kinds.is_empty()
            || kinds.iter().any(|kind| !["unknown", "apply-slow"].contains(kind))
        {
            Health::Failing
        } else if kinds.contains(&"unknown") {
            Health::Unknown
        } else if lags || !kinds.is_empty() {
            Health::Lagging
        } else if !status.idle || status.lag_bytes().is_none() {
            Health::Checking
        } else if status.blockers.iter().any(|one| {
            one.accept.is_empty() || has_code(one, &[Code::ValidationFoundDifferences, Code::SchemasDiffer])
        }) {
            Health::Blocked
        } else {
            Health::Good
        }
    }

    pub fn words_and_tone(self) -> (&'static str, &'static str) {
        match self {
            Health::Good => ("healthy", "good"),
            Health::Checking => ("being checked", "idle"),
            Health::Blocked => ("has blockers", "warn"),
            Health::Lagging => ("lagging", "warn"),
            Health::Unknown => ("state unknown", "bad"),
            Health::Failing => ("needs attention", "bad"),
        }
    }
}

pub(super) fn needs_attention(status: &OperationStatus) -> bool {
    status.needs_attention || status.is(Stopped)
}

pub(super) fn words(status: &OperationStatus) -> String {
    let traffic = status.traffic.as_ref();
    let stage = match status.state() {
        Some(Waiting) if status.rehearsal => "all steps done",
        Some(Waiting) if has_moved(status) => "switched over",
        Some(Waiting) if traffic.is_some_and(|traffic| traffic.switchovers > 0) => "rolled back",
        Some(Waiting) => "before switchover",
        Some(Switching)
            if traffic.and_then(|traffic| traffic.switchover.as_ref()).is_some_and(|one| one.to == "old") =>
        {
            "rolling back"
        }
        Some(Switching) => "switching over",
        Some(Stopped) => "upgrade stopped",
        _ => &status.state,
    };
    let health =
        (status.is(Waiting) || status.needs_attention).then(|| Health::of(status).words_and_tone().0);
    let parts = [
        status.rehearsal.then_some("rehearsal"),
        Some(stage),
        aborted(status).map(|last| if last.to == "old" { "rollback aborted" } else { "switchover aborted" }),
        health,
        (!status.held.is_empty()).then_some("held"),
    ];
    Vec::from_iter(parts.into_iter().flatten()).join(", ")
}

pub(super) fn badge(status: &OperationStatus) -> Html {
    let tone = match status.state() {
        _ if needs_attention(status) => "bad",
        Some(Waiting) if aborted(status).is_some() => "warn",
        Some(Waiting) => Health::of(status).words_and_tone().1,
        Some(Finished) => "good",
        Some(Running | Switching | Finishing | Cancelling) => "busy",
        _ => "idle",
    };
    html! { span class={ "badge " (tone) } { (words(status)) } }
}

/// The status calls an operation ready until a problem has lasted for a while. The page shows the present.
pub(super) fn explanation(status: &OperationStatus) -> String {
    let other = majors(status).1.to_string();
    if !status.is(Waiting)
        || status.needs_attention
        || status.rehearsal
        || !status.held.is_empty()
        || status.diagnostic.is_some()
    {
        let text = with_code(&status.reason, &status.code) + &status.over;
        return if status.steps.iter().any(|step| text.starts_with(&step.id)) {
            format!("Step {text}")
        } else {
            capitalized(&text)
        };
    }
    if let Some(last) = aborted(status) {
        return format!(
            "The writes have not moved to PostgreSQL {other}: {}",
            with_code(&last.reason, &last.code)
        );
    }
    match (Health::of(status), status.lag_bytes()) {
        (Health::Good, _) if has_moved(status) => {
            format!("PostgreSQL {other} is kept up to date for a rollback until you finish.")
        }
        (Health::Good, _) => format!("PostgreSQL {other} has caught up, and keeps replicating."),
        (Health::Blocked, _) => format!("Writes cannot move to PostgreSQL {other} as it is."),
        (Health::Lagging, Some(lag)) => {
            format!("PostgreSQL {other} is {} behind. It has to catch up before writes can move.", bytes(lag))
        }
        _ => "The state of both clusters is being checked.".to_owned(),
    }
}

/// The latest switchover or rollback, if it was aborted and the operation waits for the next one.
fn aborted(status: &OperationStatus) -> Option<&pgleap_proto::fleet::LastSwitchover> {
    status.traffic.as_ref()?.last.as_ref().filter(|last| !last.decided && status.is(Waiting))
}

pub(super) fn has_code(blocker: &Blocker, codes: &[Code]) -> bool {
    blocker.diagnostic.as_ref().is_some_and(|error| codes.iter().any(|code| error.is(*code)))
}
