//! A migration can start a resynchronization during a validation. That table is compared again once it has been copied
//! or dropped.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_host::state::evidence;
use pgleap_proto::step::{TableDifference, ValidatedOutput};
use pgleap_system::error::{Code, Result, required};

use super::Resync;
use crate::replication::validate::identity::{self, Identities};
use crate::replication::validate::record::Progress;
use crate::replication::validate::request::examples;
use crate::replication::validate::scope::Scope;

const MAX_REPETITIONS: u32 = 3;
/// A task's token changes with each of its steps, and here also when its table is dropped.
const TOKENS: &str = "SELECT name, concat(facts ->> 'token', c.oid) FROM {schema}.ddl \
    LEFT JOIN pg_class c ON c.oid::text = facts ->> 'relation' LEFT JOIN pg_namespace n ON n.oid = relnamespace, \
    coalesce(nspname || '.' || relname, \
      array_to_string(parse_ident(substring(settings ->> 'table' FROM '^[^0-9].*')), '.')) AS name \
    WHERE tag IN ('RESYNC', 'COMPARE') AND facts ? 'token' AND facts ->> 'relation' IS NOT NULL AND name IS NOT NULL";

/// A database and a table.
type Name = (String, String);

fn name(difference: &TableDifference) -> Name {
    (difference.database.clone(), difference.table.clone())
}

impl Resync<'_> {
    /// Compares the rows.
    pub async fn validate(&self, progress: Progress) -> Result<ValidatedOutput> {
        let (mut before, mut earlier) = (self.tokens().await?, self.identities().await?);
        let mut output = self.compare.rows(self.params, progress).await?;
        for _ in 0..MAX_REPETITIONS {
            let differing = BTreeSet::from_iter(output.differing.iter().map(name));
            if differing.is_empty() {
                break;
            }
            let databases = self.connect().await?;
            match self
                .copy(&databases, |task| differing.contains(&(task.database.clone(), task.table.clone())))
                .await
            {
                Err(error) if error.is(Code::ResyncFailed) => output.notes.extend(error.evidence),
                copied => drop(copied?),
            }
            let now = self.tokens().await?;
            let mut again = &differing & &now.difference(&before).map(|(name, _)| name.clone()).collect();
            if again.is_empty() {
                break;
            }
            // The table that differed may have been renamed, and another one given its name.
            let identities = self.identities().await?;
            for ((database, earlier), current) in earlier.iter().zip(identities.values()) {
                let mut renamed = Vec::from_iter(identity::renamed(earlier, current));
                renamed.retain(|(from, ..)| again.contains(&(database.clone(), (*from).to_owned())));
                again.extend(renamed.into_iter().map(|(_, to, _)| (database.clone(), to.to_owned())));
            }
            (before, earlier) = (now, identities);
            let mut params = self.params.clone();
            params.slots.retain(|slot| again.iter().any(|(database, _)| *database == slot.database));
            let scope =
                Scope { tables: again.iter().map(|(_, table)| table.clone()).collect(), ..Scope::default() };
            let progress = Progress::begin(&self.compare.config.state_dir, self.compare.operation, scope);
            let repeated = self.compare.rows(&params, progress.in_background()).await?;
            output.differing.retain(|one| !again.contains(&name(one)));
            output.differing.extend(repeated.differing.into_iter().filter(|one| again.contains(&name(one))));
            output.notes.extend(again.iter().map(|(database, table)| {
                format!("{database}: {table}: compared again, because it was rewritten or resynchronized meanwhile")
            }));
            evidence::keep(
                &self.compare.config.state_dir,
                self.compare.operation,
                examples(&output).collect(),
            )?;
        }
        Ok(output)
    }

    async fn identities(&self) -> Result<BTreeMap<String, Identities>> {
        let (node, mut all) = (required(&self.params.node, "node")?, BTreeMap::new());
        for slot in &self.params.slots {
            all.insert(slot.database.clone(), identity::read(node, &slot.database).await?);
        }
        Ok(all)
    }

    async fn tokens(&self) -> Result<BTreeSet<(Name, String)>> {
        let mut all = BTreeSet::new();
        for tasks in self.connect().await? {
            let rows = tasks.query(TOKENS, &[]).await?;
            all.extend(rows.iter().map(|row| ((tasks.database.clone(), row.get(0)), row.get(1))));
        }
        Ok(all)
    }
}
