//! How often each primary and its agent read a byte of its WAL, for each replicated database.
//!
//! All their reads count, including spill files and catalogs, except those of the WAL senders for standbys.

use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_tests::busy::DATABASE;
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::harness::{Fleet, Server};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;

use super::report::{self, Figure, Target};
use super::{number, until};
use crate::plain::Plain;
use crate::usage::Usage;

/// Appending to it reads hardly any pages.
pub const TABLE: &str = "CREATE TABLE public.appended (id bigserial PRIMARY KEY, note text DEFAULT repeat('x', 1400)) \
    WITH (autovacuum_enabled = off)";
const WRITE_TIME: Duration = Duration::from_secs(10);
/// Few, because each commit makes a WAL sender read the last page again.
const TRANSACTIONS: u32 = 100;
/// Longer than the 15 s after which PostgreSQL logs the running transactions, which lets slots move.
const QUIET_TIME: Duration = Duration::from_secs(20);
/// Bytes a second. An idle operation reads less.
const QUIET_RATE: f64 = 8e6;

pub async fn run(scenario: &Scenario, sizes: [u32; 2]) -> Result<()> {
    let mut plain = Plain::start().await?;
    for server in plain.servers(Side::Old) {
        server.execute(DATABASE, TABLE).await?;
    }
    plain.subscribe(Side::Old, 0, "appended").await?;
    let theirs = Primaries { servers: plain.servers(Side::Old), fleet: None };
    let ours = Primaries {
        servers: [Side::Old, Side::New].map(|side| scenario.leader(side)),
        fleet: Some(&scenario.fleet),
    };
    for rows in sizes {
        for (case, is_open) in [("", false), (", open transaction", true)] {
            // Both mostly wait, and their counters are separate.
            let (ours, theirs) =
                tokio::try_join!(ours.measure(rows, is_open), theirs.measure(rows, is_open))?;
            for (at, role) in ["publisher", "subscriber"].into_iter().enumerate() {
                let what = format!("reads of each WAL byte for each database: {role}{case}");
                let (wal, figure) = ours[at];
                let size = format!("{:.0} MB", wal / 1024.0 / 1024.0);
                report::line(
                    &what,
                    &size,
                    figure,
                    ("one subscription", theirs[at].1),
                    Target::ValueAtMost(2.0),
                )?;
            }
        }
    }
    plain.base.passed();
    Ok(())
}

struct Primaries<'a> {
    servers: [&'a Server; 2],
    fleet: Option<&'a Fleet>,
}

impl Primaries<'_> {
    /// Returns the bytes of WAL and the reads of the publisher, and those of the subscriber.
    async fn measure(&self, rows: u32, is_open: bool) -> Result<[(f64, Figure); 2]> {
        let [publisher, subscriber] = self.servers;
        let databases =
            number(publisher, "SELECT count(DISTINCT database) FROM pg_replication_slots").await?;
        let writer = publisher.connect(DATABASE).await?;
        let open = publisher.connect(DATABASE).await?;
        let before = [self.counters(publisher).await?, self.counters(subscriber).await?];
        if is_open {
            open.batch_execute("BEGIN; INSERT INTO appended DEFAULT VALUES").await?;
        }
        let insert = format!("INSERT INTO appended SELECT FROM generate_series(1, {})", rows / TRANSACTIONS);
        let mut ticks = tokio::time::interval(WRITE_TIME / TRANSACTIONS);
        for _ in 0..TRANSACTIONS {
            ticks.tick().await;
            writer.batch_execute(&insert).await?;
        }
        let last = number(publisher, "SELECT max(id) FROM appended").await?;
        until(subscriber, &format!("SELECT FROM appended WHERE id = {last}")).await?;
        if is_open {
            tokio::time::sleep(QUIET_TIME).await;
            open.batch_execute("COMMIT").await?;
        }
        self.until_quiet().await?;
        let after = [self.counters(publisher).await?, self.counters(subscriber).await?];
        Ok([0, 1].map(|at| {
            let wal = after[at].0 - before[at].0;
            let usage = after[at].1 - before[at].1;
            (wal, Figure::new(usage.bytes / wal / databases, usage))
        }))
    }

    /// Waits for deferred reads: until no slot needs the WAL written so far, or nothing reads much any more.
    async fn until_quiet(&self) -> Result<()> {
        let released = futures::future::try_join_all(self.servers.map(async |server| {
            let end = position(server).await?;
            let needed = format!("SELECT FROM pg_replication_slots WHERE restart_lsn - '0/0' < {end}");
            until(server, &format!("SELECT WHERE NOT EXISTS ({needed})")).await
        }));
        let quiet = async {
            let mut busy = Instant::now();
            let mut previous = 0.0;
            while busy.elapsed() < QUIET_TIME {
                let bytes: f64 = self.servers.iter().map(|server| self.usage(server).bytes).sum();
                if bytes - std::mem::replace(&mut previous, bytes) > QUIET_RATE {
                    busy = Instant::now();
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            result = released => result.map(drop),
            () = quiet => Ok(()),
        }
    }

    fn usage(&self, server: &Server) -> Usage {
        match self.fleet {
            Some(fleet) => Usage::of_hosts(fleet, [server]),
            None => Usage::of(postmaster(&server.data_dir)),
        }
    }

    async fn counters(&self, server: &Server) -> Result<(f64, Usage)> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walsender' AND datid IS NULL";
        let senders = server.connect(DATABASE).await?.query(sql, &[]).await?;
        Ok((position(server).await?, self.usage(server) - Usage::of(senders.iter().map(|row| row.get(0)))))
    }
}

pub async fn position(server: &Server) -> Result<f64> {
    number(server, "SELECT pg_current_wal_lsn() - '0/0'").await
}
