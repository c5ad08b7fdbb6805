//! One large upgrade under load, with an open transaction and a killed agent. The operation then stays under load, which
//! shows whether anything grows with time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use pgleap_tests::benchmark::{say, setting};
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::Server;
use pgleap_tests::ledger;
use pgleap_tests::scenario::{Scenario, validated};
use pgleap_tests::switching::{self, Side};

const TIMEOUT: Duration = Duration::from_secs(24 * 3600);
const TABLES: [(&str, &str); 3] = [
    ("by_serial", "ADD PRIMARY KEY (n)"),
    ("by_uuid", "ADD PRIMARY KEY (id)"),
    ("keyless", "REPLICA IDENTITY FULL"),
];
/// Eight rows fill a page.
const ROWS_PER_MB: u64 = 1024;
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const SAMPLES: u32 = 12;

pub async fn run() -> Result<()> {
    let rows = u64::from(setting("PGLEAP_BENCH_MB").unwrap_or(10_240)) * ROWS_PER_MB / 3;
    let mut options = switching::options(&[]);
    let settings = [("max_wal_size", "1GB"), ("hot_standby_feedback", "on")];
    options.fleet.old.settings.extend(settings.map(|(name, value)| (name.into(), value.into())));
    let mut scenario = crate::begin(options).await?;
    let primary = scenario.leader(Side::Old).clone();
    for (table, identity) in TABLES {
        let sql = format!(
            "SET ROLE app;
             CREATE TABLE public.{table} (n bigserial, id uuid DEFAULT gen_random_uuid(), note char(950) DEFAULT '');
             INSERT INTO {table} SELECT FROM generate_series(1, {rows}); ALTER TABLE {table} {identity}"
        );
        primary.execute(DATABASE, &sql).await?;
    }
    primary.execute(DATABASE, "ANALYZE").await?;
    scenario.fleet.old.nodes[1].catch_up(&primary).await?;
    scenario
        .load(ledger::Options::light(f64::from(setting("PGLEAP_BENCH_RATE").unwrap_or(200)) / 2.0))
        .await?;
    let work = async {
        upgrade(&mut scenario, rows).await?;
        observe(&scenario).await
    };
    tokio::select! {
        result = Box::pin(work) => result?,
        result = write(&primary, rows) => result?,
    }
    scenario.switch().await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(ledger::Record::none_failed)?;
    scenario.prove_both_sides(Side::New, &records).await?;
    for (table, _) in TABLES {
        let sql = format!("SELECT count(*) || ' ' || sum(hashtext(n::text || id || note)) FROM {table}");
        let sums =
            try_join_all([Side::Old, Side::New].map(|side| scenario.leader(side).value(DATABASE, &sql)))
                .await?;
        ensure!(sums[0] == sums[1], "table {table} differs: {sums:?}");
    }
    let commits: u64 = records.iter().map(ledger::Record::acknowledged).sum();
    scenario.fleet.passed();
    say(&format!("After the switchover, the tables are equal and all nodes have the {commits} commits."))
}

async fn write(primary: &Server, rows: u64) -> Result<()> {
    let session = primary.connect(DATABASE).await?;
    let sql = format!(
        "INSERT INTO keyless DEFAULT VALUES;
         UPDATE by_serial SET note = now() WHERE n = (SELECT (random() * {rows})::bigint);
         UPDATE by_uuid SET note = now()
           WHERE id = (SELECT id FROM by_uuid WHERE id > (SELECT gen_random_uuid()) ORDER BY id LIMIT 1)"
    );
    loop {
        session.batch_execute(&sql).await?;
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
}

async fn upgrade(scenario: &mut Scenario, rows: u64) -> Result<()> {
    let (findings, _) = scenario.fleet.check(&["--quick"]).await?;
    say(&findings.iter().find(|one| one.check == "forecast").context("no forecast")?.message)?;
    let started = Instant::now();
    scenario.start().await?;
    let fleet = &mut scenario.fleet;
    // Creating the slots would wait for this transaction.
    fleet.wait_step("convert.create_slots", TIMEOUT).await?;
    let open = fleet.old.primary().connect(DATABASE).await?;
    open.batch_execute("BEGIN; INSERT INTO by_uuid DEFAULT VALUES").await?;
    fleet.wait_step("replicate.catch_up", TIMEOUT).await?;
    let before = try_join_all(fleet.old.nodes.iter().map(passes)).await?;
    let halfway = fleet.wait_for("half of the validation", TIMEOUT, |status| {
        let mut steps = status.steps.iter().filter(|step| step.id == "replicate.validate");
        steps.any(|step| {
            step.output.is_some() || step.progress.as_ref().is_some_and(|it| it.done > rows * 3 / 2)
        })
    });
    ensure!(validated(&halfway.await?).tables == 0, "the validation was too short to interrupt");
    let host = fleet.new_leader().name.clone();
    fleet.kill_agent(&host);
    fleet.start_agent(&host).await?;
    let status = fleet.wait_done(TIMEOUT).await?;
    open.batch_execute("COMMIT").await?;
    say(&format!("Ready after {:.0?}: {:?}", started.elapsed(), validated(&status)))?;
    for phase in &status.phases {
        say(&format!("{}: {:.0} s", phase.name, phase.seconds))?;
    }
    for (server, before) in fleet.old.nodes.iter().zip(before) {
        say(&format!("Reads of each page on {}: {:.2}", server.name, passes(server).await? - before))?;
    }
    Ok(())
}

/// How often each page of the tables was read into the buffers.
async fn passes(server: &Server) -> Result<f64> {
    let sql = "SELECT sum(heap_blks_read) * 8192.0 / sum(pg_relation_size(relid)) FROM pg_statio_user_tables";
    crate::scale::number(server, sql).await
}

async fn observe(scenario: &Scenario) -> Result<()> {
    let time = Duration::from_secs(setting("PGLEAP_BENCH_SECONDS").unwrap_or(7200).into());
    let sql = "SELECT format('tables %s, WAL %s', pg_size_pretty(sum(pg_total_relation_size(oid))), \
          (SELECT pg_size_pretty(max(pg_current_wal_lsn() - restart_lsn)) FROM pg_replication_slots)) \
        FROM pg_class WHERE relkind = 'r' AND relnamespace::regnamespace::text ~ '^pgleap_'";
    for sample in 1..=SAMPLES {
        tokio::time::sleep(time / SAMPLES).await;
        let mut line = format!("{:.0?}", time / SAMPLES * sample);
        for server in [Side::Old, Side::New].map(|side| scenario.leader(side)) {
            line += &format!("; {}: {}", server.name, server.value(DATABASE, sql).await?.unwrap_or_default());
        }
        for (process, resident, _) in scenario.fleet.memory() {
            line += &format!("; {process} {} MB", resident >> 20);
        }
        say(&line)?;
    }
    Ok(())
}
