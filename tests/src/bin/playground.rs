//! `make playground` runs a whole fleet until Ctrl-C. It shows a line about how the clients fare, and
//! suggests commands to try first.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use pgleap_tests::harness::connect;
use pgleap_tests::harness::supervise::Supervisor;
use pgleap_tests::playground::{self, PlaygroundLock, Wanted};
use pgleap_tests::scenario::Scenario;
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::SimpleQueryMessage;

/// Pause between two searches for processes that have died.
const LOOK: Duration = Duration::from_millis(500);
/// Pause between two checks whether clients commit.
const SAMPLE: Duration = Duration::from_millis(10);

#[tokio::main]
async fn main() -> ExitCode {
    let wanted = Wanted::parse();
    let outcome = if wanted.stop { stop(&wanted).await } else { run(&wanted).await };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(std::io::stderr(), "playground: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn say(text: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{text}")?;
    Ok(out.flush()?)
}

async fn stop(wanted: &Wanted) -> Result<()> {
    say(match playground::stop(&wanted.directory).await? {
        true => "The playground has ended; nothing is left of it.",
        false => "No playground runs.",
    })
}

async fn run(wanted: &Wanted) -> Result<()> {
    wanted.check()?;
    let lock = PlaygroundLock::acquire(&wanted.directory).await?;
    let (mut interrupt, mut terminate, mut hangup) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let asked = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    };
    tokio::select! {
        outcome = play(wanted, &lock) => outcome,
        () = asked => say("\nEnding everything."),
    }
}

async fn play(wanted: &Wanted, lock: &PlaygroundLock) -> Result<()> {
    let (old, new) = (wanted.old, wanted.new);
    let front = if wanted.no_traffic { "" } else { ", PgBouncer on two hosts, HAProxy" };
    say(&format!(
        "Making a fleet: PostgreSQL {old} with a replica, hosts for PostgreSQL {new}{front}, pgleap's agents and coordinators."
    ))?;
    let mut scenario = Scenario::begin(wanted.options()).await?;
    scenario.fleet.passed();
    let env = lock.write_env(&scenario)?;
    say(&guide(wanted, &env.display().to_string()))?;
    let clients = Arc::new(Clients::default());
    let writer =
        tokio::spawn(ask_who_serves(scenario.fleet.pooled("shop").into_iter().next(), clients.clone()));
    let outcome = keep(&mut scenario, &clients).await;
    writer.abort();
    outcome
}

/// The latest measurements of the clients.
#[derive(Debug, Default)]
struct Clients {
    /// Major version of the server that answers the clients; 0 if unknown.
    major: AtomicU64,
}

/// Asks for the server's version through the pooler, as the application does, so that this query waits
/// whenever clients wait.
async fn ask_who_serves(way: Option<tokio_postgres::Config>, clients: Arc<Clients>) {
    let Some(way) = way else { return };
    loop {
        if let Ok(client) = connect(&way).await {
            while let Ok(rows) = client.simple_query("SHOW server_version_num").await {
                let number = rows.iter().find_map(|row| match row {
                    SimpleQueryMessage::Row(row) => row.get(0)?.parse::<u64>().ok(),
                    _ => None,
                });
                clients.major.store(number.unwrap_or_default() / 10_000, Ordering::Relaxed);
                tokio::time::sleep(LOOK).await;
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Restarts whatever dies, and shows how clients fare, until the caller drops the future.
async fn keep(scenario: &mut Scenario, clients: &Clients) -> Result<()> {
    let terminal = std::io::stdout().is_terminal();
    let mut supervisor = Supervisor::default();
    let (mut looked, mut shown) = (Instant::now(), Instant::now());
    let (mut commits, mut since, mut longest) = (scenario.acknowledged(), Instant::now(), Duration::ZERO);
    let mut rate_from = commits;
    loop {
        tokio::time::sleep(SAMPLE).await;
        let now = scenario.acknowledged();
        longest = longest.max(since.elapsed());
        if now != commits {
            (commits, since) = (now, Instant::now());
        }
        if looked.elapsed() >= LOOK {
            for name in supervisor.start_what_died(&mut scenario.fleet).await? {
                say(&format!("{}{name} had died and runs again", if terminal { "\r\x1b[K" } else { "" }))?;
            }
            looked = Instant::now();
        }
        if terminal && shown.elapsed() >= Duration::from_secs(1) {
            let a_second = (now - rate_from) as f64 / shown.elapsed().as_secs_f64();
            let server = match clients.major.load(Ordering::Relaxed) {
                0 => String::new(),
                major => format!("PostgreSQL {major} answers · "),
            };
            let mut out = std::io::stdout().lock();
            write!(
                out,
                "\r\x1b[Kclients: {server}{a_second:.0} commits a second, {} in all, {} failed · longest wait in the last second {} ms ",
                now,
                scenario.failed(),
                longest.as_millis()
            )?;
            out.flush()?;
            (shown, rate_from, longest) = (Instant::now(), now, Duration::ZERO);
        }
    }
}

/// Returns the text that suggests commands to try first.
fn guide(wanted: &Wanted, env: &str) -> String {
    let Wanted { old, new, .. } = wanted;
    let accept = if wanted.no_traffic { " --accept direct-clients" } else { "" };
    format!(
        "
It runs. The cluster \"ledger\" is PostgreSQL {old} (o1 leads, o2 follows) and clients write to it; n1 and n2 are to become PostgreSQL {new}.
Open a second terminal, keep this one in sight, and type there:

  . {env}

  pgleap check ledger                     what an upgrade needs, and what is in its way; changes nothing
  pgleap start ledger --accept-warnings   builds PostgreSQL {new} beside the running cluster, with all data, and keeps it up to date
  pgleap watch ledger --until-idle        shows each step; after a minute everything waits for you
  pgleap status ledger                    who takes the writes, how far the other side is behind, what to type next
  pgleap web                              a link to the same in a browser, with buttons

  pgleap switchover ledger{accept}              the clients' writes move to PostgreSQL {new}: they wait for a moment, and none fails
  pgleap reverse ledger{accept}
                                          back to PostgreSQL {old}, with every row that was written meanwhile
  pgleap cancel ledger --wait             takes everything back: the cluster is as it was before `start`

Look around:  psql \"$O1\" shop   the old leader as superuser, likewise $O2, $N1, $N2;  psql \"$APP\"   what the application sees.
Kill what you like, with kill -9, while you do all this: it is started again, and nothing may be lost.
Ctrl-C, or `make playground-stop` from anywhere, ends it and leaves nothing behind.
"
    )
}
