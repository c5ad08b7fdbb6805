//! Finds out what the login of a remote node may do, by trying it. Providers patch PostgreSQL's privilege checks, so
//! the attributes of a role do not tell. Each attempt is rolled back, or is bound to fail after the privilege check.

use pgleap_common::quote::conninfo_value;
use pgleap_common::statements::event_triggers;
use pgleap_proto::agent::outbound_facts::Answer;
use pgleap_proto::agent::{DeniedCapability, OutboundFacts};
use pgleap_proto::node::{Capability, Conninfo};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::error::{DbError, SqlState};

use crate::sql::{Session, literal};

/// The name of every object that is created, and of a role that does not exist.
const NAME: &str = "pgleap_probe";

/// PL/pgSQL that fails without the capability. No slot or origin has the name "pgleap probe".
const PROBES: [(Capability, &str); 9] = [
    (
        Capability::Replication,
        "PERFORM pg_drop_replication_slot('pgleap probe');
         EXCEPTION WHEN undefined_object OR object_not_in_prerequisite_state THEN NULL",
    ),
    (Capability::Publications, "CREATE PUBLICATION pgleap_probe"),
    (
        Capability::Subscriptions,
        "CREATE SUBSCRIPTION pgleap_probe CONNECTION 'password=none' PUBLICATION p WITH (connect = false)",
    ),
    (
        Capability::EventTriggers,
        "CREATE FUNCTION pg_temp.pgleap_probe() RETURNS event_trigger LANGUAGE plpgsql AS 'BEGIN END';
         CREATE EVENT TRIGGER pgleap_probe ON sql_drop EXECUTE FUNCTION pg_temp.pgleap_probe()",
    ),
    (Capability::Origins, ORIGINS),
    (Capability::ReplicaMode, "SET LOCAL session_replication_role = replica"),
    // These two need a session of another role in order to be tried.
    (
        Capability::Terminate,
        "IF NOT pg_has_role('pg_signal_backend', 'USAGE') THEN RAISE 'not a member of pg_signal_backend'; END IF",
    ),
    (
        Capability::Monitor,
        "IF NOT pg_has_role('pg_read_all_stats', 'USAGE') THEN RAISE 'not a member of pg_read_all_stats'; END IF;
         PERFORM current_setting('shared_preload_libraries')",
    ),
    (Capability::CreateRoles, "CREATE ROLE pgleap_probe; COMMENT ON ROLE pgleap_probe IS 'probe'"),
];

const ORIGINS: &str = "PERFORM FROM pg_show_replication_origin_status();
    BEGIN PERFORM pg_replication_origin_progress('pgleap probe', false); EXCEPTION WHEN undefined_object THEN NULL; END;
    PERFORM pg_replication_origin_advance('pgleap probe', '0/1'); EXCEPTION WHEN undefined_object THEN NULL";

/// The server's error. A lost connection is no answer.
async fn error_of(session: &Session, sql: &str) -> Result<Option<DbError>> {
    match session.batch_execute(sql).await {
        Err(error) if error.as_db_error().is_some() => Ok(error.as_db_error().cloned()),
        result => result.map(|()| None).with_context(|| "could not probe the privileges"),
    }
}

async fn attempt(session: &Session, body: &str) -> Result<Option<DbError>> {
    let block = literal(&format!("BEGIN {body}; END"));
    // Users' event triggers would run as the login.
    let mute = crate::remote::optional(&event_triggers::mute());
    let error =
        error_of(session, &format!("BEGIN; SET LOCAL statement_timeout = '10s'; {mute} DO {block}")).await?;
    session.batch_execute("ROLLBACK").await.with_context(|| "could not roll back a probe")?;
    Ok(error)
}

fn denial(capability: Capability, database: &str, error: &DbError) -> DeniedCapability {
    DeniedCapability {
        capability: capability.into(),
        database: database.to_owned(),
        error: error.message().to_owned(),
    }
}

/// All capabilities that the login lacks in this database of a primary.
pub(super) async fn denied(session: &Session, database: &str) -> Result<Vec<DeniedCapability>> {
    let mut denied = Vec::new();
    for (capability, body) in PROBES {
        denied.extend(attempt(session, body).await?.map(|error| denial(capability, database, &error)));
    }
    // It cannot be rolled back, and cannot succeed.
    let error = error_of(session, "CREATE DATABASE template0 TEMPLATE template0").await?;
    let error = error.filter(|error| *error.code() != SqlState::DUPLICATE_DATABASE);
    denied.extend(error.map(|error| denial(Capability::CreateDatabases, database, &error)));
    Ok(denied)
}

/// The privileges on functions are granted in each database.
pub(super) async fn denied_origins(session: &Session, database: &str) -> Result<Option<DeniedCapability>> {
    Ok(attempt(session, ORIGINS).await?.map(|error| denial(Capability::Origins, database, &error)))
}

/// Lets the server connect as a subscription would. It uses a role that does not exist, so no password is disclosed,
/// and a refusal that names the role is the answer of a PostgreSQL server.
pub(super) async fn outbound(session: &Session, target: &Conninfo) -> Result<OutboundFacts> {
    let (host, port) = (conninfo_value(&target.host), target.port);
    let source = literal(&format!(
        "host={host} port={port} user={NAME} password=none dbname=postgres sslmode=require"
    ));
    let options = "enabled = false, create_slot = false, slot_name = NONE";
    let create =
        format!("CREATE SUBSCRIPTION pgleap_reach CONNECTION {source} PUBLICATION p WITH ({options})");
    let error = attempt(session, &create).await?.map(|error| error.message().to_owned());
    let answer = match &error {
        Some(error) if error.contains("Connection refused") => Answer::Refused,
        Some(error) if !error.contains(NAME) => Answer::Unspecified,
        _ => Answer::Server,
    };
    let password_error = crate::remote::password(target, "postgres").err().map(|error| error.to_string());
    Ok(OutboundFacts {
        target: Some(target.clone()),
        answer: answer.into(),
        error: Vec::from_iter(error.unwrap_or_default().split_whitespace()).join(" "),
        password_error: password_error.unwrap_or_default(),
    })
}
