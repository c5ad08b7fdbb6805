//! The fleet file lists every member that Patroni could promote.

use super::{Check, Method, Need, Problem, Verdict, View, without_patroni};

pub(super) const CHECK: Check = Check {
    name: "patroni-members",
    methods: Method::ALL,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "The fleet file lists every member that Patroni could promote.",
    why: "If Patroni promotes a member without an agent, pgleap can neither fence it nor set up reverse replication to it.",
    hint: "Add the member to the fleet file and run an agent on its host, or tag it nofailover.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let members = view.old.iter().filter_map(|node| node.facts?.patroni.as_ref());
    let members = &members.max_by_key(|patroni| patroni.members.len())?.members;
    if members.is_empty() {
        return None;
    }
    let nodes = &view.cluster.old.nodes;
    let is_known = |address: &str, port: u32| {
        nodes.iter().any(|node| node.address == address && u32::from(node.port) == port)
    };
    let names_it = |name: &str| nodes.iter().any(|node| node.name == name);
    let missing =
        members.iter().filter(|member| !names_it(&member.name) && !is_known(&member.address, member.port));
    Some(
        missing
            .map(|member| {
                let subject = format!("member {} at {}:{}", member.name, member.address, member.port);
                let hint = "Add it to the old nodes in the fleet file, and run an agent on its host.";
                if member.nofailover {
                    let message =
                        "the member is not in the fleet file; it is tagged nofailover, so it is never promoted";
                    return Problem::note(subject, message, hint);
                }
                let hint = format!("{hint} Alternatively, tag it nofailover.");
                Problem::warning(subject, "the member is not in the fleet file, and Patroni could promote it", hint)
            })
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::PatroniMember;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    #[test]
    fn all_are_known() {
        healthy().expect_none("patroni-members");
        healthy().under_patroni().expect_none("patroni-members");
    }

    #[test]
    fn unlisted_member() {
        let mut case = healthy().under_patroni();
        let far = PatroniMember {
            name: "far".into(),
            address: "10.9.0.1".into(),
            port: 5432,
            ..Default::default()
        };
        case.patroni(0).members.push(far);
        case.expect("patroni-members", Warning, "member far at 10.9.0.1:5432");
        case.patroni(0).members.last_mut().unwrap().nofailover = true;
        case.expect("patroni-members", Note, "tagged nofailover");
    }
}
