//! Opens sessions with every database of a primary before clients wait, and has queries about the whole
//! server.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use pgleap_common::pg_version::Feature;
use pgleap_common::units::count;
use pgleap_host::fence::configuration_errors;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::unread::Probe;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{SideDatabase, Timing};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::replication::globals;
use crate::replication::view::View;

/// One database and the session with it.
pub(super) struct Database {
    pub facts: SideDatabase,
    pub session: Session,
}

impl Database {
    async fn open(node: &Node, facts: &SideDatabase) -> Result<Database> {
        let session = sql::connect(node, &facts.database).await?;
        // The server logs two lines whenever a slot is read, and would add the statement to each.
        let settings = "SET synchronous_commit = local; SET max_parallel_workers_per_gather = 0; \
            SELECT set_config('log_min_error_statement', 'fatal', false) \
            WHERE current_setting('is_superuser')::boolean";
        session.batch_execute(settings).await.with_context(|| "could not prepare a session")?;
        Ok(Database { facts: facts.clone(), session })
    }

    pub async fn limit(&self, timeout: Duration) -> Result<()> {
        let set = format!("SET statement_timeout = '{}ms'", timeout.as_millis());
        self.session.batch_execute(&set).await.with_context(|| "could not set statement_timeout")
    }
}

/// The sessions with all databases of a primary, and perhaps [one more](Sessions::with_one_more).
pub(super) struct Sessions(pub Vec<Database>, Option<Database>, Mutex<BTreeMap<String, Probe>>);

impl Sessions {
    /// Opens one session with every database. Commits wait for this server's disk but for no standby: a
    /// standby that hangs must not hold up clients. What the agent writes here is checked on the other
    /// cluster.
    pub async fn open(view: &View) -> Result<Sessions> {
        let open = view.cluster.databases.iter().map(|facts| Database::open(view.node(), facts));
        Ok(Sessions(try_join_all(open).await?, None, Mutex::default()))
    }

    /// Adds a session for [`Sessions::any`]. It reads no slot, so it neither waits for that nor loses its
    /// plans by it.
    pub async fn with_one_more(mut self, view: &View) -> Result<Sessions> {
        self.1 = Some(Database::open(view.node(), &self.home()?.facts).await?);
        Ok(self)
    }

    /// The sessions that read copies of other tools' slots, by slot.
    pub async fn probes(&self) -> MutexGuard<'_, BTreeMap<String, Probe>> {
        self.2.lock().await
    }

    fn home(&self) -> Result<&Database> {
        let home = globals::home(self.0.iter().map(|database| database.facts.database.as_str()));
        let home = self.all().find(|database| home.is_none_or(|home| home == database.facts.database));
        home.ok_or_else(|| {
            StepError::new(Code::Internal, "the cluster has no database")
                .with_detail("This is a bug in pgleap.")
        })
    }

    fn all(&self) -> impl Iterator<Item = &Database> {
        self.1.iter().chain(&self.0)
    }

    /// From now on the server plans a statement once, and not for the values of each run.
    pub async fn keep_plans(&self) -> Result<()> {
        let each = self
            .all()
            .filter(|database| database.session.version().has(Feature::PlanCacheMode))
            .map(|database| database.session.batch_execute("SET plan_cache_mode = force_generic_plan"));
        try_join_all(each).await.map(drop).with_context(|| "could not prepare statements")
    }

    /// Limits how long each later statement may run. Zero means no limit, as for the server.
    pub async fn limit(&self, timeout: Duration) -> Result<()> {
        try_join_all(self.all().map(|database| database.limit(timeout))).await.map(drop)
    }

    /// As [`Sessions::limit`], for the session of [`Sessions::any`] alone. The others stay idle.
    pub async fn limit_any(&self, timeout: Duration) -> Result<()> {
        self.home()?.limit(timeout).await
    }

    /// Whether the server has closed one of the sessions. The caller then has to open all of them again.
    pub fn are_closed(&self) -> bool {
        self.all().any(|database| database.session.is_closed())
    }

    /// The session for queries about the whole server. Its database is [`globals::home`].
    pub fn any(&self) -> Result<&Session> {
        Ok(&self.home()?.session)
    }

    /// A session other than that of [`Sessions::any`]. Only [`Sessions::with_one_more`] makes sure that there
    /// is one.
    pub fn other(&self) -> Result<&Session> {
        let other = self.0.first().filter(|_| self.1.is_some()).map(|database| &database.session);
        other.ok_or_else(|| {
            StepError::new(Code::Internal, "there is no second session")
                .with_detail("This is a bug in pgleap.")
        })
    }
}

/// The timeline and identity of a primary.
pub(super) struct Primary {
    pub timeline: u32,
    pub system_identifier: u64,
}

/// Refuses a standby. Also refuses a server with errors in its configuration, since a reload would not take
/// effect.
pub(super) async fn check_primary(view: &View, session: &Session) -> Result<Primary> {
    let node = view.node();
    if sql::in_recovery(session).await? {
        return Err(StepError::new(
            Code::AttemptPrimaryUnavailable,
            format!("node {} is in recovery, so it is not the primary of its cluster", node.name),
        )
        .with_hint("After a failover, correct which node is the primary."));
    }
    let errors = configuration_errors(session).await?;
    if let Some(first) = errors.first() {
        return Err(StepError::new(
            Code::AttemptFenceIneffective,
            format!("the configuration of node {} contains an error: {first}", node.name),
        )
        .with_detail("A reload would not take effect.")
        .with_hint("Correct the configuration, then retry the switchover.")
        .with_evidence(errors));
    }
    // The name of a WAL file begins with the timeline that the server writes now. pg_control may still have
    // the previous one.
    let sql = "SELECT substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), system_identifier::text \
               FROM pg_control_system()";
    let row = session
        .query_one(sql, &[])
        .await
        .with_context(|| "could not read the timeline and system identifier")?;
    Ok(Primary {
        timeline: u32::from_str_radix(row.get(0), 16).with_context(|| "could not parse the timeline")?,
        system_identifier: row
            .get::<_, &str>(1)
            .parse()
            .with_context(|| "could not parse the system identifier")?,
    })
}

/// Fails while there are prepared transactions: they can still be committed, and that would be a write.
pub(super) async fn check_none_prepared(view: &View, session: &Session) -> Result<()> {
    let sql = "SELECT database::text || ': ' || gid FROM pg_prepared_xacts ORDER BY 1";
    let rows = session.fetch(sql, &[]).await.with_context(|| "could not list the prepared transactions")?;
    let found: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    match found.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(
            Code::PreparedTransactions,
            format!(
                "node {} has {} ({first})",
                view.node().name,
                count(found.len(), "prepared transaction", "prepared transactions")
            ),
        )
        .with_hint("Commit or roll back every prepared transaction, then retry the switchover.")
        .with_evidence(found)),
    }
}

const FLUSHED: &str = "SELECT pg_current_wal_flush_lsn()::text AS lsn";
const EMIT: &str = "SELECT pg_logical_emit_message(true, 'pgleap', $1)";

/// Returns the position up to which WAL is on the disk.
pub(super) async fn flushed(session: &Session) -> Result<Lsn> {
    let row = session.fetch_one(FLUSHED, &[]).await;
    sql::lsn(&row.with_context(|| "could not read the WAL position")?, "lsn")
}

/// Flushes everything that was committed before, and returns the flush position. The message turns this
/// transaction into a write; no subscriber applies it.
pub(super) async fn make_durable(session: &Session, what: &str) -> Result<Lsn> {
    let context = || "could not flush the WAL";
    // Prepared first. Otherwise the query for the position would overtake the commit.
    session.ready(EMIT).await.with_context(context)?;
    let commit = async { session.fetch(EMIT, &[&what]).await.with_context(context) };
    let (_, lsn) = futures::future::try_join(commit, flushed(session)).await?;
    Ok(lsn)
}

/// Measures the parts of a call, for its reply.
pub(super) struct Watch {
    last: Instant,
    timings: Vec<Timing>,
}

impl Watch {
    pub fn start() -> Watch {
        Watch { last: Instant::now(), timings: Vec::new() }
    }

    /// Ends the present part and names it.
    pub fn lap(&mut self, name: &str) {
        let us = u64::try_from(self.last.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.timings.push(Timing { name: name.to_owned(), us });
        self.last = Instant::now();
    }

    pub fn timings(self) -> Vec<Timing> {
        self.timings
    }
}
