//! Common parts of scenarios that move traffic. They find out as an ordinary client which cluster accepts writes,
//! and check the data on both clusters.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
pub use pgleap_proto::side::Side;
use tokio::task::JoinHandle;

use crate::harness::balancer::Balancer;
use crate::harness::drain::drain;
use crate::harness::pgleap::Ran;
use crate::harness::pooler::ENTRIES;
use crate::harness::postgres::{APP, Server, connect};
use crate::harness::{TrafficOptions, eventually};
use crate::ledger::{Record, verify};
use crate::readers::{ReadTarget, Readers};
use crate::scenario::{LIMIT, Options, Scenario};

/// The value of `--accept` that a switchover of the harness's databases needs.
pub const ACCEPT: &str = "materialized-views";
/// The same for scenarios in which a [`SideWatch`] connects to the servers without a pooler.
pub const ACCEPT_WATCHED: &str = "materialized-views,direct-clients";
/// What a switchover asks for after DDL that creates a type, or a constraint with a function.
const AFTER_DDL: [&str; 2] = ["types", "apply-privileges"];
/// Timeout for a switchover, including everything before the pause.
pub const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(120);

/// Traffic settings with deadlines below the defaults, for scenarios that wait for one to expire.
pub const SHORT_DEADLINES: [(&str, &str); 3] = [("acquire", "\"1s\""), ("hold", "\"6s\""), ("tries", "2")];

/// Runs a switchover's command with a value of `--accept`, and again with what it asks for because of a scenario's DDL.
/// Earlier releases do not know those values.
pub async fn accepting_ddl<F: Future<Output = Result<Ran>>>(
    accept: &str,
    run: impl Fn(String) -> F,
) -> Result<Ran> {
    let ran = run(accept.to_owned()).await?;
    let offered = ran.text();
    let values = offered.split("--accept ").skip(1).filter_map(|rest| rest.split([' ', '"', '\n']).next());
    let mut kinds = values.flat_map(|values| values.split([',', ':']));
    if ran.code == 0 || !kinds.any(|kind| AFTER_DDL.contains(&kind)) {
        return Ok(ran);
    }
    run(format!("{accept},{}", AFTER_DDL.join(","))).await
}

/// Returns the command that moves writes away from this cluster.
pub fn verb(from: Side) -> &'static str {
    match from {
        Side::Old => "switchover",
        Side::New => "reverse",
    }
}

/// A successful switchover. Its times use the clock of the load.
#[derive(Debug, Clone, Copy)]
pub struct Switched {
    /// The cluster that accepts writes since then.
    pub to: Side,
    /// When the command began.
    pub began: Duration,
    /// When the command had ended.
    pub ended: Duration,
}

/// Returns the options of a scenario with poolers and a balancer. The scenario itself starts load and
/// readers.
pub fn options(settings: &[(&str, &str)]) -> Options {
    let mut options = Options { rate: 0.0, ..Options::default() };
    let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    options.fleet.traffic = Some(TrafficOptions { settings: settings.collect(), ..Default::default() });
    // Four PgBouncer processes with three entries each need many connections.
    options.fleet.old.settings = vec![("max_connections".into(), "150".into())];
    options
}

/// Like [`options`], with settings for this many more databases, and with very few rows.
pub fn options_for(databases: u32) -> Options {
    let mut options = options(&[]);
    options.rows = 1;
    let workers = (databases * 3 + 20).to_string();
    let needed = [
        "max_worker_processes",
        "max_logical_replication_workers",
        "max_replication_slots",
        "max_wal_senders",
    ];
    options.fleet.old.settings.extend(needed.map(|name| (name.to_owned(), workers.clone())));
    options.fleet.old.settings.push(("max_connections".to_owned(), (databases * 5 + 150).to_string()));
    options
}

impl Scenario {
    /// Adds the output of `pgleap status` to an error.
    pub async fn explain<T>(&self, result: Result<T>) -> Result<T> {
        match result {
            Ok(value) => Ok(value),
            Err(error) => {
                let ran = self.fleet.pgleap(&["status", &self.fleet.name]).await;
                Err(error.context(ran.map(|ran| ran.text()).unwrap_or_default()))
            }
        }
    }

    /// Returns the primary of a cluster.
    pub fn leader(&self, side: Side) -> &Server {
        match side {
            Side::Old => self.fleet.old.primary(),
            Side::New => self.fleet.new_leader(),
        }
    }

    /// Runs `pgleap start`, and waits until the operation is ready for switchover.
    pub async fn prepare_for_switchover(&self) -> Result<()> {
        self.start().await?;
        self.fleet.wait_done(LIMIT).await.map(drop)
    }

    /// Returns the clusters on which an ordinary client can write, without a pooler, over TCP or over the
    /// socket.
    pub async fn open_sides(&self) -> Vec<Side> {
        let mut open = Vec::new();
        for side in [Side::Old, Side::New] {
            let leader = self.leader(side);
            let mut ways = Vec::new();
            for database in &self.databases {
                ways.extend([leader.direct(database), leader.config_as(APP, database)]);
            }
            for way in ways {
                if accepts_writes(&way).await {
                    open.push(side);
                    break;
                }
            }
        }
        open
    }

    /// Waits until an ordinary client cannot write on a server.
    pub async fn wait_until_fenced(&self, server: &Server, limit: Duration) -> Result<()> {
        let way = server.direct(&self.databases[0]);
        eventually(&format!("{} to reject clients", server.name), limit, || async {
            Ok((!accepts_writes(&way).await).then_some(()))
        })
        .await
    }

    /// Waits until exactly one cluster is open to clients, and returns it.
    pub async fn writer(&self, limit: Duration) -> Result<Side> {
        eventually("exactly one cluster to accept writes", limit, || async {
            let open = self.open_sides().await;
            ensure!(open.len() == 1, "open to clients: {open:?}");
            Ok(open.first().copied())
        })
        .await
    }

    /// Moves writes to the other cluster. The switchover must succeed.
    pub async fn switch(&self) -> Result<Switched> {
        let from = self.writer(Duration::from_secs(10)).await?;
        let began = self.elapsed();
        let ran = self.try_switch(from).await?;
        let ended = self.elapsed();
        ensure!(ran.code == 0, "pgleap {} exited with {}: {}", verb(from), ran.code, ran.text());
        let to = self.writer(Duration::from_secs(10)).await?;
        ensure!(to == from.other(), "after {} clients can write to {to:?}: {}", verb(from), ran.text());
        self.poolers_point_to(to).await?;
        Ok(Switched { to, began, ended })
    }

    /// [`ACCEPT_WATCHED`], and the settings with which scenarios provoke a failover of one Patroni cluster.
    pub fn accept(&self) -> &'static str {
        if self.fleet.new_patroni.is_some() {
            "materialized-views,direct-clients,patroni-settings"
        } else {
            ACCEPT_WATCHED
        }
    }

    /// Runs the command that moves writes away from a cluster, whatever its result.
    pub async fn try_switch(&self, from: Side) -> Result<Ran> {
        self.run_switch(&[verb(from), &self.fleet.name]).await
    }

    /// Runs a switchover away from `from` with `--dry-run`.
    pub async fn dry_run(&self, from: Side) -> Result<Ran> {
        self.run_switch(&[verb(from), &self.fleet.name, "--dry-run"]).await
    }

    async fn run_switch(&self, arguments: &[&str]) -> Result<Ran> {
        let run = |accept: String| {
            self.fleet.begin(&[arguments, &["--accept", &accept]].concat()).end(SWITCHOVER_TIMEOUT)
        };
        accepting_ddl(self.accept(), run).await
    }

    /// Waits until every entry of every pooler points to that cluster's primary, and none is paused.
    pub async fn poolers_point_to(&self, side: Side) -> Result<()> {
        let psql = self.leader(side).bin_dir.join("psql");
        // A pooler leads there directly, or through HAProxy.
        let balancer = self.fleet.balancer.as_ref().map(Balancer::leaders);
        let through = balancer.map(|[old, new]| if side == Side::Old { old.1 } else { new.1 });
        let there = [Some(self.leader(side).port), through];
        for pooler in self.fleet.pooler_processes() {
            let what = format!("{} to reach the {side:?} cluster", pooler.name);
            eventually(&what, Duration::from_secs(30), || async {
                let ports = pooler.points_to(&self.fleet.base, &psql).await?;
                ensure!(ports.iter().all(|p| there.contains(&Some(*p))), "{ports:?} instead of {there:?}");
                let paused = pooler.paused(&self.fleet.base, &psql).await?;
                ensure!(paused.is_empty(), "paused: {paused:?}");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until every pooler gives a new client a server connection. When a server was killed, PgBouncer turns
    /// new clients away until it has logged in again, which it tries every 15 s by default.
    pub async fn poolers_admit_clients(&self) -> Result<()> {
        for pooler in self.fleet.pooler_processes() {
            for (entry, _) in ENTRIES {
                let what = format!("{} to admit a new client to {entry}", pooler.name);
                eventually(&what, Duration::from_secs(30), || async {
                    let client = connect(&pooler.config(entry)).await?;
                    client.simple_query("SELECT 1").await?;
                    Ok(Some(()))
                })
                .await?;
            }
        }
        Ok(())
    }

    /// Checks in every database that the primary of this cluster subscribes to the other cluster, and that the other
    /// cluster does not subscribe to it.
    pub async fn follows(&self, side: Side) -> Result<()> {
        for database in &self.databases {
            let sql = "SELECT string_agg(subenabled::text, ' ') FROM pg_subscription \
                       WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())";
            let follower = self.leader(side).value(database, sql).await?;
            let writer = self.leader(side.other()).value(database, sql).await?;
            ensure!(
                follower.as_deref() == Some("true") && writer.as_deref() == Some("false"),
                "{database}: subscriptions of the follower are enabled {follower:?}, the writer's {writer:?}"
            );
        }
        Ok(())
    }

    /// Starts clients that read through the balancer.
    pub async fn readers(&self) -> Result<Readers> {
        let balancer = self.fleet.balancer.as_ref().context("no balancer")?;
        // HAProxy checked its servers before the agents answered for them. Wait until it has checked them
        // again.
        eventually("a server for reads", Duration::from_secs(30), || async {
            let states = balancer.servers().await?;
            Ok(states.iter().any(|(_, weight, state)| *weight > 0 && state == "UP").then_some(()))
        })
        .await?;
        let targets: Option<Vec<ReadTarget>> = self
            .databases
            .iter()
            .map(|database| {
                let write = self.fleet.pooled(database).into_iter().next()?;
                Some(ReadTarget { database: database.clone(), write, read: balancer.config(database) })
            })
            .collect();
        Readers::start(targets.context("a database that no pooler has")?, Default::default()).await
    }

    /// Waits until everything written has arrived everywhere. Then checks every transaction of the records on
    /// both primaries and on all standbys. No client may write meanwhile.
    pub async fn prove_both_sides(&self, writer: Side, records: &[Record]) -> Result<()> {
        self.drain(writer).await?;
        let servers: Vec<&Server> = self.fleet.old.nodes.iter().chain(&self.fleet.new).collect();
        self.prove_on(&servers, records).await
    }

    /// Waits until everything written on a cluster has arrived on the other cluster and on all standbys.
    pub async fn drain(&self, writer: Side) -> Result<()> {
        let replicas: Vec<Server> =
            self.fleet.old.nodes[1..].iter().chain(&self.fleet.new[1..]).cloned().collect();
        let (from, to) = (self.leader(writer), self.leader(writer.other()));
        drain(from, to, &replicas, &self.databases, Duration::from_secs(60)).await
    }

    /// Checks every transaction of the records on these servers.
    pub async fn prove_on(&self, servers: &[&Server], records: &[Record]) -> Result<()> {
        for server in servers {
            for record in records {
                let verdict = verify(record, |database| server.config(database)).await?;
                verdict.require(&server.name)?;
                ensure!(verdict.acknowledged == record.acknowledged(), "not every transaction was verified");
            }
        }
        Ok(())
    }

    /// Starts to watch both clusters. [`SideWatch::end`] fails if both were open at the same time.
    pub fn watch_sides(&self) -> SideWatch {
        let database = self.databases.first().cloned().unwrap_or_default();
        let ways = [Side::Old, Side::New].map(|side| self.leader(side).config_as(APP, &database));
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let task = tokio::spawn(watch(ways, stop.clone(), rounds.clone()));
        SideWatch { stop, rounds, task }
    }
}

/// Changes rows on the subscriber, in the way that the runbook describes.
pub async fn repair(server: &Server, database: &str, sql: &str) -> Result<()> {
    let session = server.connect(database).await?;
    for statement in [
        // Run each statement in a transaction of its own, because a transaction that began read-only stays
        // read-only.
        "SET default_transaction_read_only = off",
        "SELECT pg_replication_origin_create('repair') WHERE NOT EXISTS (SELECT FROM pg_replication_origin WHERE roname = 'repair')",
        "SELECT pg_replication_origin_session_setup('repair')",
        sql,
        // Keep the replication origin. Before PostgreSQL 16, changes of a dropped origin look like changes of
        // any client.
        "SELECT pg_replication_origin_session_reset()",
    ] {
        session.batch_execute(statement).await?;
    }
    Ok(())
}

/// Whether a client can begin to write. Leaves nothing behind.
pub async fn accepts_writes(way: &tokio_postgres::Config) -> bool {
    let Ok(client) = connect(way).await else { return false };
    let sql = "BEGIN; INSERT INTO load.marks VALUES (md5(random()::text)::uuid); ROLLBACK";
    client.batch_execute(sql).await.is_ok()
}

/// A running watch over both clusters.
#[derive(Debug)]
pub struct SideWatch {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    task: JoinHandle<u64>,
}

impl SideWatch {
    /// Stops the watch.
    ///
    /// # Errors
    /// When both clusters were open at the same time, or the watch never checked.
    pub async fn end(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let both = self.task.await?;
        ensure!(both == 0, "{both} times both clusters accepted writes at once");
        ensure!(self.rounds.load(Ordering::Relaxed) > 0, "the two clusters were never checked");
        Ok(())
    }
}

/// Returns how often both clusters were open. That is proven when the old cluster was open both before and after
/// the new cluster was found open.
async fn watch(ways: [tokio_postgres::Config; 2], stop: Arc<AtomicBool>, rounds: Arc<AtomicU64>) -> u64 {
    let [old, new] = &ways;
    let mut both = 0;
    while !stop.load(Ordering::Relaxed) {
        if accepts_writes(old).await && accepts_writes(new).await && accepts_writes(old).await {
            both += 1;
        }
        rounds.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    both
}
