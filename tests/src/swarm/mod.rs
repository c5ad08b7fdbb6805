//! One whole operation on a real fleet, with the features, DDL and faults that a seed selects. The seed does not fix the timing.

pub mod application;
mod choices;
mod consumer;
mod faults;
pub mod judge;
mod maintenance;
mod operator;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::PlanReply;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use self::application::Application;
use self::choices::Choices;
use self::faults::Fault;
use crate::harness::process::Process;
use crate::ledger::{self, Record};
use crate::scenario::{LIMIT, Scenario};
use crate::switching::Side;

/// The status must report a stall within this time.
pub const REPORT_LIMIT: Duration = Duration::from_secs(60);
/// The advice when the schema changes during every dump, or tables are created faster than they are copied.
const SUSPEND_DDL: &str = "suspend the application's DDL";
/// The operator follows that advice only after waiting this long, so that most waits end under DDL.
const PATIENCE: Duration = Duration::from_secs(30);

struct Run {
    consumer: Option<Process>,
    application: Application,
    scenario: Scenario,
    choices: Choices,
    rng: StdRng,
    writer: Side,
    /// Whether a fault has taken the clients' server away.
    may_disconnect: bool,
    /// Whether the phase `convert` has begun.
    is_converting: bool,
    deployments: u32,
}

/// An error names the seed and its choices.
pub async fn run(seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let choices = Choices::draw(seed, &mut rng);
    let title = format!("seed {seed}: {choices:?}");
    let mut run = Run::begin(choices, rng).await.context(title.clone())?;
    run.say(&title);
    let result = Box::pin(run.operate()).await;
    run.scenario.explain(result).await.context(title)?;
    run.scenario.fleet.passed();
    Ok(())
}

impl Run {
    async fn begin(choices: Choices, rng: StdRng) -> Result<Run> {
        let mut scenario = Scenario::begin(choices.options()).await?;
        scenario
            .fleet
            .file
            .copy
            .extend(choices.is_copy.then(|| ("max_rate".to_owned(), "\"100MB\"".to_owned())));
        scenario.omit_balancer().await?;
        let application = Application::start(&scenario, &choices.routines).await?;
        scenario.load(ledger::Options::light(5.0)).await?;
        Ok(Run {
            consumer: None,
            application,
            scenario,
            choices,
            rng,
            writer: Side::Old,
            may_disconnect: false,
            is_converting: false,
            deployments: 0,
        })
    }

    #[allow(clippy::print_stdout, reason = "a failure shows what has happened")]
    fn say(&self, text: impl std::fmt::Display) {
        println!("{:.0} {text}", jiff::Timestamp::now());
    }

    async fn operate(&mut self) -> Result<()> {
        self.create_consumer().await?;
        self.upgrade().await?;
        self.maintain().await?;
        for _ in 1..self.choices.switchovers {
            self.disturb(true).await?;
            self.switch().await?;
        }
        self.disturb(true).await?;
        let disconnects = self.application.stop().await?;
        let records = self.scenario.stop_load().await?;
        if !self.may_disconnect {
            ensure!(disconnects == 0, "the application lost {disconnects} connections");
            records.iter().try_for_each(Record::none_failed)?;
        }
        self.end_maintenance().await?;
        // Sequences, large objects and unlogged tables are equal only right after a switchover.
        self.switch().await?;
        self.scenario.prove_both_sides(self.writer, &records).await?;
        judge::require_same_dumps(&self.scenario).await?;
        self.end_consumer().await?;
        if self.writer == Side::New {
            self.command(&["finish", "--yes"]).await?;
            judge::require_intact(self.scenario.leader(Side::New)).await?;
        } else {
            self.command(&["cancel", "--yes", "--wait"]).await?;
            match self.scenario.leader(Side::New) {
                new if new.is_managed() => {
                    ensure!(new.connect(application::DATABASE).await.is_err(), "a database is left")
                }
                _ => self.scenario.nothing_of_the_new_cluster()?,
            }
        }
        judge::require_intact(self.scenario.leader(Side::Old)).await?;
        self.scenario.nothing_is_left(self.writer).await
    }

    /// Disturbs each phase before its last step.
    async fn upgrade(&mut self) -> Result<()> {
        let fleet = &self.scenario.fleet;
        let plan: PlanReply =
            serde_json::from_str(&fleet.pgleap_ok(&["plan", &fleet.name, "--json"]).await?)?;
        let mut holds = Vec::new();
        for phase in
            BTreeSet::from_iter(plan.steps.iter().map(|step| &step.phase).filter(|phase| *phase != "retire"))
        {
            holds.push(fleet.hold_phase(phase).await?);
        }
        // Managed servers, and a minor release that can lose changes, always have warnings.
        let has_warnings = self.choices.managed.is_some() || self.choices.versions.0 == "17-older";
        if has_warnings {
            self.scenario.start().await?;
        } else {
            fleet.pgleap_ok(&["start", &fleet.name]).await?;
        }
        while !holds.is_empty() {
            let fleet = &self.scenario.fleet;
            let held = || {
                holds.iter().position(|at| fleet.is_held(&at.process, &at.name).is_ok_and(|is_held| is_held))
            };
            let started = Instant::now();
            fleet
                .wait_for("the next phase", LIMIT, |status| {
                    held().is_some()
                        || started.elapsed() > PATIENCE && format!("{status:?}").contains(SUSPEND_DDL)
                })
                .await?;
            if held().is_none() {
                self.say(SUSPEND_DDL);
                self.application.suspend_ddl(true);
                fleet.wait_for("the next phase", LIMIT, |_| held().is_some()).await?;
                self.application.suspend_ddl(false);
            }
            let at = held().context("no step is held")?;
            let hold = holds.remove(at);
            self.say(&hold.name);
            self.is_converting |= hold.name.contains("@convert.");
            if hold.name.contains("@replicate.") && self.choices.faults.contains(&Fault::BlockApply) {
                self.inject(Fault::BlockApply).await?;
            }
            self.disturb(false).await?;
            self.scenario.fleet.release(&hold.process, &hold.name)?;
        }
        self.scenario.fleet.wait_done(LIMIT).await.map(drop)
    }

    /// A deployment, and perhaps a fault while it is being replicated.
    async fn disturb(&mut self, is_ready: bool) -> Result<()> {
        self.deployments += 1;
        let name = format!("swarm_{}", self.deployments);
        let writer = self.scenario.leader(self.writer);
        writer
            .execute(
                application::DATABASE,
                &format!("CREATE ROLE {name}; SET ROLE app; GRANT SELECT ON swarm.small TO {name}"),
            )
            .await?;
        if self.choices.has_new_databases && self.rng.random_ratio(1, 4) {
            self.say(format!("database {name}"));
            writer.execute("postgres", &format!("CREATE DATABASE {name} TEMPLATE template0")).await?;
            writer
                .execute(&name, "CREATE TABLE t (id serial PRIMARY KEY); INSERT INTO t DEFAULT VALUES")
                .await?;
        }
        let is_allowed = |name: &&&str| !application::REFUSED_EARLY.contains(name) || self.is_converting;
        if let Some(migration) = self.choices.migrations.iter().filter(is_allowed).choose(&mut self.rng) {
            self.say(migration);
            self.application.migrate(migration).await?;
        }
        let possible = self.choices.faults.iter().copied().filter(|fault| is_ready || fault.is_early());
        if let Some(fault) = possible.choose(&mut self.rng).filter(|_| is_ready || self.rng.random()) {
            self.inject(fault).await?;
        }
        if is_ready { self.until_replicated().await } else { Ok(()) }
    }
}
