//! `pg_recvlogical` consumes the application's events from whichever cluster accepts writes.

use anyhow::{Result, ensure};

use super::application::DATABASE;
use super::{REPORT_LIMIT, Run};
use crate::harness::eventually;
use crate::harness::postgres::REPLICATOR;
use crate::harness::process::Process;

const FILE: &str = "home/changes";
const OPTIONS: &str = "--start -S cdc -F 1 -s 1 -o proto_version=1 -o publication_names=events -f";

impl Run {
    pub(super) async fn create_consumer(&mut self) -> Result<()> {
        if self.choices.has_cdc {
            for sql in [
                "CREATE PUBLICATION events FOR TABLE swarm.events WITH (publish = 'insert')",
                "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')",
                "DELETE FROM swarm.events",
            ] {
                self.scenario.leader(self.writer).execute(DATABASE, sql).await?;
            }
        }
        self.connect_consumer().await
    }

    pub(super) async fn connect_consumer(&mut self) -> Result<()> {
        if !self.choices.has_cdc {
            return Ok(());
        }
        let fleet = &self.scenario.fleet;
        let server = self.scenario.leader(self.writer);
        let passfile = fleet.old.passfile.display();
        let target = format!(
            "host={} port={} dbname={DATABASE} user={REPLICATOR} passfile={passfile}",
            server.address, server.port
        );
        let mut command = fleet.base.command(server.bin_dir.join("pg_recvlogical"));
        command.args(["-d", &target]).args(OPTIONS.split(' ')).arg(fleet.base.join(FILE));
        self.consumer =
            Some(Process::start("pg_recvlogical", command, fleet.base.join("log/pg_recvlogical.log"))?);
        server
            .until(DATABASE, "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'cdc' AND active")
            .await
            .map(drop)
    }

    /// Requires that it has every event once, and removes it.
    pub(super) async fn end_consumer(&mut self) -> Result<()> {
        let Some(consumer) = self.consumer.take() else { return Ok(()) };
        let server = self.scenario.leader(self.writer);
        let events = server.until(DATABASE, "SELECT string_agg(event, ',') FROM swarm.events").await?;
        eventually("the consumer to have each event once", REPORT_LIMIT, async || {
            let bytes = std::fs::read(self.scenario.fleet.base.join(FILE))?;
            let text = String::from_utf8_lossy(&bytes);
            let wrong = Vec::from_iter(
                events.split(',').map(|event| (event, text.matches(event).count())).filter(|(_, n)| *n != 1),
            );
            ensure!(wrong.is_empty(), "{wrong:?}");
            Ok(Some(()))
        })
        .await?;
        drop(consumer);
        let sql = "SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots WHERE slot_name = 'cdc'";
        for side in [self.writer, self.writer.other()] {
            self.scenario.leader(side).until(DATABASE, sql).await?;
        }
        server.execute(DATABASE, "DROP PUBLICATION events").await
    }
}
