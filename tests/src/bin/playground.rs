//! `make playground` runs a complete fleet until Ctrl-C. It shows the clients' throughput and failures, and
//! suggests the first commands.

use std::io::{IsTerminal, Write};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;
use pgleap_common::pg_version::PgVersion;
use pgleap_tests::harness::connect;
use pgleap_tests::harness::supervise::Supervisor;
use pgleap_tests::hosts::impossible;
use pgleap_tests::hosts::reference::{Reference, Stack};
use pgleap_tests::playground::{self, Args, PlaygroundLock};
use pgleap_tests::scenario::Scenario;
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::SimpleQueryMessage;

/// Interval of the checks for crashed processes and for the server version.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the number of commits is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let outcome = if args.stop { stop(&args).await } else { run(&args).await };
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

async fn stop(args: &Args) -> Result<()> {
    say(match playground::stop(&args.directory).await? {
        true => "The playground was stopped and its files were removed.",
        false => "No playground is running.",
    })
}

async fn run(args: &Args) -> Result<()> {
    args.check()?;
    let lock = PlaygroundLock::acquire(&args.directory).await?;
    let (mut interrupt, mut terminate, mut hangup) =
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    };
    tokio::select! {
        outcome = play(args, &lock) => outcome,
        () = signalled => say("\nStopping the playground."),
    }
}

async fn play(args: &Args, lock: &PlaygroundLock) -> Result<()> {
    if args.patroni {
        return play_reference(args, lock).await;
    }
    let (old, new) = (args.old, args.new);
    let front = if args.no_traffic { "" } else { ", PgBouncer on two hosts, HAProxy" };
    let servers = match args.managed {
        true => format!("managed instances of PostgreSQL {old} and {new}, PgBouncer"),
        false => format!("PostgreSQL {old} with a standby, hosts for PostgreSQL {new}{front}"),
    };
    say(&format!("Creating a fleet: {servers}, and pgleap's agents and coordinators."))?;
    let mut scenario = Scenario::begin(args.options()).await?;
    scenario.fleet.passed();
    let env = lock.write_env(&playground::env(&scenario.fleet)?)?;
    say(&guide(args, &env.display().to_string()))?;
    let clients = Arc::new(Clients::default());
    let writer =
        tokio::spawn(poll_server_version(scenario.fleet.pooled("shop").into_iter().next(), clients.clone()));
    let outcome = supervise(&mut scenario, &clients).await;
    writer.abort();
    outcome
}

async fn play_reference(args: &Args, lock: &PlaygroundLock) -> Result<()> {
    if let Some(why) = impossible()? {
        anyhow::bail!("--patroni needs containers: {why}");
    }
    say("Creating three hosts with PostgreSQL 15, Patroni, etcd, HAProxy, PgBouncer and pgBackRest.")?;
    let fleet = Reference::boot(if args.pigsty { Stack::Pigsty } else { Stack::Current }, &[]).await?;
    fleet.surround().await?;
    let load = if args.rate > 0.0 { Some(fleet.load(args.rate).await?) } else { None };
    say(&format!(
        "
The playground is ready. Keep this terminal visible, and run these commands as root in a second one:

  . {}

  ansible-playbook -i db1,db2,db3 pgleap.pgleap.prepare -e prepare_to=18
  pgleap switchover shop
  pgleap finish shop --take-port

Log in with ssh db1, and connect with psql \"$APP\" or psql \"$READS\". Press Ctrl-C to remove the hosts.
",
        lock.write_env(&playground::reference_env(&fleet)?)?.display()
    ))?;
    let Some(load) = load else { return std::future::pending().await };
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let start = if std::io::stdout().is_terminal() { "\x1b[A\x1b[K" } else { "" };
        say(&format!("{start}clients: {} commits, {} failed", load.acknowledged(), load.failed()))?;
    }
}

/// The latest measurements of the clients.
#[derive(Debug, Default)]
struct Clients {
    /// Major version of the server that serves the clients; 0 if unknown.
    major: AtomicU64,
}

/// Polls the server version through the pooler, so that the query is queued whenever the clients are.
async fn poll_server_version(config: Option<tokio_postgres::Config>, clients: Arc<Clients>) {
    let Some(config) = config else { return };
    loop {
        if let Ok(client) = connect(&config).await {
            while let Ok(rows) = client.simple_query("SHOW server_version_num").await {
                let number = rows.iter().find_map(|row| match row {
                    SimpleQueryMessage::Row(row) => row.get(0)?.parse::<u64>().ok(),
                    _ => None,
                });
                clients.major.store(number.unwrap_or_default() / 10_000, Ordering::Relaxed);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Restarts crashed processes and updates the status line, until the future is dropped.
async fn supervise(scenario: &mut Scenario, clients: &Clients) -> Result<()> {
    let terminal = std::io::stdout().is_terminal();
    let mut supervisor = Supervisor::default();
    let (mut polled, mut shown) = (Instant::now(), Instant::now());
    let (mut commits, mut since, mut longest) = (scenario.acknowledged(), Instant::now(), Duration::ZERO);
    let mut rate_from = commits;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let now = scenario.acknowledged();
        longest = longest.max(since.elapsed());
        if now != commits {
            (commits, since) = (now, Instant::now());
        }
        if polled.elapsed() >= POLL_INTERVAL {
            for name in supervisor.restart_crashed(&mut scenario.fleet).await? {
                say(&format!("{}restarted {name}", if terminal { "\r\x1b[K" } else { "" }))?;
            }
            polled = Instant::now();
        }
        if terminal && shown.elapsed() >= Duration::from_secs(1) {
            let per_second = (now - rate_from) as f64 / shown.elapsed().as_secs_f64();
            let server = match clients.major.load(Ordering::Relaxed) {
                0 => String::new(),
                major => format!("PostgreSQL {} · ", PgVersion(major as u32)),
            };
            let mut out = std::io::stdout().lock();
            write!(
                out,
                "\r\x1b[Kclients: {server}{per_second:.0} commits/s, {} total, {} failed · longest wait in the last second: {} ms ",
                now,
                scenario.failed(),
                longest.as_millis()
            )?;
            out.flush()?;
            (shown, rate_from, longest) = (Instant::now(), now, Duration::ZERO);
        }
    }
}

/// The introduction, with the first commands to try.
fn guide(args: &Args, env: &str) -> String {
    let Args { old, new, .. } = args;
    let accept = if args.no_traffic { " --accept direct-clients" } else { "" };
    format!(
        "
The playground is ready. Clients are writing to cluster \"ledger\", which runs PostgreSQL {old} (primary o1, standby o2).
Nodes n1 and n2 will run PostgreSQL {new}. Keep this terminal visible, and run these commands in a second one:

  . {env}

  pgleap check ledger                     verify the prerequisites; changes nothing
  pgleap start ledger                     build a PostgreSQL {new} cluster with all data and replicate to it
  pgleap watch ledger --until-idle        follow the steps until it is ready for switchover (about a minute)
  pgleap status ledger                    show the state, the replication lag and the next command
  pgleap web                              print a link to the web interface

  pgleap switchover ledger{accept}
                                          move writes to PostgreSQL {new}
  pgleap reverse ledger{accept}
                                          roll back to PostgreSQL {old} without losing writes
  pgleap cancel ledger --wait             undo the upgrade and restore the state before \"start\"

To connect as a superuser, run psql \"$O1\" (or $O2, $N1, $N2). To connect as the application, run psql \"$APP\".
You can kill -9 any process of the fleet at any time: it is restarted, and no committed transaction should be lost.
Press Ctrl-C or run \"make playground-stop\" to stop the playground and remove its files.
"
    )
}
