//! Opens sessions with every database of a leader before clients wait, and has queries about the whole
//! server.

use std::time::Duration;

use futures::future::try_join_all;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{SideDatabase, Timing};
use tokio::time::Instant;

use super::view::View;
use crate::error::{Code, Result, StepError, WithContext};
use crate::fence::configuration_errors;
use crate::globals;
use crate::pg::sql::{self, Session};

/// One database and the session with it.
pub(super) struct Database {
    pub facts: SideDatabase,
    pub session: Session,
}

impl Database {
    async fn open(node: &Node, facts: &SideDatabase) -> Result<Database> {
        let session = sql::connect(node, &facts.database).await?;
        let settings = "SET synchronous_commit = local; SET max_parallel_workers_per_gather = 0";
        session.batch_execute(settings).await.with_context(|| "preparing a session")?;
        Ok(Database { facts: facts.clone(), session })
    }

    async fn limit(&self, most: Duration) -> Result<()> {
        let set = format!("SET statement_timeout = '{}ms'", most.as_millis());
        self.session.batch_execute(&set).await.with_context(|| "limiting how long a statement may run")
    }
}

/// The sessions with all databases of a leader, and perhaps [one more](Sessions::with_one_more).
pub(super) struct Sessions(pub Vec<Database>, Option<Database>);

impl Sessions {
    /// Opens one session with every database. Commits wait for this server's disk but for no standby: a
    /// standby that hangs must not hold up clients. What the agent writes here is checked on the other side.
    pub async fn open(view: &View) -> Result<Sessions> {
        let open = view.cluster.databases.iter().map(|facts| Database::open(view.node(), facts));
        Ok(Sessions(try_join_all(open).await?, None))
    }

    /// Adds a session for [`Sessions::any`]. It reads no slot, so it neither waits for that nor loses its plans by it.
    pub async fn with_one_more(mut self, view: &View) -> Result<Sessions> {
        self.1 = Some(Database::open(view.node(), &self.home()?.facts).await?);
        Ok(self)
    }

    fn home(&self) -> Result<&Database> {
        let home = globals::home(self.0.iter().map(|database| database.facts.database.as_str()));
        let home = self.all().find(|database| home.is_none_or(|home| home == database.facts.database));
        home.ok_or_else(|| {
            StepError::new(Code::StepInterrupted, "the cluster has no database; this is a defect of pgleap")
        })
    }

    fn all(&self) -> impl Iterator<Item = &Database> {
        self.1.iter().chain(&self.0)
    }

    /// From now on the server plans a statement once, and not for the values of each run.
    pub async fn keep_plans(&self) -> Result<()> {
        let each = self
            .all()
            .map(|database| database.session.batch_execute("SET plan_cache_mode = force_generic_plan"));
        try_join_all(each).await.map(drop).with_context(|| "preparing statements")
    }

    /// Limits how long each later statement may run. Zero means no limit, as for the server.
    pub async fn limit(&self, most: Duration) -> Result<()> {
        try_join_all(self.all().map(|database| database.limit(most))).await.map(drop)
    }

    /// As [`Sessions::limit`], for the session of [`Sessions::any`] alone. The others sleep on.
    pub async fn limit_any(&self, most: Duration) -> Result<()> {
        self.home()?.limit(most).await
    }

    /// Whether the server has closed one of the sessions. The caller then has to open all of them again.
    pub fn are_closed(&self) -> bool {
        self.all().any(|database| database.session.is_closed())
    }

    /// The session for queries about the whole server. Its database is [`globals::home`].
    pub fn any(&self) -> Result<&Session> {
        Ok(&self.home()?.session)
    }

    /// A session other than that of [`Sessions::any`]. Only [`Sessions::with_one_more`] makes sure that there is one.
    pub fn other(&self) -> Result<&Session> {
        let other = self.0.first().filter(|_| self.1.is_some()).map(|database| &database.session);
        other.ok_or_else(|| {
            StepError::new(Code::StepInterrupted, "there is no second session; this is a defect of pgleap")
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
            format!(
                "node {} is in recovery: it is not the leader of its side (any more); after a failover, correct the leader",
                node.name
            ),
        ));
    }
    let wrong = configuration_errors(session).await?;
    if let Some(first) = wrong.first() {
        return Err(StepError::new(Code::AttemptFenceIneffective, format!(
            "the configuration of node {} has an error, so that a reload would not take it: {first}; correct it, then try \
             again",
            node.name
        ))
        .with_evidence(wrong));
    }
    // The name of a WAL file begins with the timeline that the server writes now. pg_control may still have
    // the previous one.
    let sql = "SELECT substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8), system_identifier::text \
               FROM pg_control_system()";
    let row = session.query_one(sql, &[]).await.with_context(|| "asking for timeline and identity")?;
    Ok(Primary {
        timeline: u32::from_str_radix(row.get(0), 16).with_context(|| "reading the timeline")?,
        system_identifier: row.get::<_, &str>(1).parse().with_context(|| "reading the system identifier")?,
    })
}

/// Refuses while there are prepared transactions: somebody may still commit them, and that would be a write.
pub(super) async fn check_none_prepared(view: &View, session: &Session) -> Result<()> {
    let sql = "SELECT database::text || ': ' || gid FROM pg_prepared_xacts ORDER BY 1";
    let rows = session.fetch(sql, &[]).await.with_context(|| "looking for prepared transactions")?;
    let found: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    match found.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(Code::PreparedTransactions, format!(
            "node {} has {} prepared transactions ({first}); let them be committed or rolled back, then try again",
            view.node().name,
            found.len()
        ))
        .with_evidence(found)),
    }
}

const FLUSHED: &str = "SELECT pg_current_wal_flush_lsn()::text AS lsn";
const EMIT: &str = "SELECT pg_logical_emit_message(true, 'pgleap', $1)";

/// Returns the position up to which WAL is on the disk.
pub(super) async fn flushed(session: &Session) -> Result<Lsn> {
    let row = session.fetch_one(FLUSHED, &[]).await;
    sql::lsn(&row.with_context(|| "reading the WAL position")?, "lsn")
}

/// Brings everything that was committed before onto the disk. Returns the position up to which WAL is on the
/// disk then. The message turns this transaction into a write; no subscriber applies it.
pub(super) async fn make_durable(session: &Session, what: &str) -> Result<Lsn> {
    let doing = || "writing everything to the disk";
    // Prepared first. Otherwise the question for the position would overtake the commit.
    session.ready(EMIT).await.with_context(doing)?;
    let commit = async { session.fetch(EMIT, &[&what]).await.with_context(doing) };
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
