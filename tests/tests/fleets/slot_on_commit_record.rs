//! The record that begins exactly at the slot's LSN is a COMMIT: the case in which recovery with the default
//! `recovery_target_inclusive = on` would apply that transaction twice.
//!
//! The agent's step creates slots under load repeatedly until that happens (about one time in ten). The agent's steps
//! then convert the standby with that slot to a subscriber of the same major version.
//!
//! Verifies that this transaction, like every other, exists exactly once on the new primary.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::Lsn;
use pgleap_proto::agent::Verb;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{
    CleanPromoted, CloneNode, CreatePhysicalSlot, CreateSlots, DatabaseSlot, EnableSubscriptions,
    HaltStandby, Publish, RecoverTo, StartStandby, Subscribe, output,
};
use pgleap_tests::harness::agent_rpc::StepCall;
use pgleap_tests::harness::drain::drain;
use pgleap_tests::harness::postgres::{REPLICATOR, SUPERUSER, Server};
use pgleap_tests::harness::{Fleet, FleetOptions, eventually};
use pgleap_tests::ledger::{self, Ledger, Target, verify};

const OPERATION: &str = "ledger-abc123";
const PREFIX: &str = "pgleap_abc123";

/// Runs steps with increasing fencing tokens.
struct Steps<'f> {
    fleet: &'f Fleet,
    attempt: u64,
}

impl Steps<'_> {
    async fn run(
        &mut self,
        host: &str,
        verb: Verb,
        step: &str,
        action: Kind,
    ) -> Result<Option<output::Kind>> {
        self.attempt += 1;
        // Each attempt to create the slots is a separate step, as after a cancel.
        let step = if verb == Verb::Undo { step.to_owned() } else { format!("{step}-{}", self.attempt) };
        let call = StepCall { operation: OPERATION, step: &step, attempt: self.attempt, verb, action };
        Ok(self.fleet.step_done(host, call).await?.and_then(|output| output.kind))
    }

    async fn act(&mut self, host: &str, step: &str, action: Kind) -> Result<Option<output::Kind>> {
        self.run(host, Verb::Do, step, action).await
    }
}

fn node(server: &Server, major: u32) -> Node {
    Node {
        name: server.name.clone(),
        host: server.name.clone(),
        address: server.address.clone(),
        port: server.port.into(),
        socket_dir: server.socket_dir.to_string_lossy().into_owned(),
        data_dir: server.data_dir.to_string_lossy().into_owned(),
        bin_dir: server.bin_dir.to_string_lossy().into_owned(),
        major,
        superuser: SUPERUSER.into(),
        ..Node::default()
    }
}

/// Returns the record that starts exactly at `lsn`, if any, as pg_waldump prints it.
async fn record_at(fleet: &Fleet, lsn: Lsn) -> Result<Option<String>> {
    let primary = fleet.old.primary();
    let wal = primary.data_dir.join("pg_wal").to_string_lossy().into_owned();
    let start = lsn.to_string();
    let printed = eventually("a record after the slot's LSN", Duration::from_secs(10), || async {
        let arguments = ["-p", &wal, "-s", &start, "-n", "1"];
        fleet.base.run(primary.bin_dir.join("pg_waldump"), &arguments).await.map(Some)
    })
    .await?;
    let (high, low) = (lsn.0 >> 32, lsn.0 & 0xFFFF_FFFF);
    Ok(printed.contains(&format!("lsn: {high:X}/{low:08X},")).then_some(printed))
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_record_at_slot_lsn_is_applied_exactly_once() -> Result<()> {
    let mut options = FleetOptions { coordinator: false, ..FleetOptions::default() };
    options.old.nodes.truncate(1);
    options.new_nodes.truncate(1);
    let mut fleet = Fleet::make(options).await?;
    let primary = fleet.old.primary().clone();
    let databases = vec!["one".to_owned(), "two".to_owned()];
    for database in &databases {
        primary.execute("postgres", &format!("CREATE DATABASE {database}")).await?;
        ledger::create(&primary.connect(database).await?, None).await?;
    }
    let targets = databases.iter().map(|name| Target::new(name, primary.config_as("app", name)));
    let load = ledger::Options { rate: 0.0, workers: 2, large: (2_000, 20_000), ..Default::default() };
    let load = Ledger::start(targets.collect(), load).await?;

    let old = node(&primary, 15);
    let server = fleet.seed(fleet.new_leader());
    let seed = node(&server, 15);
    let upstream = Conninfo {
        host: "127.0.0.1".into(),
        port: primary.port.into(),
        user: REPLICATOR.into(),
        passfile: fleet.old.passfile.to_string_lossy().into_owned(),
        sslmode: "disable".into(),
        ..Conninfo::default()
    };
    let system_identifier = primary
        .value("postgres", "SELECT system_identifier FROM pg_control_system()")
        .await?
        .context("system identifier")?
        .parse()?;
    let slot = format!("{PREFIX}_n1");
    let mut slots: Vec<DatabaseSlot> = Vec::new();
    for database in &databases {
        let oid =
            primary.value(database, "SELECT oid FROM pg_database WHERE datname = current_database()").await?;
        let oid = oid.context("oid")?;
        slots.push(DatabaseSlot { database: database.clone(), slot: format!("{PREFIX}_{oid}"), lsn: 0 });
    }

    let mut steps = Steps { fleet: &fleet, attempt: 0 };
    let physical = CreatePhysicalSlot { node: Some(old.clone()), slot: slot.clone() };
    steps.act("o1", "slot", Kind::CreatePhysicalSlot(physical)).await?;
    let clone = CloneNode {
        node: Some(seed.clone()),
        upstream: Some(upstream.clone()),
        slot: slot.clone(),
        system_identifier,
        ..CloneNode::default()
    };
    steps.act("n1", "clone", Kind::CloneNode(clone)).await?;
    let start = StartStandby {
        node: Some(seed.clone()),
        upstream: Some(upstream.clone()),
        slot: slot.clone(),
        ..StartStandby::default()
    };
    steps.act("n1", "start", Kind::StartStandby(start)).await?;
    let publish = Publish {
        node: Some(old.clone()),
        publication: PREFIX.into(),
        databases: databases.clone(),
        ..Default::default()
    };
    steps.act("o1", "publish", Kind::Publish(publish)).await?;
    steps.act("n1", "halt", Kind::HaltStandby(HaltStandby { node: Some(seed.clone()) })).await?;

    let wanted = CreateSlots { node: Some(old.clone()), slots, timeout_ms: 60_000, ..CreateSlots::default() };
    let mut attempts = 0;
    let (made, commit) = loop {
        attempts += 1;
        ensure!(attempts <= 400, "no slot on a COMMIT in 400 attempts");
        let name = format!("slots-{}", steps.attempt + 1);
        let made = match steps.act("o1", "slots", Kind::CreateSlots(wanted.clone())).await? {
            Some(output::Kind::Slots(made)) => made.slots,
            other => anyhow::bail!("slots: {other:?}"),
        };
        let target = made.iter().map(|slot| Lsn(slot.lsn)).max().context("no slots")?;
        let record = record_at(&fleet, target).await?;
        if let Some(record) = record.filter(|record| record.contains("desc: COMMIT")) {
            break (made, record);
        }
        steps.run("o1", Verb::Undo, &name, Kind::CreateSlots(wanted.clone())).await?;
    };
    let target = made.iter().map(|slot| slot.lsn).max().context("no slots")?;
    let summary = format!("after {attempts} attempts, at {}: {commit}", Lsn(target));

    let recover = RecoverTo {
        node: Some(seed.clone()),
        upstream: Some(upstream.clone()),
        slot: slot.clone(),
        target_lsn: target,
    };
    match steps.act("n1", "recover", Kind::RecoverTo(recover)).await? {
        Some(output::Kind::Recovered(recovered)) => {
            ensure!(recovered.lsn == target, "recovered to {}, {summary}", Lsn(recovered.lsn));
        }
        other => anyhow::bail!("recover: {other:?}"),
    }
    let clean = CleanPromoted { node: Some(seed.clone()), publication: PREFIX.into() };
    steps.act("n1", "clean", Kind::CleanPromoted(clean)).await?;
    // The recovery settings disable apply workers. In a real upgrade, the server is restarted for pg_upgrade here.
    server.stop(&fleet.base).await?;
    server.start(&fleet.base).await?;
    let subscribe = Subscribe {
        resumes: false,
        node: Some(seed.clone()),
        publisher: Some(upstream),
        publication: PREFIX.into(),
        subscription: PREFIX.into(),
        slots: made.clone(),
        target_lsn: target,
        failover: None,
        streams: None,
    };
    steps.act("n1", "subscribe", Kind::Subscribe(subscribe)).await?;
    let enable = EnableSubscriptions {
        node: Some(seed.clone()),
        subscription: PREFIX.into(),
        slots: made,
        target_lsn: target,
    };
    steps.act("n1", "enable", Kind::EnableSubscriptions(enable)).await?;

    let record = load.stop().await?;
    drain(&primary, &server, &[], &databases, Duration::from_secs(120)).await?;
    let verdict = verify(&record, |database| server.config(database)).await?;
    ensure!(verdict.is_good(), "{summary}\n{}", verdict.faults());
    assert!(verdict.acknowledged > 500, "{summary}");
    fleet.passed();
    Ok(())
}
