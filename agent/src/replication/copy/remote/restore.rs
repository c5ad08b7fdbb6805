//! Restores a plain dump without a superuser.
//!
//! Creating an object can run users' code, which the login cannot hide. So each object is created by its owner, in a
//! function that cannot regain the login's privileges.

use std::collections::BTreeSet;

use pgleap_common::statements::event_triggers;
use pgleap_postgres::remote::{join, optional};
use pgleap_postgres::run_as::write;
use pgleap_postgres::sql::{self, Session};
use pgleap_system::error::{Code, Result, StepError};
use tokio_postgres::Error;
use tokio_postgres::types::Json;

use super::statements::{self, Statement, unquoted};

/// In one transaction. The size of the lock table is the provider's choice.
const MAX_STATEMENTS: usize = 50;

/// Repeated after each owner's code. Replica mode keeps the restored event triggers from firing.
const SETTINGS: &str = "SET standard_conforming_strings = on; SET check_function_bodies = off; SET array_nulls = on; \
    SET transform_null_equals = off; SET statement_timeout = 0; SET lock_timeout = '1min'; \
    SET session_replication_role = replica";

/// A failure leaves a part of the schema.
pub async fn schema(session: &Session, script: &str) -> Result<()> {
    let mut all = statements::split(script);
    if let Some(orders) = all.iter().find(|one| one.text.starts_with("CREATE TEMPORARY TABLE pgleap_orders"))
    {
        return Err(StepError::new(
            Code::SchemaRestoreFailed,
            "only a superuser can preserve the order of inherited columns",
        )
        .with_hint("Recreate these tables with the inherited columns first.")
        .with_evidence(orders.tokens.iter().copied().filter(|token| token.starts_with('\''))));
    }
    // ENABLE ALWAYS would make them fire for the login.
    all.sort_by_key(|one| matches!(one.tokens[..], ["ALTER", "EVENT", "TRIGGER", _, "ENABLE", ..]));
    run(session, &all).await.map_err(|error| StepError::from_error(&error))
}

/// `None`: the statement evaluates no expression, and the login runs it.
fn actor<'a>(statement: &'a Statement<'_>) -> Option<&'a str> {
    match statement.tokens[..] {
        ["SET" | "RESET" | "GRANT" | "REVOKE", ..]
        | ["CREATE" | "ALTER", "SCHEMA" | "EXTENSION" | "DEFAULT" | "SERVER", ..]
        | ["ALTER", "EVENT", "TRIGGER", ..] => None,
        // Without a row filter. It needs the privileges of two owners.
        ["ALTER", "PUBLICATION", ..] if !statement.tokens.contains(&"WHERE") => None,
        _ => statement.owner(),
    }
}

async fn run(session: &Session, all: &[Statement<'_>]) -> Result<(), Error> {
    let owners: BTreeSet<&str> = all.iter().filter_map(Statement::owner).collect();
    let joins = String::from_iter(owners.into_iter().map(|owner| optional(&join(owner))));
    session.batch_execute(&format!("{SETTINGS}; {joins} {}", include_str!("restore.sql"))).await?;
    let runs = Vec::from_iter(all.chunk_by(|last, next| actor(last) == actor(next)));
    for run in runs {
        for batch in run.chunks(MAX_STATEMENTS) {
            match batch.first().and_then(actor) {
                Some(owner) => as_owner(session, owner, batch).await?,
                None => session.batch_execute(&String::from_iter(batch.iter().map(for_login))).await?,
            }
        }
    }
    session.batch_execute(&format!("{}; DROP SCHEMA pgleap_restore CASCADE", event_triggers::mute())).await
}

fn for_login(statement: &Statement<'_>) -> String {
    match statement.tokens[..] {
        // For a grantor other than the owner.
        ["SET", "SESSION", "AUTHORIZATION", role, ";"] => {
            format!("{}; SET ROLE {role};", join(&unquoted(role).unwrap_or_default()))
        }
        ["RESET", "SESSION", "AUTHORIZATION", ";"] => "SET ROLE NONE;".to_owned(),
        // The provider owns it.
        ["COMMENT", "ON", "EXTENSION", ..] => optional(statement.text),
        _ => statement.text.to_owned(),
    }
}

async fn as_owner(session: &Session, owner: &str, batch: &[Statement<'_>]) -> Result<(), Error> {
    session.batch_execute("BEGIN").await?;
    let needs = Json(BTreeSet::from_iter(batch.iter().flat_map(needs)));
    let lent = session.query_one("SELECT pgleap_restore.lend($1, $2)", &[&owner, &needs]).await?;
    let rows = Vec::from_iter(batch.iter().map(|one| {
        vec![Some(one.text), one.header.trim_start_matches("-- Name: ").split("; Type: ").next()]
    }));
    write::try_run(session, owner, "SELECT pgleap_restore.run($1[1], $1[2])", rows.into_iter()).await?;
    session
        .batch_execute(&format!("{SETTINGS}; {}; {} COMMIT", sql::PRINTED_ALIKE, lent.get::<_, &str>(0)))
        .await
}

/// The privileges that a statement may need, with the kind and name of their objects.
fn needs(statement: &Statement<'_>) -> Vec<(&'static str, &'static str, String)> {
    let (mut needs, mut is_first) = (Vec::new(), true);
    for at in 0..statement.tokens.len() {
        match statement.tokens[at..] {
            [schema, ".", ..] if schema.starts_with('"') => {
                needs.push(("USAGE", "SCHEMA", schema.to_owned()));
                needs.extend(std::mem::take(&mut is_first).then(|| ("CREATE", "SCHEMA", schema.to_owned())));
            }
            // Such as the sequence of a default.
            [constant, ":", ":", ..] if constant.starts_with("'\"") => {
                let schema =
                    constant[2..].split_once("\".\"").map(|(schema, _)| schema.replace("\"\"", "\""));
                let schema = schema.filter(|schema| !schema.is_empty());
                needs.extend(schema.map(|schema| ("USAGE", "SCHEMA", sql::ident(&schema))));
            }
            ["REFERENCES", schema, ".", table, ..] => {
                needs.push(("REFERENCES", "TABLE", format!("{schema}.{table}")))
            }
            ["SERVER", server, ..] => needs.push(("USAGE", "FOREIGN SERVER", server.to_owned())),
            ["CREATE", "PUBLICATION", ..] => needs.push(("CREATE", "DATABASE", String::new())),
            _ => {}
        }
    }
    needs
}
