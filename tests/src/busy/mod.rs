//! Tables that exceed the shared buffers, a load of random changes, and servers whose reads are slow.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::task::JoinHandle;
use tokio_postgres::Config;
use tokio_util::sync::CancellationToken;

use crate::harness::{Base, Server, connect};

/// The database that has the tables.
pub const DATABASE: &str = crate::schema::DATABASES[0];

/// Creates the tables, with this many rows each.
pub async fn create(primary: &Server, rows: u32) -> Result<()> {
    primary.execute(DATABASE, &include_str!("schema.sql").replace(":rows", &rows.to_string())).await?;
    primary.execute(DATABASE, "VACUUM").await
}

/// Repeats SQL for each table, whose name replaces `TABLE`.
pub fn each_table(sql: &str, separator: &str) -> String {
    Vec::from_iter((1..=8).map(|n| sql.replace("TABLE", &format!("busy.t{n}")))).join(separator)
}

/// Checks that a server has the plain update and the insert of exactly this many transactions.
pub async fn verify(server: &Server, transactions: u64) -> Result<()> {
    let all = each_table("SELECT id, amount FROM TABLE", " UNION ALL ");
    let sql =
        format!("SELECT sum(amount) || ' ' || count(*) FILTER (WHERE id >= 100000000) FROM ({all}) AS t");
    let found = server.value(DATABASE, &sql).await?;
    ensure!(
        found == Some(format!("{transactions} {transactions}")),
        "{} has {found:?} of {transactions} transactions",
        server.name
    );
    Ok(())
}

/// Restarts a server with empty buffers of this size, and with this delay for each random read.
pub async fn restart(server: &Server, base: &Base, shared_buffers: &str, delay: Duration) -> Result<()> {
    let (source, micros) = (base.join("home/read_delay.c"), delay.as_micros());
    let library = base.join(format!("home/read_delay_{micros}.so"));
    if !library.exists() {
        base.user.write(&source, include_str!("read_delay.c"), 0o644)?;
        let [source, library] = [&source, &library].map(|path| path.to_string_lossy());
        base.run(
            "/usr/bin/cc",
            &["-shared", "-fPIC", "-O2", &format!("-DDELAY_US={micros}"), "-o", &library, &source],
        )
        .await?;
    }
    server.stop(base).await?;
    server.start_preloading(base, &format!("-B {shared_buffers}"), (micros > 0).then_some(&*library)).await
}

/// A client that writes at a steady rate.
#[derive(Debug)]
pub struct Load {
    stop: CancellationToken,
    task: JoinHandle<Result<u64>>,
}

impl Load {
    /// `rate` is in transactions a second.
    pub async fn start(config: &Config, rate: u32) -> Result<Load> {
        let (client, stop) = (connect(config).await?, CancellationToken::new());
        let stopped = stop.clone();
        let task = tokio::spawn(async move {
            let (mut ticks, mut commits) = (tokio::time::interval(Duration::from_secs(1) / rate), 0);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            while !stopped.is_cancelled() {
                ticks.tick().await;
                client.batch_execute("SELECT busy.write()").await?;
                commits += 1;
            }
            Ok(commits)
        });
        Ok(Load { stop, task })
    }

    /// Returns the number of transactions, or the error of the first that failed.
    pub async fn stop(self) -> Result<u64> {
        self.stop.cancel();
        self.task.await?
    }
}

impl Server {
    /// Waits until this many streams of [`DATABASE`] are receiving changes.
    pub async fn until_streams(&self, count: u32) -> Result<()> {
        let sql = format!(
            "SELECT 1 FROM pg_stat_subscription JOIN pg_subscription s ON s.oid = subid JOIN pg_database d ON d.oid = subdbid \
             WHERE datname = current_database() AND subenabled HAVING count(*) = {count} AND count(received_lsn) = {count}"
        );
        self.until(DATABASE, &sql).await.map(drop)
    }
}
