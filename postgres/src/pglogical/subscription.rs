//! The only subscription of a database. Its replication origin has the name of its slot.

use std::time::Duration;

use pgleap_common::pg_version::Feature;
use pgleap_common::quote::{conninfo, conninfo_value};
use pgleap_common::statements::{self, schema_of};
use pgleap_proto::Lsn;
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::error::{Result, WithContext};
use pgleap_system::wait::Wait;
use serde_json::json;

use super::catalogs::LABEL;
use super::extension;
use crate::remote;
use crate::sql::{Session, ident, literal};

/// An expression for the name of the replication origin.
pub const ORIGIN: &str = "(SELECT sub_slot_name::text FROM pglogical.subscription)";

/// The connection string that a native subscription `$1` would have.
pub(crate) const CONNINFO: &str = "SELECT if_dsn FROM pglogical.node_interface, pglogical.subscription \
    WHERE if_name = 'requested' AND sub_name::text = $1";

const EXIT_TIMEOUT: Duration = Duration::from_secs(60);

const WORKER: &str = "SELECT FROM pg_stat_activity \
    WHERE datname = current_database() AND backend_type = 'logical replication worker'";

const DATABASE: &str = "(SELECT oid FROM pg_database WHERE datname = current_database())";

/// At this level, the report of a conflict aborts the transaction. The resolution `error` would ignore missing rows, and
/// would batch inserts, for each of which pglogical 2.4 leaks a snapshot and logs a warning.
const CONFLICT_SETTINGS: [(&str, &str); 2] =
    [("pglogical.conflict_log_level", "error"), ("pglogical.conflict_resolution", "apply_remote")];

/// The worker runs as the bootstrap superuser, and reports a failed connection with the connection string as detail.
const VERBOSITY: &str = "log_error_verbosity";

/// Rows are sent as text, and pglogical would accept the publisher's defaults.
const PORTABLE: &str = "options='-c datestyle=ISO -c intervalstyle=postgres -c extra_float_digits=3'";

/// Before version 10, libpq has no parameter for a password file.
fn connection(session: &Session, name: &str, publisher: &Conninfo, slot: &DatabaseSlot) -> String {
    if session.version().has(Feature::ConninfoLists) {
        return format!("{} {PORTABLE}", statements::subscription_conninfo(publisher, slot, name));
    }
    let plain =
        Conninfo { passfile: String::new(), target_session_attrs: String::new(), ..publisher.clone() };
    let mut text = format!("{} {PORTABLE}", conninfo(&plain, Some(&slot.database), name));
    if let Ok(password) = remote::password(publisher, &slot.database) {
        text += &format!(" password={}", conninfo_value(&password));
    }
    text
}

/// The statement that changes a setting of the worker, where its connection string has the password.
fn with_password(session: &Session, change: &str) -> Option<String> {
    let block = format!(
        "BEGIN EXECUTE format('ALTER ROLE %s IN DATABASE %I {change}', 10::regrole, current_database()); END"
    );
    (!session.version().has(Feature::ConninfoLists)).then(|| format!("DO {}", literal(&block)))
}

/// Creates it, disabled and without a position or a publisher.
pub async fn create(session: &Session, name: &str, publication: &str, slot: &DatabaseSlot) -> Result<()> {
    let fields = json!({"name": name, "publication": publication, "slot": slot.slot, "origin": slot.slot, "enabled": false});
    let settings =
        CONFLICT_SETTINGS.map(|(setting, value)| statements::set_of_database(&slot.database, setting, value));
    let settings = Vec::from_iter(
        settings.into_iter().chain(with_password(session, &format!("SET {VERBOSITY} = terse"))),
    );
    let (extension, origin) = (extension::creation(session).await?, literal(&slot.slot));
    let all = format!(
        "{extension}; {}; INSERT INTO pg_shseclabel VALUES (0, 0, {LABEL}, {}); \
         INSERT INTO pglogical.subscription VALUES ({DATABASE}, {}, 2, 1, 2, 1, false, {origin}, ARRAY[{}], '{{all}}', \
           '0', true); \
         INSERT INTO pglogical.local_sync_status VALUES ('i', {DATABASE}, NULL, NULL, 'r', '0/0'); \
         SELECT pg_replication_origin_create({origin})",
        settings.join("; "),
        literal(&fields.to_string()),
        literal(name),
        literal(publication)
    );
    session.batch_execute(&all).await.with_context(|| {
        format!("could not create pglogical subscription \"{name}\" in database \"{}\"", slot.database)
    })
}

/// Sets the publisher for the next worker. A password is passed as a parameter, so that no error shows it.
pub(crate) async fn redirect(
    session: &Session,
    name: &str,
    publisher: &Conninfo,
    slot: &DatabaseSlot,
) -> Result<()> {
    let update = "UPDATE pglogical.node_interface SET if_dsn = CASE if_name WHEN 'other' THEN $1::text ELSE $2 END \
        WHERE if_nodeid = 2";
    let requested = statements::subscription_conninfo(publisher, slot, name);
    let updated = session.execute(update, &[&connection(session, name, publisher, slot), &requested]).await;
    updated.map(drop).with_context(|| "could not set the connection string")
}

/// The statement that enables or disables it. Its commit terminates a running worker, and wakes the manager of workers.
pub(crate) fn set_enabled(name: &str, enabled: bool) -> String {
    let action = if enabled { "enable" } else { "disable" };
    let block = format!("BEGIN PERFORM pglogical.alter_subscription_{action}({}); END", literal(name));
    format!("DO {}", literal(&block))
}

/// The statement that records whether it has a slot. pglogical itself keeps the name.
pub(crate) fn set_slot(slot: Option<&str>) -> String {
    let field = literal(&json!({"slot": slot}).to_string());
    format!(
        "UPDATE pg_shseclabel SET label = (label::jsonb || {field})::text WHERE classoid = 0 AND provider = {LABEL}"
    )
}

/// The statement that sets its position.
pub(crate) fn advance(lsn: Lsn) -> String {
    format!("SELECT pg_replication_origin_advance({ORIGIN}, '{lsn}')")
}

/// Stops and removes it.
pub(crate) async fn remove(session: &Session, name: &str) -> Result<()> {
    let context = || format!("could not disable pglogical subscription \"{name}\"");
    session.batch_execute(&set_enabled(name, false)).await.with_context(context)?;
    // If the worker stays, dropping its origin fails.
    let wait = Wait::of(EXIT_TIMEOUT);
    while session.execute(WORKER, &[]).await.with_context(context)? > 0 && wait.again().await {}
    let row = session.query_one("SELECT current_database()::text", &[]).await;
    let database = ident(row.with_context(|| "could not read the name of the database")?.get(0));
    let settings = CONFLICT_SETTINGS.map(|(setting, _)| format!("ALTER DATABASE {database} RESET {setting}"));
    let settings =
        Vec::from_iter(settings.into_iter().chain(with_password(session, &format!("RESET {VERBOSITY}"))));
    let statements = format!(
        "{}; DELETE FROM pg_shseclabel WHERE classoid = 0 AND provider = {LABEL}; \
         SELECT pg_replication_origin_drop({ORIGIN}); \
         DELETE FROM pglogical.local_sync_status; DELETE FROM pglogical.subscription; \
         UPDATE pglogical.node_interface SET if_dsn = ''",
        settings.join("; ")
    );
    extension::release(session, schema_of(name), &statements).await
}
