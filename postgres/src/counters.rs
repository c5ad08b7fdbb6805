//! A server's counters for transaction IDs and OIDs. Applications store both, in queues and as references to large
//! objects, so the subscriber's counters must not be behind the publisher's when it takes over. A running server
//! can advance them only by consuming values.

use pgleap_common::pg_version::Feature;
use pgleap_proto::agent::Counters;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::Row;

use super::sql::Session;

/// How far the subscriber stays ahead of an idle publisher, so that nothing is left to do in the pause.
const MIN_LEAD: u32 = 10_000;
/// The most values of each counter that one statement consumes. That takes about a second.
const MAX_STEP: u32 = 100_000;
/// The most transactions in one query, where a function cannot end them.
const MAX_TRANSACTIONS: u64 = 2_000;
/// A new remote node starts at zero, and could need days. Each of its OIDs also leaves dead rows in the catalogs.
const MAX_REMOTE_DEFICIT: Counters = Counters { xid: 100_000_000, oid: 5_000_000 };

/// Consumes one OID. All catalogs share the counter, and no maintenance locks this one for long.
const NEXT_OID: &str = "pg_catalog.pg_nextoid('pg_catalog.pg_am', 'oid', 'pg_catalog.pg_am_oid_index')";
/// The same without `pg_nextoid`. The transaction has to be rolled back.
const NEXT_OID_BY_WRITING: &str = "pg_catalog.lo_create(0)";

fn has_nextoid(session: &Session) -> bool {
    session.version().has(Feature::OidColumns) && !session.is_remote()
}

/// PL/pgSQL that runs a statement and rolls it back.
fn rolled_back(session: &Session, statement: &str) -> String {
    if session.version().has(Feature::Procedures) {
        return format!("{statement}; ROLLBACK");
    }
    format!("BEGIN {statement}; RAISE SQLSTATE 'PGLER'; EXCEPTION WHEN SQLSTATE 'PGLER' THEN NULL; END")
}

/// `None`: the server is a standby.
pub async fn read(session: &Session) -> Result<Option<Counters>> {
    let context = || "could not read the next transaction ID";
    let oid = if has_nextoid(session) {
        NEXT_OID
    } else {
        let write = rolled_back(session, &format!("id := {NEXT_OID_BY_WRITING}"));
        let consume = format!(
            "DO $$ DECLARE id oid; BEGIN IF pg_is_in_recovery() THEN RETURN; END IF; {write}; \
             PERFORM set_config('pgleap.oid', id::text, false); END $$"
        );
        session.batch_execute(&consume).await.with_context(context)?;
        "current_setting('pgleap.oid', true)::oid"
    };
    let sql =
        format!("SELECT txid_snapshot_xmax(txid_current_snapshot()), {oid} WHERE NOT pg_is_in_recovery()");
    let rows = session.fetch(&sql, &[]).await.with_context(context)?;
    let counters = |row: &Row| Counters { xid: row.get::<_, i64>(0).unsigned_abs(), oid: row.get(1) };
    Ok(rows.first().map(counters))
}

/// As [`read`], and fails on a standby.
pub async fn of_primary(session: &Session) -> Result<Counters> {
    read(session)
        .await?
        .ok_or_else(|| StepError::new(Code::NodeIsStandby, "the primary has become a standby"))
}

/// How far the first OID is behind the second. OIDs wrap around.
fn oid_deficit(own: u32, other: u32) -> u32 {
    u32::try_from(other.wrapping_sub(own).cast_signed()).unwrap_or(0)
}

/// Whether one of the counters `own` is behind that of `other`.
pub fn is_behind(own: Counters, other: Counters) -> bool {
    own.xid < other.xid || oid_deficit(own.oid, other.oid) > 0
}

/// Where the subscriber's counters should be, or `None` if they are far enough ahead. The lead covers twice what the
/// publisher has consumed since its `previous` counters.
pub fn goal(own: Counters, publisher: Counters, previous: Counters) -> Option<Counters> {
    let ahead = |lead: u32| Counters {
        xid: publisher.xid + 2 * publisher.xid.saturating_sub(previous.xid) + u64::from(lead),
        oid: publisher.oid.wrapping_add(2 * oid_deficit(previous.oid, publisher.oid).min(1 << 28) + lead),
    };
    is_behind(own, ahead(MIN_LEAD / 2)).then(|| ahead(MIN_LEAD))
}

/// The `goal`, except that a remote node gives up on a counter that is too far behind.
pub fn attainable(session: &Session, own: Counters, mut goal: Counters) -> Counters {
    if session.is_remote() && goal.xid.saturating_sub(own.xid) > MAX_REMOTE_DEFICIT.xid {
        goal.xid = own.xid;
    }
    if session.is_remote() && oid_deficit(own.oid, goal.oid) > MAX_REMOTE_DEFICIT.oid {
        goal.oid = own.oid;
    }
    goal
}

/// Advances the counters from `own` towards `goal`, by a limited amount, and returns them. They are not flushed. The
/// session must not be in a transaction.
pub async fn advance(session: &Session, own: Counters, goal: Counters) -> Result<Counters> {
    let xid = goal.xid.min(own.xid + u64::from(MAX_STEP));
    let oids = oid_deficit(own.oid, goal.oid).min(MAX_STEP);
    let next_oid = if has_nextoid(session) { NEXT_OID } else { NEXT_OID_BY_WRITING };
    let write =
        rolled_back(session, &format!("PERFORM {next_oid} FROM pg_catalog.generate_series(1, {oids})"));
    let context = || "could not advance the next transaction ID";
    if session.version().has(Feature::Procedures) {
        let consume = format!(
            "DO $$ BEGIN {write}; WHILE pg_catalog.txid_current() < '{xid}' LOOP ROLLBACK; END LOOP; END $$"
        );
        session.batch_execute(&consume).await.with_context(context)?;
        return of_primary(session).await;
    }
    session.batch_execute(&format!("DO $$ BEGIN {write}; END $$")).await.with_context(context)?;
    loop {
        let reached = of_primary(session).await?;
        let left = xid.saturating_sub(reached.xid).min(MAX_TRANSACTIONS);
        if left == 0 {
            return Ok(reached);
        }
        let consume = "BEGIN; SELECT pg_catalog.txid_current(); ROLLBACK;".repeat(left as usize);
        session.batch_execute(&consume).await.with_context(context)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lead_grows_with_the_load_and_oids_wrap_around() {
        let at = |xid, oid| Counters { xid, oid };
        let idle = at(1_000, u32::MAX - 99);
        assert_eq!(goal(at(500, 20_000), idle, idle), Some(at(11_000, 9_900)));
        assert_eq!(goal(at(6_000, 20_000), idle, idle), None);
        assert_eq!(goal(at(50_000, idle.oid), idle, idle), Some(at(11_000, 9_900)));
        assert_eq!(goal(at(50_000, 20_000), at(101_000, 20_000), idle), Some(at(311_000, 70_200)));
    }
}
