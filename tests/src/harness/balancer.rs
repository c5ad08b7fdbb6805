//! HAProxy in front of the standbys, and of both primaries for clients without a pooler. Its health checks query
//! the agent on each server's host.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_postgres::Config;

use super::base::Base;
use super::eventually::eventually;
use super::patroni::Patroni;
use super::ports::Port;
use super::postgres::{APP, PASSWORD};
use super::process::Process;

/// Name of the backend whose servers serve reads.
pub const BACKEND: &str = "reads";

/// Name of the backend whose server accepts writes.
const WRITES: &str = "writes";

/// A server of a backend.
#[derive(Debug, Clone)]
pub struct BalancedServer {
    /// Name of the node. The path that HAProxy checks contains it.
    pub node: String,
    /// Address of its host.
    pub address: String,
    /// PostgreSQL's TCP port.
    pub port: u16,
    /// Port of the health endpoints of its host's agent.
    pub health: u16,
}

/// An HAProxy. The fleet file says which servers of its backend for reads are old and which are new. It does not
/// mention the other backend.
#[derive(Debug)]
pub struct Balancer {
    /// Name of its host, which has an agent.
    pub host: String,
    /// Socket of HAProxy's runtime interface, with level admin.
    pub socket: PathBuf,
    config: PathBuf,
    address: String,
    port: Port,
    writes: Port,
    /// For each cluster, a port that leads to its primary, whether or not that accepts writes.
    sides: [Port; 2],
    process: Option<Process>,
}

impl Balancer {
    /// Writes the configuration and starts HAProxy. The configuration also names servers that are not running yet.
    /// For a cluster that Patroni manages, HAProxy finds the primary through Patroni's REST API.
    pub async fn make(
        base: &Base,
        host: &str,
        replicas: &[BalancedServer],
        leaders: &[BalancedServer],
        patronis: [Option<&Patroni>; 2],
    ) -> Result<Balancer> {
        let directory = base.make_dir(format!("{host}/haproxy"))?;
        let (port, writes, address) = (base.port()?, base.port()?, base.network.address(host));
        let socket = directory.join("admin.sock");
        let config = directory.join("haproxy.cfg");
        let mut lines = text(&socket);
        lines.push_str(&backend(BACKEND, "replica", &format!("{address}:{}", port.number), replicas));
        if !leaders.is_empty() {
            lines.push_str(&backend(WRITES, "primary", &format!("{address}:{}", writes.number), leaders));
        }
        let sides = [base.port()?, base.port()?];
        for ((side, leader), patroni) in sides.iter().zip(leaders).zip(patronis) {
            lines.push_str(&format!("\nlisten leader-{}\n    bind {address}:{}\n", leader.node, side.number));
            match patroni {
                Some(patroni) => lines.push_str(&of_patroni(patroni)),
                None => lines.push_str(&format!("    server leader {}:{}\n", leader.address, leader.port)),
            }
        }
        base.user.write(&config, &lines, 0o640)?;
        let host = host.to_owned();
        let mut balancer = Balancer { host, socket, config, address, port, writes, sides, process: None };
        balancer.start(base).await?;
        Ok(balancer)
    }

    /// Address and port that lead to the primary of the old cluster, and of the new cluster.
    pub fn leaders(&self) -> [(&str, u16); 2] {
        self.sides.each_ref().map(|port| (self.address.as_str(), port.number))
    }

    /// Starts HAProxy, and waits until its runtime interface responds.
    pub async fn start(&mut self, base: &Base) -> Result<()> {
        let mut command = base.command_on(&self.host, "/usr/sbin/haproxy");
        // `-W` runs a master and a worker in the foreground. With them, SIGUSR2 reloads the configuration
        // without losing connections.
        command.arg("-W").arg("-f").arg(&self.config);
        let log = base.join("log").join(format!("haproxy-{}.log", self.host));
        let mut process =
            Process::start("balancer", command, log).context("HAProxy is missing: run `make setup`")?;
        let responded =
            eventually("the balancer", Duration::from_secs(20), || self.ask("show info")).await.map(drop);
        process.check()?;
        responded?;
        self.process = Some(process);
        Ok(())
    }

    /// Whether HAProxy was started and has exited unexpectedly since.
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_some_and(Process::has_ended)
    }

    /// Sends SIGKILL to the master, which also terminates the worker.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill();
        }
    }

    /// Reloads the configuration, as an operator does after editing it. Weights that were set at run time are
    /// lost.
    pub async fn reload(&mut self) -> Result<()> {
        let process = self.process.as_ref().context("the balancer is not running")?;
        let before = self.worker().await?;
        kill(Pid::from_raw(i32::try_from(process.pid())?), Signal::SIGUSR2)?;
        eventually("a new worker of the balancer", Duration::from_secs(20), || async {
            Ok(self.worker().await?.filter(|pid| Some(pid) != before.as_ref()))
        })
        .await
        .map(drop)
    }

    async fn worker(&self) -> Result<Option<String>> {
        let info = self.ask("show info").await?.unwrap_or_default();
        Ok(info.lines().find_map(|line| line.strip_prefix("Pid: ").map(str::to_owned)))
    }

    /// Sends one command to the runtime interface. `None` if the response is empty.
    pub async fn ask(&self, question: &str) -> Result<Option<String>> {
        ask(&self.socket, question).await
    }

    /// Returns name, weight and state (`UP`, `DOWN`, …) of each server.
    pub async fn servers(&self) -> Result<Vec<(String, u32, String)>> {
        let table = self.ask("show stat").await?.context("empty response from the balancer")?;
        let mut lines = table.trim_start_matches("# ").lines();
        let header: Vec<&str> = lines.next().unwrap_or_default().split(',').collect();
        let column = |name: &str| header.iter().position(|title| *title == name);
        let columns = (column("pxname"), column("svname"), column("weight"), column("status"));
        let (Some(backend), Some(name), Some(weight), Some(state)) = columns else {
            anyhow::bail!("unknown columns: {header:?}")
        };
        let rows = lines.map(|line| line.split(',').collect::<Vec<_>>());
        let rows = rows.filter(|row| row.get(backend) == Some(&BACKEND));
        let rows = rows.filter(|row| row.get(name).is_some_and(|name| *name != "BACKEND"));
        let parse = |row: Vec<&str>| {
            Some((
                (*row.get(name)?).to_owned(),
                row.get(weight)?.parse().ok()?,
                (*row.get(state)?).to_owned(),
            ))
        };
        Ok(rows.filter_map(parse).collect())
    }

    /// How reading clients connect to a database.
    pub fn config(&self, database: &str) -> Config {
        self.config_at(&self.port, database)
    }

    /// How clients connect to the primary that accepts writes.
    pub fn writing_config(&self, database: &str) -> Config {
        self.config_at(&self.writes, database)
    }

    fn config_at(&self, port: &Port, database: &str) -> Config {
        let mut config = Config::new();
        config.host(&self.address).port(port.number).user(APP).password(PASSWORD).dbname(database);
        config.connect_timeout(Duration::from_secs(10)).application_name("pgleap-tests-reader");
        config
    }
}

async fn ask(socket: &Path, question: &str) -> Result<Option<String>> {
    let mut stream = tokio::net::UnixStream::connect(socket).await?;
    stream.write_all(format!("{question}\n").as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let answer = answer.trim().to_owned();
    Ok((!answer.is_empty()).then_some(answer))
}

fn text(socket: &Path) -> String {
    format!(
        "global\n    stats socket {} mode 600 level admin expose-fd listeners\n    hard-stop-after 30s\n\n\
         defaults\n    mode tcp\n    timeout connect 2s\n    timeout client 1h\n    timeout server 1h\n    \
         timeout check 2s\n    option redispatch\n",
        socket.display()
    )
}

/// Health checks that select the primary, as in Patroni's documentation.
fn of_patroni(patroni: &Patroni) -> String {
    let checks = "    option httpchk GET /primary\n    http-check expect status 200\n    \
                  default-server inter 250 fall 2 rise 1 on-marked-down shutdown-sessions\n";
    let servers = patroni.members.iter().map(|member| {
        let (server, rest) = (&member.server, member.rest_address());
        let port = rest.rsplit(':').next().unwrap_or_default();
        format!("    server {} {}:{} check port {port}\n", server.name, server.address, server.port)
    });
    std::iter::once(checks.to_owned()).chain(servers).collect()
}

fn backend(name: &str, question: &str, bind: &str, servers: &[BalancedServer]) -> String {
    let mut text = format!(
        "\nfrontend to-{name}\n    bind {bind}\n    default_backend {name}\n\n\
         backend {name}\n    balance roundrobin\n    option httpchk\n    \
         http-check send meth GET uri-lf \"/%[srv_name]/{question}\"\n    http-check expect status 200\n"
    );
    if name == WRITES {
        text.push_str("    default-server on-marked-down shutdown-sessions\n");
    }
    // A server that the agent keeps up for reads must last until the agent marks it again.
    let fall = if name == WRITES { 2 } else { 4 };
    for server in servers {
        let address = &server.address;
        text.push_str(&format!(
            "    server {} {address}:{} weight 100 check addr {address} port {} inter 250 fall {fall} rise 1\n",
            server.node, server.port, server.health
        ));
    }
    text
}
