//! The CPU time of an application's DDL in its own backend, before and during an operation.

use anyhow::Result;
use pgleap_tests::harness::postgres::{APP, connect};
use pgleap_tests::schema::DATABASES;
use tokio_postgres::Client;

use super::report::{self, Figure, Target};
use crate::usage::Usage;

const REPETITIONS: u32 = 100;

pub async fn run(sizes: [u32; 2]) -> Result<()> {
    let mut options = crate::options();
    // pg_dump locks every table.
    options.fleet.old.settings.push(("max_locks_per_transaction".into(), (64 + sizes[1] / 50).to_string()));
    let mut scenario = crate::begin(options).await?;
    // One database for each size.
    let session =
        async |at: usize| connect(&scenario.fleet.old.primary().config_as(APP, DATABASES[at])).await;
    let mut before = Vec::new();
    for (at, tables) in sizes.into_iter().enumerate() {
        repeat(&session(at).await?, "CREATE TABLE t# (id int PRIMARY KEY)", tables).await?;
        before.push(measure(session(at).await?).await?);
    }
    scenario.prepare_for_switchover().await?;
    let during = [measure(session(0).await?).await?, measure(session(1).await?).await?];
    let statements =
        [("`CREATE TEMP TABLE`, CPU ms", Target::RatioAtMost(1.5)), ("`DROP INDEX`, CPU ms", Target::None)];
    for (statement, (what, target)) in statements.into_iter().enumerate() {
        for (at, tables) in sizes.into_iter().enumerate() {
            let baseline = ("no operation", before[at][statement]);
            report::line(what, &format!("{tables} tables"), during[at][statement], baseline, target)?;
        }
        report::growth(what, during[0][statement], during[1][statement])?;
    }
    scenario.fleet.passed();
    Ok(())
}

async fn measure(session: Client) -> Result<[Figure; 2]> {
    let create = repeat(&session, "CREATE TEMP TABLE scratch# (id int PRIMARY KEY)", REPETITIONS).await?;
    repeat(&session, "CREATE TABLE IF NOT EXISTS indexed# (id int PRIMARY KEY)", REPETITIONS).await?;
    repeat(&session, "CREATE INDEX extra# ON indexed# (id)", REPETITIONS).await?;
    Ok([create, repeat(&session, "DROP INDEX extra#", REPETITIONS).await?])
}

/// Replaces `#` with a counter. The first statement fills the session's caches, and does not count.
async fn repeat(session: &Client, sql: &str, times: u32) -> Result<Figure> {
    let pid = session.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    session.batch_execute(&sql.replace('#', "0")).await?;
    let before = Usage::of_backend(pid)?;
    for n in 1..times {
        session.batch_execute(&sql.replace('#', &n.to_string())).await?;
    }
    let usage = Usage::of_backend(pid)? - before;
    Ok(Figure::new(usage.cpu * 1000.0 / f64::from(times - 1), usage))
}
