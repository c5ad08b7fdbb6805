//! Two primaries as after the phase "route": equal schemas, and the new one fenced and replicating from the
//! old.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use pgleap_agent::server;
use pgleap_agent::step::{Probe, of};
use pgleap_agent::switchover::{Memory, SwitchoverService};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::{self, create_publication, ddl};
use pgleap_common::tls::{Role, TlsIdentity};
use pgleap_host::state::fencing_tokens::FencingToken;
use pgleap_host::state::readers;
use pgleap_proto::agent::{self, NodeOffer};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CreateMarker, DdlPolicy, FenceNode};
use pgleap_proto::traffic::{
    AbortReply, AbortRequest, ArmSourceReply, ArmSourceRequest, ArmTargetReply, ArmTargetRequest,
    BlockersReply, BlockersRequest, Cluster as Sided, FenceReply, FenceRequest, FollowReply, FollowRequest,
    Handover, HandoverOptions, LeadRequest, Leader, SealRequest, SequenceState, SettleReply, SettleRequest,
    Side, SideDatabase, SlotAt, WarmUpRequest,
};
use pgleap_system::config::AgentConfig;
use pgleap_system::context::Context;
use pgleap_system::error::Result;
use pgleap_system::jobs::Jobs;
use pgleap_system::report::Reporter;

use crate::certificates::Authority;
use crate::postgres::{Cluster, binaries};

pub const OPERATION: &str = "app-abc123";
pub const TAG: &str = "pgleap_abc123";
pub const NASTY: &str = "we\"ird ☃' \\";
pub const DATABASES: [&str; 2] = ["app", NASTY];

const CONFIGURATION: &str = "wal_level = logical\nmax_prepared_transactions = 10\nmax_wal_senders = 20\n\
    max_replication_slots = 20\nshared_buffers = 32MB\nmax_logical_replication_workers = 10\nmax_worker_processes = 20";

/// Sequences of every kind, not all of them used.
pub const SCHEMA: &str = "
CREATE TABLE t (id bigserial PRIMARY KEY, v text NOT NULL);
CREATE TABLE identity (id int GENERATED ALWAYS AS IDENTITY (START 100 INCREMENT 3) PRIMARY KEY, v int);
CREATE SCHEMA \"Od d\";
CREATE SEQUENCE \"Od d\".\"Se q\" CACHE 20;
CREATE SEQUENCE down INCREMENT -2 MINVALUE -1000 MAXVALUE 50 START 40;
CREATE SEQUENCE untouched START 7;
CREATE SEQUENCE bounded MINVALUE 1 MAXVALUE 30;
CREATE SEQUENCE full_up MINVALUE 1 MAXVALUE 3;
CREATE SEQUENCE round MINVALUE 1 MAXVALUE 3 CYCLE;
CREATE SEQUENCE told START 5;
CREATE SEQUENCE wide AS smallint;
GRANT ALL ON ALL TABLES IN SCHEMA public TO client; GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO client;";

/// One server with databases and roles.
pub fn server(name: &str, major: u32) -> Cluster {
    server_with(name, major, "")
}

/// As [`server`], with more lines of configuration.
pub fn server_with(name: &str, major: u32, more: &str) -> Cluster {
    let major = actual_major(name, major);
    let server = Cluster::start(name, major, &binaries(major), &format!("{CONFIGURATION}\n{more}"));
    create_databases(&server);
    on_this_host(server)
}

/// As [`server`], with [`SCHEMA`] and pgleap's functions in each database.
fn prepared_server(name: &str, major: u32, old_major: u32) -> Cluster {
    let version = PgVersion(actual_major(name, old_major));
    let kind = format!("pair-{}", version.0);
    on_this_host(Cluster::prepared(name, actual_major(name, major), CONFIGURATION, &kind, |server| {
        create_databases(server);
        let subscriptions = [TAG, &format!("{TAG}_r")];
        let mut functions =
            ddl::create(version, TAG, subscriptions, &["follower"], ddl::Policy::Carry, false);
        if PgVersion(server.node.major).has(Feature::Jit) {
            functions += &ddl::disable_jit(TAG);
        }
        let marker = statements::create_marker(TAG).join("; ");
        let file = format!("{}/prepare.sql", server.node.socket_dir);
        std::fs::write(&file, format!("{SCHEMA}\nSET pgleap.local = internal; {marker};\n{functions}"))
            .unwrap();
        for database in DATABASES {
            server.run("psql", &["-X", "-q", "-1", "-v", "ON_ERROR_STOP=1", "-d", database, "-f", &file]);
        }
    }))
}

/// `PGLEAP_OLD_MAJOR` runs these tests with another old version.
fn actual_major(name: &str, major: u32) -> u32 {
    let other = std::env::var("PGLEAP_OLD_MAJOR").ok().filter(|_| major == 15 && name != "third");
    other.map_or(major, |other| other.parse().unwrap())
}

fn on_this_host(mut server: Cluster) -> Cluster {
    server.node.address = "127.0.0.1".into();
    server.node.host = "here".into();
    server
}

fn create_databases(server: &Cluster) {
    server.sql(
        "postgres",
        "CREATE ROLE client LOGIN; CREATE ROLE follower LOGIN REPLICATION; CREATE ROLE other LOGIN REPLICATION",
    );
    for database in DATABASES {
        server.sql("postgres", &format!("CREATE DATABASE {}", ident(database)));
    }
}

pub fn ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

pub struct Scratch {
    pub root: tempfile::TempDir,
    pub config: Arc<AgentConfig>,
    pub tls: TlsIdentity,
    attempt: AtomicU64,
}

impl Scratch {
    pub fn new() -> Scratch {
        let root = tempfile::tempdir().unwrap();
        let tls = Authority::new().issue(&root.path().join("tls"), Role::Agent, "here");
        let config = AgentConfig {
            host: "here".into(),
            listen: "127.0.0.1:0".parse().unwrap(),
            state_dir: root.path().join("state"),
            tls_dir: root.path().join("tls"),
            roots: vec!["/var/tmp".into(), root.path().to_owned()],
            hook: Vec::new(),
            archive: Vec::new(),
            patroni: Vec::new(),
            health_listen: None,
            agent_check_listen: None,
            installation: Default::default(),
            max_saved_size: None,
            start_triggers: Default::default(),
            programs: Vec::new(),
        };
        std::fs::create_dir_all(&config.state_dir).unwrap();
        std::fs::create_dir_all(root.path().join("memory")).unwrap();
        Scratch { root, config: Arc::new(config), tls, attempt: AtomicU64::new(0) }
    }

    /// The state directory of the peer agent.
    pub fn served(&self) -> PathBuf {
        self.root.path().join("served")
    }

    /// Starts a peer agent that lets the tested agent read these servers. Returns its address.
    fn serve(&self, servers: [&Cluster; 2], databases: &[&str]) -> String {
        let config = AgentConfig { state_dir: self.served(), ..AgentConfig::clone(&self.config) };
        let offer = |server: &Cluster| NodeOffer {
            reader: "here".into(),
            schemas: false,
            node: Some(server.node.clone()),
            databases: databases.iter().map(|&name| name.to_owned()).collect(),
        };
        readers::offer(&config.state_dir, OPERATION, &servers.map(offer)).unwrap();
        // On a real host, one agent writes these records and serves them.
        let records = "initial-globals";
        std::os::unix::fs::symlink(self.config.state_dir.join(records), self.served().join(records)).unwrap();
        let server = server::Server::bind(server::prepare(config).unwrap(), Arc::new(|_| None)).unwrap();
        let address = server.address().to_string();
        tokio::spawn(server.serve(std::future::pending()));
        address
    }

    pub fn sides(&self) -> Arc<SwitchoverService> {
        let memory = Memory::below(&self.memory(), "journal", &self.config.state_dir);
        SwitchoverService::new(self.config.clone(), self.tls.clone(), memory)
    }

    /// What stands for the machine's memory.
    pub fn memory(&self) -> PathBuf {
        self.root.path().join("memory")
    }

    pub fn context(&self) -> Context {
        let report = Reporter::default();
        let attempt = self.attempt.fetch_add(1, Ordering::Relaxed) + 1;
        Context {
            finishing: false,
            guard: None,
            operation: OPERATION.into(),
            step: "step".into(),
            token: agent::FencingToken { term: 1, attempt },
            config: self.config.clone(),
            tls: self.tls.clone(),
            jobs: Jobs::new(self.config.state_dir.join("jobs"), report.clone()),
            report,
        }
    }

    /// A step as the agent runs it, and once more, when it has to be done already.
    pub async fn step(&self, kind: Kind) -> Result<()> {
        let cx = self.context();
        let step = of(Action { kind: Some(kind) }).unwrap();
        if step.probe(&cx).await? == Probe::Ready {
            step.act(&cx).await?;
            step.verify(&cx).await?;
        }
        assert!(matches!(step.probe(&cx).await?, Probe::Done(_)), "done, but not found done");
        Ok(())
    }

    pub async fn undo(&self, kind: Kind) {
        let step = of(Action { kind: Some(kind) }).unwrap();
        for _ in 0..2 {
            step.undo(&self.context()).await.unwrap();
        }
    }
}

pub fn create_marker(node: &Node, inherited: bool) -> Kind {
    create_marker_in(node, inherited, &DATABASES)
}

fn create_marker_in(node: &Node, inherited: bool, databases: &[&str]) -> Kind {
    let databases = databases.iter().map(|&name| name.to_owned()).collect();
    Kind::CreateMarker(CreateMarker {
        node: Some(node.clone()),
        tag: TAG.into(),
        databases,
        inherited,
        is_cloned: false,
        ddl: DdlPolicy::Carry.into(),
        reverse_tag: format!("{TAG}_r"),
        logins: vec!["follower".into()],
        manual_resync: true,
        remote_major: 0,
        old_major: 0,
    })
}

pub fn fence_node(node: &Node, login: &str) -> Kind {
    Kind::FenceNode(FenceNode { operation: OPERATION.into(), node: Some(node.clone()), login: login.into() })
}

pub struct Pair {
    pub place: Scratch,
    pub old: Cluster,
    pub new: Cluster,
    pub cluster: Sided,
    pub sides: Arc<SwitchoverService>,
    pub handover_options: HandoverOptions,
    /// What the coordinator passes from one call to the next.
    handover: Mutex<Option<Handover>>,
    attempt: AtomicU64,
}

impl Pair {
    pub async fn new(old_major: u32, new_major: u32) -> Pair {
        let place = Scratch::new();
        let old = prepared_server("old", old_major, old_major);
        let new = prepared_server("new", new_major, old_major);
        for server in [&old, &new] {
            // The step finds its objects, and only writes the agent's records.
            let step = of(Action { kind: Some(create_marker(&server.node, false)) }).unwrap();
            step.act(&place.context()).await.unwrap();
        }
        Pair::connect(place, old, new, &DATABASES).await
    }

    pub async fn of(old: Cluster, new: Cluster) -> Pair {
        Pair::over(old, new, &DATABASES, SCHEMA).await
    }

    /// With these databases, which are there, and this schema in each.
    pub async fn over(old: Cluster, new: Cluster, databases: &[&str], schema: &str) -> Pair {
        let place = Scratch::new();
        for server in [&old, &new] {
            for database in databases {
                server.sql(database, schema);
            }
            place.step(create_marker_in(&server.node, false, databases)).await.unwrap();
        }
        Pair::connect(place, old, new, databases).await
    }

    async fn connect(place: Scratch, old: Cluster, new: Cluster, databases: &[&str]) -> Pair {
        place.step(create_marker_in(&new.node, true, databases)).await.unwrap();
        let slot = |(at, database): (usize, &&str)| SideDatabase {
            database: (*database).to_owned(),
            forward_slot: format!("{TAG}_{at}"),
            reverse_slot: format!("{TAG}_r_{at}"),
        };
        let agent = place.serve([&old, &new], databases);
        let databases: Vec<SideDatabase> = databases.iter().enumerate().map(slot).collect();
        let reverse = format!("{TAG}_r");
        for database in &databases {
            publish(&old, &database.database, TAG, &database.forward_slot, old.node.major >= 17);
            publish(&new, &database.database, &reverse, &database.reverse_slot, false);
            subscribe(&new, &old, &database.database, TAG, &database.forward_slot, true);
            subscribe(&old, &new, &database.database, &reverse, &database.reverse_slot, false);
        }
        place.step(fence_node(&new.node, "follower")).await.unwrap();
        let leader =
            |server: &Cluster| Some(Leader { node: Some(server.node.clone()), agent: agent.clone() });
        let cluster = Sided {
            operation: OPERATION.into(),
            tag: TAG.into(),
            reverse_tag: reverse,
            databases,
            old_leader: leader(&old),
            new_leader: leader(&new),
            old_login: "follower".into(),
            new_login: "follower".into(),
        };
        let sides = place.sides();
        // Most tests replicate only some of the databases.
        let handover_options = HandoverOptions { accepted: vec!["new-databases".into()], limit_ms: 30_000 };
        Pair {
            place,
            old,
            new,
            cluster,
            sides,
            handover_options,
            handover: Mutex::default(),
            attempt: AtomicU64::new(0),
        }
    }

    pub fn server(&self, side: Side) -> &Cluster {
        if side == Side::Old { &self.old } else { &self.new }
    }

    pub fn token(&self) -> FencingToken {
        let attempt = self.attempt.fetch_add(1, Ordering::Relaxed) + 1;
        FencingToken { operation: OPERATION.into(), term: 1, attempt }
    }

    /// Restarts the agent: nothing in memory is left, and its startup work runs.
    pub fn restart_agent(&mut self) {
        self.sides = self.place.sides();
    }

    pub async fn arm_source(&self, token: &FencingToken, side: Side) -> Result<ArmSourceReply> {
        let request = ArmSourceRequest {
            token: None,
            cluster: Some(self.cluster.clone()),
            side: side.into(),
            hold_ms: 600_000,
            handover_options: Some(self.handover_options.clone()),
        };
        let reply = self.sides.arm_source(token.clone(), request).await?;
        self.handover.lock().unwrap().clone_from(&reply.handover);
        Ok(reply)
    }

    pub async fn arm_target(
        &self,
        token: &FencingToken,
        side: Side,
        sequences: Vec<SequenceState>,
    ) -> Result<ArmTargetReply> {
        let request = ArmTargetRequest {
            token: None,
            cluster: Some(self.cluster.clone()),
            side: side.into(),
            sequences,
            max_lag_bytes: 1 << 24,
            wait_ms: 30_000,
            handover_options: Some(self.handover_options.clone()),
            handover: self.handover.lock().unwrap().clone(),
            ..ArmTargetRequest::default()
        };
        let reply = self.sides.arm_target(token.clone(), request).await?;
        self.handover.lock().unwrap().clone_from(&reply.handover);
        Ok(reply)
    }

    pub async fn arm(&self, token: &FencingToken, source: Side) -> Result<()> {
        let armed = self.arm_source(token, source).await?;
        self.arm_target(token, other(source), armed.sequences).await?;
        for target in [false, true] {
            self.sides.warm_up(token.clone(), WarmUpRequest { token: None, target }).await?;
        }
        Ok(())
    }

    pub async fn fence(&self, token: &FencingToken, hold_ms: u64) -> Result<FenceReply> {
        let handover = self.handover.lock().unwrap().clone();
        let request = FenceRequest { token: None, handover, timeout_ms: 10_000, hold_ms };
        self.sides.fence(token.clone(), request).await
    }

    pub async fn settle(&self, token: &FencingToken, fenced: &FenceReply) -> Result<SettleReply> {
        self.settle_with(token, fenced, false).await
    }

    pub async fn settle_with(
        &self,
        token: &FencingToken,
        fenced: &FenceReply,
        refuse_left_ddl: bool,
    ) -> Result<SettleReply> {
        let request = SettleRequest {
            refuse_left_ddl,
            token: None,
            mark: fenced.mark,
            lsn: fenced.lsn,
            sequence_positions: fenced.sequence_positions.clone(),
            handover: fenced.handover.clone(),
            changes: fenced.changes.clone(),
            timeout_ms: 20_000,
        };
        self.sides.settle(token.clone(), request).await
    }

    pub async fn seal(&self, token: &FencingToken, lsn: u64) -> Result<()> {
        self.seal_with(token, lsn, false).await
    }

    pub async fn seal_with(&self, token: &FencingToken, lsn: u64, refuse_unlogged_rows: bool) -> Result<()> {
        let request = SealRequest { token: None, lsn, timeout_ms: 5_000, refuse_unlogged_rows };
        let sealed = self.sides.seal(token.clone(), request).await?;
        println!("seal: {:?}", sealed.timings);
        Ok(())
    }

    pub async fn lead(&self, token: &FencingToken, side: Side) -> Result<()> {
        let request = LeadRequest { token: None, cluster: Some(self.cluster.clone()), side: side.into() };
        let led = self.sides.lead(token.clone(), request).await?;
        println!("lead: {:?}", led.timings);
        Ok(())
    }

    pub async fn follow(
        &self,
        token: &FencingToken,
        side: Side,
        positions: &[SlotAt],
    ) -> Result<FollowReply> {
        let request = FollowRequest {
            token: None,
            cluster: Some(self.cluster.clone()),
            side: side.into(),
            positions: positions.to_vec(),
        };
        self.sides.follow(token.clone(), request).await
    }

    pub async fn abort(&self, token: &FencingToken, side: Side, writer: Side) -> Result<AbortReply> {
        let request = AbortRequest {
            token: None,
            cluster: Some(self.cluster.clone()),
            side: side.into(),
            writer: writer.into(),
            unopened: false,
        };
        self.sides.abort(token.clone(), request).await
    }

    /// As [`Pair::abort`] for the other cluster, if the cluster was never opened.
    pub async fn give_up(&self, token: &FencingToken, side: Side) -> Result<AbortReply> {
        let request = AbortRequest {
            token: None,
            cluster: Some(self.cluster.clone()),
            side: side.into(),
            writer: other(side).into(),
            unopened: true,
        };
        self.sides.abort(token.clone(), request).await
    }

    /// Transactions of these processes on the old primary.
    pub async fn blockers(&self, pids: &[i32], terminate_after_ms: u64) -> Result<BlockersReply> {
        let request = BlockersRequest {
            all_clients: false,
            token: None,
            node: Some(self.old.node.clone()),
            pids: pids.to_vec(),
            terminate_after_ms,
        };
        self.sides.blockers(self.token(), request).await
    }

    /// Up to the decision.
    pub async fn decide(&self, token: &FencingToken, source: Side) -> Result<(FenceReply, Vec<SlotAt>)> {
        self.arm(token, source).await?;
        let fenced = self.fence(token, 60_000).await?;
        println!("fence: {} ended, {:?}", fenced.terminated, fenced.timings);
        let settled = self.settle(token, &fenced).await?;
        println!("settle: {:?}", settled.timings);
        self.seal(token, fenced.lsn).await?;
        Ok((fenced, settled.positions))
    }

    /// A whole switchover away from `source`.
    pub async fn switch(&self, source: Side) -> Vec<SlotAt> {
        let token = self.token();
        let (_, positions) = self.decide(&token, source).await.unwrap();
        self.lead(&token, other(source)).await.unwrap();
        let followed = self.follow(&token, source, &positions).await.unwrap();
        println!("follow: {:?}", followed.timings);
        positions
    }

    /// A switchover ends the former subscriber's workers only afterwards. Until then, their WAL senders hold the slots.
    pub fn until_slots_are_idle(&self, side: Side) {
        let senders = format!("SELECT FROM pg_stat_replication WHERE application_name ~ '^{TAG}'");
        self.server(side).until("app", &format!("SELECT NOT EXISTS ({senders})"));
    }
}

pub fn other(side: Side) -> Side {
    if side == Side::Old { Side::New } else { Side::Old }
}

fn publish(server: &Cluster, database: &str, publication: &str, slot: &str, failover: bool) {
    let statements =
        [create_publication(PgVersion(server.node.major), publication), ddl::list_all_tables(TAG)].join("; ");
    server.sql(database, &format!("SET pgleap.local = internal; {statements}"));
    let failover = if failover { ", failover => true" } else { "" };
    server
        .sql(database, &format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput'{failover})"));
}

fn subscribe(server: &Cluster, publisher: &Cluster, database: &str, name: &str, slot: &str, enabled: bool) {
    let quoted = database.replace('\\', "\\\\").replace('\'', "\\'");
    let conninfo = format!("host=127.0.0.1 port={} user=follower dbname='{quoted}'", publisher.node.port);
    let streaming = match server.node.major {
        ..14 => "",
        14 | 15 => ", streaming = on",
        _ => ", streaming = on, origin = any",
    };
    server.sql(
        database,
        &format!(
            "SET pgleap.local = on; CREATE SUBSCRIPTION {name} CONNECTION '{}' PUBLICATION {name} WITH (create_slot = false, enabled = false, \
             copy_data = false, slot_name = '{slot}'{streaming})",
            conninfo.replace('\'', "''")
        ),
    );
    let position = publisher.sql(
        database,
        &format!("SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{slot}'"),
    );
    server.sql(
        database,
        &format!(
            "SELECT pg_replication_origin_advance('pg_' || oid, '{}') FROM pg_subscription WHERE subname = '{name}' \
             AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())",
            position.trim()
        ),
    );
    if enabled {
        server.sql(database, &format!("SET pgleap.local = on; ALTER SUBSCRIPTION {name} ENABLE"));
    }
}

pub fn hba(server: &Cluster) -> std::path::PathBuf {
    Path::new(&server.node.data_dir).join("pg_hba.conf")
}
