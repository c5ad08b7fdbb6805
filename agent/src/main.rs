//! `pgleap-agent`: the command line of the daemon. It parses the arguments, sets up logging, and calls the
//! library.

use std::future::Future;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context as _;
use clap::{Parser, Subcommand, ValueEnum};
use pgleap_agent::server::{self, Server};
use pgleap_common::service;
use pgleap_proto::Code;
use pgleap_system::config::AgentConfig;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// The pgleap daemon for one database host.
///
/// The agent executes the coordinator's requests on this host: it starts, stops and upgrades PostgreSQL in
/// the directories that its configuration allows. It runs as the operating system user that owns them, and
/// communicates only over mutual TLS.
#[derive(Parser)]
#[command(name = "pgleap-agent", version = pgleap_common::version!(), propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run the agent until it receives SIGTERM or SIGINT.
    ///
    /// Running programs (`pg_basebackup`, `pg_upgrade`, `rsync`, `vacuumdb`) continue when the agent exits
    /// for any reason, and the agent reattaches to them when it restarts. A service manager must therefore
    /// terminate only the agent's own process (systemd: `KillMode=process`).
    #[command(after_help = RUN_HELP)]
    Run {
        /// Configuration file.
        #[arg(long, value_name = "FILE", default_value = "/etc/pgleap/agent.toml")]
        config: PathBuf,
        /// Format of the log on standard error. If standard error is the journal, text logs have fields that
        /// you can filter by: `journalctl PGLEAP_OPERATION=NAME`, `PGLEAP_STEP` or `PGLEAP_CLUSTER`.
        #[arg(long, value_name = "FORMAT", default_value = "text")]
        log_format: LogFormat,
        /// Log level: error, warn, info, debug, trace, or a filter such as `info,pgleap_agent=debug`.
        #[arg(long, value_name = "FILTER", env = "PGLEAP_LOG", default_value = "info")]
        log: String,
    },
    /// Check the configuration, the certificate and the directories, and report any problems.
    ///
    /// Run it as the agent's user. It changes nothing and is safe while the agent is running.
    #[command(after_help = CHECK_HELP)]
    Check {
        /// Configuration file.
        #[arg(long, value_name = "FILE", default_value = "/etc/pgleap/agent.toml")]
        config: PathBuf,
    },
    /// Release this host from its coordinator group, so that the next group to send a request controls it.
    ///
    /// An agent binds to the first coordinator group that asks it to act, and rejects all others. If that
    /// group is permanently gone (all its members are lost, or the host moved to another fleet), stop the
    /// agent, run this command as the agent's user, and start the agent again. The command refuses to run
    /// while the agent or a program started by a step is running.
    #[command(after_help = FORGET_HELP)]
    ForgetGroup {
        /// Configuration file.
        #[arg(long, value_name = "FILE", default_value = "/etc/pgleap/agent.toml")]
        config: PathBuf,
        /// Proceed even if steps of the old group were interrupted; they will never be resumed.
        #[arg(long)]
        abandon_steps: bool,
    },
    /// Run one long-running program that outlives the agent. Started only by the agent.
    #[command(hide = true)]
    ExecJob {
        /// The job's directory.
        directory: PathBuf,
        /// Replace this process with the program, as a child of this supervisor.
        #[arg(long)]
        parent: Option<i32>,
    },
    /// Start PostgreSQL in its own service. Started only by systemd, for a request on pgleap-postgres.socket.
    #[command(hide = true)]
    Launch,
    /// Respond to health checks while the agent restarts. Started only by systemd, before it stops the agent.
    #[command(hide = true)]
    StandIn {
        /// Configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Pass the agent's commands to HAProxy. Started only by systemd, with pgleap-haproxy.socket as standard input.
    #[command(hide = true)]
    Relay {
        /// Configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Move HAProxy's servers while the agent is down. Started only by systemd.
    #[command(hide = true)]
    Follow {
        /// Configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Act as the remote shell for rsync during a relink. Started only by rsync.
    #[command(hide = true)]
    Rsh(pgleap_agent::relink::RshArguments),
}

const RUN_HELP: &str = "\
Configuration (unknown keys are rejected):
  host = \"db1\"                        # this host's name in the fleet file and in the certificate
  listen = \"10.0.0.1:7432\"            # address for coordinators and other agents
  state_dir = \"/var/lib/pgleap/agent\" # journal and jobs; mode 0700, created if missing
  tls_dir = \"/etc/pgleap/tls\"         # ca.crt, tls.crt and tls.key, from `pgleap pki issue`
  roots = [\"/var/lib/postgresql\"]     # steps are confined to these directories
  programs = [\"/usr/lib/postgresql\"]  # allowed locations of PostgreSQL binaries; any if omitted

  # Optional:
  health_listen = \"10.0.0.1:8009\"     # HTTP /primary, /replica?lag=16MB&age=5s, /read-only, /health and /lag
                                      # for nodes whose traffic pgleap manages; with several: /NODE/replica
  agent_check_listen = \"10.0.0.1:8010\" # HAProxy's agent-check; with several nodes, agent-send \"NODE\\n\"
  max_saved_size = \"10GB\"             # largest table or database to save before it is replaced

  [[hook]]                            # an application that switches its own connections: docs/hooks.md
  name = \"shop\"
  exec = [\"/opt/shop/flip\"]         # or url = \"http://127.0.0.1:8080/pgleap\"
  roles = [\"app\"]                     # whose sessions it redirects

  [[archive]]                         # the WAL archive of a new cluster: docs/fleet-file.md
  name = \"ledger18\"
  command = \"pgbackrest --stanza=ledger18 archive-push %p\"

  [[patroni]]                         # how to reach Patroni and start it for a new node: docs/patroni.md
  user = \"admin\"                    # also scope, ca, cert, key
  password_file = \"/etc/pgleap/patroni-password\"
  config = \"/etc/patroni/ledger18.yml\"
  start = [\"/usr/bin/systemctl\", \"start\", \"patroni\"]
  stop = [\"/usr/bin/systemctl\", \"stop\", \"patroni\"]
  # [patroni.seed] with template, config, start, stop: a Patroni that creates the new node
  # [patroni.takeover] with patronictl, replace, option: for takeover in the fleet file

Environment:
  PGLEAP_LAUNCH_SOCKET  path of pgleap-postgres.socket, which starts PostgreSQL in its own service

Exit codes:
  0  stopped by SIGTERM or SIGINT
  1  could not start or continue; the reason is on standard error
  2  invalid usage";

const CHECK_HELP: &str = "\
Exit codes:
  0  the agent can start
  1  problems were found; each line on standard error gives a problem and its fix
  2  invalid usage";

const FORGET_HELP: &str = "\
Prints the previous group, if any, on standard output.

Exit codes:
  0  the host was released, or had no group
  1  refused; the reason is on standard error
  2  invalid usage";

#[derive(Clone, Copy, ValueEnum)]
enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

fn main() -> ExitCode {
    match Arguments::parse().command {
        Command::Run { config, log_format, log } => {
            exit_code(run(&config, log_format, &log), Code::InvalidAgentConfiguration)
        }
        Command::Check { config } => exit_code(check(&config), Code::InvalidAgentConfiguration),
        Command::ForgetGroup { config, abandon_steps } => {
            exit_code(forget_group(&config, abandon_steps), Code::CommandFailed)
        }
        Command::StandIn { config } => exit_code(stand_in(&config), Code::CommandFailed),
        Command::Relay { config } => exit_code(relay(&config), Code::CommandFailed),
        Command::Follow { config } => exit_code(follow(&config), Code::CommandFailed),
        // Both run without a runtime, because they must stay single-threaded.
        Command::ExecJob { directory, parent: None } => pgleap_system::jobs::supervise(directory),
        Command::ExecJob { directory, parent: Some(pid) } => {
            pgleap_system::jobs::become_program(directory, pid)
        }
        Command::Launch => pgleap_system::program::launch::serve(),
        Command::Rsh(arguments) => pgleap_agent::relink::rsh_main(arguments),
    }
}

fn exit_code(result: anyhow::Result<()>, code: Code) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let _ = writeln!(io::stderr(), "pgleap-agent: {}  [{code}]", pgleap_common::error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

fn check(file: &std::path::Path) -> anyhow::Result<()> {
    let problems = server::problems(&AgentConfig::load(file)?);
    if problems.is_empty() {
        writeln!(io::stderr(), "{}: the agent can start", file.display())?;
        return Ok(());
    }
    anyhow::bail!(problems.join("\npgleap-agent: "))
}

fn forget_group(config: &std::path::Path, abandon_steps: bool) -> anyhow::Result<()> {
    let forgotten = pgleap_host::state::group::forget(&AgentConfig::load(config)?, abandon_steps)?;
    match forgotten {
        Some(group) => writeln!(io::stdout(), "{group}")?,
        None => writeln!(io::stderr(), "this agent is not bound to any coordinator group")?,
    }
    Ok(())
}

fn stand_in(config: &std::path::Path) -> anyhow::Result<()> {
    pgleap_agent::monitor::reads::stand_in::run(&AgentConfig::load(config)?)
}

fn relay(config: &std::path::Path) -> anyhow::Result<()> {
    let listener = io::stdin().as_fd().try_clone_to_owned()?.into();
    Ok(pgleap_host::installation::relay::serve(&listener, &AgentConfig::load(config)?.installation)?)
}

fn follow(config: &std::path::Path) -> anyhow::Result<()> {
    service::log(EnvFilter::new("info"));
    service::no_core_dumps();
    let config = Arc::new(AgentConfig::load(config)?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(pgleap_host::installation::stand_in::run(config))
}

fn run(config: &std::path::Path, format: LogFormat, filter: &str) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(filter).with_context(|| format!("invalid --log filter \"{filter}\""))?;
    match format {
        LogFormat::Text => service::log(filter),
        LogFormat::Json => {
            tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).json().init();
        }
    }
    service::no_core_dumps();
    let ready = server::prepare(AgentConfig::load(config)?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let served = runtime.block_on(async {
        // Comes before the agent binds its port: a signal from then on shuts the agent down cleanly.
        let shutdown = signalled()?;
        let server = Server::bind(ready, Arc::new(pgleap_agent::step::of))?;
        tracing::info!(address = %server.address(), version = env!("CARGO_PKG_VERSION"), "serving");
        service::ready(&format!("serving {}", server.address()));
        let runner = server.runner();
        let shutdown = async {
            shutdown.await;
            service::stopping();
        };
        tokio::select! {
            served = server.serve(shutdown) => anyhow::Ok(served?),
            never = service::keep_alive(|| {
                let runner = runner.clone();
                async move { runner.answers().await }
            }) => match never {},
        }
    });
    // Does not wait for blocking work of abandoned steps, which is read-only or short.
    runtime.shutdown_background();
    served
}

/// Resolves with the first SIGTERM or SIGINT.
fn signalled() -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
