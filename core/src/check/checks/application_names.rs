//! No existing standby uses the name of a new node.

use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "application-names",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::NewHosts],
    verifies: "No existing standby uses the name of a new node as its application_name.",
    why: "A new standby uses its node name as application_name. Two standbys with the same name cannot be distinguished in pg_stat_replication, and the new one could confirm synchronous commits in place of the other.",
    hint: "Rename the new node, or change the application_name of the existing standby.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    view.leader()?;
    let mut problems = Vec::new();
    for old in &view.old {
        for standby in old.server().into_iter().flat_map(|server| &server.standbys) {
            let clash = view.new.iter().find(|new| {
                let adopted = new.seed_server().is_some();
                new.spec.name == standby.application_name && !adopted
            });
            problems.extend(clash.map(|new| {
                Problem::error(
                    format!("node {} on {}", old.spec.name, old.spec.host),
                    format!(
                        "a standby at {} already uses application_name {}",
                        standby.client_addr, new.spec.name
                    ),
                    "Rename the new node, or change the application_name of that standby.",
                )
            }));
        }
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn reports_a_name_conflict() {
        let mut case = healthy();
        case.server(0).standbys[0].application_name = "ledger-new-1".into();
        case.expect("application-names", Error, "10.0.0.2 already uses application_name ledger-new-1");
        case.adopt(0, 0);
        case.expect_none("application-names");
    }
}
