//! Two PostgreSQL servers that stand for the two primaries, PgBouncers, the agent as a process of its own,
//! and a coordinator's client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_common::tls::{self, Role, TlsFiles, TlsIdentity};
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::{InspectReply, InspectRequest, PoolerStatsRequest};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::traffic_client::TrafficClient;
use pgleap_proto::traffic::{
    ArmPoolerReply, ArmPoolerRequest, CloseIdleRequest, FencingToken, InUseRequest, Leader, PauseReply,
    PauseRequest, PgBouncer, Pooler, ResumeReply, ResumeRequest, Side, pooler,
};
use pgleap_proto::{Code, Diagnostic};
use tokio::net::UnixStream;
use tonic::Status;
use tonic::transport::Channel;

use crate::caller::{self, Greeted};
use crate::certificates::Authority;
use crate::leaders::Leaders;
use crate::postgres::setup_variable;
use crate::servers::Servers;
use crate::support::{eventually, free_port};

/// Debian's.
pub const PGBOUNCER: &str = "/usr/sbin/pgbouncer";
/// Setting with the path of the newest one, from another suite.
const NEWEST: &str = "PGLEAP_NEWEST_PGBOUNCER";
const AGENT: &str = env!("CARGO_BIN_EXE_pgleap-agent");

/// Whether a failed call has this code.
pub fn has_code(status: &Status, code: Code) -> bool {
    Diagnostic::from_status(status).is_some_and(|diagnostic| diagnostic.is(code))
}
pub const OPERATION: &str = "app-abc123";

pub struct World {
    pub servers: Servers,
    pub old: Node,
    pub new: Node,
    pub leaders: Leaders,
    pub leaders_at: String,
    coordinator: TlsIdentity,
    listen: u16,
    pub agent_toml: PathBuf,
    agent: Option<Child>,
    client: Option<TrafficClient<Greeted>>,
    inspector: Option<AgentClient<Greeted>>,
    attempt: u64,
    /// The operation that asks from now on.
    pub operation: String,
    /// What is requested for clients in session mode; otherwise they are refused.
    pub close_session_pools: bool,
    /// The PgBouncer binary for poolers that are created from now on.
    program: PathBuf,
}

impl World {
    /// Both servers with the databases `app` and `shop`, each with a table `t`, and an agent that runs.
    pub async fn new() -> World {
        let authority = Authority::new();
        let servers = Servers::new(|tls| authority.issue(tls, Role::Agent, "here"));
        let coordinator = authority.issue(&servers.path("tls-c"), Role::Coordinator, "c1");
        let leaders = Leaders::default();
        let leaders_at = leaders.serve(&authority.issue(&servers.path("tls-l"), Role::Agent, "there")).await;
        let (old, new) = (servers.old_leader("old"), servers.old_leader("new"));
        for node in [&old, &new] {
            for database in ["app", "shop"] {
                servers.sql(node, "postgres", &format!("CREATE DATABASE {database}")).await;
                servers.sql(node, database, "CREATE TABLE public.t (id bigserial)").await;
            }
        }
        let there = |node: Node| Node { host: "there".into(), ..node };
        let listen = free_port();
        let agent_toml = servers.path("agent.toml");
        let root = agent_toml.parent().unwrap().display().to_string();
        let text = format!(
            "host = \"here\"\nlisten = \"127.0.0.1:{listen}\"\nstate_dir = \"{root}/state\"\ntls_dir = \"{root}/tls\"\n\
             roots = [\"{root}\"]\n"
        );
        std::fs::write(&agent_toml, text).unwrap();
        let mut world = World {
            old: there(old),
            new: there(new),
            servers,
            leaders,
            leaders_at,
            coordinator,
            listen,
            agent_toml,
            agent: None,
            client: None,
            inspector: None,
            attempt: 0,
            operation: OPERATION.into(),
            close_session_pools: false,
            program: PGBOUNCER.into(),
        };
        world.start_agent().await;
        world
    }

    pub async fn start_agent(&mut self) {
        std::fs::create_dir_all(self.servers.path("fp")).unwrap();
        let log =
            std::fs::File::options().create(true).append(true).open(self.servers.path("agent.log")).unwrap();
        // With the widest umask, private files must get their mode explicitly.
        let child = Command::new("/bin/sh")
            .args(["-c", "umask 000; exec \"$0\" \"$@\"", AGENT, "run", "--config"])
            .arg(&self.agent_toml)
            .env("PGLEAP_FAILPOINTS", self.servers.path("fp"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        self.agent = Some(child);
        let endpoint = tls::endpoint(&format!("127.0.0.1:{}", self.listen)).unwrap();
        let mut connected = None;
        eventually("the agent serves", async || {
            connected = self.coordinator.connect(&endpoint, Role::Agent, "here").await.ok();
            connected.is_some()
        })
        .await;
        let greeted = caller::greet(connected.unwrap()).await;
        self.inspector = Some(AgentClient::new(greeted.clone()));
        self.client = Some(TrafficClient::new(greeted));
    }

    /// As `check` asks.
    pub async fn inspect(&self, request: InspectRequest) -> InspectReply {
        self.inspector.clone().unwrap().inspect(request).await.unwrap().into_inner()
    }

    /// Whether a new client gets through the pooler to the other cluster than this one.
    pub async fn check_client_path(&self, pooler: &Pooler, subscriber: Side) -> Result<(), Status> {
        let request = PoolerStatsRequest {
            pooler: Some(pooler.clone()),
            old_primary: Some(self.old.clone()),
            new_primary: Some(self.new.clone()),
            subscriber: subscriber.into(),
            checked_operation: OPERATION.into(),
        };
        self.inspector.clone().unwrap().pooler_stats(request).await.map(drop)
    }

    /// A connection to the agent as the other agent, which may not give orders.
    pub async fn wrong_role(&self) -> TrafficClient<Channel> {
        let identity = TlsFiles::in_directory(&self.servers.path("tls-l")).load().unwrap();
        let endpoint = tls::endpoint(&format!("127.0.0.1:{}", self.listen)).unwrap();
        TrafficClient::new(identity.connect(&endpoint, Role::Agent, "here").await.unwrap())
    }

    /// As by SIGKILL.
    pub fn kill_agent(&mut self) {
        let mut agent = self.agent.take().unwrap();
        agent.kill().unwrap();
        agent.wait().unwrap();
    }

    /// Asks the agent to do something at a failpoint.
    pub fn failpoint(&self, name: &str, kind: &str) {
        std::fs::write(self.servers.path("fp").join(format!("{name}.{kind}")), "").unwrap();
    }

    pub fn leader(&self, node: &Node) -> Option<Leader> {
        Some(Leader { node: Some(node.clone()), agent: self.leaders_at.clone() })
    }

    fn traffic(&self) -> TrafficClient<Greeted> {
        self.client.clone().unwrap()
    }

    fn token(&self) -> Option<FencingToken> {
        Some(FencingToken { operation: self.operation.clone(), term: 1, attempt: self.attempt })
    }

    /// Under a new token.
    pub async fn arm(&mut self, pooler: &Pooler, to: Side) -> Result<ArmPoolerReply, Status> {
        self.attempt += 1;
        self.arm_again(pooler, to).await
    }

    /// Under the same token as the last one: a second pooler of the same attempt.
    pub async fn arm_again(&mut self, pooler: &Pooler, to: Side) -> Result<ArmPoolerReply, Status> {
        let (source, target) = if to == Side::New { (&self.old, &self.new) } else { (&self.new, &self.old) };
        let request = ArmPoolerRequest {
            token: self.token(),
            pooler: Some(pooler.clone()),
            source: self.leader(source),
            target: self.leader(target),
            refuse_session_pools: !self.close_session_pools,
            close_session_pools: self.close_session_pools,
            to: to.into(),
        };
        self.traffic().arm_pooler(request).await.map(tonic::Response::into_inner)
    }

    pub async fn pause(&self, pooler: &Pooler, acquire_ms: u64, hold_ms: u64) -> Result<PauseReply, Status> {
        let (token, pooler) = (self.token(), pooler.name.clone());
        let request = PauseRequest { token, pooler, acquire_ms, hold_ms };
        self.traffic().pause(request).await.map(tonic::Response::into_inner)
    }

    pub async fn close_idle(&self, pooler: &Pooler) {
        let request = CloseIdleRequest { token: self.token(), pooler: pooler.name.clone(), hold_ms: 15_000 };
        self.traffic().close_idle(request).await.unwrap();
    }

    /// Server processes that would hold up a pause, or all.
    pub async fn in_use(&self, pooler: &Pooler, include_idle: bool) -> Result<Vec<i32>, Status> {
        let request = InUseRequest { token: self.token(), pooler: pooler.name.clone(), include_idle };
        Ok(self.traffic().in_use(request).await?.into_inner().pids)
    }

    pub async fn resume(&self, pooler: &Pooler, to: Side) -> Result<ResumeReply, Status> {
        let request = ResumeRequest {
            token: self.token(),
            pooler: pooler.name.clone(),
            to: to.into(),
            definition: Some(pooler.clone()),
            old_leader: self.leader(&self.old),
            new_leader: self.leader(&self.new),
        };
        self.traffic().resume(request).await.map(tonic::Response::into_inner)
    }

    /// Rows of both databases on a server.
    pub async fn rows(&self, node: &Node) -> u64 {
        let mut rows = 0;
        for database in ["app", "shop"] {
            let count = self.servers.ask(node, database, "SELECT count(*) FROM public.t").await;
            rows += count.parse::<u64>().unwrap();
        }
        rows
    }

    /// From now on PgBouncers are of the newest version.
    pub fn take_newest_pgbouncer(&mut self) {
        let program = setup_variable(NEWEST).unwrap_or_else(|| panic!("no {NEWEST}: run `make setup`"));
        self.program = program.into();
    }

    /// A PgBouncer with these entries; more of `[pgbouncer]` behind them.
    pub async fn bouncer(&self, name: &str, port: u16, databases: &str, settings: &str) -> Bouncer {
        let dir = self.servers.path(name);
        std::fs::create_dir_all(&dir).unwrap();
        let users = dir.join("users");
        std::fs::write(&users, "\"adm\" \"\"\n\"eye\" \"\"\n\"postgres\" \"\"\n").unwrap();
        let config = dir.join("pgbouncer.ini");
        let text = format!(
            "; made for {name}\n[databases]\n{databases}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir = {dir}\nauth_type = trust\nauth_file = {users}\nadmin_users = adm\nstats_users = eye\n\
             pool_mode = transaction\nmax_client_conn = 200\nlogfile = {dir}/log\n{settings}",
            dir = dir.display(),
            users = users.display(),
        );
        std::fs::write(&config, text).unwrap();
        let mut bouncer = Bouncer { dir, config, port, program: self.program.clone(), child: None };
        bouncer.start().await;
        bouncer
    }

    /// `host=… port=…` of a node.
    pub fn reach(node: &Node) -> String {
        format!("host={} port={}", node.address, node.port)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            let _ = agent.kill();
            let _ = agent.wait();
        }
        if std::thread::panicking() {
            println!(
                "--- agent\n{}",
                std::fs::read_to_string(self.servers.path("agent.log")).unwrap_or_default()
            );
        }
    }
}

/// A PgBouncer that is ended with the test.
pub struct Bouncer {
    dir: PathBuf,
    pub config: PathBuf,
    pub port: u16,
    program: PathBuf,
    child: Option<Child>,
}

impl Bouncer {
    pub async fn start(&mut self) {
        let child = Command::new(&self.program)
            .arg(&self.config)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        self.child = Some(child);
        eventually("PgBouncer listens", async || self.try_ask("SHOW VERSION").await.is_ok()).await;
    }

    /// SIGSTOP: it accepts connections, and does not respond until [`Bouncer::go_on`].
    pub fn freeze(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// Connections to its unix socket, as many as wait to be accepted; the next one is refused.
    pub async fn crowd(&self) -> Vec<UnixStream> {
        let socket = self.dir.join(format!(".s.PGSQL.{}", self.port));
        let mut crowd = Vec::new();
        while let Ok(one) = UnixStream::connect(&socket).await {
            crowd.push(one);
        }
        crowd
    }

    /// SIGCONT.
    pub fn go_on(&self) {
        self.signal(Signal::SIGCONT);
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.as_ref().unwrap().id();
        kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
    }

    /// As by SIGKILL.
    pub fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub fn pooler(&self, name: &str) -> Pooler {
        self.pooler_as(name, "adm")
    }

    pub fn pooler_as(&self, name: &str, user: &str) -> Pooler {
        let definition = PgBouncer {
            config: self.config.display().to_string(),
            socket_dir: self.dir.display().to_string(),
            port: self.port.into(),
            user: user.into(),
            ..PgBouncer::default()
        };
        Pooler { name: name.into(), kind: Some(pooler::Kind::Pgbouncer(definition)) }
    }

    async fn try_ask(&self, command: &str) -> Result<Vec<Vec<(String, String)>>, tokio_postgres::Error> {
        let mut config = tokio_postgres::Config::new();
        config.host_path(&self.dir).port(self.port).user("adm").dbname("pgbouncer");
        let (client, connection) = config.connect(tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        let messages = client.simple_query(command).await?;
        let rows = messages.into_iter().filter_map(|message| match message {
            tokio_postgres::SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        let text = |row: tokio_postgres::SimpleQueryRow| {
            let columns = row.columns().iter().map(|column| column.name().to_owned()).enumerate();
            columns.map(|(at, name)| (name, row.get(at).unwrap_or_default().to_owned())).collect()
        };
        Ok(rows.map(text).collect())
    }

    pub async fn has_waiting_client(&self) -> bool {
        self.try_ask("SHOW CLIENTS").await.unwrap().concat().contains(&("state".into(), "waiting".into()))
    }

    /// Those active, by name.
    pub async fn settings(&self) -> BTreeMap<String, String> {
        let rows = self.try_ask("SHOW CONFIG").await.unwrap();
        let pair = |row: Vec<(String, String)>| (row[0].1.clone(), row[1].1.clone());
        rows.into_iter().map(pair).collect()
    }

    /// `name -> port, paused` of its databases, in order.
    pub async fn databases(&self) -> Vec<(String, u32, bool)> {
        let rows = self.try_ask("SHOW DATABASES").await.unwrap();
        let found = rows.into_iter().map(|row| {
            let get = |name: &str| row.iter().find(|(column, _)| column == name).unwrap().1.clone();
            (get("name"), get("port").parse().unwrap(), get("paused") == "1")
        });
        found.filter(|(name, ..)| name != "pgbouncer").collect()
    }

    /// Whether every one of these reaches the node, unpaused.
    pub async fn serves(&self, aliases: &[&str], node: &Node) -> bool {
        let databases = self.databases().await;
        aliases.iter().all(|alias| databases.contains(&((*alias).to_owned(), node.port, false)))
    }

    pub async fn ask(&self, command: &str) {
        self.try_ask(command).await.unwrap();
    }

    pub fn text(&self) -> String {
        std::fs::read_to_string(&self.config).unwrap()
    }

    /// Files in its directory that pgleap made.
    pub fn left_over(&self) -> Vec<String> {
        left_over(&self.dir)
    }
}

pub fn left_over(dir: &Path) -> Vec<String> {
    let names =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.contains("pgleap")).collect()
}

impl Drop for Bouncer {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
