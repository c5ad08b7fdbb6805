//! Repeated switchovers and rollbacks under more than a thousand transactions per second. Clients connect through two
//! hosts with two PgBouncer processes each. One host reaches the primaries through HAProxy, which also serves readers.
//!
//! Verifies that:
//! - no transaction fails, and no pooled client loses its connection;
//! - every transaction exists exactly once on both primaries and all standbys;
//! - clients can never write to both clusters;
//! - reads are never staler than the limit;
//! - sequences keep their exact values;
//! - a client that uses only HAProxy reconnects to the right cluster, and loses no acknowledged write;
//! - `finish` leaves nothing of pgleap on the remaining cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::postgres::{Server, connect};
use pgleap_tests::ledger;
use pgleap_tests::readers::{Readers, Reads};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::stalls;
use pgleap_tests::switching::{self, Side};

/// An even number, so that the old cluster is the primary in the end.
const SWITCHOVERS: usize = 10;

/// The default of `read_max_age` in the fleet file.
const READ_MAX_AGE: Duration = Duration::from_secs(5);

/// Limit for any one client: below PgBouncer's login retry delay of 15 s, and above the duration of a switchover on a
/// busy machine.
const LONGEST_WAIT: Duration = Duration::from_secs(12);

/// Transactions per second in each of the two databases. The rate is limited, because two processors that run all
/// servers and clients can write faster than they can apply.
const RATE: f64 = 550.0;

/// A client without a pooler. HAProxy routes it to the primary whose agent reports that it accepts writes. It connects
/// for each row, and again after an error.
struct BehindHaproxy {
    ended: Arc<AtomicBool>,
    written: Arc<AtomicUsize>,
    task: tokio::task::JoinHandle<(Vec<String>, Duration)>,
}

impl BehindHaproxy {
    fn start(scenario: &Scenario) -> Result<BehindHaproxy> {
        let balancer = scenario.fleet.balancer.as_ref().context("no balancer")?;
        let config = balancer.writing_config(&scenario.databases[0]);
        let (ended, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let (over, count) = (ended.clone(), written.clone());
        let task = tokio::spawn(async move {
            let (mut acknowledged, mut longest, mut latest) = (Vec::new(), Duration::ZERO, Instant::now());
            while !over.load(Ordering::Relaxed) {
                let insert = "INSERT INTO load.marks VALUES (gen_random_uuid()) RETURNING id::text";
                let row = async { connect(&config).await?.query_typed_one(insert, &[]).await };
                if let Ok(row) = row.await {
                    acknowledged.push(row.get(0));
                    longest = longest.max(latest.elapsed());
                    latest = Instant::now();
                    count.store(acknowledged.len(), Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            (acknowledged, longest)
        });
        Ok(BehindHaproxy { ended, written, task })
    }

    /// Waits until it writes again.
    async fn wait_for_writes(&self) -> Result<()> {
        let before = self.written.load(Ordering::Relaxed);
        eventually("the client behind HAProxy to write", Duration::from_secs(30), || async {
            Ok((self.written.load(Ordering::Relaxed) > before + 3).then_some(()))
        })
        .await
    }

    /// Checks that everything acknowledged is there. Returns the longest time without an acknowledged row.
    async fn end(self, writer: &Server, database: &str) -> Result<Duration> {
        self.ended.store(true, Ordering::Relaxed);
        let (acknowledged, longest) = self.task.await?;
        let list = acknowledged.join("','");
        let there = format!("SELECT count(*)::text FROM load.marks WHERE id::text IN ('{list}')");
        let there = writer.value(database, &there).await?;
        ensure!(there == Some(acknowledged.len().to_string()), "{there:?} of {}", acknowledged.len());
        Ok(longest)
    }
}

/// A dry run reports what would happen, and changes nothing. The load shows that no client is affected.
async fn dry_run_moves_nothing(scenario: &Scenario, writer: Side, measured: bool) -> Result<()> {
    let (verb, name) = (switching::verb(writer), scenario.fleet.name.as_str());
    let arguments = [verb, name, "--dry-run", "--accept", switching::ACCEPT_WATCHED, "--json"];
    let reply: pgleap_proto::fleet::TrySwitchoverReply =
        serde_json::from_str(&scenario.fleet.pgleap_ok(&arguments).await?)?;
    ensure!(reply.reason.is_empty() && reply.measured_ms.is_some() == measured, "{reply:?}");
    let course = reply.course.join("\n");
    ensure!(scenario.fleet.pooler_processes().all(|pooler| course.contains(&pooler.name)), "{course}");
    ensure!(course.contains(&scenario.leader(writer).name), "{course}");
    ensure!(
        scenario.dry_run(writer.other()).await?.code == 1,
        "a dry run toward the current primary was not refused"
    );
    scenario.poolers_point_to(writer).await?;
    let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
    ensure!(!status.needs_attention && status.state == "waiting", "{status:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn switchovers_under_load_fail_no_transaction() -> Result<()> {
    let mut options = switching::options(&[]);
    if let Some(traffic) = &mut options.fleet.traffic {
        traffic.behind_haproxy.push("p2".into());
    }
    let mut scenario = Scenario::begin(options).await?;
    scenario.load(ledger::Options::light(50.0)).await?;
    scenario.prepare_for_switchover().await?;
    let first = scenario.stop_load().await?;
    ensure!(first.iter().all(|record| record.failed() == 0), "failed before any switchover: {first:?}");

    let readers = scenario.readers().await?;
    let watch = scenario.watch_sides();
    let options =
        ledger::Options { rate: RATE, light: true, workers: 10, first_worker: 100, ..Default::default() };
    scenario.load(options).await?;
    scenario.write_more(1000).await?;
    refuses_what_was_not_accepted(&scenario).await?;
    dry_run_moves_nothing(&scenario, Side::Old, false).await?;
    for percent in [10, 50, 100] {
        route_reads(&scenario, &readers, percent).await?;
    }

    let behind_haproxy = BehindHaproxy::start(&scenario)?;
    let mut switched = Vec::new();
    for round in 0..SWITCHOVERS {
        // Switching reads takes as long as the switchover itself, so twice in each direction is enough.
        if round < 4 {
            let read_percent = if round % 2 == 0 { 100 } else { 0 };
            route_reads(&scenario, &readers, read_percent).await.with_context(|| format!("round {round}"))?;
        }
        scenario.write_more(500).await?;
        switched.push(scenario.switch().await.with_context(|| format!("round {round}"))?);
        same_sequences(&scenario).await.with_context(|| format!("round {round}"))?;
        behind_haproxy.wait_for_writes().await.with_context(|| format!("round {round}"))?;
    }
    let without = behind_haproxy.end(scenario.leader(Side::Old), &scenario.databases[0]).await?;
    println!("behind HAProxy alone, the longest time without a row: {without:?}");
    dry_run_moves_nothing(&scenario, Side::Old, true).await?;
    scenario.write_more(500).await?;
    let seconds = scenario.elapsed().as_secs_f64();
    let second = scenario.stop_load().await?;
    let windows: Vec<_> = switched.iter().map(|one| (one.began, one.ended)).collect();
    println!("{:.0} transactions a second", second[0].acknowledged() as f64 / seconds);
    println!("stalls: {}", stalls::Stalls::of(&second[0], &windows));
    let longest = second[0].longest_worker_gap();
    ensure!(longest < LONGEST_WAIT, "a client waited for {longest:?}");
    watch.end().await?;
    for record in &second {
        record.none_failed()?;
        ensure!(record.reconnections() == 0, "{} connections broke", record.reconnections());
    }
    let all = [first, second].concat();
    scenario.prove_both_sides(Side::Old, &all).await?;

    // Switch over once more, and finish.
    let options = ledger::Options { rate: 200.0, light: true, first_worker: 200, ..Default::default() };
    scenario.load(options).await?;
    route_reads(&scenario, &readers, 100).await?;
    scenario.switch().await?;
    let reads = readers.stop().await?;
    ensure!(reads.oldest.0 < READ_MAX_AGE, "reads were up to {:?} old", reads.oldest);
    ensure!(reads.failures.is_empty(), "reads failed: {:?}", reads.failures);
    scenario.finish().await?;
    scenario.write_more(200).await?;
    let third = scenario.stop_load().await?;
    third[0].none_failed()?;
    for replica in &scenario.fleet.new[1..] {
        replica.catch_up(scenario.fleet.new_leader()).await?;
    }
    let new: Vec<&Server> = scenario.fleet.new.iter().collect();
    scenario.prove_on(&new, &[all, third].concat()).await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.fleet.passed();
    Ok(())
}

/// A slot with unread changes and no consumer is left behind, which the operator has to accept.
async fn refuses_what_was_not_accepted(scenario: &Scenario) -> Result<()> {
    let (leader, database) = (scenario.leader(Side::Old), &scenario.databases[0]);
    leader.value(database, "SELECT pg_create_logical_replication_slot('unused', 'pgoutput')").await?;
    leader.execute(database, "SELECT pg_logical_emit_message(true, 'app', 'unread')").await?;
    let ran = scenario.fleet.pgleap(&["switchover", &scenario.fleet.name]).await?;
    ensure!(ran.code != 0 && ran.text().contains("--accept consumers"), "{}: {}", ran.code, ran.text());
    ensure!(scenario.open_sides().await == [Side::Old], "clients were moved");
    leader.value(database, "SELECT pg_drop_replication_slot('unused')").await.map(drop)
}

/// Switches reads, and waits until about that share of new connections reaches the new cluster.
pub(crate) async fn route_reads(scenario: &Scenario, readers: &Readers, percent: u32) -> Result<()> {
    let name = &scenario.fleet.name;
    scenario.fleet.pgleap_ok(&["switch-reads", name, "--percent", &percent.to_string()]).await?;
    let seen = readers.take();
    let mut seen = Reads { connections: Default::default(), ..seen };
    let new: Vec<i32> = scenario.fleet.new[1..].iter().map(|node| i32::from(node.port)).collect();
    // HAProxy uses round robin, so a few connections are enough to measure the share.
    let what = format!("{percent} % of reads on the new cluster");
    let arrived = eventually(&what, Duration::from_secs(60), || {
        let more = readers.take();
        let all = more.connections.values().sum::<u64>();
        let of_new = more.connections.iter().filter(|(port, _)| new.contains(port)).map(|(_, times)| *times);
        let of_new = of_new.sum::<u64>();
        *seen.connections.entry(0).or_default() += all;
        *seen.connections.entry(1).or_default() += of_new;
        seen.failures.extend(more.failures);
        seen.oldest = seen.oldest.max(more.oldest);
        let (all, of_new) = (seen.connections[&0], seen.connections[&1]);
        let share = of_new as f64 * 100.0 / all.max(1) as f64;
        let close = match percent {
            0 | 100 => share == f64::from(percent),
            _ => of_new > 0 && of_new < all && (share - f64::from(percent)).abs() <= 20.0,
        };
        // Restart the count while it still includes connections from before the change.
        let settled = all >= 20 && close;
        if all >= 20 && !settled {
            seen.connections.clear();
        }
        async move { Ok(settled.then_some(())) }
    });
    scenario.explain(arrived.await).await?;
    ensure!(seen.failures.is_empty(), "reads failed: {:?}", seen.failures);
    ensure!(seen.oldest.0 < READ_MAX_AGE, "reads were up to {:?} old", seen.oldest);
    Ok(())
}

/// Verifies that idle sequences, including an exhausted one, have the same state on both clusters.
async fn same_sequences(scenario: &Scenario) -> Result<()> {
    for database in &scenario.databases {
        for sequence in
            ["last_ones", "countdown", "untouched", "tickets", "orders_id_seq", "customers_id_seq"]
        {
            let sql = format!("SELECT last_value || ' ' || is_called FROM shop.{sequence}");
            let old = scenario.leader(Side::Old).value(database, &sql).await?;
            let new = scenario.leader(Side::New).value(database, &sql).await?;
            ensure!(old == new && old.is_some(), "{database} {sequence}: {old:?} on old, {new:?} on new");
        }
    }
    Ok(())
}
