//! Maintenance on the new cluster. At the end the old cluster gets the same statements, so that the dumps agree.

use anyhow::{Result, ensure};

use super::Run;
use super::application::DATABASE;
use crate::switching::Side;

/// A name, the statements, and a condition that holds afterwards.
pub(super) type Maintenance = (&'static str, &'static str, &'static str);

pub(super) const ALL: [Maintenance; 4] = [
    (
        "wide key",
        "ALTER TABLE swarm.large ALTER id TYPE bigint; ALTER SEQUENCE swarm.large_id_seq AS bigint;
         ALTER TABLE swarm.small ALTER large TYPE bigint",
        "pg_typeof((NULL::swarm.large).id) = 'bigint'::regtype AND pg_typeof((NULL::swarm.small).large) = 'bigint'::regtype
         AND (SELECT seqmax > 2 ^ 31 FROM pg_sequence WHERE seqrelid = 'swarm.large_id_seq'::regclass)",
    ),
    (
        "wide partitions",
        "ALTER TABLE swarm.parted ALTER id TYPE bigint; ALTER SEQUENCE swarm.parted_id_seq AS bigint",
        "pg_typeof((NULL::swarm.parted).id) = 'bigint'::regtype",
    ),
    (
        "indexes",
        "CREATE INDEX large_own ON swarm.large (n, id); DROP INDEX swarm.large_unused",
        "to_regclass('swarm.large_own') IS NOT NULL AND to_regclass('swarm.large_unused') IS NULL",
    ),
    (
        "repack",
        "ALTER TABLE swarm.large SET (fillfactor = 70); VACUUM FULL swarm.large",
        "(SELECT reloptions = '{fillfactor=70}' FROM pg_class WHERE oid = 'swarm.large'::regclass)",
    ),
];

impl Run {
    fn chosen_maintenance(&self) -> impl Iterator<Item = Maintenance> {
        ALL.into_iter().filter(|(name, ..)| self.choices.maintenance.contains(name))
    }

    pub(super) async fn maintain(&self) -> Result<()> {
        let script = Vec::from_iter(self.chosen_maintenance().map(|(_, sql, _)| sql)).join(";\n");
        if !script.is_empty() {
            self.until_replicated().await?;
            self.run_script(&script).await?;
        }
        Ok(())
    }

    async fn run_script(&self, script: &str) -> Result<()> {
        self.say(script);
        let fleet = &self.scenario.fleet;
        fleet
            .pgleap_ok(&["ddl", "run", &fleet.name, "--database", DATABASE, "--command", script])
            .await
            .map(drop)
    }

    /// Checks that the maintenance has survived, and gives the old cluster what it lacks of it.
    pub(super) async fn end_maintenance(&self) -> Result<()> {
        for (name, sql, condition) in self.chosen_maintenance() {
            let query = format!("SELECT 'yes' WHERE {condition}");
            let holds = async |side| self.scenario.leader(side).value(DATABASE, &query).await;
            ensure!(holds(Side::New).await?.is_some(), "the maintenance \"{name}\" was undone");
            if holds(Side::Old).await?.is_some() {
                continue;
            }
            if self.writer == Side::New {
                self.run_script(sql).await?;
                continue;
            }
            for statement in sql.split(';') {
                self.scenario.leader(Side::Old).execute(DATABASE, statement).await?;
            }
        }
        self.until_replicated().await
    }
}
