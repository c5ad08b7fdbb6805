//! The slots of an operation do not fill a server's disk: a real server whose WAL is in a small file
//! system, and slots that nothing reads.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests may fail them")]
#![allow(clippy::print_stdout, reason = "tests say what they do")]

#[path = "fake/mod.rs"]
mod fake;
#[path = "postgres/mod.rs"]
mod postgres;
#[path = "support/mod.rs"]
mod support;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use pgleap_agent::server::{Server, prepare};
use pgleap_agent::step;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::{self, Role};
use pgleap_host::fence;
use pgleap_postgres::dialect::Dialect;
use pgleap_proto::agent::agent_client::AgentClient;
use pgleap_proto::agent::{FencingToken, StepRequest, Verb, finished::Outcome, step_event};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, CreateMarker, CreatePhysicalSlot, CreateSlots, DatabaseSlot, DdlPolicy};
use pgleap_proto::traffic::traffic_client::TrafficClient;
use pgleap_proto::traffic::{KeptWal, ObserveRequest, Room, WalGuard};
use pgleap_system::error::Code;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use fake::caller::{self, Greeted};
use fake::certificates::Authority;
use postgres::{Cluster, binaries};
use support::eventually;
use support::skip::skip;

const OPERATION: &str = "app-abc123";
const ANOTHER: &str = "shop-abc123";
/// Size of the file system that holds the WAL.
const MB: u64 = 512;

/// A file system of its own for a server's WAL.
struct SmallDisk(TempDir);

impl SmallDisk {
    /// Moves the WAL of the server there.
    fn under(server: &Cluster) -> SmallDisk {
        let data = Path::new(&server.node.data_dir);
        let disk = SmallDisk(tempfile::Builder::new().prefix("pgl").tempdir_in("/var/tmp").unwrap());
        let at = disk.0.path();
        let run = |program: &mut Command| postgres::succeeded("setting up a disk", program.output().unwrap());
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={MB}m,mode=1777"), "none"])
            .arg(at));
        server.run("pg_ctl", &["-D", &server.node.data_dir, "-m", "fast", "-w", "-s", "stop"]);
        let wal = pgleap_postgres::LocalHost::wal_dir_in(data);
        run(support::as_ordinary_user("mv").arg(&wal).arg(at.join("wal")));
        run(support::as_ordinary_user("ln").arg("-s").arg(at.join("wal")).arg(&wal));
        let log = data.join("server.log");
        server
            .run("pg_ctl", &["-D", &server.node.data_dir, "-l", log.to_str().unwrap(), "-w", "-s", "start"]);
        disk
    }

    fn free(&self) -> u64 {
        let stat = nix::sys::statvfs::statvfs(self.0.path()).unwrap();
        stat.blocks_available() * stat.fragment_size()
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

fn server() -> Cluster {
    let configuration = "wal_level = logical\nmin_wal_size = 32MB\nmax_wal_size = 64MB\nwal_keep_size = 0";
    Cluster::start("o1", 15, &binaries(15), configuration)
}

/// Writes 8 MB of WAL.
fn write(server: &Cluster) -> std::process::Output {
    let sql = "DO $$ BEGIN PERFORM pg_logical_emit_message(false, 'x', repeat('x', 1 << 20)) FROM generate_series(1, 8); END $$";
    server.command("psql").args(["-X", "-q", "-d", "postgres", "-c", sql]).output().unwrap()
}

fn slots(server: &Cluster) -> String {
    server
        .sql("postgres", "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots")
        .trim()
        .into()
}

fn create_logical_slot(server: &Cluster) -> Kind {
    let slot = DatabaseSlot { database: "postgres".into(), slot: "pgleap_aaaaaa_5".into(), lsn: 0 };
    Kind::CreateSlots(CreateSlots {
        node: Some(server.node.clone()),
        slots: vec![slot],
        timeout_ms: 60_000,
        ..CreateSlots::default()
    })
}

fn may_mount() -> bool {
    let root = nix::unistd::geteuid().is_root();
    if !root {
        skip("only root can mount a small file system for a server's WAL");
    }
    root
}

/// An agent that can be stopped and restarted on the same state.
struct Agent {
    directory: TempDir,
    authority: Authority,
    steps: AgentClient<Greeted>,
    traffic: TrafficClient<Greeted>,
    running: (oneshot::Sender<()>, JoinHandle<()>),
}

type Connected = (AgentClient<Greeted>, TrafficClient<Greeted>, (oneshot::Sender<()>, JoinHandle<()>));

async fn serve(directory: &Path, authority: &Authority) -> Connected {
    let server = Server::bind(prepare(fake::config(directory, "db1")).unwrap(), Arc::new(step::of)).unwrap();
    let address = server.address();
    let (stop, stopped) = oneshot::channel::<()>();
    let served = tokio::spawn(async move { server.serve(async { drop(stopped.await) }).await.unwrap() });
    let identity = authority.issue(&directory.join("coordinator"), Role::Coordinator, "c1");
    let endpoint = tls::endpoint(&address.to_string()).unwrap();
    let channel = identity.connect(&endpoint, Role::Agent, "db1").await.unwrap();
    let greeted = caller::greet(channel).await;
    (AgentClient::new(greeted.clone()), TrafficClient::new(greeted), (stop, served))
}

impl Agent {
    async fn start() -> Agent {
        let directory =
            tempfile::Builder::new().permissions(PermissionsExt::from_mode(0o700)).tempdir().unwrap();
        let authority = Authority::new();
        authority.issue(&directory.path().join("tls"), Role::Agent, "db1");
        let (steps, traffic, running) = serve(directory.path(), &authority).await;
        Agent { directory, authority, steps, traffic, running }
    }

    async fn restart(self) -> Agent {
        let Agent { directory, authority, running: (stop, served), steps, traffic } = self;
        drop((stop, steps, traffic));
        served.await.unwrap();
        let (steps, traffic, running) = serve(directory.path(), &authority).await;
        Agent { directory, authority, steps, traffic, running }
    }

    /// Runs a step as a coordinator would. Returns the code with which it was blocked or failed; `None`: it
    /// is done.
    async fn step(&self, operation: &str, verb: Verb, attempt: u64, kind: &Kind) -> Option<Code> {
        let percent = |percent| Some(Room { percent, bytes: 0 });
        let request = StepRequest {
            operation: operation.into(),
            step: if matches!(kind, Kind::CreateSlots(_)) { "slots" } else { "slot" }.into(),
            token: Some(FencingToken { term: 1, attempt }),
            verb: verb.into(),
            action: Some(Action { kind: Some(kind.clone()) }),
            finishing: false,
            guard: Some(WalGuard {
                budget_bytes: 0,
                warn_free: percent(60),
                hold_free: percent(45),
                release_free: percent(30),
            }),
        };
        let mut events = self.steps.clone().run_step(request).await.unwrap().into_inner();
        while let Some(event) = events.message().await.unwrap() {
            if let Some(step_event::Kind::Finished(finished)) = event.kind {
                let diagnostic = match finished.outcome.unwrap() {
                    Outcome::Done(_) => return None,
                    Outcome::Blocked(blocked) => blocked.diagnostic(),
                    Outcome::Failed(failed) => failed.diagnostic(),
                };
                println!("{diagnostic}");
                return Some(diagnostic.code().unwrap_or_else(|| panic!("no code: {diagnostic}")));
            }
        }
        panic!("the step had no outcome")
    }

    async fn kept(&self, node: &Node) -> Option<KeptWal> {
        let request =
            ObserveRequest { operation: OPERATION.into(), node: Some(node.clone()), ..Default::default() };
        self.traffic.clone().observe(request).await.unwrap().into_inner().wal
    }

    /// The agent's observation, once it reflects the current disk and slots.
    async fn observed(&self, server: &Cluster, disk: &SmallDisk) -> KeptWal {
        let sql = "SELECT count(*), coalesce(max(pg_current_wal_lsn() - restart_lsn), 0)::bigint FROM pg_replication_slots \
                   WHERE slot_name IN ('n1', 'pgleap_aaaaaa_5')";
        let now = server.sql("postgres", &Dialect::new(PgVersion(server.node.major), false).adapt(sql));
        let (slots, bytes) = now.trim().split_once('|').unwrap();
        let (slots, bytes): (usize, u64) = (slots.parse().unwrap(), bytes.parse().unwrap());
        let mut observed = None;
        eventually("the agent sees what is there", async || {
            observed = self.kept(&server.node).await;
            observed.as_ref().is_some_and(|observed| {
                let same = observed.slots.len() == slots && observed.bytes >= bytes;
                // Slots that were dropped meanwhile count as observed.
                observed.free_bytes == disk.free()
                    && observed.unknown.is_empty()
                    && (same || observed.released.is_some())
            })
        })
        .await;
        observed.unwrap()
    }
}

/// Shows that the other test tests something.
#[test]
fn without_a_guard_a_slot_fills_the_disk_and_the_server_stops() {
    if !may_mount() {
        return;
    }
    let server = server();
    let disk = SmallDisk::under(&server);
    server.sql("postgres", "SELECT pg_create_physical_replication_slot('n1', true)");
    let most = MB / 8 + 1;
    let written = (0..most).take_while(|_| write(&server).status.success()).count();
    assert!((written as u64) < most, "{written} times 8 MB fit, and {} are free", disk.free());
    let log = std::fs::read_to_string(Path::new(&server.node.data_dir).join("server.log")).unwrap();
    assert!(log.contains("No space left on device"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_are_dropped_before_they_fill_the_disk() {
    if !may_mount() {
        return;
    }
    let server = server();
    let disk = SmallDisk::under(&server);
    let node = server.node.clone();
    let mut agent = Agent::start().await;

    let physical = |slot: &str| {
        Kind::CreatePhysicalSlot(CreatePhysicalSlot { node: Some(node.clone()), slot: slot.into() })
    };
    let logical = create_logical_slot(&server);
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &physical("n1")).await, None);
    assert_eq!(agent.step(OPERATION, Verb::Do, 2, &logical).await, None);
    let first = agent.observed(&server, &disk).await;
    assert_eq!((first.level.as_str(), first.slots.len(), first.closed), ("fine", 2, false), "{first:?}");

    for copy in ["pgleap_aaaaaa_5_s1of2", "pgleap_aaaaaa_5_s2of2"] {
        server.sql(
            "postgres",
            &format!("SELECT pg_copy_logical_replication_slot('pgleap_aaaaaa_5', '{copy}')"),
        );
    }

    // Nothing reads the slots.
    let write_until = async |agent: &Agent, level: &str| loop {
        let written = write(&server);
        assert!(written.status.success(), "{}", String::from_utf8_lossy(&written.stderr));
        let observed = agent.observed(&server, &disk).await;
        if observed.level == level {
            println!("{level}: {} MB free, {} MB retained", observed.free_bytes >> 20, observed.bytes >> 20);
            return observed;
        }
    };
    let warned = write_until(&agent, "warn").await;
    assert!(warned.bytes > 100 << 20 && warned.released.is_none(), "{warned:?}");
    // Slots of others, one of them named as if it were of an operation.
    server.sql("postgres", "SELECT pg_create_physical_replication_slot('backup', true)");
    server.sql("postgres", "SELECT pg_create_logical_replication_slot('pgleap_bbbbbb_5', 'pgoutput')");
    let all = "backup n1 pgleap_aaaaaa_5 pgleap_aaaaaa_5_s1of2 pgleap_aaaaaa_5_s2of2 pgleap_bbbbbb_5";

    write_until(&agent, "hold").await;
    let held = agent.step(ANOTHER, Verb::Do, 1, &physical("n2")).await;
    assert_eq!(held, Some(Code::WalDiskHold));
    assert_eq!(slots(&server), all);

    // As in the pause of a switchover.
    fence::close_databases(&node, OPERATION).await.unwrap();
    let closed = write_until(&agent, "release").await;
    write(&server);
    let again = agent.observed(&server, &disk).await;
    assert!(closed.closed && again.closed && again.released.is_none(), "{again:?}");
    assert_eq!(slots(&server), all);
    fence::open_databases(&node, OPERATION).await.unwrap();
    eventually("the slots are dropped", async || slots(&server) == "backup pgleap_bbbbbb_5").await;
    eventually("disk space is free again", async || disk.free() > (MB << 20) / 2).await;

    // The release is reported afterwards, also by an agent that was restarted since.
    agent = agent.restart().await;
    let after = agent.observed(&server, &disk).await;
    let released = after.released.unwrap();
    assert_eq!(released.slots, ["n1", "pgleap_aaaaaa_5"]);
    println!("released at {} MB free, {} MB retained", released.free_bytes >> 20, released.bytes >> 20);
    let refused = agent.step(OPERATION, Verb::Do, 3, &logical).await;
    assert_eq!(refused, Some(Code::RetryAfterSlotsReleased));
    // The blocked step continues.
    assert_eq!(agent.step(ANOTHER, Verb::Do, 2, &physical("n2")).await, None);
    assert_eq!(agent.step(ANOTHER, Verb::Undo, 3, &physical("n2")).await, None);

    for (attempt, kind) in [(4, &logical), (5, &physical("n1"))] {
        assert_eq!(agent.step(OPERATION, Verb::Undo, attempt, kind).await, None);
    }
    eventually("nothing is guarded any more", async || agent.kept(&node).await.is_none()).await;
    assert_eq!(slots(&server), "backup pgleap_bbbbbb_5");
    let log = std::fs::read_to_string(Path::new(&node.data_dir).join("server.log")).unwrap();
    assert!(!log.contains("No space left on device") && !log.contains("PANIC"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn version_9_6_keeps_its_disk_too() {
    if !may_mount() {
        return;
    }
    let configuration = "wal_level = logical\nmin_wal_size = 32MB\nmax_wal_size = 64MB\nmax_replication_slots = 2\n\
        shared_preload_libraries = pglogical";
    let mut server = Cluster::start("o1", 9, &binaries(9), configuration);
    server.node.pglogical = true;
    let (disk, agent) = (SmallDisk::under(&server), Agent::start().await);
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &create_logical_slot(&server)).await, None);
    assert_eq!(slots(&server), "pgleap_aaaaaa_5");
    while agent.observed(&server, &disk).await.released.is_none() {
        let written = write(&server);
        assert!(written.status.success(), "{}", String::from_utf8_lossy(&written.stderr));
    }
    eventually("the slot is dropped", async || slots(&server).is_empty()).await;
    eventually("disk space is free again", async || disk.free() > (MB << 20) / 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_slots_are_dropped_before_they_fill_the_disk_of_the_subscriber() {
    if !may_mount() {
        return;
    }
    let server = server();
    let disk = SmallDisk::under(&server);
    let agent = Agent::start().await;
    let create = create_logical_slot(&server);
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &create).await, None);
    // No server listens in that directory: it only matters that the subscription is enabled.
    let subscribe = format!(
        "CREATE SUBSCRIPTION pgleap_aaaaaa_r CONNECTION 'host={}' PUBLICATION p WITH (connect = false)",
        disk.0.path().display()
    );
    server.sql("postgres", &subscribe);
    server.sql("postgres", "ALTER SUBSCRIPTION pgleap_aaaaaa_r ENABLE");
    fence::close_databases(&server.node, OPERATION).await.unwrap();
    // Less than the disk holds, and more than release_free allows.
    for _ in 0..MB / 8 * 3 / 4 {
        assert!(write(&server).status.success());
    }
    server.sql("postgres", "CHECKPOINT");
    eventually("the slot is dropped", async || slots(&server).is_empty()).await;
    eventually("disk space is free again", async || disk.free() > (MB << 20) / 2).await;
    eventually("the release is reported", async || {
        let released = agent.kept(&server.node).await.and_then(|kept| kept.released);
        released.is_some_and(|released| released.subscriber)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn trailing_slot_exists_while_its_slot_is_read_and_the_disk_has_room() {
    if !may_mount() {
        return;
    }
    let server = server();
    let disk = SmallDisk::under(&server);
    let agent = Agent::start().await;
    let (main, both) = ("pgleap_aaaaaa_5", "pgleap_aaaaaa_5 pgleap_aaaaaa_5_t");
    server.sql("postgres", "CREATE PUBLICATION p");
    let create = Kind::CreateSlots(CreateSlots {
        node: Some(server.node.clone()),
        slots: vec![DatabaseSlot { database: "postgres".into(), slot: main.into(), lsn: 0 }],
        timeout_ms: 60_000,
        failover: false,
        trailing_slots: true,
    });
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &create).await, None);
    // It exits when its slot is dropped or the server stops.
    let mut reader = server
        .command("pg_recvlogical")
        .args(["-d", "postgres", "-S", main, "--start", "--no-loop", "-F", "0", "-f", "-"])
        .args(["-o", "proto_version=1", "-o", "publication_names=p"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    eventually("the trailing slot is created", async || slots(&server) == both).await;

    // This leaves less than hold_free.
    let filler = disk.0.path().join("filler");
    std::fs::write(&filler, vec![0_u8; usize::try_from(disk.free() - (MB << 20) * 2 / 5).unwrap()]).unwrap();
    eventually("the agent reports why it does not recreate the slot", async || {
        let kept = agent.kept(&server.node).await;
        kept.is_some_and(|kept| kept.trailing_failure.contains("hold_free") && kept.released.is_none())
    })
    .await;
    assert_eq!(slots(&server), main);
    std::fs::remove_file(&filler).unwrap();
    eventually("the trailing slot is recreated", async || slots(&server) == both).await;

    assert_eq!(agent.step(OPERATION, Verb::Undo, 2, &create).await, None);
    assert_eq!(slots(&server), "");
    reader.wait().unwrap();
    eventually("nothing is guarded any more", async || agent.kept(&server.node).await.is_none()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slot_of_a_resynchronization_is_dropped_alone() {
    if !may_mount() {
        return;
    }
    let server = server();
    let disk = SmallDisk::under(&server);
    let agent = Agent::start().await;
    let marker = Kind::CreateMarker(CreateMarker {
        node: Some(server.node.clone()),
        tag: "pgleap_aaaaaa".into(),
        reverse_tag: "pgleap_aaaaaa_r".into(),
        databases: vec!["postgres".into()],
        ddl: DdlPolicy::Carry.into(),
        logins: vec!["postgres".into()],
        ..CreateMarker::default()
    });
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &marker).await, None);
    let request = r#"{"name": ["public", "t"], "step": "stale", "slots": "pg_1_sync_%_3"}"#;
    server.sql("postgres", &format!("SELECT pgleap_aaaaaa.send_definition('{request}')"));
    server.sql("postgres", "SELECT pg_create_logical_replication_slot('pg_1_sync_2_3', 'pgoutput')");
    for _ in 0..12 {
        assert!(write(&server).status.success());
    }
    // Of a user's subscription.
    server.sql("postgres", "SELECT pg_create_logical_replication_slot('pg_9_sync_2_3', 'pgoutput')");
    let create = Kind::CreateSlots(CreateSlots {
        node: Some(server.node.clone()),
        slots: vec![DatabaseSlot { database: "postgres".into(), slot: "pgleap_aaaaaa_5".into(), lsn: 0 }],
        timeout_ms: 60_000,
        ..CreateSlots::default()
    });
    assert_eq!(agent.step(OPERATION, Verb::Do, 2, &create).await, None);
    server.sql("postgres", "CHECKPOINT");
    let counted = async || {
        let kept = agent.kept(&server.node).await.unwrap_or_default();
        let names = kept.slots.iter().map(|slot| &slot.slot);
        names.eq(["pg_1_sync_2_3", "pgleap_aaaaaa_5"]) && kept.bytes >= 96 << 20
    };
    eventually("the guard counts the slot", counted).await;

    let rename = |from: &str, to: &str| {
        let sql = format!("SET pgleap.local = internal; ALTER FUNCTION pgleap_aaaaaa.{from} RENAME TO {to}");
        server.sql("postgres", &sql)
    };
    rename("sync_slots", "missing");
    eventually("the retained WAL is unknown", async || {
        agent
            .kept(&server.node)
            .await
            .is_some_and(|kept| kept.unknown.contains("slots of resynchronizations"))
    })
    .await;
    rename("missing", "sync_slots");

    // This leaves less than release_free.
    let filler = vec![0_u8; usize::try_from(disk.free() - (MB << 20) / 4).unwrap()];
    std::fs::write(disk.0.path().join("filler"), filler).unwrap();
    let others = "pg_9_sync_2_3 pgleap_aaaaaa_5";
    eventually("the slot is dropped", async || slots(&server) == others).await;
    assert_eq!(agent.observed(&server, &disk).await.released, None);
    assert_eq!(slots(&server), others);
}

#[tokio::test(flavor = "multi_thread")]
async fn slots_are_dropped_in_time_for_vacuum_to_prevent_wraparound() {
    if !may_mount() {
        return;
    }
    let server = server();
    let _disk = SmallDisk::under(&server);
    let agent = Agent::start().await;
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &create_logical_slot(&server)).await, None);
    let age_after_vacuum = || -> u32 {
        server.sql("postgres", "VACUUM FREEZE pg_class");
        let age = "SELECT age(relfrozenxid) FROM pg_class WHERE relname = 'pg_class'";
        server.sql("postgres", age).trim().parse().unwrap()
    };

    skip_to(&server, 1430);
    eventually("the age is reported", async || {
        agent.kept(&server.node).await.is_some_and(|kept| kept.vacuum_held_transactions > 1_499_000_000)
    })
    .await;
    assert!(age_after_vacuum() > 1_499_000_000);
    assert_eq!(slots(&server), "pgleap_aaaaaa_5");

    skip_to(&server, 1431);
    eventually("the slot is dropped", async || slots(&server).is_empty()).await;
    eventually("the release is reported with its cause", async || {
        let released = agent.kept(&server.node).await.and_then(|kept| kept.released);
        released.is_some_and(|released| released.xid_age > 1_500_000_000)
    })
    .await;
    assert!(age_after_vacuum() < 1000);
}

#[tokio::test(flavor = "multi_thread")]
async fn wraparound_is_prevented_although_the_disk_cannot_be_measured() {
    let server = server();
    let agent = Agent::start().await;
    let Kind::CreateSlots(mut create) = create_logical_slot(&server) else { unreachable!() };
    create.node.as_mut().unwrap().data_dir.push_str("/PG_VERSION/missing");
    assert_eq!(agent.step(OPERATION, Verb::Do, 1, &Kind::CreateSlots(create)).await, None);
    eventually("the disk is reported as unknown", async || {
        agent.kept(&server.node).await.is_some_and(|kept| kept.size_bytes == 0 && !kept.unknown.is_empty())
    })
    .await;
    assert_eq!(slots(&server), "pgleap_aaaaaa_5");
    skip_to(&server, 1431);
    eventually("the slot is dropped", async || slots(&server).is_empty()).await;
}

/// The server creates the missing file of pg_xact if the next transaction is the first one in it.
fn skip_to(server: &Cluster, file: u32) {
    let data = server.node.data_dir.as_str();
    server.run("pg_ctl", &["-D", data, "-m", "fast", "-w", "-s", "stop"]);
    server.run("pg_resetwal", &["-x", &(file << 20).to_string(), data]);
    server.run("pg_ctl", &["-D", data, "-l", &format!("{data}/server.log"), "-w", "-s", "start"]);
}
