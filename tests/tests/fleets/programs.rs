//! pgbench and psycopg2 as clients of a fleet. Each measures its transactions by its own clock.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::Side;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

/// Four threads take a pooled connection for each row, until standard input is closed.
const PSYCOPG: &str = r#"
import sys, threading, time
from psycopg2.pool import ThreadedConnectionPool
pool, over, done, errors = ThreadedConnectionPool(4, 4, ""), threading.Event(), [], []
def work():
    try:
        while not over.is_set():
            began = time.time_ns()
            connection = pool.getconn()
            with connection, connection.cursor() as cursor:
                cursor.execute("INSERT INTO shop.written (who) VALUES (%s) RETURNING id", (sys.argv[1],))
                cursor.fetchone()
            pool.putconn(connection)
            done.append((began, time.time_ns()))
            time.sleep(0.01)
    except Exception as error:
        errors.append(error)
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads: thread.start()
sys.stdin.read(); over.set()
for thread in threads: thread.join()
if errors: raise errors[0]
for transaction in done: print(*transaction)
"#;

/// Writes numbered rows until standard input is closed. After a lost connection, it reconnects and repeats the row. Any
/// other error, such as a read-only transaction, is fatal.
const RECONNECTING: &str = r#"
import select, sys, time, psycopg2
connection, done = None, []
while not select.select([sys.stdin], [], [], 0.02)[0]:
    began = time.time_ns()
    while True:
        try:
            if not connection:
                connection = psycopg2.connect("")
                connection.autocommit = True
            connection.cursor().execute("INSERT INTO shop.written (who, n) VALUES (%s, %s) ON CONFLICT DO NOTHING", (sys.argv[1], len(done)))
            break
        except psycopg2.Error:
            if connection and not connection.closed or time.time_ns() - began > 60e9: raise
            connection = None
            time.sleep(0.05)
    done.append((began, time.time_ns()))
for transaction in done: print(*transaction)
"#;

/// Creates the table that all clients write to.
pub async fn make_table(leader: &Server) -> Result<()> {
    let columns =
        "id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, who text NOT NULL, n int, UNIQUE (who, n)";
    leader.execute("shop", &format!("SET ROLE app; CREATE TABLE shop.written ({columns})")).await
}

/// When a transaction or a switchover began and ended.
type Span = Range<SystemTime>;

/// The time spans of switchover and rollback commands.
#[derive(Default)]
pub struct Switchovers(Vec<Span>);

impl Switchovers {
    /// Runs a command, and records its time span.
    pub async fn time<T>(&mut self, command: impl Future<Output = T>) -> T {
        let began = SystemTime::now();
        let outcome = command.await;
        self.0.push(began..SystemTime::now());
        outcome
    }

    /// Returns the longest transaction that overlapped a switchover, and the longest that did not. The latter is the
    /// machine's baseline.
    fn longest(&self, transactions: &[Span]) -> [Duration; 2] {
        let meets = |one: &Span| self.0.iter().any(|moved| one.start < moved.end && moved.start < one.end);
        [true, false].map(|met| {
            let these = transactions.iter().filter(|one| meets(one) == met);
            these.filter_map(|one| one.end.duration_since(one.start).ok()).max().unwrap_or_default()
        })
    }
}

/// A program that writes rows tagged with its name until it is stopped.
pub struct Client {
    name: String,
    over: watch::Sender<bool>,
    run: Mutex<JoinHandle<Result<Vec<Span>>>>,
}

impl Client {
    /// Stops the client, verifies its rows on the primary, and returns a summary.
    pub async fn end(self, leader: &Server, switchovers: &Switchovers) -> Result<String> {
        let Client { name, over, run } = self;
        over.send_replace(true);
        let transactions = run.into_inner().await?.with_context(|| name.clone())?;
        let (count, rows) = (transactions.len(), rows(leader, &name).await?);
        ensure!(rows == count, "{name}: {rows} rows of {count} transactions");
        let [during, otherwise] = switchovers.longest(&transactions).map(|longest| longest.as_millis());
        Ok(format!(
            "{name}: {count} transactions, the longest {during} ms during a switchover, {otherwise} ms at other times"
        ))
    }
}

async fn rows(leader: &Server, name: &str) -> Result<usize> {
    let count = format!("SELECT count(*)::text FROM shop.written WHERE who = '{name}'");
    Ok(leader.value("shop", &count).await?.unwrap_or_default().parse()?)
}

/// Sets a client's connection parameters.
pub fn set_connection(command: &mut Command, address: &str, port: u16, database: &str) {
    command.env("PGHOST", address).env("PGPORT", port.to_string()).env("PGDATABASE", database);
    command.env("PGUSER", APP).env("PGPASSWORD", PASSWORD);
}

/// Runs pgbench repeatedly, for a few seconds each time.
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
        set_connection(&mut command, to.0, to.1, entry);
        let log = format!("--log-prefix={}/{seed}", directory.display());
        // One thread per client: a thread that blocks on preparing a statement would leave its other clients'
        // transactions open.
        command.args(["-n", "-c", "4", "-j", "4", "-T", "5", "-l", &log, "-f"]).arg(&script).args(arguments);
        command.stdin(Stdio::null());
        command
    };
    // Enough for a slow machine.
    let mut commands: Vec<_> = (0..200).rev().map(run).collect();
    let (over, ended) = watch::channel(false);
    let run = tokio::spawn(async move {
        let mut processed = 0;
        while !*ended.borrow() {
            let command = commands.pop().context("the test takes too long")?;
            let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
            let (stdout, errors) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            ensure!(output.status.success(), "pgbench: {}\n{stdout}{errors}", output.status);
            let figure = |name: &str| {
                let line =
                    stdout.lines().find_map(|line| line.strip_prefix(name)).context("no such figure")?;
                line.split([' ', '/']).find_map(|word| word.parse::<usize>().ok()).context("no number")
            };
            ensure!(figure("number of failed transactions:")? == 0, "{stdout}{errors}");
            processed += figure("number of transactions actually processed:")?;
        }
        let logged = logged(&directory)?;
        ensure!(logged.len() == processed, "pgbench has logged {} of {processed} transactions", logged.len());
        Ok(logged)
    });
    Ok(Client { name: name.to_owned(), over, run: run.into() })
}

/// Reads the transactions from pgbench's logs. Each starts at its scheduled time, so it includes the schedule lag.
fn logged(directory: &Path) -> Result<Vec<Span>> {
    let mut transactions = Vec::new();
    for log in std::fs::read_dir(directory)? {
        let path = log?.path();
        if path.extension().is_some_and(|extension| extension != "sql") {
            for line in std::fs::read_to_string(path)?.lines() {
                let [_, _, took, _, seconds, micros, ..] = numbers(line)?[..] else {
                    bail!("pgbench has logged {line}")
                };
                let end = UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_micros(micros);
                transactions.push(end - Duration::from_micros(took)..end);
            }
        }
    }
    Ok(transactions)
}

fn numbers(line: &str) -> Result<Vec<u64>> {
    line.split(' ').map(|word| word.parse().with_context(|| line.to_owned())).collect()
}

pub fn psycopg(scenario: &Scenario, to: (&str, u16)) -> Result<Client> {
    python(scenario, PSYCOPG, "psycopg", |command| set_connection(command, to.0, to.1, "shop"))
}

/// Starts a client for connection paths on which a switchover closes connections.
pub fn reconnecting(scenario: &Scenario, name: &str, configure: impl FnOnce(&mut Command)) -> Result<Client> {
    python(scenario, RECONNECTING, name, configure)
}

fn python(
    scenario: &Scenario,
    script: &str,
    name: &str,
    configure: impl FnOnce(&mut Command),
) -> Result<Client> {
    let base = &scenario.fleet.base;
    let patroni = base.binaries.setting("PGLEAP_PATRONI_BIN").context("no Patroni: run `make setup`")?;
    let mut command = base.command(PathBuf::from(patroni).join("python"));
    configure(&mut command);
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
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "psycopg2: {}", String::from_utf8_lossy(&output.stderr));
        let transaction = |line| match numbers(line)?[..] {
            [began, ended] => {
                Ok(UNIX_EPOCH + Duration::from_nanos(began)..UNIX_EPOCH + Duration::from_nanos(ended))
            }
            _ => bail!("psycopg2 has printed {line}"),
        };
        stdout.lines().map(transaction).collect()
    });
    Ok(Client { name: name.to_owned(), over, run: run.into() })
}

/// Switches over, rolls back and switches over again while these clients write, and returns their summaries. `first`
/// runs after the first switchover.
pub async fn switch_with_clients(
    scenario: &mut Scenario,
    clients: Vec<Client>,
    first: impl AsyncFnOnce(&mut Scenario) -> Result<()>,
) -> Result<String> {
    let (all, mut first) = (Vec::from_iter(&clients), Some(first));
    wait_for_writes(scenario.leader(Side::Old), &all).await?;
    let mut switchovers = Switchovers::default();
    for _ in 0..3 {
        let moved = switchovers.time(scenario.switch()).await?;
        if let Some(first) = first.take() {
            first(scenario).await?;
        }
        wait_for_writes(scenario.leader(moved.to), &all).await?;
    }
    let mut summaries = Vec::new();
    for client in clients {
        summaries.push(client.end(scenario.leader(Side::New), &switchovers).await?);
    }
    Ok(summaries.join("\n"))
}

/// Waits until each client has written more rows on a primary.
pub async fn wait_for_writes(leader: &Server, clients: &[&Client]) -> Result<()> {
    for Client { name, run, .. } in clients {
        let wanted = rows(leader, name).await? + 50;
        let (what, mut run) = (format!("{name} to continue"), run.lock().await);
        let continues = eventually(&what, Duration::from_secs(60), || async {
            Ok((rows(leader, name).await? >= wanted).then_some(()))
        });
        tokio::select! {
            continued = continues => continued?,
            ended = &mut *run => bail!("{name} has exited: {:?}", ended?.err()),
        }
    }
    Ok(())
}
