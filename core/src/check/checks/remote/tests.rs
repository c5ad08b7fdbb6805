//! Findings that depend on the combination of nodes. The scenario `managed::plan` covers those of one server.

mod snapshot;

use jiff::Timestamp;
use pgleap_proto::agent::outbound_facts::Answer;
use pgleap_proto::agent::remote_obstacle::Kind;
use pgleap_proto::agent::{OutboundFacts, RemoteFacts, RemoteObstacle};
use pgleap_proto::fleet::finding::Severity::{Error, Warning};

use crate::check::testing::{Case, of_file};
use crate::check::{NOT_CHECKED, run};
use crate::fleet::samples::{REMOTE, SNAPSHOT, leaving_remote};

fn old(case: &mut Case) -> &mut RemoteFacts {
    case.old(0).remote.as_mut().unwrap()
}

#[test]
fn every_check_that_applies_runs_and_only_the_limits_need_consent() {
    for case in [of_file(REMOTE), of_file(&leaving_remote()), of_file(SNAPSHOT)] {
        let mut found = run(&case.cluster, &case.facts, &case.owners, Timestamp::UNIX_EPOCH);
        found.retain(|one| matches!(one.severity(), Error | Warning) || one.check == NOT_CHECKED);
        assert!(matches!(&found[..], [one] if one.check == "remote-limits"), "{found:#?}");
    }
}

#[test]
fn only_a_primary_that_is_yet_to_come_may_refuse_connections() {
    let [between, leaving] = [of_file(REMOTE), of_file(&leaving_remote())].map(|mut case| {
        let target = Some(case.cluster.reach_back(&case.cluster.new.nodes[0]));
        old(&mut case).outbound =
            vec![OutboundFacts { target, answer: Answer::Refused.into(), ..Default::default() }];
        case
    });
    between.expect("remote-access", Error, "could not connect");
    leaving.expect_none("remote-access");
}

#[test]
fn owner_without_usage_is_an_error_only_if_the_initial_copy_would_fail() {
    let with = |file: &str, version| {
        let mut case = of_file(file);
        case.cluster.new.version = version;
        let (kind, database) = (Kind::OwnersWithoutUsage.into(), case.server(0).databases[0].name.clone());
        old(&mut case).obstacles = vec![RemoteObstacle { kind, database, names: vec!["s.t".into()] }];
        case
    };
    with(REMOTE, 16).expect("remote-objects", Error, "lacks USAGE on their schema: s.t");
    with(REMOTE, 15).expect_none("remote-objects");
    with(SNAPSHOT, 16).expect("remote-objects", Warning, "s.t");
    with(&leaving_remote(), 16).expect("remote-objects", Warning, "s.t");
}

#[test]
fn the_master_user_does_not_become_a_superuser() {
    let mut case = of_file(&leaving_remote());
    old(&mut case).roles.push("postgres".into());
    case.expect("remote-roles", Error, "would become the superuser");
    case.cluster.new.superuser = Some("dba".into());
    case.expect_none("remote-roles");
}

#[test]
fn two_names_of_one_server_are_detected() {
    let mut case = of_file(REMOTE);
    old(&mut case).start_time = "shop-new".into();
    case.expect("remote-target", Error, "leads to the old primary");
}

#[test]
fn parameters_are_set_at_the_provider() {
    let mut case = of_file(REMOTE);
    case.set(0, "wal_level", "replica");
    case.expect("wal-level", Error, "rds.logical_replication = 1");
}
