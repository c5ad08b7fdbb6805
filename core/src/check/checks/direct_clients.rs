//! Clients that no declared pooler leads to the other side when the writes move.

use super::{Check, Problem, Verdict, View, few};
use crate::check::direct_clients::direct_clients;

pub(super) const CHECK: Check = Check {
    name: "direct-clients",
    why: "When the writes move, clients behind a declared pooler are led to the other side. Everybody else is locked out of the old leader, \
          and has to find the new one by other means.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let poolers = &view.cluster.poolers;
    let facts: Vec<_> = view.facts.replies.values().flat_map(|reply| reply.poolers.iter().cloned()).collect();
    let Some(found) = direct_clients(server, &facts, poolers.len()) else { return Some(Vec::new()) };
    let subject = format!("node {} on {}", leader.spec.name, leader.spec.host);
    let groups: Vec<String> = found.iter().map(|(group, count)| format!("{count} of {group}")).collect();
    let cure = "put [[cluster.pooler]] into the fleet file for what they come through (PgBouncer, PgCat, PgDog, or a hook of your own), or lead them \
                yourself when the writes move: switchover then wants --accept direct-clients";
    Some(match (poolers.is_empty(), groups.is_empty()) {
        (_, true) => Vec::new(),
        (true, false) => vec![Problem::note(
            subject,
            format!(
                "no pooler is declared, so no client is led to the new cluster: every one is refused from the switchover on. Connected \
                 now: {}",
                few(&groups)
            ),
            cure,
        )],
        (false, false) => {
            vec![Problem::note(
                subject,
                format!("sessions around the declared poolers: {}", few(&groups)),
                cure,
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
    fn are_named() {
        let session = SessionFacts {
            pid: 7,
            user: "bill".into(),
            client_addr: "10.0.0.9".into(),
            application: "invoices".into(),
            database: "shop".into(),
            age_ms: 60_000,
        };
        let mut case = healthy();
        case.expect_none("direct-clients");
        case.server(0).sessions = vec![session.clone()];
        case.expect("direct-clients", Note, "every one is refused from the switchover on");
        let mut case = movable();
        case.server(0).sessions = vec![session];
        let told = "1 of user \"bill\" from 10.0.0.9, application \"invoices\", in database \"shop\"";
        case.expect("direct-clients", Note, told);
    }
}
