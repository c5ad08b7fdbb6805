//! The latency of a reading client before and after switchovers to a cluster with empty buffers and slow reads.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use pgleap_tests::benchmark::{say, table};
use pgleap_tests::busy::{self, DATABASE, each_table};
use pgleap_tests::harness::connect;
use pgleap_tests::stalls::Stalls;
use pgleap_tests::switching::{ACCEPT_WATCHED, Side, verb};
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::{READ_DELAY, TABLE_ROWS};

const WINDOW: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_millis(5);
const HOT_ROWS: u32 = TABLE_ROWS / 2;

/// Reads 32 hot rows. Returns the port of the server, and the milliseconds.
async fn read(client: &Client) -> Result<(u16, f64)> {
    tokio::time::sleep(INTERVAL).await;
    let ids = [(); 4].map(|()| rand::random_range(1..HOT_ROWS).to_string()).join(", ");
    let sums = each_table(&format!("(SELECT sum(amount) FROM TABLE WHERE id IN ({ids}))"), ", ");
    let started = Instant::now();
    let replies = client.simple_query(&format!("SELECT inet_server_port(), {sums}")).await?;
    let port = replies
        .iter()
        .find_map(|reply| if let SimpleQueryMessage::Row(row) = reply { row.get(0) } else { None });
    Ok((port.context("no row")?.parse()?, started.elapsed().as_secs_f64() * 1000.0))
}

async fn window(client: &Client, latencies: &mut Stalls) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < WINDOW {
        latencies.ms.push(read(client).await?.1);
    }
    Ok(())
}

pub async fn run() -> Result<()> {
    let mut scenario = crate::operation(1, TABLE_ROWS).await?;
    let (fleet, mut table) =
        (&scenario.fleet, table(&["latency, ms", "before: p50", "p99", "after: p50", "p99", "ratio of p99"]));
    busy::restart(fleet.old.primary(), &fleet.base, "128MB", READ_DELAY).await?;
    let client = connect(&fleet.pooled(DATABASE)[0]).await?;
    for limit in ["0s", "5min"] {
        let (mut before, mut after) = (Stalls::default(), Stalls::default());
        for writer in [Side::Old, Side::New].repeat(2) {
            let target = scenario.leader(writer.other());
            busy::restart(target, &fleet.base, "128MB", READ_DELAY).await?;
            let hot = each_table(&format!("SELECT sum(amount) FROM TABLE WHERE id < {HOT_ROWS}"), "; ");
            client.batch_execute(&format!("SET LOCAL enable_seqscan = off; {hot}")).await?;
            scenario.until_repaired(writer).await?;
            window(&client, &mut before).await?;
            let arguments = [verb(writer), &fleet.name, "--accept", ACCEPT_WATCHED, "--prewarm", limit];
            // The transaction that the pause holds does not count.
            let reads = async {
                while read(&client).await?.0 != target.port {}
                window(&client, &mut after).await
            };
            tokio::try_join!(fleet.pgleap_ok(&arguments), reads)?;
        }
        let [before, after] = [before, after].map(|all| [all.percentile(50.0), all.percentile(99.0)]);
        let figures = before
            .into_iter()
            .chain(after)
            .chain([after[1] / before[1]])
            .map(|figure| format!("{figure:.1}"));
        table.add_row([format!("--prewarm {limit}")].into_iter().chain(figures));
    }
    scenario.fleet.passed();
    say(&table.to_string())
}
