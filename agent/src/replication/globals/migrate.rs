//! Applies the changes by `ALTER SYSTEM` that version 1 of the installed SQL has left as rows.

use pgleap_common::statements::ddl::outcome::NOTICE;
use pgleap_host::upgrade::altered_settings::{self, Change, Outcome};
use pgleap_postgres::sql::{Session, ident};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

/// On a publisher that has just stopped subscribing. It cannot record outcomes, because that would be published.
/// So only recent rows count: the operator may have undone an earlier one.
pub(crate) async fn apply_last_settings(home: &Session, node: &Node, schema: &str) -> Result<()> {
    for (_, change) in left_settings(home, schema, "at > now() - interval '1 min'").await? {
        apply(home, node, &change).await?;
    }
    Ok(())
}

/// On the subscriber, before its first merge of roles and settings: applies the changes by `ALTER SYSTEM` that version 1
/// has left as rows of the table `ddl`. They are older than any that the agent pulls.
pub(super) async fn apply_left_settings(home: &Session, node: &Node, schema: &str) -> Result<()> {
    let record = format!("UPDATE {}.ddl SET outcome = $1 WHERE id::text = $2", ident(schema));
    for (id, change) in left_settings(home, schema, "true").await? {
        let outcome = apply(home, node, &change).await?;
        let recorded = home.execute(&record, &[&outcome, &id]).await;
        recorded.with_context(|| "could not record the outcome of ALTER SYSTEM")?;
    }
    Ok(())
}

/// The changes whose rows meet a `condition`, with the id of each row.
async fn left_settings(home: &Session, schema: &str, condition: &str) -> Result<Vec<(String, Change)>> {
    let sql = format!(
        "SELECT id::text, facts ->> 'object', facts ->> 'was', facts ->> 'now' FROM {}.ddl \
         WHERE tag = 'ALTER SYSTEM' AND outcome = 'later' AND {condition} ORDER BY at",
        ident(schema)
    );
    let rows = home.query(&sql, &[]).await.with_context(|| "could not list the ALTER SYSTEM changes")?;
    Ok(rows
        .iter()
        .map(|row| (row.get(0), Change { name: row.get(1), was: row.get(2), now: row.get(3) }))
        .collect())
}

/// Returns the outcome for the change's row.
async fn apply(home: &Session, node: &Node, change: &Change) -> Result<String> {
    Ok(match altered_settings::apply(home, change, node.major).await? {
        Outcome::Unchanged => "done".to_owned(),
        Outcome::Altered => altered_settings::reload(home).await.map(|()| "done".to_owned())?,
        Outcome::Notice(reason) => format!("{NOTICE}{reason}"),
        Outcome::NotApplied(reason) => reason,
    })
}
