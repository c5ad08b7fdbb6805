//! The checks of `method = "snapshot"`.

use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::finding::Severity::Note;
use pgleap_proto::snapshot::{Remark, SnapshotFacts, remark};

use super::*;
use crate::check::owners::{Instance, Maker};
use crate::check::{operation_queries, queries, run_some};
use crate::plan::table::rows;

fn facts(case: &mut Case) -> &mut Option<SnapshotFacts> {
    &mut case.facts.replies.get_mut("ops1").unwrap().snapshot
}

#[test]
fn the_new_node_is_inspected_only_during_an_operation() {
    let cluster = of_file(SNAPSHOT).cluster;
    let [before, during] = [queries, operation_queries].map(|ask| ask(&cluster).remove("ops1").unwrap());
    assert_eq!((before.nodes.len(), &before.instances), (3, &cluster.instances()));
    assert!(!format!("{:?}", before.nodes).contains("shop-18"));
    assert_eq!(during.nodes[2].node.as_ref().unwrap().address, "shop-18.example.com");
    assert!(during.instances.is_none() && during.nodes.iter().all(|query| !query.probe));
}

#[test]
fn incomplete_facts_fail_the_check_and_give_no_plan() {
    let healthy = facts(&mut of_file(SNAPSHOT)).clone().unwrap();
    let error = Diagnostic::unspecified("no credentials").with_detail("None was found.");
    for (given, words) in [
        (None, "did not ask"),
        (Some(SnapshotFacts { error: Some(error), ..healthy.clone() }), "no credentials (None was found)"),
        (Some(SnapshotFacts { source_id: String::new(), ..healthy.clone() }), "did not report"),
        (Some(SnapshotFacts { engine_version: String::new(), ..healthy }), "did not report"),
    ] {
        let mut case = of_file(SNAPSHOT);
        *facts(&mut case) = given;
        case.expect("snapshot", Error, words);
        assert!(crate::plan::build(&case.cluster, &case.facts, "o", "pgleap_0123ab").is_err());
    }
}

#[test]
fn remarks_keep_their_severity_and_an_unknown_one_is_an_error() {
    for (severity, expected) in
        [(remark::Severity::Warning.into(), Warning), (remark::Severity::Note.into(), Note), (99, Error)]
    {
        let mut case = of_file(SNAPSHOT);
        let remark = Remark { severity, subject: "s".into(), message: "m".into(), hint: "H.".into() };
        facts(&mut case).as_mut().unwrap().remarks.push(remark);
        case.expect("snapshot", expected, "s: m. H.");
    }
}

#[test]
fn chosen_parameters_must_suffice_for_replication() {
    let mut case = of_file(SNAPSHOT);
    let name = "max_logical_replication_workers";
    case.cluster.snapshot.as_mut().unwrap().choices.parameters.insert(name.into(), "1".into());
    case.expect("snapshot", Error, "max_logical_replication_workers will be 1");
    case.cluster.snapshot.as_mut().unwrap().choices.parameters.insert(name.into(), "20".into());
    case.expect_none("snapshot");
}

#[test]
fn an_active_operation_keeps_its_target() {
    let mut case = of_file(SNAPSHOT);
    let node = Instance { host: "shop-18.example.com".into(), port: 5432, ..Instance::default() };
    case.owners.operations.push(Maker { operation: "other-1".into(), nodes: vec![node], ..Maker::default() });
    case.expect("snapshot", Error, "operation other-1");
    case.owners.operations[0].over = true;
    case.expect_none("snapshot");
}

#[test]
fn the_rechecks_need_no_probe_and_no_provider() {
    let mut case = of_file(SNAPSHOT);
    *facts(&mut case) = None;
    (case.old(0).remote, case.old(0).reach) = (None, Vec::new());
    let names = Vec::from_iter(rows().flat_map(|row| row.phase.repeated_checks()).copied());
    let found = run_some(&case.cluster, &case.facts, &case.owners, &names);
    assert!(found.len() > 5 && found.iter().all(|one| one.message.is_empty()), "{found:#?}");
}

#[test]
fn only_a_newer_major_has_to_pass_pg_upgrade() {
    let [newer, same] = [SNAPSHOT, &SNAPSHOT.replace("version = 18", "version = 15")].map(|text| {
        let mut case = of_file(text);
        case.database("app").refused_columns.push("public.t.c (regproc)".into());
        case
    });
    newer.expect("column-types", Error, "public.t.c");
    same.expect_none("column-types");
}

#[test]
fn the_forecast_has_only_measured_times() {
    let mut case = of_file(SNAPSHOT);
    case.server(0).write_rate.get_or_insert_default().wal_bytes_per_second = 1 << 20;
    case.expect(
        "forecast",
        Note,
        "depends on the provider; meanwhile the slots retain 3.5 GB of WAL an hour",
    );
    case.expect("forecast", Note, "reach wal_budget");
}

#[test]
fn nothing_inherited_is_said_to_be_lost() {
    for (text, is_lost) in [(REMOTE, true), (SNAPSHOT, false)] {
        let mut case = of_file(text);
        old(&mut case).without_password.push("app".into());
        old(&mut case).provider_extensions.push("aws_s3".into());
        let all = format!("{:?}", run(&case.cluster, &case.facts, &case.owners, Timestamp::UNIX_EPOCH));
        for words in ["new OIDs", "would have no password", "extensions are left out", "copies each table"] {
            assert_eq!(all.contains(words), is_lost, "{words}");
        }
        assert_eq!(all.contains("loads each block"), !is_lost);
        case.expect("remote-roles", Warning, ": app");
    }
}
