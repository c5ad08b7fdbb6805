//! Finds what keeps a logical slot from becoming consistent: older transactions that have a transaction id,
//! including prepared ones (snapbuild.c, `SnapBuildWaitSnapshot`). Transactions that only read do not matter.

use std::time::Duration;

use pgleap_postgres::sql::Session;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};

/// The most blockers to name.
const MAX_BLOCKERS: usize = 10;

/// One transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Blocker {
    /// The transaction of a session.
    Session {
        pid: i32,
        database: String,
        user: String,
        application: String,
        age: i64,
        query: String,
        waited_for: bool,
    },
    /// A transaction that is prepared for two-phase commit.
    Prepared { gid: String, database: String, owner: String, age: i64 },
}

/// The oldest of these transactions, while process `pid` creates a slot.
pub(super) async fn read(session: &Session, pid: i32) -> Result<Vec<Blocker>> {
    let context = || "could not list the transactions that block slot creation";
    // First the transaction that the slot waits for right now, then the oldest ones. Transactions that began
    // after the slot do not hold it back. The server does not show which ones these are, since it waits for
    // one transaction after the other.
    let sql = "SELECT a.pid, coalesce(a.datname::text, ''), coalesce(a.usename::text, ''), \
               coalesce(a.application_name, ''), \
               coalesce(extract(epoch FROM clock_timestamp() - a.xact_start), 0)::bigint, \
               coalesce(a.query, ''), a.pid = ANY (pg_blocking_pids($1)) \
               FROM pg_stat_activity a WHERE a.backend_xid IS NOT NULL AND a.pid <> $1 \
               ORDER BY 7 DESC, age(a.backend_xid) DESC LIMIT 10";
    let sessions = session.query(sql, &[&pid]).await.with_context(context)?;
    let sql = "SELECT gid, database::text, owner::text, \
               extract(epoch FROM clock_timestamp() - prepared)::bigint \
               FROM pg_prepared_xacts ORDER BY age(transaction) DESC LIMIT 10";
    let prepared = session.query(sql, &[]).await.with_context(context)?;
    let sessions = sessions.iter().map(|row| Blocker::Session {
        pid: row.get(0),
        database: row.get(1),
        user: row.get(2),
        application: row.get(3),
        age: row.get(4),
        query: pgleap_postgres::sql::query_start(row.get(5), 200),
        waited_for: row.get(6),
    });
    let prepared = prepared.iter().map(|row| Blocker::Prepared {
        gid: row.get(0),
        database: row.get(1),
        owner: row.get(2),
        age: row.get(3),
    });
    Ok(prepared.chain(sessions).take(MAX_BLOCKERS).collect())
}

impl Blocker {
    fn describe(&self) -> String {
        match self {
            Blocker::Session { pid, database, user, application, age, query, waited_for } => format!(
                "process {pid} of {user} ({application}) in \"{database}\", open for {age} s{}: {}",
                if *waited_for { ", currently blocking" } else { "" },
                query.split_whitespace().collect::<Vec<_>>().join(" "),
            ),
            Blocker::Prepared { gid, database, owner, age } => {
                format!("prepared transaction '{gid}' of {owner} in \"{database}\", {age} s old")
            }
        }
    }

    fn name(&self) -> String {
        match self {
            Blocker::Session { pid, .. } => format!("process {pid}"),
            Blocker::Prepared { gid, .. } => format!("prepared transaction '{gid}'"),
        }
    }
}

/// The progress diagnostic: the transaction that currently blocks the slot, and the number of others.
pub(super) fn waits_for(wanted: &DatabaseSlot, blockers: &[Blocker]) -> Option<StepError> {
    let waited = |blocker: &&Blocker| matches!(blocker, Blocker::Session { waited_for: true, .. });
    let first = blockers.iter().find(waited).or(blockers.first())?;
    let who = match first {
        Blocker::Session { pid, database, user, application, age, .. } => {
            format!("process {pid} of {user} ({application}) in \"{database}\", open for {age} s")
        }
        prepared @ Blocker::Prepared { .. } => prepared.describe(),
    };
    let more = match blockers.len() {
        1 => String::new(),
        all => format!(", and {} more", all - 1),
    };
    let message = format!(
        "replication slot \"{}\" is waiting for older transactions to finish: {who}{more}",
        wanted.slot
    );
    Some(StepError::new(Code::SlotWaitsForTransactions, message))
}

/// Logs which transactions the slot waits for.
pub(super) fn log_blockers(cx: &Context, wanted: &DatabaseSlot, waited: Duration, blockers: &[Blocker]) {
    let slot = &wanted.slot;
    let seconds = waited.as_secs();
    cx.report.log(
        "pgleap",
        format!("replication slot \"{slot}\" has been waiting {seconds} s for older transactions to finish"),
    );
    for blocker in blockers {
        cx.report.log("pgleap", blocker.describe());
    }
}

/// The error for a wait that took too long.
pub(super) fn timed_out(wanted: &DatabaseSlot, timeout_ms: u64, blockers: &[Blocker]) -> StepError {
    let names: Vec<String> = blockers.iter().map(Blocker::name).collect();
    let names = if names.is_empty() { "older transactions".to_owned() } else { names.join(", ") };
    StepError::new(
        Code::SlotCreationTimeout,
        format!(
            "could not create replication slot \"{}\" in database \"{}\" within {} s",
            wanted.slot,
            wanted.database,
            timeout_ms / 1000
        ),
    )
    .with_detail(
        "The slot cannot reach a consistent point while older transactions are open. No slot was \
             left behind.",
    )
    .with_hint(format!(
        "Finish {names} (COMMIT PREPARED, ROLLBACK PREPARED or pg_terminate_backend) or wait for \
             them, then retry."
    ))
    .with_evidence(blockers.iter().map(Blocker::describe))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn diagnostics_name_the_blocking_transactions() {
        let blockers = [
            Blocker::Prepared { gid: "g1".into(), database: "app".into(), owner: "u".into(), age: 90 },
            Blocker::Session {
                pid: 42,
                database: "app".into(),
                user: "u".into(),
                application: "etl".into(),
                age: 7,
                query: "UPDATE t\n  SET x = 1".into(),
                waited_for: true,
            },
        ];
        let slot = DatabaseSlot { database: "app".into(), slot: "pgleap_1_5".into(), lsn: 0 };
        let delay = waits_for(&slot, &blockers).unwrap();
        assert!(delay.is(Code::SlotWaitsForTransactions), "{delay}");
        for fact in ["pgleap_1_5", "process 42 of u (etl) in \"app\"", "7 s", "1 more"] {
            assert!(delay.message.contains(fact), "{delay}");
        }
        assert_eq!(waits_for(&slot, &[]), None);
        let error = timed_out(&slot, 5000, &blockers);
        assert!(error.is(Code::SlotCreationTimeout) && error.message.contains("5 s"), "{error}");
        assert!(error.hint.contains("prepared transaction 'g1', process 42"), "{error}");
        assert_eq!(
            error.evidence[1],
            "process 42 of u (etl) in \"app\", open for 7 s, currently blocking: UPDATE t SET x = 1"
        );
    }
}
