//! Runs every step of the step table twice, and undoes it twice, on a real fleet.
//!
//! The real planner builds the plan from the agents' facts. The agents run its steps in order, each with the outputs of
//! earlier ones, so a new row of the table is covered automatically.
//!
//! Verifies that:
//! - a step that is repeated at once with a newer fencing token succeeds, has the same output, and changes nothing;
//! - a step that changes anything detects that it is already done, or only waits again;
//! - a repeated undo changes nothing;
//! - undoing all steps restores the whole fleet, including Patroni's configuration.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use pgleap_core::check::{Facts, queries};
use pgleap_core::fleet::Method;
use pgleap_core::plan::table::{self, Each, Row};
use pgleap_core::plan::{Phase, Plan, PlannedStep, bind, build};
use pgleap_proto::agent::{Done, Verb, finished};
use pgleap_proto::step::{Output, output};
use pgleap_tests::harness::agent_rpc::StepCall;
use pgleap_tests::harness::patroni::{Hba, PatroniOptions};
use pgleap_tests::harness::seed::SeedOptions;
use pgleap_tests::harness::{Fleet, FleetOptions, TrafficOptions};
use pgleap_tests::scenario::TABLESPACE;
use pgleap_tests::schema;
use pgleap_tests::world::{Files, require_still, settled};

const OPERATION: &str = "ledger-abc123";
const PREFIX: &str = "pgleap_abc123";

/// Read-only steps that briefly start the empty new server, which rewrites its files each time.
const STARTS_A_SERVER: [&str; 1] = ["seed.check_upgrade"];

/// Steps that make a change and then wait for Patroni to apply it, which leaves no trace. When repeated, they change
/// nothing but wait again.
const WAITS_AGAIN: [&str; 2] = ["seed.protect_from_patroni", "upgrade.protect_from_patroni"];

/// Requests the plan's steps from the agents, as the driver does.
struct Drive<'f> {
    fleet: &'f Fleet,
    plan: Plan,
    attempt: u64,
    outputs: BTreeMap<String, Output>,
}

impl Drive<'_> {
    async fn ask(&mut self, step: &PlannedStep, verb: Verb) -> Result<Done> {
        self.attempt += 1;
        let action = bind(&self.plan, step, &self.outputs)?.kind.context("no action")?;
        let name = step.id.replace('/', ":");
        let call = StepCall { operation: OPERATION, step: &name, attempt: self.attempt, verb, action };
        match self.fleet.step(&step.host, call).await?.outcome {
            Some(finished::Outcome::Done(done)) => Ok(done),
            other => bail!("{verb:?} of {} ended with {other:#?}", step.id),
        }
    }
}

/// The plan for the fleet as it is.
async fn plan(fleet: &Fleet) -> Result<Plan> {
    let spec = pgleap_core::fleet::parse(&fleet.file.text(), "fleet.toml")?;
    let cluster = spec.clusters.first().context("no cluster")?;
    let mut facts = Facts::default();
    for (host, request) in queries(cluster) {
        let reply = fleet.agent(&host, "coordinator").await?.inspect(request).await?.into_inner();
        facts.replies.insert(host, reply);
    }
    Ok(build(cluster, &facts, OPERATION, PREFIX)?)
}

/// Clears the WAL positions that differ between runs.
fn comparable(output: Option<Output>) -> Option<Output> {
    let kind = output.and_then(|output| output.kind).map(|kind| match kind {
        output::Kind::Standby(mut standby) => {
            standby.replay_lsn = 0;
            output::Kind::Standby(standby)
        }
        output::Kind::CaughtUp(mut caught_up) => {
            caught_up.mark_lsn = 0;
            output::Kind::CaughtUp(caught_up)
        }
        other => other,
    });
    Some(Output { kind })
}

/// Runs and undoes each step of the plan twice. The plan must cover the table rows that `rows` selects.
async fn twice(fleet: &Fleet, plan: Plan, rows: impl Fn(&Row) -> bool) -> Result<()> {
    let planned: BTreeSet<&str> = plan.steps.iter().map(|step| step.id.as_str()).collect();
    let nodes = fleet.old.nodes.iter().chain(&fleet.new).map(|node| node.name.clone());
    let poolers = fleet.poolers.iter().flat_map(|host| &host.poolers).map(|pooler| pooler.name.clone());
    let balancer = fleet.balancer.iter().map(|balancer| balancer.host.clone());
    let subjects: Vec<String> = nodes.chain(poolers).chain(balancer).collect();
    // These fleets are cloned to other hosts, with their checksums unchanged.
    let applies = |row: &Row| {
        row.methods.contains(&Method::Upgrade)
            && !matches!(row.each, Each::BorrowedLeader | Each::BorrowedReplica | Each::WithChecksums)
    };
    for row in table::rows().filter(|row| applies(row) && rows(row)) {
        let of = |subject: &String| planned.contains(row.id(subject).as_str());
        ensure!(subjects.iter().any(of), "no step of {} {}", row.phase, row.name);
    }

    let found = settled(fleet, Files::Exact).await?;
    let mut drive = Drive { fleet, plan: plan.clone(), attempt: 0, outputs: BTreeMap::new() };
    let mut done = BTreeSet::new();
    let mut before = found.clone();
    for step in &plan.steps {
        let missing = step.after.iter().find(|id| !done.contains(*id));
        ensure!(missing.is_none(), "{} comes before {missing:?}", step.id);
        let files = if STARTS_A_SERVER.contains(&step.id.as_str()) { Files::Names } else { Files::Exact };
        let first = drive.ask(step, Verb::Do).await?;
        let after = settled(fleet, files).await?;
        let again = drive.ask(step, Verb::Do).await.context("when repeated")?;
        let still = require_still(fleet, files, &after).await;
        still.with_context(|| format!("{}, done again, changed something", step.id))?;
        ensure!(
            comparable(first.output.clone()) == comparable(again.output.clone()),
            "{} returned {:?}, then {:?}",
            step.id,
            first.output,
            again.output
        );
        let changed = files == Files::Exact && before != after;
        let waits = WAITS_AGAIN.contains(&step.id.as_str());
        ensure!(again.already || !changed || waits, "{} does not detect that it is already done", step.id);
        drive.outputs.insert(step.id.clone(), first.output.unwrap_or_default());
        done.insert(step.id.clone());
        before = if files == Files::Exact { after } else { settled(fleet, Files::Exact).await? };
    }

    for step in plan.steps.iter().rev() {
        drive.ask(step, Verb::Undo).await?;
        let after = settled(fleet, Files::Exact).await?;
        drive.ask(step, Verb::Undo).await.context("when repeated")?;
        let still = require_still(fleet, Files::Exact, &after).await;
        still.with_context(|| format!("{}, undone again, changed something", step.id))?;
    }
    require_still(fleet, Files::Exact, &found).await.context("after the undo of all steps")
}

/// Whether a row applies only if Patroni manages the old cluster.
fn for_patroni(row: &Row) -> bool {
    row.each == Each::UnderPatroni
}

/// Whether a row applies only if the new cluster is handed over to Patroni.
fn to_patroni(row: &Row) -> bool {
    matches!(row.each, Each::LeaderToPatroni | Each::ReplicaToPatroni)
}

/// Whether a row applies only if Patroni creates the seed.
fn by_patroni(row: &Row) -> bool {
    matches!(row.each, Each::LeaderByPatroni | Each::ReplicaByPatroni)
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_and_undos_are_idempotent() -> Result<()> {
    let mut options = FleetOptions { coordinator: false, ..FleetOptions::default() };
    disable_slot_sync(&mut options);
    options.old.tablespaces = vec![TABLESPACE.to_owned()];
    options.traffic =
        Some(TrafficOptions { pooler_hosts: vec!["p1".into()], processes: 1, ..Default::default() });
    let mut fleet = Fleet::make(options).await?;
    schema::make(fleet.old.primary(), Some(TABLESPACE), 100).await?;
    let mut plan = plan(&fleet).await?;
    // Only `finish` stops the retired cluster's servers, and those steps have no undo.
    plan.steps.retain(|step| step.phase != Phase::Retire);
    twice(&fleet, plan, |row| {
        row.phase != Phase::Retire && !for_patroni(row) && !to_patroni(row) && !by_patroni(row)
    })
    .await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_steps_are_idempotent() -> Result<()> {
    let mut options = FleetOptions { coordinator: false, ..FleetOptions::default() };
    options.old.patroni = Some(PatroniOptions { hba: Hba::Dynamic, ..PatroniOptions::default() });
    let mut fleet = Fleet::make(options).await?;
    let mut plan = plan(&fleet).await?;
    // The other steps do not depend on whether Patroni manages the old cluster.
    let theirs = |step: &PlannedStep| {
        let mut rows = table::rows().filter(|row| for_patroni(row));
        rows.any(|row| step.id.split('/').next() == Some(&format!("{}.{}", row.phase, row.name)))
    };
    plan.steps.retain(theirs);
    plan.steps.iter_mut().for_each(|step| step.after.clear());
    twice(&fleet, plan, for_patroni).await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_are_idempotent_with_new_cluster_under_patroni() -> Result<()> {
    let mut options = FleetOptions { coordinator: false, ..FleetOptions::default() };
    disable_slot_sync(&mut options);
    options.new_patroni = Some(PatroniOptions { unix_socket: true, ..PatroniOptions::default() }.for_new());
    let mut fleet = Fleet::make(options).await?;
    schema::make(fleet.old.primary(), None, 100).await?;
    let mut plan = plan(&fleet).await?;
    plan.steps.retain(|step| step.phase != Phase::Retire);
    let without = |row: &Row| matches!(row.each, Each::Pooler | Each::Balancer) || for_patroni(row);
    twice(&fleet, plan, |row| row.phase != Phase::Retire && !without(row) && !by_patroni(row)).await?;
    fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn steps_are_idempotent_when_patroni_makes_the_seed() -> Result<()> {
    let mut options = FleetOptions { coordinator: false, ..FleetOptions::default() };
    options.new_patroni = Some(PatroniOptions { unix_socket: true, ..PatroniOptions::default() }.for_new());
    options.seed = Some(SeedOptions { scope: "ledger-seed".into(), snapshot: false, exists: false });
    let mut fleet = Fleet::make(options).await?;
    schema::make(fleet.old.primary(), None, 100).await?;
    let mut plan = plan(&fleet).await?;
    // Later steps do not depend on how the seed was created.
    plan.steps.retain(|step| step.phase <= Phase::Seed);
    twice(&fleet, plan, by_patroni).await?;
    fleet.passed();
    Ok(())
}

/// Standbys would create and drop their copies of slots at any time, and not within a step.
fn disable_slot_sync(options: &mut FleetOptions) {
    options.old.settings.push(("hot_standby_feedback".into(), "off".into()));
}
