//! Reads the tables of a publication on its publisher and those of a subscription on its subscriber, and
//! compares them. If the subscription lacks a table, that table gets no changes, and no lag shows that.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pgleap_common::statements;
use pgleap_common::unsplit;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::sql::{Session, ident, literal};
use super::subscriptions::readable;
use super::upstream;

/// `(schema, table)` and the state in `pg_subscription_rel`; `r` is ready.
pub type Subscribed = BTreeMap<(String, String), String>;

/// Tables of a publication, as the publisher lists them. `session` is that of the subscriber, `node`.
pub async fn published(
    session: &Session,
    node: &Node,
    publisher: &Conninfo,
    database: &str,
    publication: &str,
) -> Result<Vec<(String, String)>> {
    // As bytes, because not every name can be converted to UTF-8.
    let sql = format!(
        "SELECT to_json(convert_to(coalesce(json_agg(json_build_array(schemaname, tablename)), '[]')::text, {})) \
         FROM pg_publication_tables WHERE pubname = {}",
        literal(session.client_encoding()),
        literal(publication)
    );
    let bytes: String = upstream::query(node, publisher, database, &sql).await?;
    let context = || format!("could not read the tables of publication \"{publication}\"");
    let row = session.query_one("SELECT $1::text::bytea", &[&bytes]).await.with_context(context)?;
    serde_json::from_str(&session.charset().decode(row.get(0))).with_context(context)
}

/// Tables of a subscription and its streams in the session's database. One that is ahead of its worker counts as ready.
pub async fn subscribed(session: &Session, subscription: &str) -> Result<Subscribed> {
    let sql = concat!(
        "SELECT n.nspname::text, c.relname::text, replace(r.srsubstate::text, 's', CASE r.srsublsn::text \
           WHEN $2 THEN 'd' ELSE 'r' END) FROM pg_subscription_rel r \
               JOIN pg_subscription s ON s.oid = r.srsubid JOIN pg_class c ON c.oid = r.srrelid \
               JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_database d ON d.oid = s.subdbid \
               WHERE ",
        unsplit!("s.subname"),
        " = $1 AND d.datname = current_database() AND c.relkind <> 'S'"
    );
    let rows = session.query(&*readable(session, sql), &[&subscription, &statements::ddl::LOADING_LSN]).await;
    let rows =
        rows.with_context(|| format!("could not read the tables of subscription \"{subscription}\""))?;
    Ok(rows.iter().map(|row| ((row.get(0), row.get(1)), row.get(2))).collect())
}

/// The [`differences`] between the tables of the session's database and those of its subscription. Both lists are of
/// the same moment, since the subscription's worker may be creating a table. Tables that are being resynchronized are
/// left out, because that adds them.
pub async fn own_differences(session: &Session, subscription: &str) -> Result<BTreeSet<String>> {
    let context = || "could not list tables";
    let schema = statements::schema_of(subscription);
    let has_tasks = super::ddl::is_trusted(session, schema).await?;
    session.batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ").await.with_context(context)?;
    let rows = session.query(statements::PUBLISHABLE, &[]).await.with_context(context)?;
    let mut own: Vec<(String, String)> = rows.iter().map(|row| (row.get(1), row.get(2))).collect();
    own.retain(|(schema, _)| !(session.uses_pglogical() && schema == "pglogical"));
    let mut subscribed = subscribed(session, subscription).await?;
    if has_tasks {
        let sql = format!(
            "SELECT nspname::text, relname::text FROM {}.tasks() JOIN pg_class c ON c.oid = relation \
             JOIN pg_namespace n ON n.oid = relnamespace WHERE step IN ('stale', 'copying')",
            ident(schema)
        );
        let rows = session.query(&sql, &[]).await.with_context(context)?;
        let incomplete = BTreeSet::from_iter(rows.iter().map(|row| (row.get(0), row.get(1))));
        own.retain(|table| !incomplete.contains(table));
        subscribed.retain(|table, _| !incomplete.contains(table));
    }
    session.batch_execute("COMMIT").await.with_context(context)?;
    Ok(differences(&own, &subscribed))
}

/// Whether this is a working table of pg_repack. Its rows stay in the cluster in which it runs.
pub fn is_of_pg_repack(schema: &str, table: &str) -> bool {
    let number = table.strip_prefix("log_").or_else(|| table.strip_prefix("table_"));
    schema == "repack" && number.is_some_and(|n| !n.is_empty() && n.bytes().all(|byte| byte.is_ascii_digit()))
}

/// What differs between both lists, and the tables that are not ready. Each text names a table.
pub fn differences(published: &[(String, String)], subscribed: &Subscribed) -> BTreeSet<String> {
    let published: BTreeSet<&(String, String)> =
        published.iter().filter(|(schema, table)| !is_of_pg_repack(schema, table)).collect();
    let describe = |(schema, table): &(String, String), what: &str| format!("{schema}.{table}: {what}");
    let missing = published.iter().filter(|table| !subscribed.contains_key(**table));
    let missing = missing
        .map(|table| describe(table, "published but not subscribed, so its changes are skipped silently"));
    let extra = subscribed.keys().filter(|table| !published.contains(table));
    let extra = extra.map(|table| describe(table, "subscribed but not published"));
    let unready = subscribed.iter().filter(|(_, state)| *state != "r");
    let unready = unready
        .map(|(table, state)| describe(table, &format!("not ready: its rows are being copied ({state})")));
    missing.chain(extra).chain(unready).collect()
}

/// The differences that persist. DDL arrives a moment after it ran on the publisher, so a difference counts only
/// if every check finds it.
pub struct Lasting {
    wait: Wait,
    left: Option<BTreeSet<String>>,
}

impl Lasting {
    /// Checks for this long.
    pub fn over(limit: Duration) -> Lasting {
        Lasting { wait: Wait::of(limit), left: None }
    }

    /// Adds the result of a check. Returns `false` if it was the last one: nothing is left, or the time is up.
    pub async fn again(&mut self, found: BTreeSet<String>) -> bool {
        let left = match self.left.take() {
            None => found,
            Some(left) => left.intersection(&found).cloned().collect(),
        };
        let again = !left.is_empty() && self.wait.again().await;
        self.left = Some(left);
        again
    }

    /// Fails if any difference was found by every check.
    pub fn check(self, database: &str) -> Result<()> {
        check_same(database, &self.left.unwrap_or_default())
    }
}

/// Refuses any difference.
pub fn check_same(database: &str, found: &BTreeSet<String>) -> Result<()> {
    if found.is_empty() {
        return Ok(());
    }
    let sample = found.iter().take(3).cloned().collect::<Vec<_>>().join("; ");
    let message = format!(
        "the subscription and its publication have different tables in database \"{database}\": {sample}"
    );
    Err(StepError::new(Code::TableSetsDiffer, message)
        .with_hint(
            "Make these tables the same in both clusters, or wait until their rows are copied, then retry.",
        )
        .with_evidence(found.iter().cloned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str) -> (String, String) {
        ("public".to_owned(), name.to_owned())
    }

    #[test]
    fn any_difference_is_refused_and_named() {
        let ready = |names: &[&str]| -> Subscribed {
            names.iter().map(|name| (table(name), "r".to_owned())).collect()
        };
        assert!(check_same("d", &differences(&[table("a"), table("b")], &ready(&["a", "b"]))).is_ok());
        let found = differences(&[table("a"), table("b")], &ready(&["a", "c"]));
        let error = check_same("d", &found).unwrap_err();
        assert_eq!(error.evidence.len(), 2);
        assert!(error.is(Code::TableSetsDiffer), "{error}");
        assert!(error.message.contains("public.b: published but not subscribed"), "{}", error.message);
        let copying: Subscribed = [(table("a"), "d".to_owned())].into();
        assert_eq!(differences(&[table("a")], &copying).len(), 1);
        let working = ("repack".to_owned(), "log_16652".to_owned());
        assert!(differences(&[table("a"), working], &ready(&["a"])).is_empty());
    }

    #[tokio::test]
    async fn only_persistent_difference_is_refused() {
        let found =
            |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<String>>();
        let mut changing = Lasting::over(Duration::ZERO);
        let mut lasting = Lasting::over(Duration::ZERO);
        for tables in [["a", "b", "old"], ["a", "b", "new"]] {
            assert!(!lasting.again(found(&tables)).await, "the time is over");
            assert!(!changing.again(found(tables.get(2..).unwrap_or_default())).await);
        }
        assert!(changing.check("d").is_ok(), "old arrived, and new is new");
        assert_eq!(lasting.check("d").unwrap_err().evidence.len(), 2);
    }
}
