//! Common parts of scenarios in which a cluster fails over, or replication has a gap.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pgleap_proto::fleet::OperationStatus;

use crate::harness::{Server, eventually};
use crate::scenario::Scenario;
use crate::switching::Side;

/// Timeout for a failover, and for the repair that follows it.
pub const TIMEOUT: Duration = Duration::from_secs(240);

impl Server {
    /// Waits until a query returns a row.
    pub async fn until(&self, database: &str, sql: &str) -> Result<String> {
        eventually(&format!("a row on {} from {sql}", self.name), TIMEOUT, || self.value(database, sql)).await
    }

    /// Drops the idle slot of a database, which the agent may be reading.
    pub async fn drop_idle_slot(&self, database: &str) -> Result<()> {
        let sql = "SELECT 1 FROM pg_replication_slots WHERE CASE \
            WHEN database IS DISTINCT FROM current_database() OR temporary OR slot_name !~ '^pgleap.*[0-9]$' THEN false \
            WHEN active THEN pg_terminate_backend(active_pid) IS NULL \
            ELSE pg_drop_replication_slot(slot_name)::text = '' END";
        self.until(database, sql).await.map(drop)
    }

    /// Inserts a row that no ledger knows, and returns a query for it.
    pub async fn insert_mark(&self, database: &str) -> Result<String> {
        let id = self
            .value(database, "INSERT INTO load.marks VALUES (md5(random()::text)::uuid) RETURNING id")
            .await?;
        Ok(format!("SELECT id FROM load.marks WHERE id = '{}'", id.context("no row was inserted")?))
    }

    /// Runs `unreplicated` while this primary sends nothing to its only standby, and then kills the primary.
    pub async fn crash_after<T>(&self, unreplicated: impl Future<Output = Result<T>>) -> Result<T> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walsender' AND datid IS NULL AND wait_event = 'WalSenderMain'";
        let sender = Pid::from_raw(self.until("postgres", sql).await?.parse()?);
        kill(sender, Signal::SIGSTOP)?;
        let result = unreplicated.await;
        // In this order, the postmaster cannot start another sender.
        let (killed, sender) =
            futures::future::join(self.kill(), async { kill(sender, Signal::SIGKILL) }).await;
        sender?;
        killed.and(result)
    }

    /// Waits until the subscriber has confirmed everything that this publisher has written.
    pub async fn until_confirmed(&self) -> Result<()> {
        let lsn = self.until("postgres", "SELECT pg_current_wal_lsn()").await?;
        let sql = format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name ~ '^pgleap.*\\d$' AND NOT temporary \
             HAVING bool_and(confirmed_flush_lsn >= '{lsn}')"
        );
        self.until("postgres", &sql).await.map(drop)
    }
}

impl Scenario {
    /// The nodes of a cluster, the primary first.
    pub fn nodes_mut(&mut self, side: Side) -> &mut Vec<Server> {
        if side == Side::Old { &mut self.fleet.old.nodes } else { &mut self.fleet.new }
    }

    /// Removes the balancer from the fleet file. Its only server of a cluster would serve no reads once promoted.
    pub async fn omit_balancer(&mut self) -> Result<()> {
        self.fleet.file.balancers.clear();
        self.fleet.apply().await
    }

    /// Waits until the publisher can send again whatever the subscriber's standby does not have yet.
    pub async fn until_trailing(&mut self, writer: Side) -> Result<()> {
        let count = self.databases.len() + 1;
        let sql = format!(
            "SELECT max(confirmed_flush_lsn) FROM pg_replication_slots WHERE slot_name ~ '^pgleap.*_t$' HAVING count(*) = {count}"
        );
        let lsn = self.leader(writer).until("postgres", &sql).await?;
        let sql = format!(
            "SELECT 1 FROM pg_subscription s JOIN pg_replication_origin_status ON external_id = 'pg_' || s.oid \
             WHERE subenabled HAVING min(remote_lsn) >= '{lsn}' AND count(DISTINCT subdbid) = {count}"
        );
        self.nodes_mut(writer.other())[1].until("postgres", &sql).await.map(drop)
    }

    /// Waits until the operation has the second node of a cluster as its primary, and moves that node to the front.
    pub async fn until_redirected(&mut self, side: Side) -> Result<()> {
        self.nodes_mut(side).swap(0, 1);
        let primary = format!("node \"{}\"", self.leader(side).name);
        let adopted = eventually("the failover to be adopted", TIMEOUT, || async {
            let last = self.fleet.events().await?.into_iter().rfind(|event| event.kind == "redirected");
            Ok(last.filter(|event| event.message.starts_with(&primary)))
        });
        self.explain(adopted.await).await.map(drop)
    }

    /// As [`Scenario::until_redirected`], and then waits until the operation is ready for switchover.
    pub async fn until_adopted(&mut self, side: Side) -> Result<()> {
        self.until_redirected(side).await?;
        self.fleet
            .wait_for("the operation to be ready", TIMEOUT, |status| status.state == "waiting")
            .await
            .map(drop)
    }

    /// The causes of all gaps that a cluster has recorded in the first database, the oldest first.
    pub async fn gaps(&self, side: Side) -> Result<Vec<String>> {
        let sql = format!(
            "SELECT facts ->> 'object' FROM {}.ddl WHERE tag = 'GAP' ORDER BY at",
            self.tag(side).await?
        );
        let rows = self.leader(side).connect(&self.databases[0]).await?.query(&sql, &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// The name of the operation's schema and forward subscriptions.
    pub async fn tag(&self, side: Side) -> Result<String> {
        self.leader(side)
            .until("postgres", "SELECT nspname FROM pg_namespace WHERE nspname ~ '^pgleap_[0-9a-f]+$'")
            .await
    }

    /// Waits until the subscriber has caught up, and neither it nor the status knows of a gap.
    pub async fn until_repaired(&self, writer: Side) -> Result<()> {
        let repaired = async {
            self.leader(writer).until_confirmed().await?;
            let sql = format!(
                "SELECT 1 WHERE NOT EXISTS (SELECT FROM {}.ddl WHERE outcome <> 'done')",
                self.tag(writer).await?
            );
            for database in self.databases.iter().map(String::as_str).chain(["postgres"]) {
                self.leader(writer.other()).until(database, &sql).await?;
            }
            // A former primary may be down.
            let is_healthy = |status: &OperationStatus| {
                status.problems.iter().all(|problem| problem.kind == "unknown" || !problem.needs_attention)
            };
            let status = self.fleet.wait_for("replication to be healthy", TIMEOUT, is_healthy).await?;
            ensure!(status.state == "waiting", "{}", status.reason);
            Ok(())
        };
        self.explain(repaired.await).await
    }
}
