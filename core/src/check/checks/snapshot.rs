//! The provider can create the new cluster from a snapshot of the old one.

use pgleap_proto::agent::ServerFacts;
use pgleap_proto::snapshot::Remark;
use pgleap_proto::snapshot::remark::Severity;

use super::remote::target::minimums;
use super::{Check, Method, Need, Problem, Verdict, View};
use crate::check::owners::Thing;

pub(super) const CHECK: Check = Check {
    name: "snapshot",
    methods: &[Method::Snapshot],
    needs: &[Need::Agents],
    verifies: "The provider knows the old cluster, and can create the new one as the fleet file declares it.",
    why: "The provider restores and upgrades the snapshot while the slots retain WAL. A refusal would come hours after the start.",
    hint: "Correct [cluster.snapshot], the endpoints, or the credentials of the agent, as each finding says.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let host = &view.cluster.new_leader()?.host;
    view.facts.replies.get(host)?;
    let subject = format!("host {host}");
    let Some(facts) = view.snapshot() else {
        return Some(vec![Problem::error(
            subject,
            "the agent did not ask the provider",
            "Run the check again.",
        )]);
    };
    if let Some(error) = &facts.error {
        let detail = Some(error.detail.trim_end_matches('.')).filter(|detail| !detail.is_empty());
        let message = detail.map_or(error.message.clone(), |detail| format!("{} ({detail})", error.message));
        return Some(vec![Problem::error(subject, message, hint(&error.hint))]);
    }
    let mut problems = Vec::from_iter(facts.remarks.iter().map(problem).chain(claimed(view)));
    problems.extend(low_parameters(view).unwrap_or_default());
    let is_explained = facts.remarks.iter().any(|remark| remark.severity() == Severity::Error);
    if (facts.source_id.is_empty() || facts.engine_version.is_empty()) && !is_explained {
        let message = "the provider did not report the old cluster's resource ID and the new version";
        problems.push(Problem::error(
            subject,
            message,
            "Install one version of pgleap's programs on the host.",
        ));
    }
    Some(problems)
}

fn hint(given: &str) -> &str {
    if given.is_empty() { CHECK.hint } else { given }
}

fn problem(remark: &Remark) -> Problem {
    let problem = match remark.severity() {
        Severity::Error => Problem::error,
        Severity::Warning => Problem::warning,
        Severity::Note => Problem::note,
    };
    problem(&remark.subject, &remark.message, hint(&remark.hint))
}

/// The check "way-back" covers the values that the new cluster inherits.
fn low_parameters(view: &View<'_>) -> Verdict {
    let chosen = &view.cluster.snapshot.as_ref()?.choices.parameters;
    let low = minimums(view, &ServerFacts::default())?.into_iter().filter_map(|(name, least)| {
        let value = chosen.get(name)?.trim().parse::<i64>().ok().filter(|value| *value < least)?;
        Some(Problem::error(
            format!("cluster {}", view.cluster.name),
            format!("{name} will be {value} on the new cluster, but replication requires {least}"),
            "Increase it in \"parameters\" of [cluster.snapshot].",
        ))
    });
    Some(low.collect())
}

/// The provider does not know a target that another operation has yet to create.
fn claimed(view: &View<'_>) -> Option<Problem> {
    view.cluster.new.nodes.iter().find_map(|node| {
        let owner = view.owners.of(&Thing::Server { host: node.address.clone(), port: node.port })?;
        Some(Problem::error(
            format!("node {}", node.name),
            format!("the endpoint is in use: {owner}"),
            "Choose another target in [cluster.snapshot], and give the new nodes its endpoints.",
        ))
    })
}
