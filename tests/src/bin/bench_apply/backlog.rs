//! Applies the same backlog with plain subscriptions and with pgleap. `PGLEAP_BENCH_ROWS` changes its size.

use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_tests::benchmark::{cpu_time, say, setting, table};
use pgleap_tests::busy::{self, DATABASE, Load, each_table};
use pgleap_tests::harness::reap::postmaster;
use pgleap_tests::harness::{Base, Cluster, ClusterOptions, Server, eventually};
use pgleap_tests::scenario::LIMIT;
use pgleap_tests::switching::Side;

use crate::{READ_DELAY, TABLE_ROWS};

pub struct Case {
    name: &'static str,
    rows: u32,
    shared_buffers: &'static str,
    delay: Duration,
    streams: &'static [u32],
}

pub const READS: Case =
    Case { name: "bound by reads", rows: 30_000, shared_buffers: "32MB", delay: READ_DELAY, streams: &[1] };
pub const CACHED: Case =
    Case { name: "cached", rows: 240_000, shared_buffers: "1GB", delay: Duration::ZERO, streams: &[1, 4] };

struct Figures {
    rows_per_second: f64,
    /// For each row: the busiest worker, the whole subscriber, the publisher, and both agents.
    cpu_us: [f64; 4],
}

impl Case {
    pub async fn run(&self) -> Result<()> {
        let mut results = self.plain().await?;
        for &streams in self.streams {
            let mut scenario = crate::operation(streams).await?;
            for writer in [Side::Old, Side::New] {
                let (fleet, servers) =
                    (&scenario.fleet, [writer, writer.other()].map(|side| scenario.leader(side)));
                if writer == Side::New {
                    scenario.switch().await?;
                }
                let agents =
                    Vec::from_iter(servers.iter().filter_map(|server| fleet.agent_pid(&server.name)));
                let figures = self.measure(&fleet.base, servers, streams, &agents).await?;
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
            for (_, name, Figures { rows_per_second, cpu_us }) in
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

    /// Two servers without pgleap.
    async fn plain(&self) -> Result<Vec<(Side, String, Figures)>> {
        let (mut base, mut clusters, mut results) = (Base::new()?, Vec::new(), Vec::new());
        for version in ["15", "18"] {
            let options = ClusterOptions {
                version: version.into(),
                nodes: vec![format!("pg{version}")],
                ..crate::options().fleet.old
            };
            let cluster = Cluster::make(&base, options).await?;
            cluster.primary().execute("postgres", &format!("CREATE DATABASE {DATABASE}")).await?;
            busy::create(cluster.primary(), TABLE_ROWS).await?;
            cluster
                .primary()
                .execute(DATABASE, &format!("SELECT setval('busy.ids', {version}00000000)"))
                .await?;
            clusters.push(cluster);
        }
        for writer in [Side::Old, Side::New] {
            let [publisher, subscriber] = [0, 1].map(|at| clusters[at].primary());
            let conninfo = format!(
                "host={} port={} dbname={DATABASE} user=replicator passfile={}",
                publisher.address,
                publisher.port,
                clusters[0].passfile.display()
            );
            for (name, count) in [("one subscription", 1), ("four publications", 4)] {
                for n in 0..count {
                    let tables = Vec::from_iter(
                        (1..=8).filter(|table| table % count == n).map(|table| format!("busy.t{table}")),
                    )
                    .join(", ");
                    publisher
                        .execute(DATABASE, &format!("CREATE PUBLICATION p{n} FOR TABLE {tables}"))
                        .await?;
                    subscriber.execute(DATABASE, &format!("CREATE SUBSCRIPTION s{n} CONNECTION '{conninfo}' PUBLICATION p{n} WITH (copy_data = false)")).await?;
                }
                results.push((
                    writer,
                    name.to_owned(),
                    self.measure(&base, [publisher, subscriber], count, &[]).await?,
                ));
                for n in 0..count {
                    subscriber.execute(DATABASE, &format!("DROP SUBSCRIPTION s{n}")).await?;
                    publisher.execute(DATABASE, &format!("DROP PUBLICATION p{n}")).await?;
                }
            }
            clusters.reverse();
        }
        base.passed();
        Ok(results)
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

        let (rows, mark) = (setting("PGLEAP_BENCH_ROWS").unwrap_or(self.rows), rand::random::<u32>());
        session
            .batch_execute(&format!("BEGIN READ WRITE; LOCK {} IN SHARE MODE", each_table("TABLE", ", ")))
            .await?;
        let last = each_table(&format!("UPDATE TABLE SET note = '{mark}' WHERE id = 1"), "; ");
        let backlog = format!(
            "DO $$ BEGIN FOR n IN 1..{rows} / 3 LOOP PERFORM busy.write(); COMMIT; END LOOP; {last}; END $$"
        );
        publisher.execute(DATABASE, &backlog).await?;

        let workers =
            session.query("SELECT pid FROM pg_stat_subscription WHERE pid IS NOT NULL", &[]).await?;
        let times = || {
            let servers = [subscriber, publisher].map(|server| cpu_time(postmaster(&server.data_dir)));
            let workers = workers.iter().map(|row| cpu_time([row.get(0)]));
            Vec::from_iter(servers.into_iter().chain([cpu_time(agents.iter().copied())]).chain(workers))
        };
        let arrived = each_table(&format!("(SELECT note = '{mark}' FROM TABLE WHERE id = 1)"), " AND ");
        let arrived = session.prepare(&format!("SELECT WHERE {arrived}")).await?;
        let (before, started) = (times(), Instant::now());
        session.batch_execute("ROLLBACK").await?;
        eventually("the backlog to be applied", LIMIT, || async {
            Ok(session.query_opt(&arrived, &[]).await?)
        })
        .await?;
        let rows_per_second = f64::from(rows) / started.elapsed().as_secs_f64();
        let used = Vec::from_iter(
            times().into_iter().zip(before).map(|(now, before)| (now - before) * 1e6 / f64::from(rows)),
        );
        say(&format!("{} to {}: {rows_per_second:.0} rows/s", publisher.name, subscriber.name))?;
        Ok(Figures {
            rows_per_second,
            cpu_us: [used[3..].iter().copied().fold(0.0, f64::max), used[0], used[1], used[2]],
        })
    }
}
