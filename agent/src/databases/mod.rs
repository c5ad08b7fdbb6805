//! Starts, suspends and ends the replication of one database, on one primary. It uses the steps that do this for all
//! databases at the start of an operation. `docs/design/databases.md` explains the design.

mod check;
mod publisher;

mod subscriber;

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::with_copies;
use pgleap_host::fence;
use pgleap_host::state::records;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_postgres::{neighbors, slots, subscriptions};
use pgleap_proto::Lsn;
use pgleap_proto::agent::{DatabaseAction as Action, DatabaseRequest, ListedDatabase};
use pgleap_proto::node::Node;
use pgleap_proto::step::{
    CreateMarker, CreateSlots, DatabaseSlot, DdlPolicy, KeepTraffic, ProtectFromPatroni, Publish, SparedSlot,
    Subscribe,
};
use pgleap_proto::traffic::SideDatabase;
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::wait::Wait;
use tokio_postgres::Row;

use crate::monitor::Monitor;
use crate::replication::continuity;
use crate::replication::view::View;
use crate::replication::wal_guard::{self, OwnSlot};
use crate::step::convert::create_marker::CreateMarkerStep;
use crate::step::convert::create_slots::CreateSlotsStep;
use crate::step::convert::publish::PublishStep;
use crate::step::replicate::subscribe::SubscribeStep;
use crate::step::seed::protect_from_patroni::ProtectFromPatroniStep;
use crate::step::{Probe, Step};

/// The longest wait for sessions to end, for the monitor, and for standbys.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// The databases of a primary that accepts writes.
pub async fn list(node: &Node) -> Result<Vec<ListedDatabase>> {
    let session = lease_any(node).await?;
    let sql = concat!(
        "SELECT datname::text, oid, datallowconn AND NOT datistemplate, \
               ARRAY(SELECT slot_name::text FROM pg_replication_slots WHERE datoid = d.oid) \
               FROM pg_database d WHERE datconnlimit <> -2 AND NOT ",
        pgleap_postgres::is_providers_database!(),
        " ORDER BY oid"
    );
    let rows = session.fetch(sql, &[]).await.with_context(|| "could not list databases")?;
    check_role(node, &session, true).await?;
    session.release();
    let listed = |row: &Row| ListedDatabase {
        name: row.get(0),
        oid: row.get(1),
        is_ordinary: row.get(2),
        slots: row.get(3),
    };
    Ok(rows.iter().map(listed).collect())
}

async fn check_role(node: &Node, session: &Session, publishes: bool) -> Result<()> {
    // The client authentication file decides, because the owner of a database can change its settings.
    if sql::in_recovery(session).await? || fence::state_by(session).await?.operation().is_some() == publishes
    {
        return Err(refusal(format!(
            "node {} is not the {}",
            node.name,
            if publishes { "publisher" } else { "subscriber" }
        )));
    }
    Ok(())
}

fn refusal(message: String) -> StepError {
    StepError::new(Code::DatabaseNotChanged, message)
}

/// One request for one database.
pub(crate) struct Database<'a> {
    cx: Context,
    view: View,
    request: &'a DatabaseRequest,
    monitor: &'a Monitor,
    slots: &'a SideDatabase,
    /// The slot on this node.
    pub own: DatabaseSlot,
    /// The slot on the other primary.
    upstream: DatabaseSlot,
}

impl<'a> Database<'a> {
    pub fn new(cx: Context, request: &'a DatabaseRequest, monitor: &'a Monitor) -> Result<Database<'a>> {
        let (view, slots) = (
            View::of(&cx.config, request.cluster.clone(), request.side)?,
            required(&request.database, "database")?,
        );
        let [own, upstream] = [view.own_slot(slots), view.upstream_slot(slots)].map(|slot| DatabaseSlot {
            database: slots.database.clone(),
            slot: slot.to_owned(),
            lsn: 0,
        });
        Ok(Database {
            cx: Context { guard: request.guard, ..cx },
            view,
            request,
            monitor,
            slots,
            own,
            upstream,
        })
    }

    /// Returns the node's WAL position afterwards.
    pub async fn run(&self) -> Result<Lsn> {
        let (server, publishes) =
            (&sql::connect_any(self.node()).await?, self.request.side == self.request.writer);
        check_role(self.node(), server, publishes).await?;
        let action = self.request.action();
        if matches!(action, Action::Suspend | Action::Remove) {
            self.set_monitored(false).await?;
            self.set_attached(false).await?;
        } else {
            check::name(self)?;
        }
        match (action, publishes) {
            (Action::Check, true) => check::publisher(self, server).await,
            (Action::Check, false) => check::subscriber(self, server).await,
            (Action::Create, true) => publisher::create(self, server).await,
            (Action::Create, false) => subscriber::create(self, server).await,
            (Action::Enable, false) => subscriber::enable(self, server).await,
            (Action::Copy, false) => subscriber::copy(self, server).await,
            (Action::Monitor, true) => publisher::monitor(self, server).await,
            (Action::Monitor, false) => self.start_monitor(server).await,
            (Action::Suspend, true) => publisher::suspend(self, server).await,
            (Action::Suspend, false) => subscriber::suspend(self, server).await,
            (Action::Remove, true) => publisher::remove(self, server).await,
            (Action::Remove, false) => subscriber::remove(self, server).await,
            _ => Err(StepError::new(Code::IncompatibleRequest, "the request has no valid action")),
        }?;
        pgleap_common::failpoint::reach_of("database.changed", &format!("{action:?}"))
            .await
            .with_context(|| self.context())?;
        neighbors::wal_position(server).await
    }

    fn node(&self) -> &Node {
        self.view.node()
    }

    /// The name on the publisher.
    fn name(&self) -> &str {
        &self.slots.database
    }

    /// The quoted name of pgleap's schema.
    fn schema(&self) -> String {
        ident(&self.view.cluster.tag)
    }

    fn context(&self) -> String {
        format!(
            "could not change the replication of database \"{}\" on node {}",
            self.name(),
            self.node().name
        )
    }

    async fn execute(&self, session: &Session, sql: &str) -> Result<()> {
        session.batch_execute(sql).await.with_context(|| self.context())
    }

    async fn apply(&self, step: impl Step) -> Result<()> {
        match step.probe(&self.cx).await? {
            Probe::Done(_) => return Ok(()),
            Probe::Blocked(reason) => return Err(reason),
            Probe::Ready => step.act(&self.cx).await?,
        }
        step.verify(&self.cx).await.map(drop)
    }

    fn marker(&self, database: &str) -> CreateMarkerStep {
        let cluster = &self.view.cluster;
        let old = cluster.old_leader.as_ref().and_then(|old| old.node.as_ref());
        CreateMarkerStep(CreateMarker {
            node: Some(self.node().clone()),
            tag: cluster.tag.clone(),
            reverse_tag: cluster.reverse_tag.clone(),
            databases: vec![database.to_owned()],
            inherited: false,
            is_cloned: false,
            remote_major: old.filter(|old| old.is_remote()).map_or(0, |old| old.major),
            old_major: old.map_or(0, |old| old.major),
            ddl: DdlPolicy::Carry.into(),
            logins: vec![cluster.old_login.clone(), cluster.new_login.clone()],
            manual_resync: self.request.manual_resync,
        })
    }

    fn publication(&self, name: &str, database: &str) -> PublishStep {
        let (node, databases) = (Some(self.node().clone()), vec![database.to_owned()]);
        PublishStep(Publish {
            node,
            publication: name.to_owned(),
            databases,
            timeout_ms: self.request.slot_timeout_ms,
        })
    }

    /// Creates pgleap's schemas, event triggers and publication.
    async fn install(&self, database: &str) -> Result<()> {
        self.apply(self.marker(database)).await?;
        self.apply(self.publication(self.view.publication(), database)).await?;
        let sql = format!(
            "SELECT {}.note_triggers(ARRAY(SELECT t.oid FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid \
             WHERE relnamespace <> {}::regnamespace), true)",
            self.schema(),
            sql::literal(&self.schema())
        );
        self.execute(&sql::connect(self.node(), database).await?, &sql).await
    }

    /// Has Patroni ignore this node's slots.
    async fn protect_slots(&self) -> Result<()> {
        if self.node().patroni.is_none() {
            return Ok(());
        }
        let streams = continuity::request(&self.cx.config.state_dir, &self.cx.operation, self.node())?
            .and_then(|request| request.streams);
        let slots = with_copies(&self.own.slot, streams).into_iter();
        let slots = slots.map(|slot| SparedSlot { slot, database: self.name().to_owned() }).collect();
        let step = ProtectFromPatroniStep(ProtectFromPatroni {
            node: Some(self.node().clone()),
            slots,
            ..Default::default()
        });
        if self.request.action() == Action::Suspend && step.verify(&self.cx).await.is_ok() {
            return Ok(());
        }
        step.spare_slots(&self.cx).await
    }

    async fn create_slot(&self) -> Result<()> {
        self.apply(CreateSlotsStep(CreateSlots {
            node: Some(self.node().clone()),
            slots: vec![self.own.clone()],
            timeout_ms: self.request.slot_timeout_ms,
            failover: PgVersion(self.node().major).has(Feature::FailoverSlots),
            trailing_slots: false,
        }))
        .await
    }

    fn guarded_slots(&self) -> [OwnSlot; 2] {
        [OwnSlot::from(&self.own), OwnSlot::trailing(&self.own)]
    }

    async fn drop_slots(&self, server: &Session) -> Result<()> {
        // Trailing slots are created under the same lock.
        let _held = fence::hold(self.node()).await;
        for slot in self.guarded_slots() {
            slots::drop(server, &slot.name, Evidence::RowsRemain).await?;
        }
        wal_guard::forget(&self.cx, self.node(), &self.guarded_slots())
    }

    /// Creates this node's subscription in a database, disabled, with its origin at `lsn`.
    async fn subscribe(&self, server: &Session, database: &str, lsn: u64) -> Result<()> {
        let step = SubscribeStep(Subscribe {
            node: Some(self.node().clone()),
            publisher: self.request.upstream.clone(),
            publication: self.view.subscription().to_owned(),
            subscription: self.view.subscription().to_owned(),
            target_lsn: lsn,
            ..Subscribe::default()
        });
        subscriptions::forget_nameless_origins(server).await?;
        let slot = DatabaseSlot { database: database.to_owned(), ..self.upstream.clone() };
        step.subscribe(&self.cx, &slot, required(&self.view.other().node, "node")?.major).await
    }

    async fn set_attached(&self, is_attached: bool) -> Result<()> {
        continuity::set_attached(&self.cx, self.node(), &self.upstream, is_attached).await
    }

    /// Changes the node's record, and waits until the monitor uses it.
    async fn set_monitored(&self, is_monitored: bool) -> Result<()> {
        let (state_dir, operation, node) = (&self.cx.config.state_dir, &self.cx.operation, &self.node().name);
        let held = fence::hold(self.node()).await;
        let Some(mut record) = records::load::<KeepTraffic>(state_dir, operation, node)? else {
            return Ok(());
        };
        let databases = &mut record.cluster.get_or_insert_default().databases;
        databases.retain(|one| one.forward_slot != self.slots.forward_slot);
        databases.extend(is_monitored.then(|| self.slots.clone()));
        records::save(state_dir, operation, node, &record)?;
        drop(held);
        let wait = Wait::of(WAIT_TIMEOUT);
        while self.monitor.has_database(operation, node, &self.slots.forward_slot) != is_monitored {
            if !wait.again().await {
                return Err(refusal("the monitor has not read its record".to_owned()).context(self.context()));
            }
        }
        Ok(())
    }

    async fn start_monitor(&self, server: &Session) -> Result<()> {
        wal_guard::remember(&self.cx, self.node(), &self.guarded_slots())?;
        // A standby needs the subscription if it is promoted. One that lags further is reported for its lag.
        let (lsn, wait) = (neighbors::wal_position(server).await?.to_string(), Wait::of(WAIT_TIMEOUT));
        let sql = "SELECT FROM pg_stat_replication JOIN pg_stat_activity USING (pid) \
                   WHERE datid IS NULL AND replay_lsn IS NOT NULL AND flush_lsn < $1::text::pg_lsn";
        while server.execute(sql, &[&lsn]).await.with_context(|| self.context())? > 0 {
            if !wait.again().await {
                tracing::warn!(
                    database = self.name(),
                    "a lagging standby has not received the subscription yet"
                );
                break;
            }
        }
        self.set_monitored(true).await
    }

    /// Terminates the sessions of a database whose application names match a pattern of `LIKE`.
    async fn disconnect(&self, server: &Session, database: &str, applications: &[&str]) -> Result<()> {
        let sql = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
            WHERE datname::text = $1 AND application_name LIKE ANY ($2) \
              AND (current_setting('is_superuser')::boolean \
                OR usesysid IN (SELECT oid FROM pg_roles WHERE NOT rolsuper))";
        let wait = Wait::of(WAIT_TIMEOUT);
        while server.execute(sql, &[&database, &applications]).await.with_context(|| self.context())? > 0 {
            if !wait.again().await {
                return Err(refusal("its sessions do not end".to_owned()).context(self.context()));
            }
        }
        Ok(())
    }
}
