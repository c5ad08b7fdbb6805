//! `make bench-scale`: costs at a size N and at 10 N, beside a baseline and a target. See `docs/testing.md`.

mod apply;
mod conversion;
mod ddl;
mod lag;
mod pause;
mod report;
mod reverse;
mod validation;
mod wal;

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use pgleap_tests::benchmark::setting;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::Server;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching;

use crate::backlog::{BURST, CACHED, READS};
use crate::usage;

#[derive(Clone, Copy, PartialEq)]
enum Row {
    Wal,
    Validation,
    Reverse,
    Conversion,
    Cached,
    Reads,
    Pause,
    Logins,
    Connections,
    Lag,
    Ddl,
}

const ROWS: [(&str, Row); 11] = [
    ("wal", Row::Wal),
    ("validation", Row::Validation),
    ("reverse", Row::Reverse),
    ("conversion", Row::Conversion),
    ("cached", Row::Cached),
    ("reads", Row::Reads),
    ("pause", Row::Pause),
    ("logins", Row::Logins),
    ("connections", Row::Connections),
    ("lag", Row::Lag),
    ("ddl", Row::Ddl),
];

/// The fleets that consecutive rows share.
#[derive(Clone, Copy, PartialEq)]
enum Shared {
    Data,
    Apply,
    Clients,
}

struct Bench {
    n: u32,
    validates: bool,
    fleet: Option<(Shared, Scenario)>,
}

pub async fn run(names: impl Iterator<Item = String>) -> Result<()> {
    let names = Vec::from_iter(names);
    let known = ROWS.map(|(name, _)| name);
    for name in &names {
        ensure!(known.contains(&name.as_str()), "unknown row \"{name}\"; the rows are {}", known.join(", "));
    }
    let mut rows = ROWS.to_vec();
    rows.retain(|(row, _)| names.is_empty() || names.iter().any(|name| name == row));
    let n = setting("PGLEAP_BENCH_N").unwrap_or(100_000);
    ensure!((10_000..=100_000_000).contains(&n), "PGLEAP_BENCH_N must be between 10000 and 100000000");
    let timeout = Duration::from_secs(setting("PGLEAP_BENCH_TIMEOUT").unwrap_or(600).into());
    ensure!(nix::unistd::geteuid().is_root(), "only root can read the agents' I/O counters");
    usage::bytes_read(nix::unistd::getpid().as_raw()).context("this kernel has no I/O counters")?;
    usage::adopt_daemons()?;

    let mut bench = Bench { n, validates: rows.iter().any(|(_, row)| *row == Row::Validation), fleet: None };
    let mut failed = Vec::new();
    report::header()?;
    for (name, row) in rows {
        let started = Instant::now();
        let result = tokio::time::timeout(timeout, Box::pin(bench.measure(row))).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("timed out after {timeout:?}"))) {
            report::failure(name, &error)?;
            writeln!(std::io::stderr(), "{name}: {error:#}")?;
            failed.push(name);
            // Keeps the logs, and gives the next row a new fleet.
            bench.fleet = None;
        }
        bench.validates &= row != Row::Validation;
        writeln!(std::io::stderr(), "{name} took {:.0?}", started.elapsed())?;
    }
    bench.close();
    ensure!(failed.is_empty(), "failed rows: {}", failed.join(", "));
    Ok(())
}

impl Bench {
    async fn measure(&mut self, row: Row) -> Result<()> {
        let n = self.n;
        match row {
            Row::Wal => wal::run(self.ready(Shared::Data).await?, sizes(n / 5)).await,
            Row::Validation => validation::run(self.ready(Shared::Data).await?, sizes(n)).await,
            Row::Reverse => reverse::run(self.ready(Shared::Data).await?, sizes(n * 2)).await,
            Row::Cached => {
                apply::run(self.ready(Shared::Apply).await?, &[CACHED], sizes(n / 4), n, 0.95).await
            }
            Row::Reads => {
                apply::run(self.ready(Shared::Apply).await?, &[READS, BURST], sizes(n / 50), n, 6.0).await
            }
            Row::Pause => pause::pause(self.ready(Shared::Clients).await?, sizes(n / 1000)).await,
            Row::Logins => pause::logins(self.ready(Shared::Clients).await?, sizes(n / 1000)).await,
            Row::Connections => pause::connections(self.ready(Shared::Clients).await?, connections(n)).await,
            Row::Lag => lag::run(self.ready(Shared::Clients).await?, sizes(n / 10_000)).await,
            Row::Conversion => {
                self.close();
                conversion::run(sizes(n / 2)).await
            }
            Row::Ddl => {
                self.close();
                ddl::run(sizes(n / 200)).await
            }
        }
    }

    /// Returns a fleet that is ready for switchover.
    async fn ready(&mut self, wanted: Shared) -> Result<&mut Scenario> {
        let scenario = if let Some((_, scenario)) = self.fleet.take_if(|(kind, _)| *kind == wanted) {
            scenario
        } else {
            self.close();
            Box::pin(self.create(wanted)).await?
        };
        Ok(&mut self.fleet.insert((wanted, scenario)).1)
    }

    async fn create(&self, kind: Shared) -> Result<Scenario> {
        let (name, value) = match kind {
            Shared::Apply => return crate::operation(1, self.n).await,
            Shared::Data => ("max_wal_size", "4GB".into()),
            Shared::Clients => ("max_connections", (150 + connections(self.n)[1]).to_string()),
        };
        let mut options = switching::options(&[]);
        options.fleet.old.settings.push((name.into(), value));
        let scenario = crate::begin(options).await?;
        let primary = scenario.fleet.old.primary();
        primary.execute(DATABASE, &format!("SET ROLE app; {}; {}", wal::TABLE, reverse::TABLE)).await?;
        if self.validates {
            validation::create(primary, sizes(self.n)).await?;
        }
        scenario.prepare_for_switchover().await?;
        Ok(scenario)
    }

    fn close(&mut self) {
        if let Some((_, mut scenario)) = self.fleet.take() {
            scenario.fleet.passed();
        }
    }
}

fn sizes(smaller: u32) -> [u32; 2] {
    [smaller, smaller * 10]
}

fn connections(n: u32) -> [u32; 2] {
    sizes(n / 2000)
}

pub async fn number(server: &Server, sql: &str) -> Result<f64> {
    Ok(server.value(DATABASE, sql).await?.with_context(|| format!("no value from {sql}"))?.parse()?)
}

/// Waits until a query returns a row. It keeps its session, because logins would add to the measured costs.
async fn until(server: &Server, sql: &str) -> Result<()> {
    let session = server.connect(DATABASE).await?;
    let query = session.prepare(sql).await?;
    while session.query(&query, &[]).await?.is_empty() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}
