//! Decides what a change by `ALTER SYSTEM` on the publisher means for the subscriber, and applies it.

use super::settings_table::{EACH_SIDES, FILES, LEFT_OUT, LEFT_OUT_PREFIXES, OPERATIONS, RENAMED};
use crate::error::{Result, WithContext};
use crate::pg::setting_syntax;
use crate::pg::sql::Session;

/// Begins the outcome of a change that needs no decision.
pub const TOLD: &str = "told: ";

/// One change on the other side.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The name of the setting there, in lower case.
    pub name: String,
    /// What `ALTER SYSTEM` had set there before.
    pub was: Option<String>,
    /// What it has set there now. None: it was reset.
    pub now: Option<String>,
}

/// What this server says of the setting.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Own {
    /// None: the server does not know the setting.
    context: Option<String>,
    /// What `ALTER SYSTEM` has set here.
    altered: Option<String>,
    /// Another file that sets it, with the line and the value.
    elsewhere: Option<(String, String)>,
}

/// What becomes of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Fate {
    /// There is nothing to do.
    Nothing,
    Run(String),
    /// The operator decides before the writes move here.
    Asked(String),
    /// The operator is told, and that is all.
    Told(String),
}

/// The result of [`apply`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// There was nothing to do.
    Unchanged,
    /// The value is written, and takes effect after [`reload`].
    Altered,
    /// It was not applied, and needs no decision.
    Notice(String),
    /// It was not applied, and the operator decides before a switchover.
    NotApplied(String),
}

/// Applies a change to the session's server, which has this major version.
///
/// # Errors
/// When the server does not answer.
pub async fn apply(session: &Session, change: &Change, major: u32) -> Result<Outcome> {
    Ok(match decide(change, &own(session, &translated(&change.name, major)).await?, major) {
        Fate::Nothing => Outcome::Unchanged,
        Fate::Asked(why) => Outcome::NotApplied(format!("not carried: {why}")),
        Fate::Told(why) => Outcome::Notice(why),
        Fate::Run(statement) => match session.batch_execute(&statement).await.with_context(|| "failed") {
            Ok(()) => {
                tracing::info!(setting = change.name, "applied ALTER SYSTEM of the publisher");
                Outcome::Altered
            }
            Err(error) => Outcome::NotApplied(error.message),
        },
    })
}

async fn own(session: &Session, name: &str) -> Result<Own> {
    let sql = "SELECT (SELECT context FROM pg_settings WHERE lower(name) = lower($1)), \
        (SELECT setting FROM entries WHERE auto ORDER BY seqno DESC LIMIT 1), \
        (SELECT format('%s, line %s', sourcefile, sourceline) FROM entries WHERE NOT auto ORDER BY seqno DESC LIMIT 1), \
        (SELECT setting FROM entries WHERE NOT auto ORDER BY seqno DESC LIMIT 1)";
    let entries = "WITH entries AS (SELECT *, sourcefile = current_setting('data_directory') || '/postgresql.auto.conf' AS auto \
        FROM pg_file_settings WHERE lower(name) = lower($1))";
    let row = session.query_one(&format!("{entries} {sql}"), &[&name]).await;
    let row = row.with_context(|| format!("reading the setting {name}"))?;
    let elsewhere = row.get::<_, Option<String>>(2).zip(row.get(3));
    Ok(Own { context: row.get(0), altered: row.get(1), elsewhere })
}

/// Reloads the configuration.
///
/// # Errors
/// When the server does not answer.
pub async fn reload(session: &Session) -> Result<()> {
    session.batch_execute("SELECT pg_reload_conf()").await.with_context(|| "reloading the configuration")
}

/// PURE: the name of a setting in this major.
pub(crate) fn translated(name: &str, major: u32) -> String {
    let newer = RENAMED.iter().find(|renamed| renamed.old == name && major >= renamed.since);
    let older = RENAMED.iter().find(|renamed| renamed.new == Some(name) && major < renamed.since);
    newer.and_then(|renamed| renamed.new).or(older.map(|renamed| renamed.old)).unwrap_or(name).to_owned()
}

/// PURE.
fn decide(change: &Change, own: &Own, major: u32) -> Fate {
    let name = translated(&change.name, major);
    let among = |list: &[&str]| list.contains(&name.as_str());
    if among(OPERATIONS) || own.altered == change.now && own.context.is_some() && change.now.is_some() {
        return Fate::Nothing;
    }
    let left_out = LEFT_OUT.iter().any(|(left_out, _)| *left_out == name)
        || LEFT_OUT_PREFIXES.iter().any(|(prefix, _)| name.starts_with(prefix));
    if left_out || among(FILES) || among(EACH_SIDES) {
        return Fate::Told("each side has its own".to_owned());
    }
    if own.context.is_none() && !name.contains('.') {
        return Fate::Told(format!("PostgreSQL {major} has no such setting"));
    }
    if own.context.as_deref() == Some("postmaster") {
        // The operator may have made the same change in another file.
        let in_file = own.elsewhere.as_ref().map(|(_, value)| value);
        let same = if change.now.is_some() {
            in_file == change.now.as_ref()
        } else {
            in_file != change.was.as_ref()
        };
        if own.altered.is_none() && same {
            return Fate::Nothing;
        }
        return Fate::Asked("it counts only after a restart, so it was not set".to_owned());
    }
    if own.altered.is_some() && own.altered != change.was {
        // This side was given another value on purpose.
        return Fate::Nothing;
    }
    let quoted = setting_syntax::name(&name);
    match (&change.now, &own.elsewhere) {
        (Some(value), _) => {
            Fate::Run(format!("ALTER SYSTEM SET {quoted} TO {}", setting_syntax::value(&name, value)))
        }
        // The files of a new cluster contain what was set by ALTER SYSTEM before.
        (None, Some((place, value))) if own.altered.is_none() && Some(value) == change.was.as_ref() => {
            Fate::Told(format!("it was reset there, and {place} still sets it"))
        }
        (None, _) if own.altered.is_some() => Fate::Run(format!("ALTER SYSTEM RESET {quoted}")),
        (None, _) => Fate::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fate(name: &str, (was, now): (Option<&str>, Option<&str>), own: Own) -> Fate {
        let owned = |value: Option<&str>| value.map(str::to_owned);
        decide(&Change { name: name.into(), was: owned(was), now: owned(now) }, &own, 18)
    }

    fn known(context: &str) -> Own {
        Own { context: Some(context.into()), ..Own::default() }
    }

    fn altered(value: &str) -> Own {
        Own { altered: Some(value.into()), ..known("user") }
    }

    fn run(statement: &str) -> Fate {
        Fate::Run(statement.into())
    }

    #[test]
    fn a_value_is_taken_over_under_the_name_of_this_major() {
        let set = |name, value, context: &str| fate(name, (None, Some(value)), known(context));
        assert_eq!(set("work_mem", "9MB", "user"), run(r#"ALTER SYSTEM SET "work_mem" TO '9MB'"#));
        assert_eq!(
            set("force_parallel_mode", "on", "user"),
            run(r#"ALTER SYSTEM SET "debug_parallel_query" TO 'on'"#)
        );
        assert_eq!(
            set("search_path", r#""$user", "a,""b""#, "user"),
            run(r#"ALTER SYSTEM SET "search_path" TO '$user', 'a,"b'"#)
        );
        assert_eq!(
            set("log_line_prefix", "it's \\", "sighup"),
            run(r#"ALTER SYSTEM SET "log_line_prefix" TO E'it''s \\'"#)
        );
        assert_eq!(translated("ssl_groups", 15), "ssl_ecdh_curve");
    }

    #[test]
    fn a_value_that_differs_on_purpose_stays() {
        let change = (Some("4MB"), Some("9MB"));
        assert_eq!(fate("work_mem", change, altered("4MB")), run(r#"ALTER SYSTEM SET "work_mem" TO '9MB'"#));
        assert_eq!(fate("work_mem", change, altered("64MB")), Fate::Nothing);
        assert_eq!(fate("work_mem", change, altered("9MB")), Fate::Nothing);
    }

    #[test]
    fn a_reset_uncovers_what_the_files_say() {
        let reset = (Some("4MB"), None);
        assert_eq!(fate("work_mem", reset, altered("4MB")), run(r#"ALTER SYSTEM RESET "work_mem""#));
        assert_eq!(fate("work_mem", reset, known("user")), Fate::Nothing);
        let came_along =
            Own { elsewhere: Some(("postgresql.conf, line 9".into(), "4MB".into())), ..known("user") };
        let Fate::Told(why) = fate("work_mem", reset, came_along) else { panic!("not told") };
        assert_eq!(why, "it was reset there, and postgresql.conf, line 9 still sets it");
    }

    #[test]
    fn what_belongs_to_a_host_or_needs_a_restart_is_told() {
        let told = |name, own| matches!(fate(name, (None, Some("x")), own), Fate::Told(_));
        assert!(told("archive_command", known("sighup")) && told("recovery_target_time", known("sighup")));
        assert!(told("db_user_namespace", Own::default()));
        assert!(matches!(fate("shared_buffers", (None, Some("9GB")), known("postmaster")), Fate::Asked(_)));
        let in_file =
            Own { elsewhere: Some(("postgresql.conf, line 9".into(), "9GB".into())), ..known("postmaster") };
        assert_eq!(fate("shared_buffers", (None, Some("9GB")), in_file.clone()), Fate::Nothing);
        assert!(matches!(fate("shared_buffers", (Some("9GB"), None), in_file), Fate::Asked(_)));
        assert!(!told("cron.launch_active_jobs", known("sighup")), "each side has its own on purpose");
    }
}
