//! Reports Patroni's pause mode, synchronous mode and nofailover tags. pgleap changes none of them.

use super::{Check, Method, Need, Problem, Verdict, View, without_patroni};

pub(super) const CHECK: Check = Check {
    name: "patroni-mode",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "Patroni is not paused. It also reports synchronous mode and members tagged nofailover.",
    why: "Patroni manages the old cluster throughout the operation, so its behavior after a host failure matters.",
    hint: "Run \"patronictl resume\" if Patroni is paused. Enable synchronous mode on the new cluster too, if you need it there.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let mut answers = view.old.iter().filter_map(|node| node.facts?.patroni.as_ref());
    let patroni = answers.find(|patroni| patroni.error.is_empty())?;
    let subject = format!("cluster {}", view.cluster.name);
    let mut problems = Vec::new();
    if patroni.paused {
        problems.push(Problem::warning(
            &subject,
            "Patroni is paused: if the old primary fails, no standby is promoted and the operation stops",
            "Run \"patronictl resume\", or accept the risk.",
        ));
    }
    if !matches!(patroni.synchronous_mode.as_str(), "" | "false" | "\"off\"") {
        problems.push(Problem::note(
            &subject,
            format!(
                "synchronous_mode is {}; commits continue to wait for standbys of the old cluster",
                patroni.synchronous_mode
            ),
            "If the new cluster needs it too, enable it there before the switchover.",
        ));
    }
    let never: Vec<&str> = patroni
        .members
        .iter()
        .filter(|member| member.nofailover)
        .map(|member| member.name.as_str())
        .collect();
    if !never.is_empty() {
        problems.push(Problem::note(
            &subject,
            format!("tagged nofailover: {}", never.join(", ")),
            "Make sure that enough members remain that can be promoted.",
        ));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    #[test]
    fn reports_pause_synchronous_mode_and_nofailover() {
        healthy().expect_none("patroni-mode");
        let mut case = healthy().under_patroni();
        case.patroni(0).synchronous_mode = "false".into();
        case.expect_none("patroni-mode");
        case.patroni(0).synchronous_mode = "\"quorum\"".into();
        case.expect("patroni-mode", Note, "synchronous_mode is \"quorum\"");
        let mut case = healthy().under_patroni();
        case.patroni(0).paused = true;
        case.expect("patroni-mode", Warning, "is paused");
        let mut case = healthy().under_patroni();
        case.patroni(0).members[1].nofailover = true;
        case.expect("patroni-mode", Note, "tagged nofailover: ledger-old-2");
    }
}
