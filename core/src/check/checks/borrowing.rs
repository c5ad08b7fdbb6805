//! Members can leave the old cluster, and the operator accepts the reduced redundancy.

use pgleap_common::units::count;

use super::{Check, Method, Need, Problem, Verdict, View, setting};
use crate::check::NewView;
use crate::fleet::stages;

pub(super) const CHECK: Check = Check {
    name: "borrowing",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "The members to borrow are standbys, their agents control their Patroni, and neither commits nor slots would wait for them.",
    why: "A borrowed member leaves the old cluster, and the new cluster gets its other standbys only after the switchover.",
    hint: "Review the stages with \"pgleap plan\", and take a backup first. To avoid a stage without a standby, borrow two of four members.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (cluster, leader) = (view.cluster, view.leader()?);
    let stages = stages(cluster);
    let Some(weakest) = stages.iter().min_by_key(|stage| stage.standbys) else { return Some(Vec::new()) };
    let mut problems = Vec::from_iter(view.new.iter().chain(&view.later).filter_map(|node| {
        let (message, hint) = obstacle(view, node)?;
        Some(Problem::error(format!("node {} on {}", node.spec.name, node.spec.host), message, hint))
    }));
    let (subject, patroni) = (format!("cluster {}", cluster.name), leader.facts?.patroni.as_ref()?);
    let is_managed = !matches!(patroni.synchronous_mode.as_str(), "" | "false" | "\"off\"");
    let stage = format!(
        "{}, the primary that accepts writes has {}",
        weakest.name,
        count(weakest.standbys, "standby", "standbys")
    );
    if !is_managed && !setting(leader.server()?, "synchronous_standby_names").is_empty() {
        problems.push(Problem::error(&subject, "Patroni does not manage synchronous_standby_names, so commits could wait for a member that has left", "Use Patroni's synchronous_mode instead, or upgrade side by side."));
    } else if patroni.required_standbys > weakest.standbys {
        problems.push(Problem::error(&subject, format!("synchronous_mode_strict cannot be kept: {stage}"), "Add members and borrow more of them, upgrade side by side, or turn strict mode off for the upgrade."));
    }
    let unprotected = match (weakest.standbys, is_managed) {
        (1.., _) => "",
        (0, false) => ", so it cannot fail over",
        (0, true) => ", so it cannot fail over and its commits are not synchronous",
    };
    let problem = if weakest.standbys == 0 { Problem::warning } else { Problem::note };
    problems.push(problem(&subject, format!("{stage}{unprotected}"), CHECK.hint));
    Some(problems)
}

fn obstacle(view: &View<'_>, node: &NewView<'_>) -> Option<(String, &'static str)> {
    let old = view.old.iter().find(|old| Some(old.spec) == view.cluster.neighbor(node.spec))?;
    let (facts, name) = (old.facts?, &old.spec.name);
    let refused = &facts.patroni.as_ref().filter(|patroni| patroni.error.is_empty())?.removal_refused;
    if !refused.is_empty() {
        return Some((refused.clone(), "Prepare the host as docs/hosts.md describes."));
    }
    let (slot, permanent) =
        (setting(old.server()?, "primary_slot_name"), &facts.patroni.as_ref()?.permanent_slot);
    let mut lists =
        view.old.iter().filter_map(|other| Some(setting(other.server()?, "synchronized_standby_slots")));
    let lists_slot =
        |list: &str| list.split(',').any(|one| one.trim().trim_matches('"').eq_ignore_ascii_case(slot));
    if !slot.is_empty() && lists.any(lists_slot) {
        return Some((
            format!(
                "synchronized_standby_slots lists \"{slot}\", so every failover slot would stall without {name}"
            ),
            "Remove it from the setting on every old node, and reload.",
        ));
    }
    if !permanent.is_empty() {
        return Some((
            format!("permanent slot \"{permanent}\" would retain all WAL without {name}"),
            "Remove it from \"slots\" with \"patronictl edit-config\".",
        ));
    }
    let seed = node.seed?.data_dir.as_ref()?;
    if !old.server()?.in_recovery {
        Some((format!("{name} is the primary"), "Borrow a standby, or run \"patronictl switchover\"."))
    } else if seed.exists && !seed.empty || seed.device != facts.data_dir.as_ref()?.device {
        Some((
            format!("the data directory of {name} cannot be renamed to {}", seed.path),
            "Specify an empty or nonexistent seed_dir on the same file system.",
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::finding::Severity;

    use crate::check::testing::{Case, healthy, of};

    fn borrowing() -> Case {
        let mut cluster = healthy().cluster;
        let standby = cluster.old.nodes[1].clone();
        cluster.new.nodes.truncate(1);
        (cluster.new.nodes[0].host, cluster.new.nodes[0].borrow) = (standby.host, Some(standby.name));
        let mut case = of(cluster).under_patroni();
        case.set(1, "primary_slot_name", "db2");
        case
    }

    fn errors(case: &Case) -> String {
        let findings = case.findings("borrowing").into_iter();
        findings.filter(|one| one.severity() == Severity::Error).map(|one| one.message).collect()
    }

    #[test]
    fn slots_must_not_wait_for_a_member_that_leaves() {
        let mut case = borrowing();
        case.set(0, "synchronized_standby_slots", "db22");
        assert_eq!(errors(&case), "");
        case.patroni(1).permanent_slot = "db2".into();
        assert!(errors(&case).contains("would retain all WAL"));
        case.set(0, "synchronized_standby_slots", "db3, \"db2\"");
        assert!(errors(&case).contains("every failover slot would stall"));
    }
}
