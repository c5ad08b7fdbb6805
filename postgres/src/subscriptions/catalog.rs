//! Reading subscriptions and their origins without being a superuser.
//!
//! Before PostgreSQL 14, only a superuser can read `pg_subscription.oid`. `pg_stat_subscription` has the OID and the name,
//! but not the database, and pgleap uses one name in all databases. So a [record](labels) says which is which.

use std::borrow::Cow;

use pgleap_common::pg_version::Feature;
use pgleap_system::error::{Result, WithContext};

use crate::labels;
use crate::sql::Session;

fn hides_oids(session: &Session) -> bool {
    // The release that added `substream` made all columns public, except for the connection string.
    session.is_remote() && !session.version().has(Feature::Streaming)
}

/// Adapts one query on `pg_subscription` or `pg_replication_origin_status` to a remote node; others get it unchanged. It
/// must not read `subconninfo`, `subsynccommit` or whole rows. An OID that cannot be determined is 0.
pub fn readable<'a>(session: &Session, query: &'a str) -> Cow<'a, str> {
    if !session.is_remote() {
        return Cow::Borrowed(query);
    }
    let mut with =
        "pg_replication_origin_status AS (SELECT * FROM pg_show_replication_origin_status())".to_owned();
    if hides_oids(session) {
        with += &format!(
            ", pg_subscription AS (SELECT coalesce( \
               (SELECT min(subid) FROM pg_stat_subscription w JOIN ({}) AS record ON value = subid::text \
                WHERE w.subname = s.subname AND key = format('subscription %s in %s.', s.subname, subdbid)), \
               (SELECT min(subid) FROM pg_stat_subscription w WHERE w.subname = s.subname \
                HAVING min(subid) = max(subid)), \
               0) AS oid, subdbid, subname, subowner, subenabled, subslotname, subpublications \
             FROM pg_catalog.pg_subscription s)",
            labels::query(session)
        );
    }
    let query = query
        .replace("pg_catalog.pg_subscription ", "pg_subscription ")
        .replace("pg_catalog.pg_replication_origin_status", "pg_replication_origin_status");
    Cow::Owned(match query.trim_start().strip_prefix("WITH ") {
        Some(rest) => format!("WITH {with}, {rest}"),
        None => format!("WITH {with} {query}"),
    })
}

/// The key of the record of a subscription in the session's database, and its OID.
async fn identify(session: &Session, name: &str) -> Result<(String, u32)> {
    let sql = "SELECT format('subscription %s in %s.', $1::text, d.oid), objid \
        FROM pg_database d, pg_get_object_address('subscription', ARRAY[$1], '{}') WHERE datname = current_database()";
    let row = session.query_one(sql, &[&name]).await;
    row.map(|row| (row.get(0), row.get(1))).with_context(|| format!("could not find subscription \"{name}\""))
}

/// In the transaction that has created the subscription.
pub(super) async fn record_oid(session: &Session, name: &str) -> Result<()> {
    if !hides_oids(session) {
        return Ok(());
    }
    let (key, oid) = identify(session, name).await?;
    labels::put(session, &key, &oid).await
}

/// In the transaction that will drop the subscription.
pub(super) async fn forget_oid(session: &Session, name: &str) -> Result<()> {
    labels::remove(session, &identify(session, name).await?.0).await
}
