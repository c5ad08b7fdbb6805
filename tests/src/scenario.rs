//! Common parts of most scenarios: a fleet whose databases have many kinds of objects and are under load, and
//! the checks at the end.

use std::time::Duration;

use anyhow::{Result, ensure};
use pgleap_proto::fleet::OperationStatus;
use pgleap_proto::step::{ValidatedOutput, VerifiedOutput, output};

use crate::harness::drain::drain;
use crate::harness::postgres::APP;
use crate::harness::{Fleet, FleetOptions, SavedFleets, eventually};
use crate::ledger::{self, Ledger, Record, Target, Verdict, verify};
use crate::schema;
use crate::switching::{self, Side};

/// Timeout for the whole upgrade of a small fleet.
pub const LIMIT: Duration = Duration::from_secs(600);
/// Name of the tablespace, in scenarios that have one.
pub const TABLESPACE: &str = "fast space";

/// Options of the scenario.
#[derive(Debug, Clone)]
pub struct Options {
    /// The fleet.
    pub fleet: FleetOptions,
    /// Number of orders in each database.
    pub rows: u32,
    /// Transactions per second in each database; 0 for no load.
    pub rate: f64,
    /// Starts a second load, whose transactions stay open for this long. They start one after another, so
    /// that one is always open.
    pub held: Option<Duration>,
    /// Whether database `shop` has encoding LATIN1.
    pub latin1: bool,
}

impl Default for Options {
    fn default() -> Self {
        let mut fleet = FleetOptions::default();
        fleet.old.tablespaces = vec![TABLESPACE.to_owned()];
        Options { fleet, rows: 1_000, rate: 60.0, held: None, latin1: false }
    }
}

/// A fleet under load.
#[derive(Debug)]
pub struct Scenario {
    /// The fleet. Its fleet file is applied.
    pub fleet: Fleet,
    /// Names of the databases that [`schema::make`] created.
    pub databases: Vec<String>,
    loads: Vec<Ledger>,
}

/// The results of a successful scenario.
#[derive(Debug)]
pub struct Proof {
    /// The records of the loads. The load of transactions that were held open comes last.
    pub records: Vec<Record>,
    /// Results for the new primary, then for each new standby, with the name of the server. Each server has
    /// one result for each record, in the order of the records.
    pub verdicts: Vec<(String, Verdict)>,
    /// The operation at its end.
    pub status: OperationStatus,
    /// What the validation found.
    pub validated: ValidatedOutput,
}

impl Scenario {
    /// Creates the fleet and its databases, applies the fleet file, and starts the load.
    pub async fn begin(options: Options) -> Result<Scenario> {
        let fleet = Fleet::make(options.fleet.clone()).await?;
        if options.latin1 {
            let create = format!(
                "CREATE DATABASE shop OWNER {APP} TEMPLATE template0 ENCODING LATIN1 LC_COLLATE 'C' LC_CTYPE 'C'"
            );
            fleet.old.primary().execute("postgres", &create).await?;
        }
        let tablespace = options.fleet.old.tablespaces.first().map(String::as_str);
        let databases = schema::make(fleet.old.primary(), tablespace, options.rows).await?;
        fleet.apply().await?;
        let mut scenario = Scenario { fleet, databases, loads: Vec::new() };
        if options.rate > 0.0 {
            scenario.load(ledger::Options { rate: options.rate, ..ledger::Options::default() }).await?;
        }
        if let Some(hold) = options.held {
            let held =
                ledger::Options { first_worker: 50, workers: 3, hold, rate: 0.0, ..Default::default() };
            scenario.load(held).await?;
        }
        Ok(scenario)
    }

    /// Returns a fleet with poolers and a balancer whose operation is ready for switchover, without load.
    /// `settings` are lines of `[cluster.traffic]`. Only the first scenario of a test run performs the upgrade; later
    /// ones with the same settings get a saved copy. Either way, every process has been restarted since.
    pub async fn ready(settings: &[(&str, &str)]) -> Result<Scenario> {
        let options = switching::options(settings);
        let saved = SavedFleets::open(format!("{options:?}"))?;
        let scenario = if let Some(fleet) = saved.restore(&options.fleet).await? {
            Scenario { fleet, databases: schema::DATABASES.map(str::to_owned).into(), loads: Vec::new() }
        } else {
            let mut scenario = Scenario::begin(options).await?;
            scenario.prepare_for_switchover().await?;
            saved.save(&mut scenario.fleet).await?;
            scenario
        };
        scenario.drain(Side::Old).await?;
        eventually("the restarted fleet to be ready for switchover", Duration::from_secs(60), || async {
            let ran = scenario.dry_run(Side::Old).await?;
            ensure!(ran.code == 0, "{}", ran.text());
            Ok(Some(()))
        })
        .await?;
        Ok(scenario)
    }

    /// Starts a load on all databases. It runs through the poolers, or on the old primary if there are no
    /// poolers.
    pub async fn load(&mut self, options: ledger::Options) -> Result<()> {
        let primary = self.fleet.old.primary();
        let target = |name: &String| match self.fleet.pooled(name) {
            none if none.is_empty() => Target::new(name, primary.config_as(APP, name)),
            pooled => Target { database: name.clone(), configs: pooled },
        };
        self.loads.push(Ledger::start(self.databases.iter().map(target).collect(), options).await?);
        Ok(())
    }

    /// Starts a light load that connects to each database in this way.
    pub async fn load_through(&mut self, way: impl Fn(&str) -> tokio_postgres::Config) -> Result<()> {
        let targets = self.databases.iter().map(|name| Target::new(name, way(name)));
        self.loads.push(Ledger::start(targets.collect(), ledger::Options::light(10.0)).await?);
        Ok(())
    }

    /// Returns how long the first load has been running. The times in its record count from the same start.
    pub fn elapsed(&self) -> Duration {
        self.loads.first().map(Ledger::elapsed).unwrap_or_default()
    }

    /// Returns the number of failed transactions so far, over all loads.
    pub fn failed(&self) -> u64 {
        self.loads.iter().map(Ledger::failed).sum()
    }

    /// Returns the number of acknowledged commits so far, over all loads.
    pub fn acknowledged(&self) -> u64 {
        self.loads.iter().map(Ledger::acknowledged).sum()
    }

    /// Runs `pgleap start`, and waits until `status` shows the operation.
    pub async fn start(&self) -> Result<()> {
        self.fleet.pgleap_ok(&["start", &self.fleet.name, "--accept-warnings"]).await?;
        self.fleet.wait_for("the operation to show", Duration::from_secs(30), |_| true).await.map(drop)
    }

    /// Gives each new node a `wal_dir`, and returns them.
    pub async fn separate_wal(&mut self) -> Result<Vec<std::path::PathBuf>> {
        let mut all = Vec::new();
        for node in &mut self.fleet.file.new {
            let directory = self.fleet.base.join(format!("{}/wal", node.name));
            node.more += &format!("wal_dir = {:?}\n", directory.to_string_lossy());
            all.push(directory);
        }
        self.fleet.apply().await.map(|_| all)
    }

    /// Runs `pgleap cancel` to completion.
    pub async fn cancel(&self) -> Result<()> {
        self.fleet.pgleap_ok(&["cancel", &self.fleet.name, "--yes", "--wait"]).await.map(drop)
    }

    /// Runs `pgleap finish` to completion, even if a failover has left the primary without a standby.
    pub async fn finish(&self) -> Result<()> {
        let has_failed_over = self.fleet.events().await?.iter().any(|event| event.kind == "redirected");
        let accept: &[&str] = if has_failed_over { &["--accept", "loss:redundancy"] } else { &[] };
        self.fleet.pgleap_ok(&[&["finish", &self.fleet.name, "--yes"], accept].concat()).await.map(drop)
    }

    /// Waits for the end of the operation, lets clients write more, stops the load, and checks everything.
    /// Each transaction must be on the new primary, on every new standby, and still on the old primary. No
    /// transaction may have failed.
    pub async fn prove(&mut self) -> Result<Proof> {
        let proof = self.prove_allowing_failures().await?;
        proof.records.iter().try_for_each(Record::none_failed)?;
        Ok(proof)
    }

    /// Like [`Scenario::prove`], but transactions may have failed, because servers were killed. All
    /// acknowledged transactions must be there, and no refused transaction may be there.
    pub async fn prove_allowing_failures(&mut self) -> Result<Proof> {
        let status = self.fleet.wait_done(LIMIT).await?;
        let validated = validated(&status);
        ensure!(validated.differing.is_empty(), "validation: {:?}", validated.differing);
        self.write_more(100).await?;
        let records = self.stop_load().await?;
        let primary = self.fleet.old.primary();
        let (leader, replicas) = (self.fleet.new_leader(), &self.fleet.new[1..]);
        drain(primary, leader, replicas, &self.databases, Duration::from_secs(60)).await?;

        let mut verdicts = Vec::new();
        for server in std::iter::once(primary).chain(&self.fleet.new) {
            for record in &records {
                let verdict = verify(record, |database| server.config(database)).await?;
                verdict.require(&server.name)?;
                ensure!(verdict.acknowledged == record.acknowledged(), "not every transaction was verified");
                if server.name != primary.name {
                    verdicts.push((server.name.clone(), verdict));
                }
            }
        }
        self.new_cluster_is_sound().await?;
        Ok(Proof { records, verdicts, status, validated })
    }

    /// Waits until clients have got that many more commits acknowledged. Does nothing without load.
    pub async fn write_more(&self, commits: u64) -> Result<()> {
        self.write_more_within(commits, Duration::from_secs(60)).await
    }

    /// Like [`Scenario::write_more`], with a time limit.
    pub async fn write_more_within(&self, commits: u64, limit: Duration) -> Result<()> {
        if self.loads.is_empty() {
            return Ok(());
        }
        let goal = self.acknowledged() + commits;
        eventually(&format!("{commits} more commits"), limit, || async {
            Ok((self.acknowledged() >= goal).then_some(()))
        })
        .await
    }

    /// Stops all loads, and returns their records.
    pub async fn stop_load(&mut self) -> Result<Vec<Record>> {
        let mut records = Vec::new();
        for load in self.loads.drain(..) {
            records.push(load.stop().await?);
        }
        Ok(records)
    }

    /// Stops the oldest running load, and returns its record.
    pub async fn stop_first_load(&mut self) -> Result<Record> {
        ensure!(!self.loads.is_empty(), "no load runs");
        self.loads.remove(0).stop().await
    }

    /// Checks the new cluster: major version, roles, settings that come with the data, databases, standbys,
    /// subscriptions, and tables that the load does not write to.
    async fn new_cluster_is_sound(&self) -> Result<()> {
        let leader = self.fleet.new_leader();
        let primary = self.fleet.old.primary();
        for (index, node) in self.fleet.new.iter().enumerate() {
            let facts =
                "SELECT current_setting('server_version_num')::int / 10000 || ' ' || pg_is_in_recovery()";
            let facts = node.value("postgres", facts).await?.unwrap_or_default();
            let expected = format!("{} {}", self.fleet.file.new_version, index > 0);
            ensure!(facts == expected, "{}: {facts} instead of {expected}", node.name);
            for name in ["data_checksums", "wal_segment_size", "server_encoding", "lc_messages"] {
                let sql = format!("SHOW {name}");
                let (old, new) =
                    (primary.value("postgres", &sql).await?, node.value("postgres", &sql).await?);
                ensure!(old == new, "{name} is {old:?} on {}, {new:?} on {}", primary.name, node.name);
            }
        }
        // The column with the ICU locale has another name from PostgreSQL 17 on.
        let sql = "SELECT string_agg(concat_ws(' ', datname, encoding, datlocprovider, datcollate, datctype, \
            to_jsonb(d) ->> 'daticulocale', to_jsonb(d) ->> 'datlocale'), ', ' ORDER BY datname) FROM pg_database d";
        let (old, new) = (primary.value("postgres", sql).await?, leader.value("postgres", sql).await?);
        ensure!(old == new && old.is_some(), "databases were {old:?}, became {new:?}");
        let sql = "SELECT count(*) FROM pg_stat_replication \
            WHERE state = 'streaming' AND application_name <> 'pgleap_local_writes'";
        let streaming = leader.value("postgres", sql).await?.unwrap_or_default();
        ensure!(streaming == (self.fleet.new.len() - 1).to_string(), "{streaming} replicas stream");
        for database in &self.databases {
            let sql = "SELECT count(*) FROM pg_subscription_rel WHERE srsubstate <> 'r'";
            ensure!(leader.value(database, sql).await?.as_deref() == Some("0"), "{database}: not ready");
            // Tables that no load writes to must be the same too. Compare one number for each table, computed
            // from all its rows.
            for table in [
                "shop.orders",
                "shop.customers",
                "shop.notes",
                "shop.measured",
                "shop.animals",
                "shop.bookings",
            ] {
                let sql = format!(
                    "SELECT count(*) || ' ' || sum(('x' || left(md5(t::text), 16))::bit(64)::bigint) FROM {table} t"
                );
                let (old, new) = (primary.value(database, &sql).await?, leader.value(database, &sql).await?);
                ensure!(old == new && old.is_some(), "{database} {table}: {old:?} became {new:?}");
            }
        }
        Ok(())
    }
}

/// Checks that each relinked standby was compared with the primary, and that they were equal. A standby that
/// differs is cloned instead, which would hide that relinking never works.
pub fn relinked(status: &OperationStatus) -> Result<()> {
    let outputs = status.steps.iter().filter_map(|step| step.output.as_ref()?.kind.as_ref());
    let found: Vec<&VerifiedOutput> = outputs
        .filter_map(|kind| match kind {
            output::Kind::Verified(found) => Some(found),
            _ => None,
        })
        .collect();
    let good = |found: &&VerifiedOutput| found.equal && found.linked_files > 0 && found.hashed_files > 0;
    ensure!(!found.is_empty() && found.iter().all(good), "{found:?}");
    Ok(())
}

/// Returns what the validation found, from the operation's status. Empty if the validation has not run.
pub fn validated(status: &OperationStatus) -> ValidatedOutput {
    let outputs = status.steps.iter().rev().filter_map(|step| step.output.as_ref()?.kind.as_ref());
    let mut found = outputs.filter_map(|kind| match kind {
        output::Kind::Validated(validated) => Some(validated.clone()),
        _ => None,
    });
    found.next().unwrap_or_default()
}
