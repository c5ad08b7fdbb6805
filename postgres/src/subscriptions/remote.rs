//! A subscription on a remote node. Its connection string has to contain the password, and only a superuser could read
//! it back. So its comment says where it connects.

use pgleap_common::pg_version::Feature;
use pgleap_common::quote::{conninfo, conninfo_value};
use pgleap_common::statements::{self, schema_of};
use pgleap_proto::node::Conninfo;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::{Deserialize, Serialize};

use super::catalog;
use crate::sql::{Session, ident, literal};
use crate::upstream;

/// Runs the statements in a setting, so that neither an error nor `pg_stat_activity` shows a password. The one that has it
/// must neither raise a warning nor wait for a lock, because the server logs those with its text.
const RUN_SECRET: &str = "DO $$ DECLARE one text; BEGIN \
    FOREACH one IN ARRAY current_setting('pgleap.secret')::text[] LOOP EXECUTE one; END LOOP; \
    PERFORM set_config('pgleap.secret', '', false); \
    EXCEPTION WHEN OTHERS OR query_canceled THEN RAISE USING ERRCODE = SQLSTATE, MESSAGE = SQLERRM; END $$";

/// The comment of a subscription.
#[derive(Serialize, Deserialize)]
pub(super) struct Upstream {
    pub publisher: Conninfo,
    pub slot: DatabaseSlot,
}

impl Upstream {
    /// With the comment's text. `None` if it is not pgleap's.
    pub async fn read(session: &Session, name: &str) -> Result<Option<(Upstream, String)>> {
        let sql = "SELECT description FROM pg_stat_subscription JOIN pg_description ON objoid = subid \
            WHERE classoid = 'pg_subscription'::regclass AND subname::text = $1 LIMIT 1";
        let row = session.query_opt(sql, &[&name]).await;
        let row = row.with_context(|| format!("could not read the comment of subscription \"{name}\""))?;
        Ok(row.and_then(|row| Some((serde_json::from_str(row.get(0)).ok()?, row.get(0)))))
    }
}

/// How the server connects with a login of this host. It has none of the files, so it cannot verify a certificate.
pub(super) fn with_password(login: &Conninfo, database: &str, application: &str) -> Result<String> {
    let password = conninfo_value(&crate::remote::password(login, database)?);
    let login = Conninfo {
        passfile: String::new(),
        sslmode: "require".to_owned(),
        sslrootcert: String::new(),
        ..login.clone()
    };
    Ok(format!("{} password={password}", conninfo(&login, Some(database), application)))
}

async fn run_secret(session: &Session, statements: &[String]) -> Result<(), tokio_postgres::Error> {
    session
        .execute("SELECT FROM set_config('pgleap.secret', $1::text[]::text, false)", &[&statements])
        .await?;
    session.batch_execute(RUN_SECRET).await
}

pub(super) async fn redirect(
    session: &Session,
    name: &str,
    publisher: &Conninfo,
    slot: &DatabaseSlot,
) -> Result<()> {
    let comment = serde_json::to_string(&Upstream { publisher: publisher.clone(), slot: slot.clone() });
    let comment = literal(&comment.with_context(|| "could not encode its comment")?);
    let connection = literal(&with_password(publisher, &slot.database, name)?);
    let statements = [
        lock(name),
        format!("ALTER SUBSCRIPTION {} CONNECTION {connection}", ident(name)),
        format!("COMMENT ON SUBSCRIPTION {} IS {comment}", ident(name)),
    ];
    run_secret(session, &statements).await.map_err(|error| StepError::from_error(&error))
}

/// `ALTER SUBSCRIPTION` reads its row before it waits for a concurrent one, and then fails. This statement waits first.
pub fn lock(name: &str) -> String {
    format!("SELECT pg_get_object_address('subscription', ARRAY[{}], '{{}}')", literal(name))
}

/// The names of the publication and the event triggers of a [refresh](super::refresh).
fn helpers(name: &str) -> [String; 3] {
    let schema = schema_of(name);
    [format!("{schema}_list"), format!("!{schema}_refresh"), format!("!{schema}_refreshed")]
        .map(|name| ident(&name))
}

fn drop_helpers(name: &str) -> String {
    let [list, before, after] = helpers(name);
    format!(
        "DROP EVENT TRIGGER IF EXISTS {before}; DROP EVENT TRIGGER IF EXISTS {after}; DROP PUBLICATION IF EXISTS {list}"
    )
}

/// Creates a disabled subscription without tables or a position. After an error, the session must not be used again.
pub async fn create(
    session: &Session,
    subscription: statements::Subscription<'_>,
    publisher: &Conninfo,
    slot: &DatabaseSlot,
) -> Result<()> {
    let name = subscription.name;
    let context = || format!("could not create subscription \"{name}\" in database \"{}\"", slot.database);
    let [list, before, after] = helpers(name);
    let trigger = |trigger: &str, event: &str| {
        format!(
            "CREATE EVENT TRIGGER {trigger} ON {event} WHEN TAG IN ('ALTER SUBSCRIPTION') \
             EXECUTE FUNCTION {}.around_refresh(); ALTER EVENT TRIGGER {trigger} ENABLE ALWAYS",
            ident(schema_of(name))
        )
    };
    let sql = format!(
        "BEGIN; {}; {}; CREATE PUBLICATION {list} WITH (publish = ''); {}; {}",
        drop_helpers(name),
        statements::Subscription { conninfo: "password=none", ..subscription }.create(),
        trigger(&before, "ddl_command_start"),
        trigger(&after, "ddl_command_end")
    );
    session.batch_execute(&sql).await.with_context(context)?;
    catalog::record_oid(session, name).await?;
    redirect(session, name, publisher, slot).await.with_context(context)?;
    session.batch_execute("COMMIT").await.with_context(context)
}

/// Proves that a subscription of the session's server can connect with this login. It changes nothing.
///
/// Newer versions warn of a missing publication, and an existing one would lock its tables. So they ask for a standby,
/// which fails only after the login.
pub async fn check_reaches(
    session: &Session,
    login: &Conninfo,
    database: &str,
    publication: &str,
) -> Result<()> {
    let context = || "could not test a subscription's connection";
    let (wanted, publication) = match session.version().has(Feature::TargetPrimary) {
        true => ("standby", publication),
        false => ("", "pgleap_trial"),
    };
    let trial = Conninfo { target_session_attrs: wanted.to_owned(), ..login.clone() };
    let create = format!(
        "CREATE SUBSCRIPTION pgleap_trial CONNECTION {} PUBLICATION {} \
         WITH (enabled = false, create_slot = false, copy_data = false)",
        literal(&with_password(&trial, database, "pgleap")?),
        ident(publication)
    );
    session.batch_execute("BEGIN; SET LOCAL statement_timeout = '20s'").await.with_context(context)?;
    let created = run_secret(session, &[create]).await.map_err(|error| StepError::from_error(&error));
    session.batch_execute("ROLLBACK").await.with_context(context)?;
    if created.as_ref().is_err_and(|error| error.message.contains("server is not in hot standby mode")) {
        return Ok(());
    }
    created.map_err(|error| {
        // Older versions have no code for a failed connection.
        let failed = if session.version().has(Feature::Streaming) { "08006" } else { "XX000" };
        if ![failed, "57014"].contains(&error.sqlstate.as_str()) {
            return error.context(context());
        }
        let message = format!("the server cannot connect to {}", upstream::place(login));
        StepError::new(Code::UpstreamConnectionFailed, message).with_evidence(error.message.lines()).with_hint(
            "A managed server has to reach the other primary and its own endpoint, with TLS. Check the firewall \
             rules for both, and that the role may use replication.",
        )
    })
}

/// Drops the subscription and what [`create`] has added. After an error, the session must not be used again.
pub(super) async fn remove(session: &Session, name: &str) -> Result<()> {
    let context = || format!("could not drop subscription \"{name}\"");
    super::detach(session, name).await?;
    session.batch_execute("BEGIN; SET LOCAL statement_timeout = '60s'").await.with_context(context)?;
    catalog::forget_oid(session, name).await?;
    // The comment would outlive the subscription.
    let sql = format!(
        "{}; COMMENT ON SUBSCRIPTION {1} IS NULL; DROP SUBSCRIPTION {1}; COMMIT",
        drop_helpers(name),
        ident(name)
    );
    session.batch_execute(&sql).await.with_context(context)
}
