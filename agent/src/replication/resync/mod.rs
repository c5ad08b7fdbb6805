//! Recreates tables on the subscriber from the publisher, and compares them afterwards. The state is in the
//! subscriber's database, so any number of callers may drive it, and each may be interrupted.
//! `docs/design/ddl.md` explains the design.

mod discard;
pub mod gap;
pub(crate) mod influx;
mod load;
pub mod maintenance;
pub mod manual;
pub mod publisher;
mod release;
mod remote;
mod script;
mod tasks;
mod validation;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use pgleap_common::statements::schema_of;
use pgleap_host::pg::apply::ApplyWatch;
use pgleap_host::state::events;
use pgleap_proto::agent::ResyncRequest;
use pgleap_proto::agent::resync_request::Call;
use pgleap_proto::step::{Validate, ValidatedOutput};
use pgleap_system::error::redact::redacted;
use pgleap_system::error::retry::Failures;
use pgleap_system::error::{Code, Diagnostic, Result, StepError, WithContext, required};
use pgleap_system::peer_client;
use serde::Deserialize;

use self::influx::Influx;
use self::tasks::{Action, Task, Tasks};
use crate::replication::migrate;
use crate::replication::validate::record::Progress;
use crate::replication::validate::request::Compare;
use crate::replication::validate::scope::Scope;

/// Time between two rounds over the tasks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One direction of replication, on the subscriber's host.
pub struct Resync<'a> {
    /// For the comparison and the connection to the publisher's agent.
    pub compare: Compare<'a>,
    /// Both primaries, the subscription and its databases.
    pub params: &'a Validate,
}

#[derive(Deserialize)]
struct Outline {
    name: (String, String),
    /// Why the publisher would refuse the copy.
    obstacle: Option<String>,
}

impl Resync<'_> {
    /// Resynchronizes the tables that `params.tables` names, or continues with that, and compares them. A
    /// pattern that matches no table fails before anything changes. Tables whose loss is `accepted` are not saved.
    pub async fn run(&self, accepted: &[String]) -> Result<ValidatedOutput> {
        let started = SystemTime::now();
        let (named, databases) = (self.begin(accepted).await?, self.connect().await?);
        let is_named = |task: &Task| named.contains(&(task.database.clone(), task.table.clone()));
        let copied = self.copy(&databases, is_named).await?;
        let mut output = self.compare(&databases, copied, true).await?;
        for tasks in &databases {
            output.notes.extend(discard::since(tasks, started).await?);
        }
        output.notes.extend(self.saver().saved(started)?.map(|saved| saved.description));
        Ok(output)
    }

    /// Creates the tasks for the tables that `params.tables` names. Returns the database and name of each.
    pub async fn begin(&self, accepted: &[String]) -> Result<BTreeSet<(String, String)>> {
        let databases = self.connect().await?;
        if databases.len() < self.params.slots.len() {
            return Err(StepError::new(
                Code::ResyncFailed,
                "cannot resynchronize tables without the functions that replicate DDL",
            )
            .with_hint("If \"pgleap status\" shows that a migration is pending, wait for it."));
        }
        let (mut found, mut named) = (Vec::new(), BTreeSet::new());
        for pattern in &self.params.tables {
            let before = found.len();
            for tasks in &databases {
                let text = self.call(tasks, Call::FindTables(pattern.clone())).await??;
                let outlines: Vec<Outline> = serde_json::from_str(&text)
                    .with_context(|| "could not parse the publisher's table list")?;
                found.extend((!outlines.is_empty()).then_some((tasks, text)));
                for Outline { name: (schema, table), obstacle } in outlines {
                    if let Some(obstacle) = obstacle {
                        let message = format!("cannot resynchronize table {schema}.{table}: {obstacle}");
                        return Err(StepError::new(Code::ResyncFailed, message));
                    }
                    named.insert((tasks.database.clone(), format!("{schema}.{table}")));
                }
            }
            if found.len() == before {
                return Err(StepError::new(
                    Code::ResyncFailed,
                    format!("no replicated table matches \"{pattern}\""),
                )
                .with_hint("Use schema.table or table, with * as a wildcard."));
            }
        }
        for (tasks, outlines) in &found {
            self.check_sizes(tasks, outlines, accepted).await?;
        }
        for (tasks, outlines) in found {
            // The monitor must not see a task without its consent.
            tasks.query("BEGIN", &[]).await?;
            tasks.begin(&outlines).await?;
            discard::allow(tasks, &outlines, accepted).await?;
            self.release(tasks, Some(accepted)).await?;
            tasks.query("COMMIT", &[]).await?;
        }
        Ok(named)
    }

    /// Returns when no table is stale or being copied.
    pub async fn copy_all(&self) -> Result<()> {
        self.copy(&self.connect().await?, |_| true).await.map(drop)
    }

    /// Makes the calls that are due, and starts the next load. Fails if the publisher has refused a call, or a
    /// load has just failed.
    pub async fn advance(&self) -> Result<()> {
        let mut result = Ok(());
        for tasks in self.connect().await? {
            result = result.and(self.round(&tasks).await?.1);
        }
        result.and(self.check_loads())
    }

    fn record(&self, database: &str, event: &str) {
        events::record(
            &self.compare.config.state_dir,
            self.compare.operation,
            format!("database \"{database}\": {event}"),
        );
    }

    async fn record_events(&self, tasks: &Tasks, completed: Option<&Task>) -> Result<()> {
        for event in discard::take_events(tasks).await?.into_iter().chain(tasks.take_events(completed).await?)
        {
            self.record(&tasks.database, &event);
        }
        Ok(())
    }

    /// Compares the tables that have been copied or rewritten.
    pub async fn compare_due(&self) -> Result<()> {
        let (databases, mut due) = (self.connect().await?, Vec::new());
        for tasks in &databases {
            due.extend(tasks.due().await?);
        }
        self.compare(&databases, due, false).await.map(drop)
    }

    /// Migrates a database first if necessary, because no monitor may look after it.
    async fn connect(&self) -> Result<Vec<Tasks>> {
        let node = required(&self.params.node, "node")?;
        let schema = schema_of(&self.params.subscription);
        let mut databases = Vec::new();
        for slot in &self.params.slots {
            let tasks = match Tasks::connect(node, &slot.database, schema).await {
                Err(error) if error.is(Code::MigrationDelayed) => {
                    Box::pin(migrate::run(node, &slot.database, schema, self.old_major()?)).await?;
                    Tasks::connect(node, &slot.database, schema).await?
                }
                connected => connected?,
            };
            databases.extend(tasks);
        }
        Ok(databases)
    }

    fn old_major(&self) -> Result<u32> {
        let params = self.params;
        let is_forward = params.subscription == schema_of(&params.subscription);
        Ok(required(if is_forward { &params.publisher_node } else { &params.node }, "node")?.major)
    }

    /// Drives all tasks until the `wanted` ones are copied, and returns those.
    async fn copy(&self, databases: &[Tasks], wanted: impl Fn(&Task) -> bool) -> Result<Vec<Task>> {
        let (mut refusals, mut workers, mut influx, started) =
            (Failures::default(), ApplyWatch::default(), Influx::default(), Instant::now());
        loop {
            let (mut all, mut created) = (Vec::new(), Vec::new());
            for tasks in databases {
                let (due, called) = self.round(tasks).await?;
                match called {
                    Err(refusal) if !refusals.allow_retry(&refusal) && refusal.is_permanent() => {
                        return Err(refusal);
                    }
                    _ => {}
                }
                all.extend(due.into_iter().filter(&wanted));
                let rows = tasks.query(influx::RESYNCS, &[]).await?;
                created.extend(rows.iter().flat_map(|row| row.get::<_, Vec<SystemTime>>(0)));
            }
            influx.note(&created);
            let copying: Vec<&Task> = all.iter().filter(|task| task.is_copying()).collect();
            let Some(first) = copying.first() else { return failures(&all).map_or(Ok(all), Err) };
            let activity =
                if let Action::Wait(text) = &first.action { text } else { "waiting for the publisher" };
            let (done, total) = ((all.len() - copying.len()) as u64, all.len() as u64);
            let mut message = format!("{}: {}: {activity}", first.database, first.table);
            if let Some(tasks) = databases.iter().find(|tasks| tasks.database == first.database)
                && let Some(error) = self.apply_error(tasks, &mut workers, started).await
            {
                message = format!("{message}; replication is failing: {error}");
            }
            self.compare.report.progress(done, total, "tables", influx.describe(&message));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The first line of the error at which the database's apply worker fails, if that can be found.
    async fn apply_error(&self, tasks: &Tasks, workers: &mut ApplyWatch, started: Instant) -> Option<String> {
        let node = self.params.node.as_ref()?;
        let now_us = i64::try_from(started.elapsed().as_micros()).ok()?;
        let states =
            workers.observe_node(&tasks.session, &self.params.subscription, node, now_us).await.ok()?;
        states.into_iter().find(|state| state.database == tasks.database)?.error.into_iter().next()
    }

    /// Makes the calls that are due in one database, and returns its tasks and the publisher's last refusal.
    async fn round(&self, tasks: &Tasks) -> Result<(Vec<Task>, Result<()>)> {
        let mut called =
            gap::unless_locked(Box::pin(self.refresh(tasks)).await)?.flatten().map_or(Ok(()), Err);
        self.release(tasks, None).await?;
        let mut due = tasks.due().await?;
        self.record_events(tasks, None).await?;
        for task in &mut due {
            let call = match &task.action {
                Action::DropSlot(slot) => Call::DropSlot(slot.clone()),
                Action::RequestDefinition(request) => Call::SendDefinition(request.clone()),
                Action::Load => {
                    task.action = Action::Wait(self.load(task)?);
                    continue;
                }
                _ => continue,
            };
            let is_slot = matches!(call, Call::DropSlot(_));
            match self.call(tasks, call).await? {
                Ok(_) => tasks.done(task, false).await?,
                Err(refusal) => {
                    task.action = Action::Wait(refusal.to_string());
                    called = Err(refusal);
                    // The next copy of that table would use the same slot.
                    if is_slot {
                        break;
                    }
                }
            }
        }
        Ok((due, called))
    }

    /// The inner error is the server's, such as a lock timeout. It may be transient.
    async fn call(&self, tasks: &Tasks, call: Call) -> Result<Result<String>> {
        let node = required(&self.params.publisher_node, "publisher_node")?;
        let mut peer =
            peer_client::connect(&self.params.publisher_agent, &node.host, self.compare.tls).await?;
        let request = ResyncRequest {
            node: Some(node.clone()),
            database: tasks.database.clone(),
            schema: schema_of(&self.params.subscription).to_owned(),
            call: Some(call),
        };
        match peer.resync(request).await {
            Ok(reply) => Ok(Ok(reply.into_inner().outlines)),
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                let diagnostic = Diagnostic::from_status(&status);
                Ok(Err(diagnostic.map_or_else(|| StepError::unspecified(status.message()), StepError::from)))
            }
            Err(status) => Err(peer_client::refused(&node.host, "could not resynchronize tables", &status)),
        }
    }

    async fn compare(
        &self,
        databases: &[Tasks],
        mut due: Vec<Task>,
        requested: bool,
    ) -> Result<ValidatedOutput> {
        due.retain(|task| task.action == Action::Compare);
        if due.is_empty() {
            return Ok(ValidatedOutput::default());
        }
        let mut params = self.params.clone();
        params.slots.retain(|slot| due.iter().any(|task| task.database == slot.database));
        let scope = Scope { tables: due.iter().map(|task| task.table.clone()).collect(), ..Scope::default() };
        let mut progress = Progress::begin(&self.compare.config.state_dir, self.compare.operation, scope);
        progress.with_gap = gap::with_gap(databases).await?;
        let output =
            self.compare.rows(&params, if requested { progress } else { progress.in_background() }).await?;
        for tasks in databases {
            // A table that was renamed meanwhile may not have been compared, so it keeps its task.
            let names: BTreeMap<String, String> =
                tasks.due().await?.into_iter().map(|task| (task.token, task.table)).collect();
            for task in due.iter().filter(|task| names.get(&task.token) == Some(&task.table)) {
                let mut differing = output.differing.iter();
                let differs = differing.any(|one| one.database == task.database && one.table == task.table);
                if !differs {
                    self.record_events(tasks, Some(task)).await?;
                }
                tasks.done(task, differs).await?;
            }
            self.record_events(tasks, None).await?;
        }
        Ok(output)
    }
}

/// One error for all tasks that have failed.
fn failures(tasks: &[Task]) -> Option<StepError> {
    let reason = |Task { database, table, action, .. }: &Task| match action {
        Action::Failed(why) => Some(format!("{database}: {table}: {}", redacted(why))),
        _ => None,
    };
    let reasons: Vec<String> = tasks.iter().filter_map(reason).collect();
    (!reasons.is_empty()).then(|| {
        StepError::new(Code::ResyncFailed, "could not resynchronize tables")
            .with_hint("Remove the cause, then run \"pgleap resync\" for these tables.")
            .with_evidence(reasons)
    })
}
