//! Applies the same backlog with plain subscriptions and with pgleap. `PGLEAP_BENCH_ROWS` changes its size.

use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_tests::benchmark::{say, setting, table};
use pgleap_tests::busy::{self, DATABASE, Load, each_table};
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::harness::{Base, Server, eventually};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;

use crate::plain::Plain;
use crate::usage::Usage;
use crate::{READ_DELAY, TABLE_ROWS};

#[derive(Clone, Copy)]
pub struct Case {
    pub name: &'static str,
    rows: u32,
    shared_buffers: &'static str,
    delay: Duration,
    streams: &'static [u32],
    /// The workers are idle at first, and apply the rows while they are written.
    is_burst: bool,
}

pub const READS: Case = Case {
    name: "bound by reads",
    rows: 30_000,
    shared_buffers: "32MB",
    delay: READ_DELAY,
    streams: &[1],
    is_burst: false,
};
pub const BURST: Case = Case { name: "bound by reads, sudden burst", is_burst: true, ..READS };
pub const CACHED: Case = Case {
    name: "cached",
    rows: 240_000,
    shared_buffers: "1GB",
    delay: Duration::ZERO,
    streams: &[1, 4],
    is_burst: false,
};

pub struct Figures {
    pub rows_per_second: f64,
    /// Of both servers and their agents.
    pub usage: Usage,
    /// For each row: the busiest worker, the whole subscriber, the publisher, and both agents.
    cpu_us: [f64; 4],
}

/// Two servers with the same tables.
pub async fn plain_servers(table_rows: u32) -> Result<Plain> {
    let plain = Plain::start().await?;
    let servers = plain.servers(Side::Old);
    futures::future::try_join_all(servers.map(|server| busy::create(server, table_rows))).await?;
    servers[1].execute(DATABASE, "SELECT setval('busy.ids', 1000000000)").await?;
    Ok(plain)
}

impl Case {
    pub fn with_rows(self, rows: u32) -> Case {
        Case { rows, ..self }
    }

    pub async fn run(mut self) -> Result<()> {
        self.rows = setting("PGLEAP_BENCH_ROWS").unwrap_or(self.rows);
        let mut results = Vec::new();
        let mut plain = plain_servers(TABLE_ROWS).await?;
        for writer in [Side::Old, Side::New] {
            for (name, count) in [("one subscription", 1), ("four publications", 4)] {
                results.push((writer, name.to_owned(), self.plain(&plain, writer, count).await?));
            }
        }
        plain.base.passed();
        drop(plain);
        for &streams in self.streams {
            let mut scenario = crate::operation(streams, TABLE_ROWS).await?;
            for writer in [Side::Old, Side::New] {
                if writer == Side::New {
                    scenario.switch().await?;
                }
                let figures = self.pgleap(&scenario, writer, streams).await?;
                results.push((writer, format!("pgleap, streams = {streams}"), figures));
            }
            scenario.fleet.passed();
        }
        for (writer, direction) in [(Side::Old, "15 to 18"), (Side::New, "18 to 15")] {
            let title = format!("{}, {direction}", self.name);
            let mut table = table(&[
                &title,
                "rows/s",
                "ratio",
                "CPU µs/row: busiest worker",
                "subscriber",
                "publisher",
                "agents",
            ]);
            let mut baseline = None;
            for (_, name, Figures { rows_per_second, cpu_us, .. }) in
                results.iter().filter(|(side, ..)| *side == writer)
            {
                let ratio = rows_per_second / *baseline.get_or_insert(rows_per_second);
                let cells = [name.clone(), format!("{rows_per_second:.0}"), format!("{ratio:.2}")];
                table.add_row(cells.into_iter().chain(cpu_us.map(|us| format!("{:.0}", us.abs()))));
            }
            say(&table.to_string())?;
        }
        Ok(())
    }

    pub async fn pgleap(&self, scenario: &Scenario, writer: Side, streams: u32) -> Result<Figures> {
        let servers = [writer, writer.other()].map(|side| scenario.leader(side));
        let agents =
            Vec::from_iter(servers.iter().filter_map(|server| scenario.fleet.agent_pid(&server.name)));
        self.measure(&scenario.fleet.base, servers, streams, &agents).await
    }

    pub async fn plain(&self, plain: &Plain, writer: Side, subscriptions: u32) -> Result<Figures> {
        for n in 0..subscriptions {
            let tables =
                (1..=8).filter(|table| table % subscriptions == n).map(|table| format!("busy.t{table}"));
            plain.subscribe(writer, n, &Vec::from_iter(tables).join(", ")).await?;
        }
        let figures = self.measure(&plain.base, plain.servers(writer), subscriptions, &[]).await?;
        for n in 0..subscriptions {
            plain.unsubscribe(writer, n).await?;
        }
        Ok(figures)
    }

    async fn measure(
        &self,
        base: &Base,
        [publisher, subscriber]: [&Server; 2],
        workers: u32,
        agents: &[i32],
    ) -> Result<Figures> {
        busy::restart(publisher, base, CACHED.shared_buffers, Duration::ZERO).await?;
        busy::restart(subscriber, base, self.shared_buffers, self.delay).await?;
        let session = subscriber.connect(DATABASE).await?;
        session
            .batch_execute("SELECT pg_prewarm(oid) FROM pg_class WHERE relkind IN ('r', 'i', 't')")
            .await?;
        // pgleap splits a database only while it is written to.
        let load =
            Load::start(&publisher.config(DATABASE), if self.delay.is_zero() { 300 } else { 10 }).await?;
        subscriber.until_streams(workers).await?;
        load.stop().await?;

        let rows = self.rows;
        let mark = rand::random::<u32>();
        let last = each_table(&format!("UPDATE TABLE SET note = '{mark}' WHERE id = 1"), "; ");
        let backlog = format!(
            "DO $$ BEGIN FOR n IN 1..{rows} / 3 LOOP PERFORM busy.write(); COMMIT; END LOOP; {last}; END $$"
        );
        if !self.is_burst {
            let lock = format!("BEGIN READ WRITE; LOCK {} IN SHARE MODE", each_table("TABLE", ", "));
            session.batch_execute(&lock).await?;
            publisher.execute(DATABASE, &backlog).await?;
        }

        let workers =
            session.query("SELECT pid FROM pg_stat_subscription WHERE pid IS NOT NULL", &[]).await?;
        let usage = || {
            let servers = [subscriber, publisher].map(|server| Usage::of(postmaster(&server.data_dir)));
            let workers = workers.iter().map(|row| Usage::of([row.get(0)]));
            Vec::from_iter(servers.into_iter().chain([Usage::of(agents.iter().copied())]).chain(workers))
        };
        let arrived = each_table(&format!("(SELECT note = '{mark}' FROM TABLE WHERE id = 1)"), " AND ");
        let arrived = session.prepare(&format!("SELECT WHERE {arrived}")).await?;
        let (before, started) = (usage(), Instant::now());
        if self.is_burst {
            publisher.execute(DATABASE, &backlog).await?;
        } else {
            session.batch_execute("ROLLBACK").await?;
        }
        eventually("the backlog to be applied", LIMIT, || async {
            Ok(session.query_opt(&arrived, &[]).await?)
        })
        .await?;
        let rows_per_second = f64::from(rows) / started.elapsed().as_secs_f64();
        let usage = Vec::from_iter(usage().into_iter().zip(before).map(|(now, before)| now - before));
        let used = Vec::from_iter(usage.iter().map(|usage| usage.cpu * 1e6 / f64::from(rows)));
        Ok(Figures {
            rows_per_second,
            usage: usage[0] + usage[1] + usage[2],
            cpu_us: [used[3..].iter().copied().fold(0.0, f64::max), used[0], used[1], used[2]],
        })
    }
}
