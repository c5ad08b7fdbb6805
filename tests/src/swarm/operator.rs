//! An operator who types commands and follows their hints, but consents to nothing.

use std::time::Instant;

use anyhow::{Result, ensure};

use super::application::DATABASE;
use super::{PATIENCE, REPORT_LIMIT, Run, SUSPEND_DDL};
use crate::failovers::TIMEOUT;
use crate::harness::eventually;
use crate::switching::verb;

const REPLICATE: &str = "pgleap database replicate";
const VALIDATE: &str = "To search for such rows, run \"pgleap validate";

impl Run {
    /// Repeats a refused command for as long as its hints say to wait or to try again.
    pub(super) async fn command(&self, arguments: &[&str]) -> Result<()> {
        let fleet = &self.scenario.fleet;
        let started = Instant::now();
        let line = [&[arguments[0], &fleet.name], &arguments[1..]].concat();
        loop {
            self.say(format!("pgleap {}", line.join(" ")));
            let ran = fleet.begin(&line).end(TIMEOUT).await?;
            let text = ran.text();
            if ran.code == 0 {
                self.application.suspend_ddl(false);
                return Ok(());
            }
            self.say(&text);
            if started.elapsed() > PATIENCE && text.contains(SUSPEND_DDL) {
                self.application.suspend_ddl(true);
            }
            let databases =
                text.lines().filter_map(|line| line.trim().strip_prefix("database \"")?.strip_suffix('"'));
            for database in databases.filter(|_| text.contains(REPLICATE)) {
                fleet.pgleap_ok(&["database", "replicate", &fleet.name, database]).await?;
            }
            if text.contains(VALIDATE) {
                fleet.pgleap_ok(&["validate", &fleet.name]).await?;
            }
            let may_repeat = ["Wait ", "Try again", "Retry ", "pgleap status", REPLICATE, VALIDATE]
                .iter()
                .any(|hint| text.contains(hint));
            ensure!(may_repeat && started.elapsed() < TIMEOUT, "the operator is at a dead end: {text}");
            self.until_replicated().await?;
        }
    }

    pub(super) async fn switch(&mut self) -> Result<()> {
        // PostgreSQL cannot give a new type a certain OID. The application caches none.
        self.command(&[verb(self.writer), "--accept", "types"]).await?;
        self.writer = self.writer.other();
        ensure!(self.scenario.open_sides().await == [self.writer], "the wrong cluster accepts writes");
        self.connect_consumer().await
    }

    /// Waits until a new row has arrived, and the status is clean. It must not be clean for long without that row.
    /// If the status still asks for it after a minute, DDL is suspended until the next command has succeeded.
    pub(super) async fn until_replicated(&self) -> Result<()> {
        let Run { scenario, writer, .. } = self;
        let mark = scenario.leader(*writer).insert_mark(DATABASE).await?;
        let started = Instant::now();
        let reported = std::cell::Cell::new(started);
        let has_arrived = eventually("replication to be healthy", TIMEOUT, async || {
            let has_arrived = scenario.leader(writer.other()).value(DATABASE, &mark).await?.is_some();
            let status = scenario.fleet.status(&scenario.fleet.name).await?.unwrap_or_default();
            if started.elapsed() > PATIENCE
                && status.problems.iter().any(|one| one.cure.contains(SUSPEND_DDL))
            {
                self.application.suspend_ddl(true);
            }
            if status.state != "waiting"
                || status.problems.iter().any(|one| one.kind != "hazard" && one.kind != "failover")
            {
                reported.set(Instant::now());
                return Ok((status.state == "stopped").then_some(false));
            }
            Ok((has_arrived || reported.get().elapsed() > REPORT_LIMIT).then_some(has_arrived))
        });
        ensure!(
            has_arrived.await?,
            "the operation has stopped, or replication has stopped under a clean status"
        );
        Ok(())
    }
}
