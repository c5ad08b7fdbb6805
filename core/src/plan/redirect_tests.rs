//! A plan that is redirected to another old primary equals the plan that would have been built with that
//! primary, except for steps that belong to a server.

use proptest::prelude::*;

use super::tests::{case_of, kind_of, plan};
use super::*;
use crate::check::testing::Case;

/// Steps that belong to a server or were executed from it. Redirecting the plan does not change them.
const SERVER_BOUND_STEPS: [&str; 8] = [
    "check.rehearse",
    "seed.create_physical_slot",
    "seed.clone_node",
    "seed.start_standby",
    "convert.recover_to",
    "convert.drop_physical_slot",
    "convert.start_standby",
    // Names the source of the files.
    "upgrade.refresh_collations",
];

/// The same cluster with another old node as its primary.
fn with_primary(case: &Case, leader: usize) -> Case {
    let mut other =
        Case { cluster: case.cluster.clone(), facts: case.facts.clone(), owners: case.owners.clone() };
    let databases = other.server(0).databases.clone();
    other.server(0).in_recovery = true;
    (other.server(leader).in_recovery, other.server(leader).databases) = (false, databases);
    // Nodes differ in more than their addresses.
    other
}

/// The same cluster, where every old node has a port, a socket and a directory of its own.
fn with_distinct_paths(mut case: Case) -> Case {
    for (n, node) in case.cluster.old.nodes.iter_mut().enumerate() {
        node.port = 6000 + n as u16;
        (node.socket_dir, node.data_dir) = (format!("/run/o{n}"), format!("/data/o{n}"));
    }
    case
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn redirect_equals_the_plan_for_the_other_primary_and_is_reversible(
        (old, to) in (2usize..12).prop_flat_map(|old| (Just(old), 1..old)),
        moves: bool, new in 1usize..4, databases in 0usize..5, patroni: bool, same: bool
    ) {
        let case = case_of(moves, old, new, databases).with_patroni(patroni);
        let case = if same { case } else { with_distinct_paths(case) };
        let first = plan(&case);
        let other = plan(&with_primary(&case, to));
        let name = |n: usize| format!("old-{n}");
        let redirected = redirect(&first, &name(to)).unwrap();
        prop_assert_eq!(redirected.steps.len(), other.steps.len());
        for (step, wanted) in redirected.steps.iter().zip(&other.steps) {
            let before = first.step(&step.id).unwrap();
            if SERVER_BOUND_STEPS.contains(&kind_of(&step.id)) {
                prop_assert_eq!(step, before);
            } else {
                prop_assert_eq!(step, wanted, "{}", step.id);
            }
        }
        let topology = redirected.traffic_topology().unwrap();
        prop_assert_eq!(&topology.old.what.name, &name(to));
        prop_assert_eq!(&redirect(&redirected, "old-0").unwrap(), &first);
        prop_assert_eq!(&redirect(&first, "old-0").unwrap(), &first);
        prop_assert!(redirect(&first, "new-0").is_err());
    }
}
