//! An operation that a release started continues with the current binaries, which open the directories that the
//! release's coordinators and agents wrote.
//!
//! For every release in `tests/releases`, verifies that:
//! - the operation keeps its state, write owner and history;
//! - while releases are mixed, the status names the host and both releases, a switchover is refused, replication
//!   continues, and neither writers nor readers notice;
//! - the release's SQL is migrated without losing a statement, and a switchover is refused until then;
//! - the release's command line works throughout;
//! - every transaction exists exactly once on every server.

mod mixed;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::{OperationStatus, StatusReply};
use pgleap_tests::harness::pgleap::Ran;
use pgleap_tests::harness::{Binaries, eventually, skip};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{self, ACCEPT, SWITCHOVER_TIMEOUT, Side};

use crate::released_sql::{Installed, until_migrated};

const FIRST_RELEASE: &str = "66cae84";
/// Its SQL is migrated only in the phase `route`.
const SECOND_RELEASE: &str = "d7a66c2";

/// Returns the newest release and the earlier ones.
pub fn releases() -> Result<(&'static str, Vec<&'static str>)> {
    let lines = include_str!("../../releases").lines().filter(|line| !line.starts_with('#'));
    let mut releases: Vec<&str> = lines.filter_map(|line| line.split_whitespace().next()).collect();
    Ok((releases.pop().context("tests/releases is empty")?, releases))
}

#[tokio::test]
async fn operation_of_newest_release_continues_with_current_programs() -> Result<()> {
    continue_after_switchover(releases()?.0).await
}

mod earlier {
    test_each! {
        super::continue_after_switchover, covering super::releases().unwrap().1;
        version_0_1: super::FIRST_RELEASE,
        version_0_2: super::SECOND_RELEASE,
        version_0_3: "e06a74ae",
    }

    #[tokio::test]
    async fn version_0_2_after_a_rollback() -> anyhow::Result<()> {
        super::continue_operation_of(super::SECOND_RELEASE, super::Side::Old).await
    }
}

mod before_ready {
    use super::Unfinished::{Conversion, LogicalCopy};

    test_each! {
        super::continue_unfinished_upgrade;
        conversion_of_0_2: Conversion(super::SECOND_RELEASE),
        conversion_of_0_3: Conversion("e06a74ae"),
        logical_copy_of_0_3: LogicalCopy("e06a74ae"),
        conversion_of_0_4: Conversion("f219aefd"),
        logical_copy_of_0_4: LogicalCopy("f219aefd"),
    }
}

/// An upgrade that a release has started.
enum Unfinished {
    Conversion(&'static str),
    LogicalCopy(&'static str),
}

fn is_built(release: &str) -> Result<bool> {
    let is_built = Binaries::find()?.target_dir().join("released").join(release).exists();
    if !is_built {
        skip(&format!("release {release} is not built; run `make setup-releases`"));
    }
    Ok(is_built)
}

/// The release is replaced after it has installed its SQL, and before the new cluster applies changes.
async fn continue_unfinished_upgrade(upgrade: Unfinished) -> Result<()> {
    let (release, is_copy) = match upgrade {
        Unfinished::Conversion(release) => (release, false),
        Unfinished::LogicalCopy(release) => (release, true),
    };
    if !is_built(release)? {
        return Ok(());
    }
    let mut options = Options::default();
    options.fleet.release = Some(release.to_owned());
    let mut scenario = Scenario::begin(options).await?;
    if is_copy {
        scenario.fleet.file.copy = vec![("wave_time".to_owned(), "\"10s\"".to_owned())];
        scenario.fleet.apply().await?;
    }
    let replaced = scenario.fleet.hold_phase("convert").await?;
    let migrated = scenario.fleet.hold_phase(if is_copy { "upgrade" } else { "replicate" }).await?;
    scenario.start().await?;
    scenario.fleet.held(&replaced.process, &replaced.name, LIMIT).await?;
    scenario.fleet.base.install(&["pgleap", "pgleap-agent"])?;
    scenario.fleet.restart_member(1).await?;
    for host in scenario.fleet.host_names() {
        // After SIGTERM, the agent would wait for the call that is held.
        scenario.fleet.kill_agent(&host);
        scenario.fleet.start_agent(&host).await?;
    }
    scenario.fleet.release(&replaced.process, &replaced.name)?;
    scenario.explain(scenario.fleet.held(&migrated.process, &migrated.name, LIMIT).await).await?;
    if release != SECOND_RELEASE {
        until_migrated(&scenario, Side::New, &scenario.databases[0]).await?;
    }
    scenario.fleet.release(&migrated.process, &migrated.name)?;
    scenario.prove().await?;
    for side in [Side::Old, Side::New] {
        until_migrated(&scenario, side, &scenario.databases[0]).await?;
    }
    scenario.fleet.passed();
    Ok(())
}

async fn continue_after_switchover(release: &str) -> Result<()> {
    continue_operation_of(release, Side::New).await
}

/// `writer` accepts writes while the release is replaced.
async fn continue_operation_of(release: &str, writer: Side) -> Result<()> {
    if !is_built(release)? {
        return Ok(());
    }
    let mut options = switching::options(&[]);
    options.fleet.release = Some(release.to_owned());
    options.fleet.coordinators = 2;
    let mut scenario = Scenario::begin(options).await?;
    if release == FIRST_RELEASE {
        // It mistakes a column that is named like a keyword of one major for a different column.
        for database in &scenario.databases {
            scenario.fleet.old.primary().execute(database, "DROP TABLE shop.json_table").await?;
        }
    }
    let cli = scenario.fleet.base.join("bin/pgleap-of-the-release");
    std::fs::copy(scenario.fleet.base.join("bin/pgleap"), &cli)?;
    let load = ledger::Options { rate: 60.0, ..ledger::Options::default() };
    scenario.load(load.clone()).await?;
    scenario.prepare_for_switchover().await?;
    switch_with(&scenario, &cli, Side::Old).await?;
    if writer == Side::Old {
        switch_with(&scenario, &cli, Side::New).await?;
    }
    // Adding a member makes every member store a snapshot, so the current binaries must read the stored state as well
    // as the log.
    scenario.fleet.grow_group(3).await?;
    let reads = command(&scenario, &cli, &["switch-reads", &scenario.fleet.name, "--percent", "50"]).await?;
    ensure!(reads.code == 0, "{}", reads.text());
    // Whether clients have noticed the release's own switchovers is not the subject.
    let by_the_release = scenario.stop_load().await?;
    scenario.load(ledger::Options { first_worker: 100, ..load }).await?;
    let readers = scenario.readers().await?;

    let installed = Installed::find(&scenario, writer).await?;
    if let Some(installed) = &installed {
        installed.delay_migrations(&scenario).await?;
    }
    replace_release(&mut scenario, &cli, writer).await?;
    let mut objects = Default::default();
    if let Some(installed) = &installed {
        installed.no_statement_is_lost(&scenario).await?;
        is_refused(&scenario, &cli, writer, Code::MigrationDelayed).await?;
        objects = installed.completes(&scenario).await?;
    }
    let reads = readers.stop().await?;
    ensure!(reads.answered > 0 && reads.failures.is_empty(), "reads failed: {:?}", reads.failures);

    let mut from = writer;
    for _ in 0..if writer == Side::New { 2 } else { 3 } {
        switch_with(&scenario, &cli, from).await?;
        scenario.write_more(200).await?;
        from = from.other();
    }
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &[by_the_release, records].concat()).await?;
    let finish = command(&scenario, &cli, &["finish", &scenario.fleet.name, "--yes"]).await?;
    ensure!(finish.code == 0, "finish exited with {}: {}", finish.code, finish.text());
    // Standbys keep using the slots that the release created, under their original names.
    scenario.primary_is_clean(Side::New).await?;
    if let Some(installed) = installed {
        installed.has_all_of_a_new_one(scenario.leader(Side::New), &objects).await?;
    }
    scenario.fleet.passed();
    Ok(())
}

/// Replaces the coordinators, and then the agents, one at a time.
async fn replace_release(scenario: &mut Scenario, cli: &Path, writer: Side) -> Result<()> {
    let before = scenario.fleet.status(&scenario.fleet.name).await?.context("no operation")?;
    scenario.fleet.base.install(&["pgleap", "pgleap-agent"])?;
    scenario.fleet.stop_member(3)?;
    scenario.fleet.start_member(3)?;
    eventually("the release's leader to name the mismatch", SWITCHOVER_TIMEOUT, || async {
        let members = scenario.fleet.members().await?.members;
        Ok(members.iter().any(|member| member.problem.contains(env!("CARGO_PKG_VERSION"))).then_some(()))
    })
    .await?;
    scenario.fleet.stop_member(2)?;
    scenario.fleet.start_member(2)?;
    scenario.fleet.restart_member(1).await?;
    same(scenario, &before).await?;

    // A switchover can do without the agent of a standby, but not while that agent runs another release.
    let standby = scenario.fleet.new.last().context("no standby")?.name.clone();
    is_mixed(scenario, cli, writer, &scenario.leader(writer).name).await?;
    for host in scenario.fleet.host_names().into_iter().filter(|host| *host != standby) {
        scenario.fleet.restart_agent(&host).await?;
        scenario.write_more(50).await?;
    }
    is_mixed(scenario, cli, writer, &standby).await?;
    scenario.fleet.restart_agent(&standby).await?;
    let updated = scenario.fleet.wait_for("the end of the mismatch", SWITCHOVER_TIMEOUT, |status| {
        status.problems.iter().all(|problem| problem.code != Code::AgentTooOld.to_string())
    });
    updated.await?;
    same(scenario, &before).await
}

/// Verifies what holds while the agent of `host` runs the release, and the coordinators do not.
async fn is_mixed(scenario: &Scenario, cli: &Path, writer: Side, host: &str) -> Result<()> {
    let names_all = |message: &str| {
        message.contains(&format!("host {host} runs pgleap 0."))
            && message.contains(env!("CARGO_PKG_VERSION"))
    };
    let shown = scenario.fleet.wait_for("the mismatch", SWITCHOVER_TIMEOUT, |status| {
        let mut problems = status.problems.iter();
        problems.any(|problem| problem.code == Code::AgentTooOld.to_string() && names_all(&problem.message))
    });
    shown.await?;
    is_refused(scenario, cli, writer, Code::AgentTooOld).await?;
    scenario.write_more(100).await?;
    scenario.drain(writer).await
}

/// Verifies that neither the release's command line nor the current one moves the writes.
async fn is_refused(scenario: &Scenario, cli: &Path, writer: Side, code: Code) -> Result<()> {
    let accept = format!("{ACCEPT},types,apply-privileges");
    let arguments = [switching::verb(writer), &scenario.fleet.name, "--accept", &accept];
    let ran = scenario.fleet.pgleap(&arguments).await?;
    ensure!(ran.code != 0 && ran.text().contains(&code.to_string()), "expected {code}: {}", ran.text());
    let ran = command(scenario, cli, &arguments).await?;
    ensure!(ran.code != 0, "{}", ran.text());
    ensure!(scenario.open_sides().await == [writer], "the writes have moved");
    Ok(())
}

/// Verifies with the current command line that the operation is unchanged.
async fn same(scenario: &Scenario, before: &OperationStatus) -> Result<()> {
    let now = scenario.fleet.status(&scenario.fleet.name).await?.context("the operation is gone")?;
    // Compare only what the Raft log stores. Lag and node states are polled again.
    let kept = |status: &OperationStatus| {
        let traffic = status.traffic.clone().unwrap_or_default();
        let (started, ended) = ((status.started_at.clone(), status.started_by.clone()), traffic.last);
        (
            status.operation.clone(),
            status.state.clone(),
            started,
            traffic.writer,
            traffic.switchovers,
            ended,
            status.steps.clone(),
        )
    };
    ensure!(kept(before) == kept(&now), "it was {before:?} and is {now:?}");
    Ok(())
}

/// Moves the writes away from a cluster with the release's command line, and checks its `status --json`.
async fn switch_with(scenario: &Scenario, cli: &Path, from: Side) -> Result<()> {
    let verb = switching::verb(from);
    let name = &scenario.fleet.name;
    let run =
        |accept: String| async move { command(scenario, cli, &[verb, name, "--accept", &accept]).await };
    let ran = switching::accepting_ddl(ACCEPT, run).await?;
    ensure!(ran.code == 0, "{verb} exited with {}: {}", ran.code, ran.text());
    let shown = command(scenario, cli, &["status", name, "--json"]).await?;
    let reply: StatusReply = serde_json::from_str(&shown.stdout)?;
    ensure!(reply.operations.len() == 1 && shown.code == 0, "{}", shown.text());
    let side = scenario.writer(Duration::from_secs(10)).await?;
    ensure!(side == from.other(), "the writes did not move");
    scenario.poolers_point_to(side).await
}

async fn command(scenario: &Scenario, cli: &Path, arguments: &[&str]) -> Result<Ran> {
    let operator = scenario.fleet.operator(arguments);
    let mut command = scenario.fleet.base.command(cli);
    command.args(arguments).envs(operator.get_envs().filter_map(|(name, value)| Some((name, value?))));
    scenario.fleet.run_command(command, arguments, SWITCHOVER_TIMEOUT).await
}
