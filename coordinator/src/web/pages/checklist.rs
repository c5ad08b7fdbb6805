//! What to know before writes move: the checks, every blocker and consent, the pause, and the effect on clients.

use maud::{Html, html};
use pgleap_common::units::{bytes, count};
use pgleap_core::codes::with_code;
use pgleap_core::format::seconds;
use pgleap_proto::Code;
use pgleap_proto::fleet::{Blocker, OperationStatus, TrySwitchoverReply};
use pgleap_proto::traffic::pooler;

use super::state::{Health, has_code};
use super::topology::{handed_over, pooler_name};
use super::{Cluster, lines, linked, prose};
use crate::web::actions::majors;
use crate::web::perform::Form;
use crate::web::sentences::capitalized;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    Passed,
    Open,
    Wait,
    Consent,
    Blocker,
}

fn item(mark: Mark, content: Html) -> Html {
    let (words, tone) = match mark {
        Mark::Passed => ("✓ OK", "good"),
        Mark::Open => ("? Unknown", "idle"),
        Mark::Wait => ("! Wait", "warn"),
        Mark::Consent => ("! Consent", "warn"),
        Mark::Blocker => ("✕ Blocker", "bad"),
    };
    html! { li { strong class=(tone) { (words) } div { (content) } } }
}

/// With a form, the consents have checkboxes. Without one, the details are collapsed.
pub(super) fn checklist(
    status: &OperationStatus,
    dry_run: Option<&TrySwitchoverReply>,
    form: Option<&Form>,
) -> Html {
    let blockers = dry_run.map_or(&status.blockers, |dry_run| &dry_run.blockers);
    html! {
        ul class="rows checklist" {
            @for one in blockers { (blocker(one, form)) }
            @if let Some(transactions) = dry_run.map(|dry_run| &dry_run.in_the_way).filter(|all| !all.is_empty()) {
                (item(Mark::Wait, html! { "The attempts will be aborted unless these transactions end:" (lines(transactions)) }))
            }
            @for (mark, text) in checks(status, blockers, dry_run.is_some()) { (item(mark, html! { (text) })) }
        }
    }
}

pub(super) fn consent(name: &str, form: &Form) -> Html {
    html! { p { label { input type="checkbox" name="accept" value=(name) checked[form.all("accept").any(|one| one == name)]; " Accept " (name) } } }
}

fn blocker(blocker: &Blocker, form: Option<&Form>) -> Html {
    let error = blocker.diagnostic.clone().unwrap_or_default();
    let (title, details) = (
        linked(&with_code(&capitalized(&error.message), &error.code)),
        html! { (lines(&blocker.items)) p class="dim" { (error.detail) " " (prose(&error.hint)) } },
    );
    let content = html! {
        @if let Some(form) = form { (title) (details) @for name in &blocker.accept { (consent(name, form)) } }
        @else { details { summary { (title) } (details) @for name in &blocker.accept { code { "--accept " (name) } " " } } }
    };
    item(if blocker.accept.is_empty() { Mark::Blocker } else { Mark::Consent }, content)
}

/// The checks that no blocker covers. One passes only if it is known to have run.
fn checks(status: &OperationStatus, blockers: &[Blocker], is_dry_run: bool) -> Vec<(Mark, String)> {
    let traffic = status.traffic.clone().unwrap_or_default();
    let delay = status
        .subscriber()
        .filter(|node| node.lag_ms >= 0)
        .map(|node| format!(" and {}", seconds(node.lag_ms as f64 / 1000.0)));
    let or_time = match traffic.max_lag_ms {
        0 => String::new(),
        ms => format!(", or the WAL written in {}", seconds(ms as f64 / 1000.0)),
    };
    let lag = |lag| {
        format!(
            "Lag is {}{}; the limit is {}{or_time}.",
            bytes(lag),
            delay.unwrap_or_default(),
            bytes(traffic.max_lag_bytes)
        )
    };
    let mut checks = vec![match (Health::of(status), status.lag_bytes()) {
        (Health::Good | Health::Blocked, Some(behind)) => (Mark::Passed, lag(behind)),
        (Health::Lagging, Some(behind)) => (Mark::Wait, lag(behind)),
        (Health::Failing, _) => (Mark::Wait, capitalized(&status.reason)),
        _ => (Mark::Open, "Replication cannot be confirmed at the moment.".to_owned()),
    }];
    // Such a blocker may have kept the other checks from running.
    if blockers.iter().any(|one| one.accept.is_empty()) {
        return checks;
    }
    let is_clear = |codes: &[Code]| !blockers.iter().any(|one| has_code(one, codes));
    let age = |cached: Option<f64>| {
        if is_dry_run {
            Some("just now".to_owned())
        } else {
            cached.map(|age| format!("{} ago", seconds(age)))
        }
    };
    if is_clear(&[Code::ValidationFoundDifferences, Code::RewritesNotCompared]) {
        checks.push(
            match traffic
                .comparisons
                .iter()
                .find(|one| one.scope.is_empty() && one.unresolved.unwrap_or(one.differing) == 0)
                // The subscriber's agent has the latest results.
                .filter(|_| status.subscriber().is_some())
            {
                Some(last) => (
                    Mark::Passed,
                    format!(
                        "Rows: {} validated {} ago; no open differences.",
                        count(last.tables, "table", "tables"),
                        seconds(last.seconds_ago as f64)
                    ),
                ),
                None => (Mark::Open, "Rows: no complete validation is available.".to_owned()),
            },
        );
    }
    if is_clear(&[Code::SchemasDiffer, Code::SchemasNotCompared]) {
        checks.push(match age(status.schema_comparison_age_seconds) {
            Some(age) => (Mark::Passed, format!("Schemas: compared {age}; nothing is missing.")),
            None => (Mark::Open, "Schemas: will be compared before writes move.".to_owned()),
        });
    }
    // This never passes, because a hook or an unreachable pooler hides direct clients from the inspection.
    if age(status.inspection_age_seconds).is_none() {
        checks.push((Mark::Open, "Clients, logins and durability have not been inspected yet.".to_owned()));
    }
    checks
}

/// The pause of the latest completed switchover, in milliseconds.
pub(super) fn measured_pause(status: &OperationStatus) -> Option<f64> {
    let traffic = status.traffic.as_ref()?;
    traffic
        .last
        .iter()
        .chain(&traffic.earlier)
        .find(|one| one.decided && one.pause_ms >= 0.0)
        .map(|one| one.pause_ms)
}

pub(super) fn clients(cluster: &Cluster, dry_run: Option<&TrySwitchoverReply>) -> Html {
    let (Some(topology), Some(operation), status) = (&cluster.topology, &cluster.operation, &cluster.status)
    else {
        return html! {};
    };
    let (limits, to) = (&operation.plan.traffic, majors(status).1.to_string());
    let duration = |ms: u64| seconds(ms as f64 / 1000.0);
    let (hooks, poolers): (Vec<_>, Vec<_>) =
        topology.poolers.iter().partition(|at| matches!(at.what.kind, Some(pooler::Kind::Hook(_))));
    let [hooks, poolers] =
        [hooks, poolers].map(|all| Vec::from_iter(all.into_iter().map(pooler_name)).join(", "));
    let direct = dry_run
        .map_or(&status.blockers, |dry_run| &dry_run.blockers)
        .iter()
        .find(|one| has_code(one, &[Code::DirectClients]));
    let moving = cluster.neighbors.as_ref().map(handed_over).unwrap_or_default();
    html! {
        h2 { "What happens to clients" }
        dl {
            dt { "Expected pause" }
            dd {
                @match (dry_run.and_then(|dry_run| dry_run.expected_ms), measured_pause(status)) {
                    (Some(ms), _) => { strong { "About " (duration(ms.round() as u64)) } ", estimated by this dry run." },
                    (None, Some(ms)) => { strong { "About " (duration(ms.round() as u64)) } ", as measured last time." },
                    (None, None) => "Unknown until a dry run succeeds.",
                }
                " The limit for one attempt is " (duration(limits.hold_ms)) "."
            }
            @if !poolers.is_empty() {
                dt { "Through " (poolers) }
                dd {
                    "They wait during the pause, and continue on PostgreSQL " (to) ". "
                    @if limits.close_session_pools { strong class="warn" { "Clients in session mode are disconnected. " } }
                    @if limits.terminate_blockers_ms > 0 { strong class="warn" { "Transactions older than " (duration(limits.terminate_blockers_ms)) " are terminated." } }
                    @else { "If open transactions take longer than " (duration(limits.acquire_ms)) ", the attempt is aborted." }
                }
            }
            @if !hooks.is_empty() { dt { "Through " (hooks) } dd { "The hook redirects them. Connections that remain are closed." } }
            dt { @if topology.poolers.is_empty() { "All clients" } @else { "Any that connect directly" } }
            dd {
                strong.warn[direct.is_some()] { "They are disconnected" } ", and have to connect to " code { (topology.address(operation.traffic.writer.other())) } "."
                @if let Some(direct) = direct { (lines(&direct.items)) }
            }
            @if !topology.balancers.is_empty() { dt { "Readers through HAProxy" } dd { "New connections go to PostgreSQL " (to) ", without a pause." } }
            @if !moving.is_empty() { dt { "To be handed over" } dd { (capitalized(&moving.join(", "))) ". Consumers have to reconnect." } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_that_did_not_run_does_not_pass() {
        let marks = |blockers: &[Blocker], is_dry_run| {
            Vec::from_iter(
                checks(&OperationStatus::default(), blockers, is_dry_run).into_iter().map(|check| check.0),
            )
        };
        assert_eq!(marks(&[], false), [Mark::Open; 4]);
        assert_eq!(marks(&[], true), [Mark::Open, Mark::Open, Mark::Passed]);
        assert_eq!(marks(&[Blocker::default()], true), [Mark::Open]);
    }
}
