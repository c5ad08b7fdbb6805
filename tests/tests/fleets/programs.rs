//! pgbench and psycopg2 as clients of a fleet. Each counts its transactions and measures its longest one.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A pool of connections from which four threads take one for each row, until the standard input ends.
const PSYCOPG: &str = r#"
import sys, threading, time
from psycopg2.pool import ThreadedConnectionPool
pool, over, counted, errors = ThreadedConnectionPool(1, 4, ""), threading.Event(), [], []
def work():
    count = longest = 0
    try:
        while not over.is_set():
            began = time.monotonic()
            connection = pool.getconn()
            with connection, connection.cursor() as cursor:
                cursor.execute("INSERT INTO shop.written (who) VALUES (%s) RETURNING id", (sys.argv[1],))
                cursor.fetchone()
            pool.putconn(connection)
            count, longest = count + 1, max(longest, time.monotonic() - began)
            time.sleep(0.01)
    except Exception as error:
        errors.append(error)
    counted.append((count, longest))
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads: thread.start()
sys.stdin.read(); over.set()
for thread in threads: thread.join()
if errors: raise errors[0]
print(sum(count for count, _ in counted), int(max(longest for _, longest in counted) * 1e6))
"#;

/// Writes numbered rows until the standard input ends. When its connection is lost, it connects anew and repeats the row. Any other
/// error ends it, such as that of a side that only reads.
const RECONNECTING: &str = r#"
import select, sys, time, psycopg2
connection, count, longest = None, 0, 0
while not select.select([sys.stdin], [], [], 0.02)[0]:
    began = time.monotonic()
    while True:
        try:
            if not connection:
                connection = psycopg2.connect("")
                connection.autocommit = True
            connection.cursor().execute("INSERT INTO shop.written (who, n) VALUES (%s, %s) ON CONFLICT DO NOTHING", (sys.argv[1], count))
            break
        except psycopg2.Error:
            if connection and not connection.closed or time.monotonic() - began > 60: raise
            connection = None
            time.sleep(0.05)
    count, longest = count + 1, max(longest, time.monotonic() - began)
print(count, int(longest * 1e6))
"#;

/// Makes the table into which all of them write.
pub async fn make_table(scenario: &Scenario) -> Result<()> {
    let columns =
        "id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, who text NOT NULL, n int, UNIQUE (who, n)";
    scenario
        .leader(Side::Old)
        .execute("shop", &format!("SET ROLE app; CREATE TABLE shop.written ({columns})"))
        .await
}

/// What a program says of its run.
#[derive(Debug, Default)]
struct Ran {
    transactions: u64,
    longest: Duration,
}

/// A program that writes rows in its name until it is ended.
pub struct Client {
    name: String,
    over: watch::Sender<bool>,
    run: JoinHandle<Result<Ran>>,
}

impl Client {
    /// Ends it, looks for its rows on the new side, and says how it went.
    pub async fn end(self, scenario: &Scenario) -> Result<String> {
        self.over.send_replace(true);
        let ran = self.run.await?.with_context(|| self.name.clone())?;
        let rows = format!("SELECT count(*)::text FROM shop.written WHERE who = '{}'", self.name);
        let rows = scenario.leader(Side::New).value("shop", &rows).await?;
        ensure!(rows == Some(ran.transactions.to_string()), "{}: {rows:?} rows of {ran:?}", self.name);
        Ok(format!("{}: {} transactions, the longest {:?}", self.name, ran.transactions, ran.longest))
    }
}

/// How a client reaches its pooler.
pub fn way(command: &mut Command, address: &str, port: u16, database: &str) {
    command.env("PGHOST", address).env("PGPORT", port.to_string()).env("PGDATABASE", database);
    command.env("PGUSER", APP).env("PGPASSWORD", PASSWORD);
}

/// Runs pgbench for a few seconds, again and again.
pub fn pgbench(
    scenario: &Scenario,
    name: &str,
    arguments: &[&str],
    to: (&str, u16),
    entry: &str,
) -> Result<Client> {
    let directory = scenario.fleet.base.make_dir(format!("pgbench-{name}"))?;
    let script = directory.join("script.sql");
    let text = format!(
        "BEGIN;\nINSERT INTO shop.written (who) VALUES ('{name}');\nSELECT count(*) FROM shop.written WHERE id = 1;\nCOMMIT;\n"
    );
    scenario.fleet.base.user.write(&script, &text, 0o644)?;
    let program = scenario.leader(Side::Old).bin_dir.join("pgbench");
    let run = |seed: u32| {
        let mut command = scenario.fleet.base.command(&program);
        way(&mut command, to.0, to.1, entry);
        let log = format!("--log-prefix={}/{seed}", directory.display());
        // A thread for each client: one that waits to prepare a statement would leave the transactions of its others open.
        command.args(["-n", "-c", "4", "-j", "4", "-T", "5", "-l", &log, "-f"]).arg(&script).args(arguments);
        command.stdin(Stdio::null());
        command
    };
    // Enough for a slow machine.
    let mut commands: Vec<_> = (0..200).rev().map(run).collect();
    let (over, ended) = watch::channel(false);
    let run = tokio::spawn(async move {
        let mut ran = Ran::default();
        while !*ended.borrow() {
            let command = commands.pop().context("the test takes too long")?;
            let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
            let (said, errors) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            ensure!(output.status.success(), "pgbench: {}\n{said}{errors}", output.status);
            let figure = |name: &str| {
                let line = said.lines().find_map(|line| line.strip_prefix(name)).context("no such figure")?;
                line.split([' ', '/']).find_map(|word| word.parse::<u64>().ok()).context("no number")
            };
            ensure!(figure("number of failed transactions:")? == 0, "{said}{errors}");
            ran.transactions += figure("number of transactions actually processed:")?;
        }
        ran.longest = longest(&directory)?;
        Ok(ran)
    });
    Ok(Client { name: name.to_owned(), over, run })
}

/// The longest transaction in pgbench's logs, of which each line has its microseconds in the third column.
fn longest(directory: &std::path::Path) -> Result<Duration> {
    let mut longest = 0;
    for log in std::fs::read_dir(directory)? {
        let path = log?.path();
        if path.extension().is_some_and(|extension| extension != "sql") {
            let text = std::fs::read_to_string(path)?;
            let times = text.lines().filter_map(|line| line.split(' ').nth(2)?.parse::<u64>().ok());
            longest = times.max().unwrap_or_default().max(longest);
        }
    }
    ensure!(longest > 0, "pgbench has written no log");
    Ok(Duration::from_micros(longest))
}

pub fn psycopg(scenario: &Scenario, to: (&str, u16)) -> Result<Client> {
    python(scenario, PSYCOPG, "psycopg", |command| way(command, to.0, to.1, "shop"))
}

/// A client for the ways on which a switchover closes connections.
pub fn reconnecting(scenario: &Scenario, name: &str, way: impl FnOnce(&mut Command)) -> Result<Client> {
    python(scenario, RECONNECTING, name, way)
}

fn python(scenario: &Scenario, script: &str, name: &str, way: impl FnOnce(&mut Command)) -> Result<Client> {
    let base = &scenario.fleet.base;
    let patroni = base.binaries.setting("PGLEAP_PATRONI_BIN").context("no Patroni: run `make setup`")?;
    let mut command = base.command(PathBuf::from(patroni).join("python"));
    way(&mut command);
    command.args(["-c", script, name]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    let (over, mut ended) = watch::channel(false);
    let run = tokio::spawn(async move {
        let input = child.stdin.take();
        tokio::select! {
            _ = ended.wait_for(|over| *over) => {}
            _ = child.wait() => {}
        }
        drop(input);
        let output = child.wait_with_output().await?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "psycopg2: {}", String::from_utf8_lossy(&output.stderr));
        let (count, longest) = said.trim().split_once(' ').context("no figures")?;
        Ok(Ran { transactions: count.parse()?, longest: Duration::from_micros(longest.parse()?) })
    });
    Ok(Client { name: name.to_owned(), over, run })
}

/// Waits until each client has written more rows on a side.
pub async fn go_on(scenario: &Scenario, side: Side, clients: &[&Client]) -> Result<()> {
    for Client { name, .. } in clients {
        let rows = format!("SELECT count(*)::text FROM shop.written WHERE who = '{name}'");
        let count = async || -> Result<u64> {
            Ok(scenario.leader(side).value("shop", &rows).await?.unwrap_or_default().parse()?)
        };
        let wanted = count().await? + 50;
        eventually(&format!("{name} to go on"), Duration::from_secs(60), || async {
            Ok((count().await? >= wanted).then_some(()))
        })
        .await?;
    }
    Ok(())
}
