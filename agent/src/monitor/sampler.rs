//! Takes a sample of one node: its state, and how far each database is replicated. This module is read-only.

use std::collections::HashMap;

use pgleap_host::fence::Scheduler;
use pgleap_host::pg::apply::ApplyWatch;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::subscriptions::readable;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::{ApplyState, SideDatabase, SlotAt, SlotState};
use pgleap_system::clock::now_us;
use pgleap_system::error::{Result, WithContext};

use super::lag::{self, DatabaseProgress, Lag, NodeProgress};
use super::markers::Markers;
use super::primaries::Primaries;

/// A node at one moment.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample {
    /// The time on this agent's clock.
    pub at_us: i64,
    /// The server's state, or why it is unknown.
    pub server: Result<Server, String>,
    /// Whether pgleap's fence rejects clients. `None` if that is unknown.
    pub fenced: Option<bool>,
    /// Whether the node is a primary whose databases pgleap's second lock has made read-only.
    pub read_only: bool,
    /// A scheduler that launches jobs inside the server.
    pub scheduler: Option<Scheduler>,
    /// The cluster that accepts writes; `None` if it is unknown.
    pub writer: Option<Side>,
    /// How far the node is behind that cluster, or why that is unknown.
    pub lag: Result<Lag, String>,
    /// Whether the lag is unknown because a table is being resynchronized.
    pub awaits_resync: bool,
    /// For each database with known marker rows: the node has everything older than this time on this agent's
    /// clock.
    pub marks: Vec<(String, i64)>,
    /// How a primary applies the other cluster's changes. Empty for other nodes.
    pub apply: Vec<ApplyState>,
}

/// The state that a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Whether the server is a standby.
    pub in_recovery: bool,
    /// The timeline that the server writes or replays.
    pub timeline: u32,
    /// The system identifier of the server's cluster.
    pub system_identifier: u64,
    /// The position that a standby has replayed, or that a primary has written.
    pub lsn: Lsn,
    /// Databases in which a subscription of pgleap is enabled.
    pub following: Vec<String>,
    /// How far the server's subscriptions have applied the other cluster's changes.
    pub origins: Vec<SlotAt>,
    /// What the other cluster has confirmed to the server's slots.
    pub confirmed: Vec<SlotAt>,
    /// The same slots, and whether they are usable.
    pub slots: Vec<SlotState>,
    /// Databases whose subscription has received something over its present connection.
    pub receiving: Vec<String>,
}

const SERVER: &str = "SELECT pg_is_in_recovery() AS in_recovery, \
    (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text AS lsn, \
    (SELECT system_identifier FROM pg_control_system()) AS system_identifier, \
    CASE WHEN pg_is_in_recovery() \
         THEN coalesce((SELECT max(received_tli) FROM pg_stat_wal_receiver), (SELECT timeline_id \
           FROM pg_control_checkpoint())) \
         ELSE ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int END AS timeline";
/// Also works on physical replicas: they replay the catalogs and the progress of the origins
/// (`xact_redo_commit` advances the origin).
const SUBSCRIPTIONS: &str = "SELECT d.datname::text AS database, s.subname::text AS name, s.subenabled AS enabled, \
    least(o.remote_lsn, (SELECT (array_agg(remote_lsn ORDER BY remote_lsn))[1] FROM pg_subscription stream \
      JOIN pg_replication_origin_status ON external_id = 'pg_' || stream.oid \
      WHERE s.subslotname LIKE '%of_' AND subdbid = d.oid AND subowner = s.subowner AND subenabled))::text AS remote, \
        s.oid IN (SELECT subid FROM pg_stat_subscription w WHERE w.pid IS NOT NULL \
      AND w.received_lsn > '0/0') AS receiving \
    FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
    LEFT JOIN pg_replication_origin_status o ON o.external_id = 'pg_' || s.oid \
    WHERE s.subname::text = ANY ($1) ORDER BY 1";
/// Columns that came with 16 and 17 are read from the row as JSON.
const SLOTS: &str = concat!(
    "SELECT database::text AS database, slot_name::text AS slot, confirmed_flush_lsn::text AS confirmed, temporary, \
    coalesce((to_jsonb(s) ->> 'failover')::boolean, false) AS failover, coalesce((to_jsonb(s) ->> 'synced')::boolean, \
      false) AS synced, \
    (",
    pgleap_common::wal_status!(),
    " IN ('lost', 'unreserved', '') OR coalesce((to_jsonb(s) ->> 'conflicting')::boolean, false) \
     OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL) AS lost \
    FROM pg_replication_slots s WHERE slot_name::text = ANY ($1) AND slot_type = 'logical' ORDER BY 1"
);

/// Before version 12, the delay is in `recovery.conf` and cannot be queried.
const DELAYED: &str = "SELECT CASE WHEN NOT pg_is_in_recovery() THEN NULL \
    WHEN pg_is_wal_replay_paused() THEN 'has WAL replay paused; run SELECT pg_wal_replay_resume() on it to resume' \
    WHEN current_setting('recovery_min_apply_delay', true) <> '0' \
    THEN 'delays WAL replay by ' || current_setting('recovery_min_apply_delay', true) \
    || ' because of recovery_min_apply_delay' END";

/// Sessions with one node, kept from one sample to the next.
pub struct Sampler {
    record: KeepTraffic,
    side: Side,
    /// For the state of the server. It reads only catalogs.
    session: Option<Session>,
    markers: Markers,
    /// A database that has the subscription, but is not in the record.
    pending: Option<String>,
    /// Whether the latest sample found the node to be the primary that accepts writes.
    pub is_write_owner: bool,
}

impl Sampler {
    /// Starts without open sessions.
    pub fn new(record: KeepTraffic, side: Side) -> Sampler {
        Sampler {
            record,
            side,
            session: None,
            markers: Markers::default(),
            pending: None,
            is_write_owner: false,
        }
    }

    fn node(&self) -> Node {
        self.record.node.clone().unwrap_or_default()
    }

    /// Takes a sample. A server or database that does not respond is part of the result.
    pub async fn sample(&mut self, primaries: &Primaries) -> Sample {
        let (node, cluster) = (self.node(), self.record.cluster.clone().unwrap_or_default());
        let is_own = |side: Side| side == self.side;
        let has_markers =
            !self.is_write_owner || !primaries.writer(now_us()).is_ok_and(|writer| is_own(writer.side));
        if has_markers {
            self.markers.refresh(&node, &cluster).await;
        } else {
            self.markers = Markers::default();
        }
        let mut sample = self.without_lag("").await;
        let writer = primaries.writer(now_us());
        sample.writer = writer.as_ref().ok().map(|writer| writer.side);
        self.is_write_owner = sample.writer == Some(self.side)
            && sample.server.as_ref().is_ok_and(|server| !server.in_recovery);
        let Ok(server) = &sample.server else { return sample };
        let pending = self.pending.as_ref().filter(|_| sample.writer != Some(self.side));
        let mut problem = pending.map(|name| format!("database \"{name}\" is being copied or is suspended"));
        let mut awaits_resync = false;
        let mut databases = Vec::new();
        for SideDatabase { database, .. } in cluster.databases.into_iter().filter(|_| !self.is_write_owner) {
            if problem.is_none() {
                problem = self.markers.problem(&node, &database);
                awaits_resync = self.markers.awaits_resync(&database);
            }
            let mark_us = self.markers.mark_us(&database, primaries);
            sample.marks.extend(mark_us.map(|at_us| (database.clone(), at_us)));
            let origin = server.origins.iter().find(|at| at.database == database).map(|at| Lsn(at.lsn));
            databases.push(DatabaseProgress { database, mark_us, origin });
        }
        let own =
            NodeProgress { side: self.side, in_recovery: server.in_recovery, lsn: server.lsn, databases };
        sample.lag = match (writer, problem) {
            (Err(why), _) => Err(why),
            (Ok(_), Some(problem)) => {
                let delayed = self.delayed(&node).await;
                sample.awaits_resync = awaits_resync && delayed.is_none();
                Err(delayed.unwrap_or(problem))
            }
            (Ok(writer), None) => lag::hybrid(sample.at_us, &own, &writer),
        };
        sample
    }

    /// Takes a sample of the server alone, without waiting for its databases. The lag is unknown for the given
    /// reason.
    pub async fn without_lag(&mut self, reason: &str) -> Sample {
        let server = self.server().await.map_err(|error| error.to_string());
        let at_us = now_us();
        let state = match &self.session {
            Some(session) => pgleap_host::fence::state_by(session).await.ok(),
            None => None,
        };
        if server.is_err() {
            self.session = None;
        }
        let is_standby = server.as_ref().is_ok_and(|server| server.in_recovery);
        Sample {
            at_us,
            fenced: state.as_ref().map(|state| state.operation().is_some()),
            read_only: !is_standby && state.as_ref().is_some_and(|state| state.keeps_writes_out()),
            scheduler: state.and_then(|state| state.scheduler),
            writer: None,
            lag: Err(server.as_ref().err().map_or(reason, String::as_str).to_owned()),
            awaits_resync: false,
            marks: Vec::new(),
            apply: Vec::new(),
            server,
        }
    }

    /// How the node applies the other cluster's changes, in every database.
    pub async fn apply(&mut self, watch: &mut ApplyWatch) -> Result<Vec<ApplyState>> {
        let (node, cluster) = (self.node(), self.record.cluster.clone().unwrap_or_default());
        let name = if self.side == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
        let session = session(&mut self.session, &node, &self.record).await?;
        let mut states = watch.observe_node(session, name, &node, now_us()).await?;
        states.retain(|state| cluster.databases.iter().any(|one| one.database == state.database));
        Ok(states)
    }

    async fn server(&mut self) -> Result<Server> {
        let node = self.node();
        let session = session(&mut self.session, &node, &self.record).await?;
        let context = || format!("could not read the state of node {}", node.name);
        let row = session.fetch_one(SERVER, &[]).await.with_context(context)?;
        let cluster = self.record.cluster.clone().unwrap_or_default();
        let names = [cluster.tag.clone(), cluster.reverse_tag.clone()];
        let rows = session
            .fetch(&readable(session, SUBSCRIPTIONS), &[&names.as_slice()])
            .await
            .with_context(context)?;
        let own_name = &names[usize::from(self.side == Side::Old)];
        let (mut following, mut origins, mut receiving) = (Vec::new(), HashMap::new(), Vec::new());
        self.pending = None;
        for row in &rows {
            let (database, name): (String, String) = (row.get("database"), row.get("name"));
            if cluster.databases.iter().all(|one| one.database != database) {
                // The subscription of a restored dump has no position.
                if sql::lsn(row, "remote")?.is_valid() {
                    self.pending = Some(database);
                }
                continue;
            }
            if name == *own_name {
                receiving.extend(row.get::<_, bool>("receiving").then(|| database.clone()));
                origins.insert(database.clone(), sql::lsn(row, "remote")?);
            }
            if row.get("enabled") {
                following.push(database);
            }
        }
        let slots = |database: &SideDatabase| match self.side {
            Side::Old => {
                (database.database.clone(), database.forward_slot.clone(), database.reverse_slot.clone())
            }
            Side::New => {
                (database.database.clone(), database.reverse_slot.clone(), database.forward_slot.clone())
            }
        };
        let slots: Vec<_> = cluster.databases.iter().map(slots).collect();
        let reached = slots.iter().filter_map(|(database, _, slot)| {
            let lsn = origins.get(database).filter(|lsn: &&Lsn| lsn.is_valid())?.0;
            Some(SlotAt { database: database.clone(), slot: slot.clone(), lsn })
        });
        let reached = reached.collect();
        let own: Vec<&String> = slots.iter().map(|(_, slot, _)| slot).collect();
        let rows = session.fetch(SLOTS, &[&own]).await.with_context(context)?;
        let (mut confirmed, mut states) = (Vec::new(), Vec::new());
        for row in &rows {
            let (database, slot): (String, String) = (row.get("database"), row.get("slot"));
            let lsn = sql::lsn(row, "confirmed")?;
            if lsn.is_valid() {
                confirmed.push(SlotAt { database: database.clone(), slot: slot.clone(), lsn: lsn.0 });
            }
            states.push(SlotState {
                database,
                slot,
                failover: row.get("failover"),
                synced: row.get("synced"),
                temporary: row.get("temporary"),
                lost: row.get::<_, bool>("lost") || !lsn.is_valid(),
            });
        }
        let timeline = row.get::<_, Option<i32>>("timeline").unwrap_or_default().cast_unsigned();
        Ok(Server {
            origins: reached,
            confirmed,
            slots: states,
            receiving,
            in_recovery: row.get("in_recovery"),
            timeline,
            system_identifier: row.get::<_, i64>("system_identifier").cast_unsigned(),
            lsn: sql::lsn(&row, "lsn")?,
            following,
        })
    }

    /// Why a standby is behind on purpose. It may lack the objects that the operation created, and errors
    /// about them would be misleading.
    async fn delayed(&mut self, node: &Node) -> Option<String> {
        let session = session(&mut self.session, node, &self.record).await.ok()?;
        let row = session.fetch_one(DELAYED, &[]).await.ok()?;
        let why: Option<String> = row.get(0);
        Some(format!("node {} {}", node.name, why?))
    }
}

/// The kept session, or a new one. It prefers database `postgres`, which applications are least likely to block.
async fn session<'s>(
    kept: &'s mut Option<Session>,
    node: &Node,
    record: &KeepTraffic,
) -> Result<&'s Session> {
    if let Some(session) = kept.take().filter(|session| !session.is_closed()) {
        return Ok(kept.insert(session));
    }
    let other = record
        .cluster
        .as_ref()
        .and_then(|cluster| cluster.databases.iter().find(|one| one.database != "template1"));
    let session = match (sql::connect(node, "postgres").await, other) {
        (Err(_), Some(other)) => sql::connect(node, &other.database).await?,
        (result, _) => result?,
    };
    Ok(kept.insert(session))
}
