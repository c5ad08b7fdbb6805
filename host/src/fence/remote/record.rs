//! Changes the fence together with its record, which is the comment of the role `pgleap_fence`. `close.sql` lists its keys.

use pgleap_postgres::is_providers_database;
use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::SimpleQueryMessage;

use crate::fence::Content;

const OPEN: &str = include_str!("open.sql");
const CLOSE: &str = include_str!("close.sql");

/// The databases that a fence covers.
pub(super) const DATABASES: &str = concat!(
    "SELECT oid, datname, datdba, coalesce(datacl, acldefault('d', datdba)) AS acl FROM pg_database \
     WHERE datallowconn AND datconnlimit <> -2 AND NOT ",
    is_providers_database!()
);

/// The unique index on the names of roles is a lock across databases, which an advisory lock is not.
const LOCK: &str = "CREATE ROLE pgleap_fence_lock";
const UNLOCK: &str = "DROP ROLE pgleap_fence_lock";

/// The lock of a lost agent expires before the next one stops waiting. The provider's standby must not miss a change.
const BEGIN: &str = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '5s'; SET LOCAL lock_timeout = '10s'; \
    SET LOCAL synchronous_commit = on";

const PRIVILEGES: &str = "coalesce(d.datacl, acldefault('d', d.datdba))";
const UNFENCED_PRIVILEGES: &str = "(SELECT nullif(ARRAY( \
      SELECT makeaclitem(e.grantee, e.grantor, e.privilege_type, e.is_grantable) \
      FROM aclexplode(nullif(coalesce(d.datacl, acldefault('d', d.datdba)), '{}')) AS e \
      WHERE (e.privilege_type = 'CONNECT' AND fence -> 'closed' ? d.oid::text \
        AND fence -> 'logins' ? e.grantee::text) IS NOT TRUE \
      UNION ALL \
      SELECT makeaclitem(coalesce(g.grantee, d.datdba), coalesce(g.grantor, d.datdba), 'CONNECT', g.is_grantable) \
      FROM jsonb_to_recordset(fence -> 'grants') AS g(database oid, grantor oid, grantee oid, is_grantable bool) \
      WHERE g.database = d.oid), '{}') \
    FROM (SELECT ({record}) OFFSET 0) AS saved(fence))";

const SETTINGS: &str = "FROM pg_db_role_setting s";
const UNFENCED_SETTINGS: &str = "FROM (SELECT setdatabase, setrole, ARRAY( \
      SELECT e FROM unnest(setconfig) AS e WHERE g.database IS NULL OR e !~ '^default_transaction_read_only=' \
      UNION ALL SELECT 'default_transaction_read_only=' || g.value WHERE g.value IS NOT NULL) AS setconfig \
    FROM pg_db_role_setting \
      LEFT JOIN jsonb_to_recordset(({record}) -> 'settings') AS g(database oid, role oid, value text) \
      ON (g.database, g.role) = (setdatabase, setrole)) s";

pub(super) fn expand(sql: &str) -> String {
    sql.replace("{record}", include_str!("record.sql")).replace("{databases}", DATABASES)
}

/// Makes a query see a remote node as it is without its fence. That applies to exactly these two texts:
/// `coalesce(d.datacl, acldefault('d', d.datdba))` and `FROM pg_db_role_setting s`.
pub fn unfenced(session: &Session, sql: &str) -> String {
    if !session.is_remote() {
        return sql.to_owned();
    }
    sql.replace(PRIVILEGES, &expand(UNFENCED_PRIVILEGES)).replace(SETTINGS, &expand(UNFENCED_SETTINGS))
}

/// Makes statements about databases and roles act on a remote node as if it had no fence. The result is one transaction,
/// so no other session sees the node open.
pub fn around(session: &Session, statements: &str) -> String {
    if !session.is_remote() {
        return statements.to_owned();
    }
    format!("{LOCK}; {}; {statements}\n; SET LOCAL ROLE NONE; {}; {UNLOCK}", expand(OPEN), expand(CLOSE))
}

/// The databases that admit readers; `None` if there is no fence.
pub(super) async fn readers(session: &Session) -> Result<Option<Vec<u32>>> {
    let sql = expand(
        "SELECT ARRAY(SELECT jsonb_array_elements_text(fence -> 'readers')::oid) FROM ({record}) AS r",
    );
    let rows = session.fetch(&sql, &[]).await.with_context(|| "could not read the state of the fence")?;
    Ok(rows.first().map(|row| row.get(0)))
}

/// The texts are keys and values of the record, as arguments of `jsonb_build_object`.
pub(super) enum Change<'a> {
    Close(&'a str),
    /// Leaves an open node open.
    Amend(&'a str),
    Open,
    /// Only waits for other changes.
    Nothing,
}

/// Commits a change if `check` accepts the previous fence. A standby receives it from its primary instead. Nothing else
/// may use the session meanwhile.
///
/// `COMMIT` is a message of its own. So a message of a dead agent that arrives late either never commits, or ends a
/// transaction whose lock every newer change has to wait for.
pub(super) async fn change(
    session: &Session,
    change: Change<'_>,
    check: impl Fn(&Content) -> Result<()>,
) -> Result<()> {
    let close = |default: &str, keys: &str| {
        format!(
            "{}; SELECT set_config('pgleap.fence', coalesce((coalesce(nullif(current_setting('pgleap.fence'), ''), \
             {default})::jsonb || jsonb_build_object({keys}))::text, ''), true) IS NULL; {}",
            expand(OPEN),
            expand(CLOSE)
        )
    };
    let statements = match change {
        Change::Close(keys) => close("'{}'", keys),
        Change::Amend(keys) => close("NULL", keys),
        Change::Open => expand(OPEN),
        Change::Nothing => String::new(),
    };
    let previous = expand("SELECT ({record}) ->> 'operation'");
    let context = || "could not change the fence";
    let sent = session.simple_query(&format!("{BEGIN}; {LOCK}; {previous}; {statements}; {UNLOCK}")).await;
    let checked = sent.with_context(context).and_then(|messages| {
        let operation = messages.iter().find_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row.get(0).map(str::to_owned)),
            _ => None,
        });
        check(
            &operation
                .flatten()
                .map_or(Content::Open, |operation| Content::Fenced { operation, intact: true }),
        )
    });
    if checked.is_ok() {
        return session.batch_execute("COMMIT").await.with_context(context);
    }
    let _ = session.batch_execute("ROLLBACK").await;
    if pgleap_postgres::sql::in_recovery(session).await.unwrap_or(false) { Ok(()) } else { checked }
}
