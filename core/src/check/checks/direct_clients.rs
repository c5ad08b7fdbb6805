//! Clients that a switchover cannot redirect, because they use no declared pooler.

use super::{Check, Method, Need, Problem, Verdict, View, few};
use crate::check::direct_clients::direct_clients;

pub(super) const CHECK: Check = Check {
    name: "direct-clients",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "All clients connect through a declared pooler.",
    why: "A switchover redirects only the clients of declared poolers. All others are locked out of the old primary and must find the new one by other means.",
    hint: "Declare the poolers or hooks in the fleet file, or redirect these clients yourself and use --accept direct-clients.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let poolers = &view.cluster.poolers;
    let Some(found) = direct_clients(server, view.facts.replies.values(), poolers.len()) else {
        return Some(Vec::new());
    };
    let subject = format!("node {} on {}", leader.spec.name, leader.spec.host);
    let groups: Vec<String> = found.iter().map(|(group, count)| format!("{count} of {group}")).collect();
    let hint = "Add a [[cluster.pooler]] for what they connect through (PgBouncer, PgCat, PgDog or your own hook), or redirect them yourself. In that case, the switchover requires --accept direct-clients, or direct-clients:ROLE for each of their roles if a pooler is declared.";
    Some(match (poolers.is_empty(), groups.is_empty()) {
        (_, true) => Vec::new(),
        _ if view.cluster.swaps_ports() => Vec::new(),
        (true, false) => vec![Problem::note(
            subject,
            format!(
                "no pooler is declared, so all clients will be rejected after the switchover; currently connected: {}",
                few(&groups)
            ),
            hint,
        )],
        (false, false) => {
            vec![Problem::note(
                subject,
                format!("sessions bypass the declared poolers: {}", few(&groups)),
                hint,
            )]
        }
    })
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::SessionFacts;
    use pgleap_proto::fleet::finding::Severity::Note;

    use crate::check::testing::{healthy, movable};

    #[test]
    fn reports_them() {
        let session = SessionFacts {
            pid: 7,
            user: "bill".into(),
            client_addr: "10.0.0.9".into(),
            application: "invoices".into(),
            database: "shop".into(),
            age_ms: 60_000,
            client_port: 0,
        };
        let mut case = healthy();
        case.expect_none("direct-clients");
        case.server(0).sessions = vec![session.clone()];
        case.expect("direct-clients", Note, "no pooler is declared");
        let mut case = movable();
        case.server(0).sessions = vec![session];
        let expected = "1 of user \"bill\" from 10.0.0.9, application \"invoices\", in database \"shop\"";
        case.expect("direct-clients", Note, expected);
    }
}
