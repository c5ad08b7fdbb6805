//! Operations under a load that one plain apply worker cannot follow.
//!
//! Verifies that:
//! - `check` reports the write rate and slow tables, and `status` the bottleneck and the remedy;
//! - with slow reads, the subscriber falls behind without its agent, and catches up with it;
//! - with a worker that is bound by CPU, the tables are split, and `switch-reads` asks first;
//! - DDL, TRUNCATE, killed agents, switchover and rollback lose and repeat nothing;
//! - `cancel` leaves nothing behind.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use pgleap_proto::traffic::ApplyRate;
use pgleap_tests::busy::{self, DATABASE, Load};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::{self, Side};

const MIGRATION: &str = "SET ROLE app; INSERT INTO busy.scratch DEFAULT VALUES; TRUNCATE busy.scratch; \
    ALTER TABLE busy.t5 DROP IF EXISTS added; ALTER TABLE busy.t5 ADD added int DEFAULT 7; INSERT INTO busy.scratch DEFAULT VALUES";

async fn begin(streams: &str, rows: u32) -> Result<Scenario> {
    let mut options = Options { rows: 10, ..switching::options(&[]) };
    options.fleet.options.push(("streams".into(), streams.into()));
    let mut scenario = Scenario::begin(options).await?;
    busy::create(scenario.leader(Side::Old), rows).await?;
    scenario.load(ledger::Options::light(5.0)).await?;
    Ok(scenario)
}

async fn until_rate(scenario: &Scenario, what: &str, holds: impl Fn(&ApplyRate) -> bool) -> Result<()> {
    let found = scenario.fleet.wait_for(what, TIMEOUT, |status| {
        status.apply_rates.iter().any(|rate| rate.database == DATABASE && holds(rate))
    });
    println!(
        "{what}: {:?}",
        pgleap_core::format::apply_rates(&scenario.explain(found.await).await?.apply_rates)
    );
    Ok(())
}

async fn end(mut scenario: Scenario, transactions: u64) -> Result<()> {
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(Record::none_failed)?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    for side in [Side::Old, Side::New] {
        busy::verify(scenario.leader(side), transactions).await?;
        let gaps = scenario.gaps(side).await?;
        ensure!(gaps.is_empty(), "{gaps:?}");
    }
    scenario.fleet.pgleap_ok(&["validate", &scenario.fleet.name]).await?;
    scenario.cancel().await?;
    scenario.nothing_is_left(Side::Old).await?;
    let tuned = scenario
        .leader(Side::Old)
        .value(DATABASE, "SELECT name FROM pg_file_settings WHERE name ~ '^bgwriter'")
        .await?;
    ensure!(tuned.is_none(), "{tuned:?} was not restored");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn prefetching_follows_a_load_that_is_bound_by_reads() -> Result<()> {
    let mut scenario = begin("1", 30_000).await?;
    let keyless = "SET ROLE app; CREATE TABLE busy.keyless AS TABLE busy.t8; ALTER TABLE busy.keyless REPLICA IDENTITY FULL; \
        DELETE FROM busy.keyless WHERE id = 1; ANALYZE busy.keyless";
    scenario.leader(Side::Old).execute(DATABASE, keyless).await?;
    let mut loads = Vec::new();
    for _ in 0..4 {
        loads.push(Load::start(&scenario.fleet.pooled(DATABASE)[0], 25).await?);
    }
    let report = scenario.fleet.check(&["--quick"]).await?.1.text();
    ensure!(report.contains("rows change a second") && report.contains("busy.keyless (no key"), "{report}");

    let failpoint = "step.after-act@replicate.enable_subscriptions";
    scenario.fleet.hold("n1", failpoint)?;
    scenario.start().await?;
    scenario.fleet.held("n1", failpoint, LIMIT).await?;
    for writer in [Side::Old, Side::New] {
        let [publisher, subscriber] = [writer, writer.other()].map(|side| scenario.leader(side).clone());
        // The coordinator would stop the operation if it found the server down during a step.
        scenario.fleet.signal_member(1, Signal::SIGSTOP)?;
        busy::restart(&subscriber, &scenario.fleet.base, "24MB", Duration::from_millis(4)).await?;
        scenario.fleet.signal_member(1, Signal::SIGCONT)?;
        if writer == Side::Old {
            scenario.fleet.release("n1", failpoint)?;
        }
        until_rate(&scenario, "prefetching", |rate| rate.is_prefetching && rate.bottleneck == "reads")
            .await?;
        scenario.fleet.wait_done(LIMIT).await?;
        until_rate(&scenario, "the end of the lag", |rate| !rate.is_lagging).await?;

        scenario.fleet.kill_agent(&subscriber.name);
        publisher
            .until(
                DATABASE,
                "SELECT 1 FROM pg_replication_slots HAVING NOT bool_or(temporary AND slot_name !~ '_t_')",
            )
            .await?;
        let behind = format!(
            "SELECT 1 FROM {}.marker HAVING max(at) < now() - interval '6s'",
            scenario.tag(writer).await?
        );
        subscriber.until(DATABASE, &behind).await?;
        publisher.execute(DATABASE, MIGRATION).await?;
        scenario.fleet.start_agent(&subscriber.name).await?;
        publisher
            .until(DATABASE, "SELECT 1 FROM pg_replication_slots WHERE temporary AND slot_name !~ '_t_'")
            .await?;
        scenario.fleet.kill_agent(&publisher.name);
        publisher
            .until(
                DATABASE,
                "SELECT 1 FROM pg_replication_slots HAVING NOT bool_or(temporary AND slot_name !~ '_t_')",
            )
            .await?;
        scenario.fleet.start_agent(&publisher.name).await?;
        subscriber.until(DATABASE, "SELECT 1 WHERE current_setting('bgwriter_delay') = '11ms'").await?;
        scenario.until_repaired(writer).await?;
        until_rate(&scenario, "the end of the lag", |rate| rate.is_prefetching && !rate.is_lagging).await?;
        scenario.switch().await?;
        ensure!(
            subscriber.until(DATABASE, "SHOW bgwriter_delay").await? == "200ms",
            "the settings were not restored"
        );
    }
    until_rate(&scenario, "prefetching", |rate| rate.is_prefetching).await?;
    let transactions =
        futures::future::try_join_all(loads.into_iter().map(Load::stop)).await?.into_iter().sum();
    until_rate(&scenario, "the end of prefetching", |rate| !rate.is_prefetching).await?;
    end(scenario, transactions).await
}

/// In an apply worker, each row takes 20 ms without a wait for I/O or locks. That leaves the processors to the fleet.
const COSTLY: &str = "SET ROLE app; CREATE FUNCTION busy.costly(bigint) RETURNS boolean IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN \
    IF current_setting('session_replication_role') = 'replica' THEN PERFORM pg_sleep(0.02); END IF; RETURN true; END $$";

#[tokio::test(flavor = "multi_thread")]
async fn streams_follow_a_load_that_is_bound_by_cpu() -> Result<()> {
    let mut scenario = begin("\"auto\"", 2_000).await?;
    let constraints = busy::each_table("alter table TABLE ADD CHECK (busy.costly(id))", "; ");
    scenario.leader(Side::Old).execute(DATABASE, &format!("{COSTLY}; {constraints}")).await?;
    scenario.prepare_for_switchover().await?;
    let (name, load) =
        (scenario.fleet.name.clone(), Load::start(&scenario.fleet.pooled(DATABASE)[0], 25).await?);
    for writer in [Side::Old, Side::New] {
        let [publisher, subscriber] = [writer, writer.other()].map(|side| scenario.leader(side).clone());
        until_rate(&scenario, "four streams", |rate| rate.streams == 4).await?;
        for host in [&subscriber.name, &publisher.name] {
            scenario.fleet.kill_agent(host);
        }
        publisher.execute(DATABASE, MIGRATION).await?;
        for host in [&subscriber.name, &publisher.name] {
            scenario.fleet.start_agent(host).await?;
        }
        subscriber.until_streams(1).await?;
        until_rate(&scenario, "four streams again", |rate| rate.streams == 4 && !rate.is_lagging).await?;
        scenario.until_repaired(writer).await?;
        let ran = scenario.fleet.pgleap(&["switch-reads", &name, "50"]).await?;
        ensure!(ran.code != 0 && ran.text().contains("parts of a transaction"), "{}", ran.text());
        scenario.fleet.pgleap_ok(&["switch-reads", &name, "50", "--yes"]).await?;
        scenario.fleet.pgleap_ok(&["validate", &name, "--tables", "busy.*"]).await?;
        scenario.switch().await?;
    }
    scenario.leader(Side::New).until_streams(4).await?;
    end(scenario, load.stop().await?).await
}
