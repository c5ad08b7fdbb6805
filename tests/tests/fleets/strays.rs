//! Only replication writes to the subscriber, even if local jobs connect as superuser over the Unix socket. Two jobs
//! run on the source primary's host during a switchover and a rollback: one writes once a second, and the other as fast
//! as it can.
//!
//! Verifies that:
//! - every acknowledged row is on both clusters;
//! - afterwards the jobs can read but not write;
//! - triggers that fire on replicated rows can write on the subscriber;
//! - writes by a session that makes itself read-write stop the operation within seconds, with table and row count;
//! - the suggested commands let the operation continue;
//! - `pgleap validate` finds both clusters equal after the first switchover;
//! - `cancel` leaves nothing behind, and restores a database's own read-only setting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side};
use tokio::task::JoinHandle;
use tokio_postgres::error::SqlState;

/// Time allowed for detecting local writes on the subscriber.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(30);

const TABLES: &str = "
    CREATE TABLE public.job (name text, n int, PRIMARY KEY (name, n));
    CREATE TABLE public.page (id int PRIMARY KEY, read timestamptz DEFAULT now());
    CREATE TABLE public.last (one int PRIMARY KEY, seen text);
    INSERT INTO public.last VALUES (1, '');
    CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql AS
        $$BEGIN UPDATE public.last SET seen = new.name || new.n; RETURN new; END$$;
    CREATE TRIGGER note AFTER INSERT ON public.job FOR EACH ROW EXECUTE FUNCTION public.note();
    ALTER TABLE public.job ENABLE ALWAYS TRIGGER note;";

/// A job on a primary's host. Each run opens a new session, as with cron and psql.
struct Job {
    name: String,
    ended: Arc<AtomicBool>,
    refused: Arc<AtomicU64>,
    task: JoinHandle<Result<Vec<i32>>>,
}

impl Job {
    fn start(server: &Server, name: &str, pause: Duration) -> Job {
        let (ended, refused) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let work = run(server.clone(), name.to_owned(), pause, ended.clone(), refused.clone());
        Job { name: name.to_owned(), ended, refused, task: tokio::spawn(work) }
    }

    /// Stops the job after a few rejected writes. Returns its name and the numbers of the acknowledged rows.
    async fn end(self) -> Result<(String, Vec<i32>)> {
        let what = format!("{} to be refused", self.name);
        let refused = eventually(&what, DETECTION_TIMEOUT, || async {
            ensure!(!self.task.is_finished(), "it has ended");
            Ok((self.refused.load(Ordering::Relaxed) >= 3).then_some(()))
        });
        let refused = refused.await;
        self.ended.store(true, Ordering::Relaxed);
        let rows = self.task.await??;
        refused?;
        Ok((self.name, rows))
    }
}

/// Returns the acknowledged rows. When a write is rejected, reading must still work.
async fn run(
    server: Server,
    name: String,
    pause: Duration,
    ended: Arc<AtomicBool>,
    refused: Arc<AtomicU64>,
) -> Result<Vec<i32>> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if ended.load(Ordering::Relaxed) {
            break;
        }
        // A switchover terminates sessions.
        if let Ok(client) = server.connect("shop").await {
            match client.execute("INSERT INTO public.job VALUES ($1, $2)", &[&name, &n]).await {
                Ok(_) => acknowledged.push(n),
                Err(error) if error.code() == Some(&SqlState::READ_ONLY_SQL_TRANSACTION) => {
                    match client.query_one("SELECT count(*) FROM public.job", &[]).await {
                        Ok(_) => _ = refused.fetch_add(1, Ordering::Relaxed),
                        // Writes are rejected shortly before sessions are terminated.
                        Err(error) if ended_by_server(&error) => {}
                        Err(error) => {
                            let what = format!("{name} cannot read on {}", server.name);
                            return Err(error).context(what);
                        }
                    }
                }
                // The session was terminated, so the row was not acknowledged.
                Err(_) => {}
            }
        }
        tokio::time::sleep(pause).await;
    }
    Ok(acknowledged)
}

fn ended_by_server(error: &tokio_postgres::Error) -> bool {
    error.is_closed() || error.code() == Some(&SqlState::ADMIN_SHUTDOWN)
}

/// Switches away from a cluster while two jobs write on its primary's host.
async fn switch_under_jobs(scenario: &Scenario, from: Side) -> Result<()> {
    let server = scenario.leader(from);
    let slow = Job::start(server, &format!("{from:?} slow "), Duration::from_secs(1));
    let fast = Job::start(server, &format!("{from:?} fast "), Duration::ZERO);
    let written = format!("SELECT 1 FROM public.job WHERE name = '{}' AND n > 50", fast.name);
    eventually("the fast job to write", DETECTION_TIMEOUT, || server.value("shop", &written)).await?;
    let switched = scenario.switch().await;
    scenario.explain(switched).await?;
    for job in [slow, fast] {
        let (name, rows) = job.end().await?;
        ensure!(!rows.is_empty(), "{name}wrote nothing");
        for side in [Side::Old, Side::New] {
            let sql = format!("SELECT count(*) FROM public.job WHERE name = '{name}'");
            let there = scenario.leader(side).value("shop", &sql).await?;
            // A session may be terminated after it commits, but before the commit is acknowledged.
            let there: usize = there.unwrap_or_default().parse()?;
            ensure!(
                there >= rows.len(),
                "{name}: {} rows were acknowledged, {there} are on {side:?}",
                rows.len()
            );
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriber_accepts_only_replicated_writes() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let name = scenario.fleet.name.clone();
    let old = scenario.fleet.old.primary().clone();
    old.execute("shop", TABLES).await?;
    old.execute("postgres", "ALTER DATABASE postgres SET default_transaction_read_only = 'false'").await?;
    let before = scenario.old_cluster().await?;
    scenario.prepare_for_switchover().await?;
    switch_under_jobs(&scenario, Side::Old).await?;
    // The old primary is now the subscriber, and runs the comparison.
    scenario.fleet.pgleap_ok(&["validate", &name]).await?;
    switch_under_jobs(&scenario, Side::New).await?;

    // The publisher's last row is replicated together with its trigger's change.
    scenario.leader(Side::Old).execute("shop", "INSERT INTO public.job VALUES ('last', 7)").await?;
    let new = scenario.leader(Side::New).clone();
    let seen = "SELECT 1 FROM public.last WHERE seen = 'last7'";
    eventually("the trigger's row", DETECTION_TIMEOUT, || new.value("shop", seen)).await?;

    let write = "SET transaction_read_only = off; INSERT INTO public.job SELECT 'stray', n FROM generate_series(1, 3) n";
    new.execute("shop", write).await?;
    let stopped = scenario.fleet.wait_stopped("the rows to be reported", DETECTION_TIMEOUT).await?;
    let expected = ["3 rows", "public.job", "\"shop\"", new.name.as_str()];
    let named = expected.iter().all(|part| stopped.reason.contains(part));
    ensure!(stopped.code == "PGL-3004" && named, "{}: {}", stopped.code, stopped.reason);
    // Their trigger updated an existing row, which has to be reconciled manually.
    let refused = scenario.fleet.pgleap(&["retry", &name, "--carry"]).await?;
    let expected = ["PGL-8017", "public.last", "\"shop\""];
    let is_reported = expected.iter().all(|part| refused.stderr.contains(part));
    ensure!(refused.code != 0 && is_reported, "{}: {}", refused.code, refused.text());
    for function in ["pg_logical_slot_peek_changes", "pg_replication_slot_advance"] {
        let line = stopped.evidence.iter().find(|line| line.contains(function));
        let command = line.and_then(|line| line.strip_prefix("$ psql ")).context("no command")?;
        let command = format!("{} {command}", new.bin_dir.join("psql").display());
        // The agent reads the slot periodically, and no other session can use it meanwhile.
        let text = eventually(&command, DETECTION_TIMEOUT, || async {
            let output = scenario.fleet.base.command("sh").arg("-c").arg(&command).output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            Ok(Some(String::from_utf8_lossy(&output.stdout).into_owned()))
        });
        let text = text.await?;
        ensure!(!function.contains("peek") || text.contains("n[integer]:3"), "{command}: {text}");
    }
    scenario.fleet.pgleap_ok(&["retry", &name]).await?;
    scenario.fleet.wait_done(LIMIT).await?;

    let write =
        "SET transaction_read_only = off; INSERT INTO public.page SELECT n FROM generate_series(1, 3) n";
    new.execute("shop", write).await?;
    scenario.fleet.wait_stopped("the rows to be reported", DETECTION_TIMEOUT).await?;
    scenario.fleet.pgleap_ok(&["retry", &name, "--carry"]).await?;
    scenario.fleet.wait_done(LIMIT).await?;
    let pages = "SELECT string_agg(p::text, ' ' ORDER BY id) FROM public.page p";
    let there = scenario.leader(Side::Old).value("shop", pages).await?;
    ensure!(there.as_ref().is_some_and(|rows| rows.contains("(3,")), "{there:?}");
    ensure!(new.value("shop", pages).await? == there, "they are not the same");

    scenario.cancel().await?;
    scenario.as_found(&before).await?;
    scenario.fleet.passed();
    Ok(())
}
