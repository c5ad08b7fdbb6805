//! Checks what remains after an operation.
//!
//! After a cancel, the old cluster must be as it was found, and nothing of the new cluster may be left. After
//! a finish, one cluster must remain, without anything that pgleap created.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::{Server, eventually};
use crate::scenario::Scenario;
use crate::snapshot::Snapshot;
use crate::switching::Side;

impl Scenario {
    /// Describes every node of the old cluster as it is now.
    pub async fn old_cluster(&self) -> Result<Vec<Snapshot>> {
        let mut all = Vec::new();
        for node in &self.fleet.old.nodes {
            all.push(Snapshot::take(&self.fleet.base, node).await?);
        }
        Ok(all)
    }

    /// Checks that the old cluster is as it was, and that nothing of the new cluster is left.
    pub async fn as_found(&self, before: &[Snapshot]) -> Result<()> {
        self.old_cluster_unchanged(before).await?;
        self.nothing_of_the_new_cluster()
    }

    /// Checks that the old cluster is as it was.
    pub async fn old_cluster_unchanged(&self, before: &[Snapshot]) -> Result<()> {
        for (node, before) in self.fleet.old.nodes.iter().zip(before) {
            let what = format!("{} to be as it was found", node.name);
            // PostgreSQL still lists a walsender for a moment after it was ended.
            eventually(&what, Duration::from_secs(10), || async {
                before.require_same(&Snapshot::take(&self.fleet.base, node).await?)?;
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    }

    /// Checks that no server, data directory or tablespace of the new cluster is left.
    pub fn nothing_of_the_new_cluster(&self) -> Result<()> {
        for node in &self.fleet.new {
            for server in [node.clone(), self.fleet.seed(node)] {
                ensure!(!server.is_running(), "{} still runs in {}", node.name, server.data_dir.display());
                let left = std::fs::read_dir(&server.data_dir).map(|entries| entries.count()).unwrap_or(0);
                ensure!(left == 0, "{} still has {left} entries", server.data_dir.display());
            }
            let spaces = self.fleet.base.join(format!("{}/space", node.name));
            for space in std::fs::read_dir(&spaces).into_iter().flatten() {
                let space = space?.path();
                ensure!(std::fs::read_dir(&space)?.count() == 0, "{} is not empty", space.display());
            }
        }
        Ok(())
    }

    /// Checks that the catalogs of a server contain nothing that pgleap created.
    pub async fn is_clean(&self, server: &Server) -> Result<()> {
        let left = self.made_by_pgleap(server).await?;
        ensure!(left.is_empty(), "left on {}: {left:?}", server.name);
        Ok(())
    }

    /// Checks a server of the cluster that `finish` abandoned. Its databases must still be fenced, and
    /// nothing else of pgleap may be left.
    pub async fn is_clean_and_fenced(&self, server: &Server) -> Result<()> {
        let left = self.made_by_pgleap(server).await?;
        let (locks, others): (Vec<&String>, Vec<&String>) =
            left.iter().partition(|what| what.starts_with("pgleap.closed="));
        ensure!(!locks.is_empty() && others.is_empty(), "left on {}: {left:?}", server.name);
        Ok(())
    }

    async fn made_by_pgleap(&self, server: &Server) -> Result<Vec<String>> {
        wait_for_slot_sync(server).await?;
        let sql = "SELECT string_agg(what, ',') FROM (SELECT pubname::text FROM pg_publication UNION ALL SELECT nspname FROM pg_namespace \
             UNION ALL SELECT subname FROM pg_subscription UNION ALL SELECT evtname FROM pg_event_trigger \
             UNION ALL SELECT rolname FROM pg_roles UNION ALL SELECT unnest(setconfig) FROM pg_db_role_setting \
             UNION ALL SELECT slot_name FROM pg_replication_slots) AS made (what) WHERE what LIKE 'pgleap_%'";
        let mut made = Vec::new();
        for database in &self.databases {
            let found = server.value(database, sql).await?.unwrap_or_default();
            made.extend(found.split(',').filter(|what| !what.is_empty()).map(str::to_owned));
        }
        Ok(made)
    }

    /// Checks the cluster that stays after `finish`. Its primary must have no slot, publication, event trigger,
    /// subscription, schema, role, replication origin or fence of pgleap. None of its nodes may have a slot,
    /// a setting or a file that is named after pgleap.
    pub async fn nothing_is_left(&self, side: Side) -> Result<()> {
        self.primary_is_clean(side).await?;
        let nodes = match side {
            Side::Old => &self.fleet.old.nodes,
            Side::New => &self.fleet.new,
        };
        for node in nodes {
            has_no_name_of_pgleap(node).await?;
        }
        Ok(())
    }

    /// The part of [`Scenario::nothing_is_left`] that checks the primary. Standbys may still use things that
    /// are named after pgleap.
    pub async fn primary_is_clean(&self, side: Side) -> Result<()> {
        let leader = self.leader(side);
        ensure!(self.open_sides().await.contains(&side), "clients cannot write to {}", leader.name);
        let all = "SELECT string_agg(what, ', ') FROM (
            SELECT 'slot ' || slot_name FROM pg_replication_slots WHERE slot_type = 'logical'
            UNION ALL SELECT 'subscription ' || subname FROM pg_subscription
            UNION ALL SELECT 'origin ' || roname FROM pg_replication_origin
            UNION ALL SELECT 'publication ' || pubname FROM pg_publication
            UNION ALL SELECT 'schema ' || nspname FROM pg_namespace WHERE nspname LIKE 'pgleap%'
            UNION ALL SELECT 'event trigger ' || evtname FROM pg_event_trigger
            UNION ALL SELECT 'note of ' || objoid::regtype FROM pg_description WHERE description LIKE 'pgleap: %'
            UNION ALL SELECT 'role ' || rolname FROM pg_roles WHERE rolname LIKE 'pgleap_%'
                AND NOT (rolname LIKE '%_admin' AND oid IN (SELECT grantor FROM pg_auth_members))
            UNION ALL SELECT 'setting ' || setting FROM pg_db_role_setting, unnest(setconfig) AS setting
                WHERE setting LIKE 'pgleap%' OR setting LIKE 'default_transaction_read_only%'
            UNION ALL SELECT 'rule ' || line_number || ' ' || auth_method FROM pg_hba_file_rules
                WHERE auth_method = 'reject' AND current_user <> 'rdsadmin') AS left_over (what)";
        for database in self.databases.iter().map(String::as_str).chain(["postgres"]) {
            let left = leader.value(database, all).await?;
            ensure!(left.is_none(), "left in {database} of {}: {}", leader.name, left.unwrap_or_default());
        }
        Ok(())
    }
}

/// Checks that no slot, standby, role, setting or file of a server is named after pgleap or one of its
/// operations, except the grantor that an upgrade from a snapshot needs.
async fn has_no_name_of_pgleap(server: &Server) -> Result<()> {
    wait_for_slot_sync(server).await?;
    let sql = "SELECT string_agg(what, ', ') FROM (
        SELECT 'slot ' || slot_name FROM pg_replication_slots WHERE slot_name LIKE 'pgleap%'
        UNION ALL SELECT 'standby ' || application_name FROM pg_stat_replication WHERE application_name LIKE 'pgleap%'
        UNION ALL SELECT 'role ' || rolname FROM pg_roles WHERE rolname LIKE 'pgleap_%'
                AND NOT (rolname LIKE '%_admin' AND oid IN (SELECT grantor FROM pg_auth_members))
        UNION ALL SELECT 'setting ' || name || ' = ' || setting FROM pg_settings WHERE setting ~ 'pgleap_[0-9a-f]{6}'
        UNION ALL SELECT 'line ' || sourceline || ' of ' || sourcefile FROM pg_file_settings WHERE setting ~ 'pgleap_[0-9a-f]{6}'
        ) AS left_over (what)";
    let mut left: Vec<String> = server.value("postgres", sql).await?.into_iter().collect();
    for entry in std::fs::read_dir(&server.data_dir)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.contains("pgleap") {
            left.push(format!("file {name}"));
        }
    }
    ensure!(left.is_empty(), "left on {}: {}", server.name, left.join(", "));
    Ok(())
}

/// Waits until a standby has dropped its copies of pgleap's slots. Its slot sync worker sleeps for up to 30 s, and
/// a reload wakes it.
async fn wait_for_slot_sync(server: &Server) -> Result<()> {
    let sql = "SELECT CASE WHEN count(*) > 0 THEN pg_reload_conf() END FROM pg_replication_slots s \
        WHERE pg_is_in_recovery() AND slot_name LIKE 'pgleap%' AND to_jsonb(s) ->> 'synced' = 'true'";
    let what = format!("{} to drop its synchronized slots", server.name);
    eventually(&what, Duration::from_secs(40), || async {
        Ok(server.value("postgres", sql).await?.is_none().then_some(()))
    })
    .await
}
