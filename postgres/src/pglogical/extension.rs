//! A database has the extension for as long as it has a publication or a subscription. Its rows are written directly,
//! because pglogical's functions would connect to the other cluster, choose the slot and lock every table.

use pgleap_common::statements::event_triggers;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::catalogs::LABEL;
use crate::sql::Session;

const IS_OURS: &str = "SELECT (rolsuper AND obj_description(n.oid, 'pg_namespace') = 'Made by pgleap.') IS TRUE \
    FROM pg_namespace n JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'pglogical'";

const DROP_UNUSED: &str = "DO $$ BEGIN \
    IF to_regclass('pglogical.subscription') IS NOT NULL THEN \
      IF EXISTS (TABLE pglogical.subscription) OR EXISTS (TABLE pglogical.replication_set) THEN RETURN; END IF; \
    END IF; \
    DROP EXTENSION IF EXISTS pglogical; DROP SCHEMA IF EXISTS pglogical; END $$";

/// The database's manager would stay connected for up to three minutes.
const END_MANAGER: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE datname = current_database() AND backend_type = 'logical replication launcher' \
      AND application_name ~ '^pglogical manager' AND to_regnamespace('pglogical') IS NULL";

/// `None`: the database has no schema `pglogical`.
async fn is_ours(session: &Session) -> Result<Option<bool>> {
    let row =
        session.query_opt(IS_OURS, &[]).await.with_context(|| "could not look up schema \"pglogical\"")?;
    Ok(row.map(|row| row.get(0)))
}

/// The statements that create it, unless it exists.
pub(super) async fn creation(session: &Session) -> Result<String> {
    match is_ours(session).await? {
        None => {
            let script = include_str!("extension.sql").replace("{label}", LABEL);
            Ok(format!("{};\n{script}", event_triggers::mute()))
        }
        Some(true) => Ok(String::new()),
        Some(false) => Err(StepError::new(Code::DuplicateObject, "schema \"pglogical\" already exists")
            .with_detail("The schema was not created by pgleap.")
            .with_hint("Drop the extension pglogical and its schema, then retry.")),
    }
}

/// Runs statements that remove a publication or a subscription, and drops the extension with the last of them.
pub(super) async fn release(session: &Session, operation_schema: &str, statements: &str) -> Result<()> {
    let context = || "could not remove the objects of pglogical";
    let restore = event_triggers::restore(operation_schema);
    let all = format!("SET LOCAL client_min_messages = error; {statements}; {DROP_UNUSED}; {restore}");
    session.batch_execute(&all).await.with_context(context)?;
    session.batch_execute(END_MANAGER).await.with_context(context)
}
