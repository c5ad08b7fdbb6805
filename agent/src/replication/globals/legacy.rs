//! Serves operations in [`Mode::Table`]. Their SQL functions send global objects through the published table
//! `shared`, and leave each change by `ALTER SYSTEM` as a row of the table `ddl` for the agent.

use std::collections::HashSet;

use pgleap_host::upgrade::altered_settings::{self, Change, NOTICE_PREFIX, Outcome};
use pgleap_postgres::sql::{Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::Statement;

use super::Mode;

/// Records what has changed on `side`, which is the publisher.
pub async fn share(home: &Session, schema: &str, side: &str) -> Result<()> {
    call(home, schema, "share", side).await
}

/// Takes the present state of `side` as known, before it becomes the publisher.
pub async fn forget_changes(home: &Session, schema: &str, side: &str) -> Result<()> {
    call(home, schema, "forget_changes", side).await
}

async fn call(home: &Session, schema: &str, function: &str, side: &str) -> Result<()> {
    if Mode::of(home, schema).await? != Mode::Table {
        return Ok(());
    }
    match home.batch_execute(&format!("SELECT {}.{function}({})", ident(schema), literal(side))).await {
        // The table was dropped in between.
        Err(_) if Mode::of(home, schema).await? != Mode::Table => Ok(()),
        result => result.with_context(|| "could not record the changes of roles"),
    }
}

/// Applies the rows with the tag `ALTER SYSTEM`. It belongs to the session that prepared it.
pub struct AlterSystem {
    rows: Statement,
    major: u32,
    schema: String,
    side: &'static str,
}

impl AlterSystem {
    pub async fn prepare(
        home: &Session,
        node: &Node,
        schema: &str,
        side: &'static str,
    ) -> Result<AlterSystem> {
        let sql = format!(
            "SELECT id::text, facts ->> 'object', facts ->> 'was', facts ->> 'now' FROM {}.ddl \
             WHERE tag = 'ALTER SYSTEM' AND outcome = 'later' AND ($1 OR at > now() - interval '1 min') ORDER BY at",
            ident(schema)
        );
        let rows =
            home.prepare(&sql).await.with_context(|| "could not prepare to list the ALTER SYSTEM changes")?;
        Ok(AlterSystem { rows, major: node.major, schema: schema.to_owned(), side })
    }

    /// On a subscriber, which records each outcome in the row.
    pub async fn while_subscribed(&self, home: &Session) -> Result<()> {
        for (id, change) in self.pending(home, true).await? {
            let outcome = match altered_settings::apply(home, &change, self.major).await? {
                Outcome::Unchanged => "done".to_owned(),
                Outcome::Altered => altered_settings::reload(home).await.map(|()| "done".to_owned())?,
                Outcome::Notice(reason) => format!("{NOTICE_PREFIX}{reason}"),
                Outcome::NotApplied(reason) => reason,
            };
            let sql = format!("UPDATE {}.ddl SET outcome = $1 WHERE id::text = $2", ident(&self.schema));
            home.execute(&sql, &[&outcome, &id])
                .await
                .with_context(|| "could not record the outcome of ALTER SYSTEM")?;
        }
        Ok(())
    }

    /// On a node that has just stopped subscribing. An update of the row would be published, so `done`
    /// remembers the rows instead.
    pub async fn after_switchover(&self, home: &Session, done: &mut HashSet<String>) -> Result<()> {
        for (id, change) in self.pending(home, false).await? {
            if done.contains(&id) {
                continue;
            }
            if altered_settings::apply(home, &change, self.major).await? == Outcome::Altered {
                // Record the value before the reload, which lets other sessions see and change it.
                share(home, &self.schema, self.side).await?;
                altered_settings::reload(home).await?;
            }
            done.insert(id);
        }
        Ok(())
    }

    async fn pending(&self, home: &Session, all: bool) -> Result<Vec<(String, Change)>> {
        let rows = home
            .query(&self.rows, &[&all])
            .await
            .with_context(|| "could not list the ALTER SYSTEM changes")?;
        Ok(rows
            .iter()
            .map(|row| (row.get(0), Change { name: row.get(1), was: row.get(2), now: row.get(3) }))
            .collect())
    }
}
