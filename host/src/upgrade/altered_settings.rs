//! Decides what a change by `ALTER SYSTEM` on the publisher means for the subscriber, and applies it.

use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::setting_syntax;
use pgleap_postgres::sql::Session;
use pgleap_system::error::{Result, WithContext};

use super::settings_table::{RENAMED, SET_BY_OPERATION, is_per_cluster};

/// One change on the publisher.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Change {
    /// The name of the setting there, in lower case.
    pub name: String,
    /// What `ALTER SYSTEM` had set there before.
    pub was: Option<String>,
    /// What it has set there now. None: it was reset.
    pub now: Option<String>,
}

/// The state of the setting on this server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct LocalSetting {
    /// None: the server does not know the setting.
    context: Option<String>,
    /// What `ALTER SYSTEM` has set here.
    altered: Option<String>,
    /// Another file that sets it, with the line and the value.
    elsewhere: Option<(String, String)>,
}

/// What becomes of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Decision {
    /// There is nothing to do.
    Nothing,
    Run(String),
    /// The change is not applied, and needs the operator's decision before a switchover.
    Manual(String),
    /// The change is not applied, and is only reported.
    Notice(String),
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
pub async fn apply(session: &Session, change: &Change, major: u32) -> Result<Outcome> {
    Ok(match decide(change, &own(session, &translated(&change.name, major)).await?, major) {
        Decision::Nothing => Outcome::Unchanged,
        Decision::Manual(why) => Outcome::NotApplied(why),
        Decision::Notice(why) => Outcome::Notice(why),
        Decision::Run(statement) => match session.batch_execute(&statement).await.with_context(|| "failed") {
            Ok(()) => {
                tracing::info!(setting = change.name, "applied ALTER SYSTEM of the publisher");
                Outcome::Altered
            }
            Err(error) => Outcome::NotApplied(error.to_string()),
        },
    })
}

async fn own(session: &Session, name: &str) -> Result<LocalSetting> {
    let sql = "SELECT (SELECT context FROM pg_settings WHERE lower(name) = lower($1)), \
        (SELECT setting FROM entries WHERE auto ORDER BY seqno DESC LIMIT 1), \
        (SELECT format('%s, line %s', sourcefile, sourceline) FROM entries WHERE NOT auto \
          ORDER BY seqno DESC LIMIT 1), \
        (SELECT setting FROM entries WHERE NOT auto ORDER BY seqno DESC LIMIT 1)";
    let entries = "WITH entries AS (SELECT *, sourcefile = current_setting('data_directory') \
          || '/postgresql.auto.conf' AS auto \
        FROM pg_file_settings WHERE lower(name) = lower($1))";
    let row = session.query_one(&format!("{entries} {sql}"), &[&name]).await;
    let row = row.with_context(|| format!("could not read setting \"{name}\""))?;
    let elsewhere = row.get::<_, Option<String>>(2).zip(row.get(3));
    Ok(LocalSetting { context: row.get(0), altered: row.get(1), elsewhere })
}

/// Reloads the configuration.
pub async fn reload(session: &Session) -> Result<()> {
    session
        .batch_execute("SELECT pg_reload_conf()")
        .await
        .with_context(|| "could not reload the configuration")
}

/// The name of a setting in this major.
pub fn translated(name: &str, major: u32) -> String {
    let newer = RENAMED.iter().find(|renamed| renamed.old == name && major >= renamed.since);
    let older = RENAMED.iter().find(|renamed| renamed.new == Some(name) && major < renamed.since);
    newer.and_then(|renamed| renamed.new).or(older.map(|renamed| renamed.old)).unwrap_or(name).to_owned()
}

fn decide(change: &Change, own: &LocalSetting, major: u32) -> Decision {
    let name = translated(&change.name, major);
    if SET_BY_OPERATION.contains(&name.as_str())
        || own.altered == change.now && own.context.is_some() && change.now.is_some()
    {
        return Decision::Nothing;
    }
    if is_per_cluster(&name) {
        return Decision::Notice("each cluster has its own value".to_owned());
    }
    if own.context.is_none() && !name.contains('.') {
        return Decision::Notice(format!("PostgreSQL {} has no such setting", PgVersion(major)));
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
            return Decision::Nothing;
        }
        return Decision::Manual("it takes effect only after a restart, so it was not set".to_owned());
    }
    if own.altered.is_some() && own.altered != change.was {
        // This cluster was given another value on purpose.
        return Decision::Nothing;
    }
    let quoted = setting_syntax::name(&name);
    match (&change.now, &own.elsewhere) {
        (Some(value), _) => {
            Decision::Run(format!("ALTER SYSTEM SET {quoted} TO {}", setting_syntax::value(&name, value)))
        }
        // The files of a new cluster contain what was set by ALTER SYSTEM before.
        (None, Some((place, value))) if own.altered.is_none() && Some(value) == change.was.as_ref() => {
            Decision::Notice(format!("it was reset on the publisher, but {place} still sets it"))
        }
        (None, _) if own.altered.is_some() => Decision::Run(format!("ALTER SYSTEM RESET {quoted}")),
        (None, _) => Decision::Nothing,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decision(name: &str, (was, now): (Option<&str>, Option<&str>), own: LocalSetting) -> Decision {
        let owned = |value: Option<&str>| value.map(str::to_owned);
        decide(&Change { name: name.into(), was: owned(was), now: owned(now) }, &own, 18)
    }

    fn known(context: &str) -> LocalSetting {
        LocalSetting { context: Some(context.into()), ..LocalSetting::default() }
    }

    fn altered(value: &str) -> LocalSetting {
        LocalSetting { altered: Some(value.into()), ..known("user") }
    }

    fn run(statement: &str) -> Decision {
        Decision::Run(statement.into())
    }

    #[test]
    fn value_is_applied_under_the_local_name() {
        let set = |name, value, context: &str| decision(name, (None, Some(value)), known(context));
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
        assert_eq!(
            decision("work_mem", change, altered("4MB")),
            run(r#"ALTER SYSTEM SET "work_mem" TO '9MB'"#)
        );
        assert_eq!(decision("work_mem", change, altered("64MB")), Decision::Nothing);
        assert_eq!(decision("work_mem", change, altered("9MB")), Decision::Nothing);
    }

    #[test]
    fn reset_reports_value_that_a_file_still_sets() {
        let reset = (Some("4MB"), None);
        assert_eq!(decision("work_mem", reset, altered("4MB")), run(r#"ALTER SYSTEM RESET "work_mem""#));
        assert_eq!(decision("work_mem", reset, known("user")), Decision::Nothing);
        let inherited = LocalSetting {
            elsewhere: Some(("postgresql.conf, line 9".into(), "4MB".into())),
            ..known("user")
        };
        let Decision::Notice(why) = decision("work_mem", reset, inherited) else { panic!("not a notice") };
        assert!(why.contains("postgresql.conf, line 9"), "{why}");
    }

    #[test]
    fn host_specific_and_restart_settings_are_not_applied() {
        let is_notice = |name, own| matches!(decision(name, (None, Some("x")), own), Decision::Notice(_));
        assert!(
            is_notice("archive_command", known("sighup"))
                && is_notice("recovery_target_time", known("sighup"))
        );
        assert!(is_notice("db_user_namespace", LocalSetting::default()));
        assert!(matches!(
            decision("shared_buffers", (None, Some("9GB")), known("postmaster")),
            Decision::Manual(_)
        ));
        let in_file = LocalSetting {
            elsewhere: Some(("postgresql.conf, line 9".into(), "9GB".into())),
            ..known("postmaster")
        };
        assert_eq!(decision("shared_buffers", (None, Some("9GB")), in_file.clone()), Decision::Nothing);
        assert!(matches!(decision("shared_buffers", (Some("9GB"), None), in_file), Decision::Manual(_)));
        assert!(
            !is_notice("cron.launch_active_jobs", known("sighup")),
            "differs between the clusters on purpose"
        );
    }
}
