//! Terminates every session that the restricted rules would reject, and proves that these sessions are gone.
//!
//! The rules apply only to new connections. A connection that is authenticating uses the rules from the
//! moment of its fork. The postmaster is single-threaded: one handler signals its children and reads the
//! rules, and every later child uses the new rules. So every session from before the change is among the
//! children that exist once the signal has arrived. Each of these children has to be gone, or has to be a
//! process that may stay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_postgres::sql::{Session, TERMINATE};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::processes::Child;
use pgleap_system::wait::Wait;
use tokio::time::Instant;

use crate::pg::hba::AllowedClients;

/// A new process may take this long to appear in `pg_stat_activity`, where pgleap can classify it.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_millis(10);
/// A signal may arrive before its receiver can act on it. The agent repeats it after this time.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(250);

/// `backend_type` of the server's own processes, none of which runs a statement of a client (miscinit.c,
/// `GetBackendTypeDesc`, and the names of replication's workers).
const SERVER_BACKEND_TYPES: [&str; 23] = [
    "archiver",
    "autovacuum launcher",
    "autovacuum worker",
    "background writer",
    "checkpointer",
    "io worker",
    "logger",
    "logical replication apply worker",
    "logical replication launcher",
    "logical replication parallel worker",
    "logical replication tablesync worker",
    "logical replication worker",
    "slotsync worker",
    "slot sync worker",
    "startup",
    "stats collector",
    "walreceiver",
    "walsummarizer",
    "walwriter",
    "datachecksum launcher",
    // It has no database and only launches jobs. The server would not restart it.
    "pg_partman master background worker",
    // From PostgreSQL 19 on.
    "logical replication sequencesync worker",
    "syslogger",
];

/// A process as `pg_stat_activity` shows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Activity {
    /// The process ID.
    pub pid: i32,
    /// `backend_type`.
    pub kind: String,
    /// The session's role.
    pub user: String,
    /// The session's database.
    pub database: String,
    /// `application_name`.
    pub application: String,
    /// The client's address; empty on the unix socket.
    pub address: String,
    /// Whether it has no network connection. On a remote node: whether it is the login's.
    pub local: bool,
    /// The leader of a parallel worker.
    pub leader: Option<i32>,
    /// Whether its transaction has written anything.
    pub has_xid: bool,
}

impl Activity {
    /// Whether the process may continue while the node is fenced.
    pub fn may_stay(&self, kept: &AllowedClients, all: &BTreeMap<i32, Activity>) -> bool {
        match self.kind.as_str() {
            "client backend" => self.is_agent(kept) || self.is_own_patroni(kept) || self.is_rewind(kept),
            "walsender" if self.is_slot_reader(kept) => true,
            // In PostgreSQL 9.6 no walsender can run statements, and no rule can tell logical from physical ones.
            "walsender" if PgVersion(kept.major).needs_pglogical() => true,
            // A physical walsender names no database, and cannot run statements.
            "walsender" => {
                !self.is_logging_in() && (self.database.is_empty() || kept.logins.contains(&self.user))
            }
            "parallel worker" => {
                let leader = self.leader.and_then(|leader| all.get(&leader));
                leader.is_some_and(|leader| leader.kind != "parallel worker" && leader.may_stay(kept, all))
            }
            kind => SERVER_BACKEND_TYPES.contains(&kind),
        }
    }

    /// From PostgreSQL 18 on, a connection is listed while it logs in, without user and database
    /// (backend_status.c, `pgstat_bestart_initial`). A logical walsender looks like a physical one then.
    pub fn is_logging_in(&self) -> bool {
        matches!(self.kind.as_str(), "client backend" | "walsender")
            && self.user.is_empty()
            && self.database.is_empty()
            && !self.has_xid
    }

    /// An interrupted `pg_rewind` leaves its target unusable.
    fn is_rewind(&self, kept: &AllowedClients) -> bool {
        kept.rewind.exempts(&self.user, &self.database)
            && self.address.parse::<IpAddr>().is_ok_and(|address| kept.rewind.addresses.contains(&address))
    }

    fn is_slot_reader(&self, kept: &AllowedClients) -> bool {
        self.local && self.user == kept.superuser && self.application == pgleap_postgres::slots::READER
    }

    fn is_agent(&self, kept: &AllowedClients) -> bool {
        self.local && self.user == kept.superuser && self.application == "pgleap"
    }

    /// Whether this looks like the worker with which a standby copies logical slots
    /// (`sync_replication_slots`, from PostgreSQL 17 on). The worker only reads. When it is terminated, it
    /// reconnects automatically, with the login and from the address of the standby's own physical walsender.
    /// It has the walsender's application name if `primary_conninfo` sets one, and else a name of its own
    /// (slotsync.c). A job that uses the same login from that host has neither.
    pub fn is_slot_sync(&self, all: &BTreeMap<i32, Activity>) -> bool {
        let of_its_standby = |other: &Activity| {
            other.kind == "walsender"
                && other.database.is_empty()
                && (&other.user, &other.address) == (&self.user, &self.address)
                && (self.application == other.application || self.application.ends_with("slotsync worker"))
        };
        self.kind == "client backend" && !self.has_xid && all.values().any(of_its_standby)
    }

    /// The process, for a message.
    pub fn describe(&self) -> String {
        format!(
            "process {} ({}) of user \"{}\" in database \"{}\", application \"{}\"",
            self.pid, self.kind, self.user, self.database, self.application
        )
    }
}

/// The type is read as bytes, because pg_partman 4 leaves that of its workers uninitialized.
const ACTIVITY: &str = "SELECT pid, textsend(coalesce(@backend_type(pg_stat_activity), '')), \
    coalesce(usename::text, ''), coalesce(datname::text, ''), \
    coalesce(application_name, ''), {is_local}, \
    @leader_pid(pg_stat_activity), \
    backend_xid IS NOT NULL, coalesce(host(client_addr), '') FROM pg_stat_activity WHERE pid IS NOT NULL";

/// The provider's sessions can be neither kept out nor terminated.
const NOT_PROVIDERS: &str = concat!(
    " AND (usename = session_user OR usesysid NOT IN (SELECT oid FROM pg_roles WHERE rolsuper)) \
     AND datid IN (SELECT oid FROM pg_database WHERE NOT ",
    pgleap_postgres::is_providers_database!(),
    ")"
);

fn activity_query(session: &Session) -> String {
    let sql = session.expand(ACTIVITY);
    if session.is_remote() {
        sql.replace("{is_local}", "usename IS NOT DISTINCT FROM session_user") + NOT_PROVIDERS
    } else {
        sql.replace("{is_local}", "client_addr IS NULL AND coalesce(client_port, -1) = -1")
    }
}

/// Prepares the statements of [`evict`].
pub(super) async fn ready(session: &Session) -> Result<()> {
    let both =
        futures::future::try_join(session.ready(&activity_query(session)), session.ready(TERMINATE)).await;
    both.map(drop).with_context(|| "could not prepare to terminate client sessions")
}

/// All processes in `pg_stat_activity`, by process id. Those of a remote node's provider are left out.
pub async fn activity(session: &Session) -> Result<BTreeMap<i32, Activity>> {
    let rows = session
        .fetch(&activity_query(session), &[])
        .await
        .with_context(|| "could not read pg_stat_activity")?;
    let read = |row: &tokio_postgres::Row| Activity {
        pid: row.get(0),
        kind: String::from_utf8_lossy(row.get(1)).into_owned(),
        user: row.get(2),
        database: row.get(3),
        application: row.get(4),
        local: row.get(5),
        leader: row.get(6),
        has_xid: row.get(7),
        address: row.get(8),
    };
    Ok(rows.iter().map(read).map(|row| (row.pid, row)).collect())
}

/// Those of the postmaster's children that may stay for as long as they live.
pub(super) async fn staying(
    session: &Session,
    mut children: Vec<Child>,
    kept: &AllowedClients,
) -> Result<Vec<Child>> {
    let known = activity(session).await?;
    children.retain(|child| stays(*child, &known, kept));
    Ok(children)
}

/// `known` has to be younger than the child: one that is alive but not listed is not known to the server yet.
fn stays(child: Child, known: &BTreeMap<i32, Activity>, kept: &AllowedClients) -> bool {
    match known.get(&child.pid) {
        // PostgreSQL 9.6 shows an extension's worker without an application name just as it shows autovacuum.
        Some(row) if row.kind == "autovacuum worker" && PgVersion(kept.major).needs_pglogical() => {
            let title = child.title();
            !title.contains(": bgworker: ") || is_own(&title)
        }
        Some(row) => row.may_stay(kept, known),
        None => is_own(&child.title()),
    }
}

/// Terminates those of the postmaster's children that may not stay, and waits until they are gone. Returns
/// the number of terminated processes.
pub(super) async fn evict(
    session: &Session,
    mut left: Vec<Child>,
    kept: &AllowedClients,
    limit: Duration,
) -> Result<u32> {
    if left.is_empty() {
        return Ok(0);
    }
    let wait = Wait::quick(limit);
    let mut signaled: BTreeMap<i32, Instant> = BTreeMap::new();
    let mut terminated = BTreeSet::new();
    loop {
        left.retain(|child| !signaled.contains_key(&child.pid) || child.is_alive());
        // All remaining processes have been signaled. Querying the server now would only take CPU time
        // from them.
        let leaving =
            |child: &Child| signaled.get(&child.pid).is_some_and(|at| at.elapsed() < SIGNAL_INTERVAL);
        if !left.is_empty() && left.iter().all(leaving) && wait.again().await {
            continue;
        }
        let mut known = activity(session).await?;
        known.retain(|_, row| !row.is_logging_in());
        left.retain(|child| !stays(*child, &known, kept) && child.is_alive());
        if left.is_empty() {
            return Ok(u32::try_from(terminated.len()).unwrap_or(u32::MAX));
        }
        if wait.is_over() {
            return Err(not_terminated(&left, &known, limit));
        }
        let due = |pid: i32| signaled.get(&pid).is_none_or(|at| at.elapsed() >= SIGNAL_INTERVAL);
        let clients: Vec<i32> =
            left.iter().map(|child| child.pid).filter(|pid| known.contains_key(pid) && due(*pid)).collect();
        if !clients.is_empty() {
            session
                .fetch(TERMINATE, &[&clients])
                .await
                .with_context(|| "could not terminate client sessions")?;
        }
        let starting: Vec<Child> = left
            .iter()
            .filter(|child| {
                !known.contains_key(&child.pid) && wait.elapsed() >= STARTUP_GRACE_PERIOD && due(child.pid)
            })
            .copied()
            .collect();
        for child in &starting {
            child.terminate();
        }
        for pid in clients.into_iter().chain(starting.iter().map(|child| child.pid)) {
            signaled.insert(pid, Instant::now());
            terminated.insert(pid);
        }
        wait.rest().await;
    }
}

fn not_terminated(left: &[Child], known: &BTreeMap<i32, Activity>, limit: Duration) -> StepError {
    let describe = |child: &Child| match known.get(&child.pid) {
        Some(row) => row.describe(),
        None => format!("process {} (\"{}\"), which has not logged in yet", child.pid, child.title()),
    };
    let processes: Vec<String> = left.iter().map(describe).collect();
    StepError::new(
        Code::SessionsNotTerminated,
        format!(
            "could not terminate {} within {} ms",
            count(processes.len(), "client process", "client processes"),
            limit.as_millis()
        ),
    )
    .with_detail(format!("The first is {}.", processes.first().map_or("", String::as_str)))
    .with_evidence(processes)
}

/// How the titles begin of the processes that PostgreSQL 9.6 names differently, or that show their activity.
const TITLES_BEFORE_10: [&str; 4] =
    ["startup process   ", "wal receiver process   ", "wal writer process   ", "writer process   "];

/// Whether this is the name of one of pglogical's workers. They are not listed while they start and exit.
fn is_pglogical(name: &str) -> bool {
    let kind = name.trim_end_matches(|c: char| c.is_ascii_digit() || c == ':' || c == ' ');
    matches!(kind, "pglogical supervisor" | "pglogical manager" | "pglogical apply")
}

/// Recognizes the server's own processes that are not in `pg_stat_activity` by their titles: "postgres:
/// [cluster name: ]what".
fn is_own(title: &str) -> bool {
    let Some(title) = title.strip_prefix("postgres: ") else { return false };
    let what = title.rsplit_once(": ").map_or(title, |(_, what)| what);
    if is_pglogical(what) || TITLES_BEFORE_10.iter().any(|begin| format!("{what}   ").starts_with(begin)) {
        return true;
    }
    // Version 10 has "archiver process   last was".
    let what = Vec::from_iter(what.split_whitespace().filter(|word| *word != "process")).join(" ");
    SERVER_BACKEND_TYPES.contains(&what.as_str())
        || ["archiver last was ", "archiver archiving ", "archiver failed on "]
            .iter()
            .any(|begin| what.starts_with(begin))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept() -> AllowedClients {
        AllowedClients {
            superuser: "postgres".into(),
            logins: vec!["repl".into()],
            major: 15,
            ..AllowedClients::default()
        }
    }

    fn row(kind: &str, user: &str, database: &str, application: &str) -> Activity {
        let (kind, user, database, application) =
            (kind.into(), user.into(), database.into(), application.into());
        Activity { pid: 7, kind, user, database, application, local: true, ..Activity::default() }
    }

    #[test]
    fn only_the_server_the_agent_and_replication_stay() {
        let all = BTreeMap::from([
            (1, row("client backend", "postgres", "app", "pgleap")),
            (2, row("client backend", "app", "app", "pgleap")),
        ]);
        let stays = |row: &Activity| row.may_stay(&kept(), &all);
        assert!(stays(&all[&1]));
        assert!(!stays(&all[&2]), "a name is no proof");
        assert!(!stays(&Activity { local: false, ..all[&1].clone() }), "nor over the network");
        assert!(!stays(&row("client backend", "postgres", "app", "psql")));
        assert!(!stays(&row("client backend", "repl", "app", "pgleap")), "a login is for walsenders");
        assert!(stays(&row("walsender", "repl", "app", "x")) && stays(&row("walsender", "any", "", "x")));
        assert!(!stays(&row("walsender", "cdc", "app", "debezium")), "it can run statements");
        assert!(!stays(&row("walsender", "", "", "")), "it may become a logical one");
        assert!(stays(&row("checkpointer", "", "", "")) && !stays(&row("pg_cron launcher", "", "", "")));
        let worker = |leader| Activity { leader: Some(leader), ..row("parallel worker", "x", "app", "x") };
        assert!(stays(&worker(1)) && !stays(&worker(2)) && !stays(&worker(3)));
    }

    #[test]
    fn slot_sync_worker_is_recognized_by_its_walsender() {
        let from = |address: &str, row: Activity| Activity { address: address.into(), ..row };
        let worker = from("10.0.0.2", row("client backend", "repl", "postgres", "o2"));
        let walsender = from("10.0.0.2", row("walsender", "repl", "", "o2"));
        let all = BTreeMap::from([(1, worker.clone()), (2, walsender.clone())]);
        assert!(worker.is_slot_sync(&all));
        let named = |application: &str| Activity { application: application.into(), ..worker.clone() };
        assert!(named("main_slotsync worker").is_slot_sync(&all));
        assert!(!named("psql").is_slot_sync(&all), "a job of that host");
        assert!(!Activity { has_xid: true, ..worker.clone() }.is_slot_sync(&all), "it writes");
        assert!(!from("10.0.0.3", worker.clone()).is_slot_sync(&all), "no standby there");
        assert!(!Activity { user: "app".into(), ..worker.clone() }.is_slot_sync(&all));
        let logical = BTreeMap::from([(2, Activity { database: "app".into(), ..walsender })]);
        assert!(!worker.is_slot_sync(&logical), "a logical walsender is no standby");
    }

    #[test]
    fn titles_of_processes_that_have_not_logged_in_are_not_the_servers() {
        assert!(is_own("postgres: logger ") && is_own("postgres: main: stats collector"));
        assert!(is_own("postgres: n1: syslogger "), "PostgreSQL 19");
        assert!(is_own("postgres: archiver last was 000000010000000000000001"));
        assert!(is_own("postgres: stats collector process   "), "PostgreSQL 10");
        assert!(is_own("postgres: archiver process   last was 000000010000000000000001"), "PostgreSQL 10");
        for title in [
            "writer process",
            "wal writer process",
            "autovacuum launcher process",
            "startup process   recovering 000000010000000000000001",
            "wal receiver process   streaming 0/3000060",
            "bgworker: pglogical supervisor",
            "main: bgworker: pglogical apply 16384:2875150205",
        ] {
            assert!(is_own(&format!("postgres: {title}")), "PostgreSQL 9.6: {title}");
        }
        assert!(!is_own("postgres: pglogical apply 10.0.0.1(4711) authentication"));
        assert!(!is_own("postgres: writer process [local] authentication"));
        assert!(!is_own("postgres: app app 10.0.0.1(4711) authentication"));
        assert!(!is_own("postgres: logger db [local] authentication"));
        assert!(!is_own("/usr/lib/postgresql/15/bin/postgres -D /data"), "forked, and not named yet");
    }
}
