//! `keep_traffic`: records that the agent has to watch a node while traffic can be moved.
//!
//! [`crate::monitor`] starts when it finds the record, and stops when an
//! undo has removed it.
//!
//! The undo does more. If the node's cluster remains, it unfences a standby that was fenced because it had
//! been promoted. On a node that the plan does not name as primary, it drops the slots that a
//! failover has left. At the end of an operation it removes the ownership file from a data directory that
//! remains.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::fence::{self, early_guard, hold, hold_subscriptions};
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::pg::{log_target, marker};
use pgleap_host::state::readers;
use pgleap_host::state::records::{self, Guarded};
use pgleap_host::upgrade::config_file;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{KeepTraffic, Output};
use pgleap_proto::traffic::Side;
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::monitor::tasks::guard::open;
use crate::monitor::tasks::stale_slots;
use crate::replication::continuity::{self, own_slots};
use crate::replication::globals;
use crate::replication::wal_guard::{self, OwnSlot, trailing_slots};
use crate::step::convert::clean_promoted::RECORD;
use crate::step::upgrade::refresh_collations;
use crate::step::{Probe, Step};

/// See [`KeepTraffic`].
pub struct KeepTrafficStep(pub KeepTraffic);

impl KeepTrafficStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    /// Drops the slots that a failover or a pending database has left. The undo of another step drops the rest.
    async fn drop_stale_slots(&self, cx: &Context, node: &Node) -> Result<()> {
        // pgleap creates no slot on a remote standby.
        if node.is_remote() && !self.0.leader {
            return Ok(());
        }
        if self.0.leader && !node.is_remote() && !stale_slots::lie_in(Path::new(&node.data_dir), &self.0) {
            return Ok(());
        }
        if ctl::manager(node).state().await? == ServerState::Stopped {
            // A new standby drops its synchronized slots when it starts. Only a former primary has its own.
            let was_primary =
                records::load::<Guarded>(&cx.config.state_dir, &cx.operation, &node.name)?.is_some();
            if self.0.side() == Side::New && !was_primary
                || !stale_slots::lie_in(Path::new(&node.data_dir), &self.0)
            {
                return Ok(());
            }
            // Fails with a hint if the stopped server remains after the operation.
            return crate::step::is_gone(cx, node).await.map(drop);
        }
        for slot in stale_slots::drop_stale(node, &self.0, true).await? {
            cx.report.log("pgleap", format!("dropped replication slot \"{slot}\" on node {}", node.name));
        }
        Ok(())
    }

    /// The slots that no step creates on this node: trailing slots, and those that a standby owns once a failover
    /// promotes it.
    fn inherited(&self) -> Vec<OwnSlot> {
        let own = own_slots::of(&self.0);
        let trailing = own.iter().filter(|_| self.0.trailing_slots).map(OwnSlot::trailing);
        trailing.chain(own.iter().filter(|_| !self.0.leader).map(OwnSlot::from)).collect()
    }

    /// If the node was the primary before a failover, ends what the agent did for it as such. The guard lifts
    /// its fence once it is a standby. The early guard ends for every node.
    async fn demote(&self, cx: &Context) -> Result<()> {
        let (state_dir, node) = (&cx.config.state_dir, self.node()?);
        let recorded = records::load::<KeepTraffic>(state_dir, &cx.operation, &node.name)?;
        if self.0.leader {
            return early_guard::stop(state_dir, &cx.operation, node).await;
        }
        early_guard::hand_over(state_dir, &cx.operation, node).await?;
        if recorded.is_some_and(|recorded| recorded.leader) {
            globals::forget_node(state_dir, &cx.operation, node)?;
            records::save(state_dir, &cx.operation, &node.name, &Guarded {})?;
        }
        let _held = hold_subscriptions(node).await;
        continuity::detach(state_dir, &cx.operation, node)
    }

    fn is_recorded(&self, cx: &Context) -> Result<bool> {
        let node = self.node()?;
        let recorded = records::load::<KeepTraffic>(&cx.config.state_dir, &cx.operation, &node.name)?;
        let inherited = self.inherited();
        let guarded = inherited.is_empty() || wal_guard::remembers(cx, node, &inherited)?;
        Ok(recorded.as_ref() == Some(&self.0) && guarded)
    }
}

#[async_trait]
impl Step for KeepTrafficStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let cluster = required(&self.0.cluster, "cluster")?;
        for leader in
            [required(&cluster.old_leader, "old_leader")?, required(&cluster.new_leader, "new_leader")?]
        {
            required(&leader.node, "leader.node")?;
        }
        crate::monitor::side(self.0.side)?;
        Ok(if self.is_recorded(cx)? { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        // A node may have been promoted before this step first ran.
        let own = own_slots::of(&self.0).iter().map(OwnSlot::from).collect();
        wal_guard::remember(cx, self.node()?, &[own, self.inherited()].concat())?;
        self.demote(cx).await?;
        let before = records::load::<KeepTraffic>(&cx.config.state_dir, &cx.operation, &self.node()?.name)?;
        if before.is_none() && self.0.leader && self.0.side() == Side::Old && self.0.trailing_slots {
            // After a failover, the record from the conversion is on another host.
            globals::record_first_state(&cx.config.state_dir, &cx.operation, self.node()?).await?;
        }
        let was_primary = before.is_some_and(|before| before.leader);
        records::save(&cx.config.state_dir, &cx.operation, &self.node()?.name, &self.0)?;
        // The slots are in place when the operation becomes ready. After an error, the monitor keeps trying.
        if self.0.leader {
            let trailing =
                trailing_slots::maintain(&cx.config.state_dir, &cx.operation, &self.node()?.name).await;
            let idle = own_slots::maintain(&cx.config.state_dir, &self.0, was_primary).await;
            let databases = || Ok(own_slots::of(&self.0).into_iter().map(|own| own.database).collect());
            let triggers = fence::remote::readers::maintain(self.node()?, databases).await;
            if let Err(error) = idle.and(trailing).and(triggers) {
                cx.report.log("pgleap", error.to_string());
            }
        }
        Ok(())
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        if self.is_recorded(cx)? {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::NodeRecordMissing,
            format!(
                "the record of node {} is missing from \"{}\" after it was written",
                self.node()?.name,
                cx.config.state_dir.display()
            ),
        )
        .with_hint("Retry the operation."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        self.demote(cx).await?;
        // The monitor would do this, but it ends here. Other steps report a server that is down.
        if let Ok(session) = sql::connect_any(node).await {
            crate::switchover::handover::recover(node, &session).await?;
            // A standby that was cloned during a catch-up has them too.
            crate::replication::throughput::settings::restore(&session).await?;
        }
        // Locks out the guard, which may be about to fence the node.
        let _held = hold(node).await;
        fence::repair_backup(node).await?;
        self.drop_stale_slots(cx, node).await?;
        let own = own_slots::of(&self.0);
        wal_guard::retain(cx, node, |slot| {
            slot.database.is_empty() || self.0.leader && own.iter().any(|own| own.slot == slot.name)
        })?;
        records::remove::<KeepTraffic>(&cx.config.state_dir, &cx.operation, &node.name)?;
        // Other hosts check until the end whether the primary accepts writes, so they keep their access.
        if self.0.leader {
            fence::remote::readers::remove(node).await?;
        } else {
            readers::withdraw(&cx.config.state_dir, &cx.operation, &node.name)?;
        }
        if node.is_remote() {
            return Ok(());
        }
        let stays = self.0.stays().max(Side::Old) == self.0.side();
        if cx.finishing && stays {
            config_file::start_at_boot(cx, node)?;
        }
        if cx.finishing
            && stays
            && node.pglogical
            && self.0.side() == Side::New
            && let Err(error) = pgleap_host::upgrade::unload_pglogical::run(cx, node).await
        {
            // A preloaded library without its extension does nothing.
            let task = format!("{error}; remove it yourself before you uninstall pglogical");
            cx.report.log("pgleap", Code::ManualCleanup.annotate(task));
        }
        // From now on the data directory is an ordinary one, and no undo may remove it.
        if cx.finishing && stays && marker::made_by_operation(cx, Path::new(&node.data_dir))? {
            for name in [marker::FILE, log_target::START_LOG, RECORD, refresh_collations::RECORD] {
                let file = Path::new(&node.data_dir).join(name);
                pgleap_system::durable::remove(&file)
                    .with_context(|| format!("could not remove \"{}\"", file.display()))?;
            }
            if self.0.leader
                && let Err(error) = normalize_primary(node).await
            {
                // This does not affect writes, so `finish` continues.
                cx.report.log("pgleap", error.to_string());
            }
        }
        // The step that set a primary's fence also lifts it.
        if self.0.leader || !stays || !Path::new(&node.data_dir).join("PG_VERSION").exists() {
            return records::remove::<Guarded>(&cx.config.state_dir, &cx.operation, &node.name);
        }
        for note in open(&cx.config.state_dir, node, &cx.operation).await? {
            cx.report.log("pgleap", note);
        }
        Ok(())
    }
}

/// Leaves a primary in a state that other operations and tools can work with.
async fn normalize_primary(node: &Node) -> Result<()> {
    if ctl::manager(node).state().await? == ServerState::Stopped {
        return Ok(());
    }
    let context = || format!("could not restore normal operation on primary {}", node.name);
    let session = sql::connect_any(node).await?;
    let sql = "SELECT pg_is_in_recovery(), current_setting('full_page_writes') = 'off' OR (SELECT full_page_writes \
          FROM pg_control_checkpoint()), \
               coalesce(current_setting('primary_slot_name', true), '') LIKE 'pgleap\\_%'";
    let row = session.query_one(sql, &[]).await.with_context(context)?;
    let (standby, full_pages, seed): (bool, bool, bool) = (row.get(0), row.get(1), row.get(2));
    if standby {
        return Ok(());
    }
    if seed {
        // In a move the seed has become the primary. These would count again if it were a standby once more.
        for name in ["primary_slot_name", "primary_conninfo"] {
            session.batch_execute(&format!("ALTER SYSTEM RESET {name}")).await.with_context(context)?;
        }
        session.batch_execute("SELECT pg_reload_conf()").await.with_context(context)?;
    }
    if !full_pages {
        // There was no checkpoint since pg_upgrade. Until there is one, no standby of this primary can be
        // copied.
        session.batch_execute("CHECKPOINT").await.with_context(context)?;
    }
    Ok(())
}
