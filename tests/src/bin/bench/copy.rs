//! Copies the same tables with pgleap, with `copy_data = true` and with pgcopydb, between the same two servers.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pgleap_common::units::bytes;
use pgleap_tests::benchmark::{say, setting, table};
use pgleap_tests::harness::postgres::SUPERUSER;
use pgleap_tests::harness::{Fleet, FleetOptions, Server};

const TABLES: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(3600);
const CREATE: &str =
    "CREATE TABLE NAME (id bigint, token uuid, customer int, at timestamptz, amount numeric, note text)";
const FILL: &str = "INSERT INTO NAME SELECT n, md5(n::text)::uuid, random() * 100000, now() - random() * interval '1 year', n / 100.0, repeat(md5(n::text), 3) FROM generate_series(1, ROWS) AS n";
const INDEX: &str =
    "ALTER TABLE NAME ADD PRIMARY KEY (id), ADD UNIQUE (token); CREATE INDEX ON NAME (customer, at)";

/// Exists while the step `copy_rows` is due. Release builds have no failpoints.
const AMOUNTS_FILE: &str = "pgleap.amounts";

pub async fn run() -> Result<()> {
    let rows = setting("PGLEAP_BENCH_ROWS").unwrap_or(8_000_000);
    let tables = setting("PGLEAP_BENCH_TABLES").unwrap_or(2000);
    for (tables, rows) in
        [(TABLES, rows / 10), (TABLES, rows), (tables / 10, tables * 10), (tables, tables * 100)]
    {
        if rows > 0 {
            measure(tables, rows).await?;
        }
    }
    Ok(())
}

async fn measure(tables: u32, rows: u32) -> Result<()> {
    let mut options = FleetOptions { traffic: None, ..super::options().fleet };
    // As in production. The new cluster inherits the settings.
    options.old.fsync = setting("PGLEAP_BENCH_FSYNC") != Some(0);
    options.old.settings.push(("shared_buffers".into(), "512MB".into()));
    let mut fleet = Fleet::make(options).await?;
    fleet.file.copy.push(("wave_time".into(), "\"10m\"".into()));
    let (old, fill) = (fleet.old.primary(), FILL.replace("ROWS", &(rows / tables).to_string()));
    for_tables(old, "postgres", tables, &[CREATE, &fill, INDEX, "VACUUM ANALYZE NAME"]).await?;
    old.execute("postgres", "CHECKPOINT").await?;
    fleet.apply().await?;
    nix::unistd::sync();
    fleet.pgleap_ok(&["start", "ledger", "--accept-warnings"]).await?;
    fleet.pgleap_ok(&["hold", "ledger", "--at", "upgrade"]).await?;
    let amounts = fleet.new_leader().data_dir.join(AMOUNTS_FILE);
    until_exists(&amounts, true).await?;
    let mut results = table(&[&format!("{rows} rows in {tables} tables"), "time", "CPU time"]);
    results.add_row(timed("pgleap", until_exists(&amounts, false)).await?);
    for (name, _, peak) in fleet.memory() {
        say(&format!("peak memory of {name}: {}", bytes(peak)))?;
    }

    // Without pgleap's objects, which the other tools would copy too.
    fleet.kill_coordinator();
    for host in fleet.host_names() {
        fleet.kill_agent(&host);
    }
    let (old, new) = (fleet.old.primary(), fleet.new_leader());
    old.execute("postgres", "SET pgleap.local = on; SET session_replication_role = replica; DO $$ BEGIN EXECUTE (SELECT string_agg(format('DROP PUBLICATION %I', pubname), ';') FROM pg_publication); \
        EXECUTE (SELECT string_agg(format('DROP SCHEMA %I CASCADE', nspname), ';') FROM pg_namespace WHERE nspname ~ '^pgleap'); END $$; CREATE PUBLICATION native FOR ALL TABLES").await?;
    let jobs = std::thread::available_parallelism()?.get().min(8).to_string();
    new.start_with(
        &fleet.base,
        &format!("-c max_sync_workers_per_subscription={jobs} -c wal_retrieve_retry_interval=500ms"),
    )
    .await?;
    for database in ["native", "peer"] {
        new.execute("postgres", &format!("CREATE DATABASE {database}")).await?;
    }
    for_tables(new, "native", tables, &[CREATE, INDEX]).await?;
    let native = async {
        new.execute(
            "native",
            &format!("CREATE SUBSCRIPTION native CONNECTION '{}' PUBLICATION native", url(old, "postgres")),
        )
        .await?;
        new.execute("native", "DO $$ BEGIN WHILE EXISTS (SELECT FROM pg_subscription_rel WHERE srsubstate NOT IN ('s', 'r')) LOOP PERFORM pg_sleep(0.1); END LOOP; END $$; CHECKPOINT").await
    };
    nix::unistd::sync();
    results.add_row(timed("copy_data = true", native).await?);
    let (path, directory) = (
        format!("PATH={}:{}", new.bin_dir.display(), std::env::var("PATH")?),
        fleet.base.make_dir("pgcopydb")?.display().to_string(),
    );
    let peer = async {
        let (from, to) = (url(old, "postgres"), url(new, "peer"));
        let mut arguments =
            vec![path.as_str(), "pgcopydb", "clone", "--dir", &directory, "--source", &from, "--target", &to];
        arguments.extend([
            "--table-jobs",
            &jobs,
            "--index-jobs",
            &jobs,
            "--use-copy-binary",
            "--skip-vacuum",
        ]);
        fleet.base.run("env", &arguments).await?;
        new.execute("peer", "CHECKPOINT").await
    };
    nix::unistd::sync();
    let peer = timed("pgcopydb", peer).await;
    say(&results.add_rows(peer.as_ref().ok()).to_string())?;
    peer?;
    for database in ["postgres", "native", "peer"] {
        ensure!(
            new.until(database, "SELECT count(*) FROM t0").await? == (rows / tables).to_string(),
            "{database} lacks rows"
        );
    }
    fleet.passed();
    Ok(())
}

async fn for_tables(server: &Server, database: &str, tables: u32, statements: &[&str]) -> Result<()> {
    let client = server.connect(database).await?;
    for at in 0..tables {
        for statement in statements {
            client.batch_execute(&statement.replace("NAME", &format!("t{at}"))).await?;
        }
    }
    Ok(())
}

async fn until_exists(file: &Path, exists: bool) -> Result<()> {
    let started = Instant::now();
    while file.exists() != exists {
        ensure!(started.elapsed() < TIMEOUT, "the copy does not continue");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

fn url(server: &Server, database: &str) -> String {
    format!(
        "postgresql://{SUPERUSER}@{}:{}/{database}",
        server.socket_dir.to_string_lossy().replace('/', "%2F"),
        server.port
    )
}

async fn timed(name: &str, work: impl Future<Output = Result<()>>) -> Result<[String; 3]> {
    let (started, before) = (Instant::now(), busy_seconds()?);
    work.await?;
    Ok([
        name.to_owned(),
        format!("{:.1} s", started.elapsed().as_secs_f64()),
        format!("{:.1} s", busy_seconds()? - before),
    ])
}

/// Of the whole machine, because servers and programs exit during a copy. See proc(5).
fn busy_seconds() -> Result<f64> {
    Ok(std::fs::read_to_string("/proc/stat")?
        .split_whitespace()
        .skip(1)
        .take(3)
        .flat_map(str::parse::<f64>)
        .sum::<f64>()
        / 100.0)
}
