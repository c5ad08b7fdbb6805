//! Takes stale tables through [`Saver`] before they are emptied. The fact `released` of a task records that, until
//! another gap opens. These statements work with every version of the installed SQL.

use pgleap_proto::states::LossKind;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, required};

use super::Resync;
use super::tasks::Tasks;
use crate::replication::continuity::own_slots::may_hide_writes;
use crate::replication::saving::{Data, Saver};

/// The most tables that a refusal names.
const MAX_NAMED: usize = 20;

/// Each table, the open gap, and whether the table may have rows of its own: the operator or a conflict has called for
/// its repair, it was not published, or the gap is more than skipped transactions.
const DUE: &str = "SELECT facts ->> 'token', relation::regclass::text, coalesce(gap ->> 'token', ''), relkind = 'r' \
      AND (facts ->> 'since' = '0/0' OR facts ? 'was_unpublished' OR NOT gap ? 'is_skip') IS TRUE \
    FROM {schema}.tasks() JOIN pg_class c ON c.oid = relation, {schema}.gap() AS gap \
    WHERE is_pending AND step = 'stale' AND facts ->> 'released' IS DISTINCT FROM coalesce(gap ->> 'token', '')";

const HAS_NAME: &str = "SELECT FROM {schema}.ddl \
    WHERE outcome <> 'done' AND facts ->> 'token' = $1 AND (facts ->> 'relation')::oid::regclass::text = $2";

const RELEASE: &str = "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object({released}, $2::text) \
    WHERE outcome <> 'done' AND facts ->> 'token' = $1";

const FAIL: &str = "SELECT {schema}.fail_task(id, $2) FROM {schema}.tasks() WHERE facts ->> 'token' = $1";

/// The tables of these outlines, unless their resynchronization is in progress.
const NAMED: &str = "SELECT c.oid::regclass::text FROM jsonb_array_elements($1::text::jsonb) AS o \
    JOIN pg_class c ON c.oid = {schema}.relation(o -> 'name') AND relkind = 'r' \
    WHERE c.oid NOT IN (SELECT relation FROM {schema}.tasks() WHERE step = 'copying' OR step = 'stale' AND is_pending)";

fn consent(database: &str, table: &str) -> String {
    LossKind::Table.consent(&format!("{database}.{table}"))
}

impl Resync<'_> {
    pub(super) fn saver(&self) -> Saver {
        Saver::new(self.compare.config, self.compare.operation)
    }

    /// Refuses tables that are too large to save, before an operator's request makes them stale.
    pub(super) async fn check_sizes(&self, tasks: &Tasks, outlines: &str, accepted: &[String]) -> Result<()> {
        let (mut first, mut needed) = (None, Vec::new());
        for row in tasks.query(NAMED, &[&outlines]).await? {
            let (table, consent) = (row.get(0), consent(&tasks.database, row.get(0)));
            if !accepted.contains(&consent)
                && let Err(error) = self.saver().check_size(&tasks.session, Data::Table(table)).await
            {
                first.get_or_insert(error.context(format!("cannot resynchronize table {table}")));
                needed.push(consent);
            }
        }
        let Some(error) = first else { return Ok(()) };
        needed.truncate(MAX_NAMED);
        let error = error
            .with_detail(format!("With --accept {}, the rows are deleted without a copy.", needed.join(",")))
            .with_hint("Raise that limit, or save the rows yourself; see docs/deletions.md.");
        Err(needed.into_iter().fold(error, StepError::with_accept))
    }

    /// Releases the stale tables. The task of one that cannot be saved fails. With `accepted`, releases only those.
    pub(super) async fn release(&self, tasks: &Tasks, accepted: Option<&[String]>) -> Result<()> {
        let (node, database) = (required(&self.params.node, "node")?, tasks.database.as_str());
        let (state_dir, operation) = (&self.compare.config.state_dir, self.compare.operation);
        for row in tasks.query(DUE, &[]).await? {
            let (token, table, gap): (&str, &str, &str) = (row.get(0), row.get(1), row.get(2));
            let evidence = match accepted {
                Some(accepted) if accepted.contains(&consent(database, table)) => Some(Evidence::Consent),
                // The caller's transaction locks the tables.
                Some(_) => continue,
                None if row.get(3) || may_hide_writes(state_dir, operation, &tasks.session).await? => None,
                None => Some(Evidence::Replicated),
            };
            let passed = Box::pin(self.saver().pass((node, database), Data::Table(table), evidence)).await;
            // Replicated DDL may have dropped the table, or given its name to another one.
            if tasks.query(HAS_NAME, &[&token, &table]).await?.is_empty() {
                continue;
            }
            match passed {
                Ok((evidence, file)) => {
                    if let Some(file) = file {
                        let line =
                            format!("saved table {table} in \"{}\" on host {}", file.display(), node.host);
                        self.compare.report.log("pgleap", line);
                    }
                    let sql = RELEASE.replace("{released}", Statement::ReleaseTable.sql(evidence));
                    tasks.query(&sql, &[&token, &gap]).await?
                }
                Err(error) if is_permanent(&error) => {
                    let reason =
                        format!("{} (--accept {} discards it)", error.message, consent(database, table));
                    tasks.query(FAIL, &[&token, &reason]).await?
                }
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }
}

/// A damaged table, which is one reason for a resynchronization, cannot be read.
fn is_permanent(error: &StepError) -> bool {
    error.is(Code::OnlyCopy) || ["22", "54", "58", "XX"].iter().any(|class| error.sqlstate.starts_with(class))
}
