//! The SQL that replicates DDL in commit order with the rows. `docs/design/ddl.md` explains the design.
//!
//! The scripts run once, on the old primary. The new cluster gets the objects with its physical copy, so both
//! directions of replication use the same ones. Each script begins with what it is for.

mod access;
pub mod migrate;
pub mod outcome;

use std::collections::HashMap;

use pgleap_proto::Code;

pub use self::access::Access;
use super::identity;
use crate::pg_version::PgVersion;
use crate::quote::{ident, literal};

/// The version of the SQL that pgleap installs. Every change of it needs a new one; `docs/design/ddl.md` has the rules.
pub const VERSION: i32 = 27;

/// The size up to which rows are sent with a statement, and an index is built within replication.
const MAX_INLINE_BYTES: u64 = 1 << 30;

/// The comment of a role that a replayed statement needed before the agent had created it.
pub const PLACEHOLDER_ROLE: &str = "pgleap: placeholder for a role of the publisher";

/// The tag of a row of table `ddl` that stands for the resynchronization of a table.
pub const RESYNC: &str = "RESYNC";
/// The `srsublsn` of a table in state `s` that an agent is still loading (`ddl/resync_load.sql`).
pub const LOADING_LSN: &str = "FFFFFFFF/FFFFFFFF";
/// The tag of a row that stands for the comparison of a rewritten table.
pub const COMPARE: &str = "COMPARE";
/// The tag of a row that stands for an index that the agent has to rebuild.
pub const REINDEX: &str = "REINDEX";
/// The tag of a row that stands for a gap in replication.
pub const GAP: &str = "GAP";
/// The tag of a row that stands for a script of `pgleap ddl run`, or for maintenance that was undone.
pub const MAINTENANCE: &str = "MAINTENANCE";

/// A query for the code of ordinary roles that an apply worker runs: their functions in constraints, indexes, partition
/// keys, generated columns and range types, and built-in functions with effects in their constraints. Its columns are a
/// description, the role, and the transactions that have added its uses.
pub const APPLIED_CODE: &str = include_str!("ddl/applied_code.sql");

const BASE: &str = include_str!("ddl/base.sql");
/// The scripts that [`migrate::update`] runs again, so they define only functions. These refer to those of later scripts.
const FUNCTIONS: [&str; 41] = [
    "SET LOCAL check_function_bodies = off; SET LOCAL standard_conforming_strings = on;\n",
    include_str!("ddl/state.sql"),
    include_str!("ddl/versions.sql"),
    include_str!("ddl/catalog_writes.sql"),
    include_str!("ddl/text.sql"),
    include_str!("ddl/effects.sql"),
    include_str!("ddl/rewrite.sql"),
    include_str!("ddl/publication.sql"),
    include_str!("ddl/rows.sql"),
    include_str!("ddl/owners.sql"),
    include_str!("ddl/obstacles.sql"),
    include_str!("ddl/truncate.sql"),
    include_str!("ddl/triggers.sql"),
    include_str!("ddl/twins.sql"),
    include_str!("ddl/domains.sql"),
    include_str!("ddl/row_security.sql"),
    include_str!("ddl/search_paths.sql"),
    include_str!("ddl/extensions.sql"),
    include_str!("ddl/local.sql"),
    include_str!("ddl/refusals.sql"),
    include_str!("ddl/capture.sql"),
    include_str!("ddl/sandbox.sql"),
    include_str!("ddl/workers.sql"),
    include_str!("ddl/foreign_keys.sql"),
    include_str!("ddl/apply.sql"),
    include_str!("ddl/definition.sql"),
    include_str!("ddl/reshape.sql"),
    include_str!("ddl/readers.sql"),
    include_str!("ddl/reindex.sql"),
    include_str!("ddl/resync.sql"),
    include_str!("ddl/resync_load.sql"),
    include_str!("ddl/resync_publisher.sql"),
    include_str!("ddl/continuity.sql"),
    include_str!("ddl/gap_ddl.sql"),
    include_str!("ddl/streams.sql"),
    include_str!("ddl/maintenance/marks.sql"),
    include_str!("ddl/maintenance/replay.sql"),
    include_str!("ddl/maintenance/resync.sql"),
    include_str!("ddl/maintenance/types.sql"),
    include_str!("ddl/maintenance/run.sql"),
    include_str!("ddl/maintain.sql"),
];

/// Everything that follows [`BASE`].
fn scripts(access: Access) -> String {
    let triggers = concat!(include_str!("ddl/install.sql"), include_str!("ddl/privileges.sql"));
    [include_str!("ddl/tables.sql"), &access.functions(), access.triggers(), triggers].concat()
}

/// The settings of every function that is called from outside. The other functions rely on them.
const SETTINGS: &str = "SET search_path = pg_catalog, pg_temp SET standard_conforming_strings = on \
    SET array_nulls = on \
    SET transform_null_equals = off SET quote_all_identifiers = off SET row_security = off @without_jit(SET) \
    @generic_plans(SET) SET max_parallel_workers_per_gather = 0 SET \"TimeZone\" = 'UTC' \
    SET \"DateStyle\" = 'ISO, YMD' \
    SET \"IntervalStyle\" = 'postgres' SET extra_float_digits = 3 SET bytea_output = 'hex' SET lc_monetary = 'C' \
    SET xmloption = 'content'";

/// For functions that write statements for the other major version, which has other keywords.
const PORTABLE: &str = "SET quote_all_identifiers = on";

/// The settings that change the meaning of a statement. The subscriber replays it with the publisher's values.
const REPLAYED_SETTINGS: &str = "search_path TimeZone DateStyle IntervalStyle standard_conforming_strings array_nulls \
    transform_null_equals row_security extra_float_digits bytea_output xmloption lc_monetary lc_numeric lc_time default_text_search_config \
    default_tablespace default_table_access_method";

/// The statements that need preparation before they run.
const START_TAGS: &str =
    "'ALTER TABLE', 'GRANT', 'REVOKE', 'DROP OWNED', 'CREATE EXTENSION', 'ALTER EXTENSION'";

/// A regular expression for an identifier in the outline of a statement (`ddl/text.sql`).
const IDENTIFIER: &str = r#"(?:"_*"|(?:[\w$]|[^[:ascii:]])+)"#;

/// False as soon as the removal of the operation's objects has begun.
const IS_INSTALLED: &str = "EXISTS (SELECT FROM pg_event_trigger WHERE evtname::text = '!' || {schema_name})";

/// What happens to DDL on the publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// It is replicated.
    Carry,
    /// It is not replicated, and the client gets a warning.
    Warn,
    /// It fails.
    Refuse,
}

impl Policy {
    fn name(self) -> &'static str {
        match self {
            Policy::Carry => "carry",
            Policy::Warn => "warn",
            Policy::Refuse => "refuse",
        }
    }
}

/// The event triggers. PostgreSQL fires them in the order of their names. pgleap's come first, so that a
/// statement is recorded before those that other event triggers run because of it.
fn event_triggers(schema: &str) -> [(&'static str, String); 6] {
    [
        ("on_end_caller", format!("!{schema}")),
        ("on_end", format!("!{schema}_end")),
        ("on_start_caller", format!("!{schema}_caller")),
        ("on_start", format!("!{schema}_start")),
        ("on_drop", format!("!{schema}_drop")),
        ("on_rewrite", format!("!{schema}_rewrite")),
    ]
}

fn list(names: &[&str]) -> String {
    names.iter().map(|name| literal(name).trim_start().to_owned()).collect::<Vec<_>>().join(", ")
}

/// The schema that the subscriber has during the initial logical copy.
pub fn copy_schema(schema: &str) -> String {
    format!("{schema}_copy")
}

/// The statements that create only these functions, in a schema that has whatever else they call.
pub fn functions(schema: &str, names: &[&str]) -> String {
    let is_named = |text: &&str| names.iter().any(|name| text.starts_with(&format!("{name}(")));
    let all = Access::Full.functions();
    let named =
        all.split("\nCREATE FUNCTION {schema}.").filter(is_named).filter_map(|text| text.split_once("$$;"));
    let script = String::from_iter(named.map(|(text, _)| format!("CREATE FUNCTION {{schema}}.{text}$$;\n")));
    script.replace("{schema}", &ident(schema))
}

/// Fills in the placeholders of a script.
fn fill(script: &str, schema: &str, subscriptions: [&str; 2]) -> String {
    let setting = |name| format!("'{name}', pg_catalog.current_setting('{name}', true)");
    let replayed_settings = REPLAYED_SETTINGS.split_whitespace().map(setting).collect::<Vec<_>>().join(", ");
    let mut values = HashMap::from([
        ("list_tables", include_str!("ddl/list.sql").trim_end().to_owned()),
        ("applied_code", APPLIED_CODE.trim_end().to_owned()),
        ("mute_event_triggers", super::event_triggers::mute_if(IS_INSTALLED)),
        ("settings", SETTINGS.to_owned()),
        // Otherwise their statements would count as the application's.
        ("trigger_settings", format!("{SETTINGS} SET pg_stat_statements.track = none")),
        ("portable", PORTABLE.to_owned()),
        ("replayed_settings", replayed_settings),
        ("start_tags", START_TAGS.to_owned()),
        ("name", format!(r"{IDENTIFIER}(?:\s*\.\s*{IDENTIFIER})*")),
        ("identifier", IDENTIFIER.to_owned()),
        ("unusable", identity::UNUSABLE.to_owned()),
        ("later", crate::failpoint::threshold("large-table", MAX_INLINE_BYTES).to_string()),
        ("placeholder_role", list(&[PLACEHOLDER_ROLE])),
        ("loading_lsn", list(&[LOADING_LSN])),
        ("version", VERSION.to_string()),
        ("waiting", format!("[{}]", Code::SubscriberLagging)),
        ("lost", list(&[outcome::LOST])),
        ("schema_name", list(&[schema])),
        ("copy", ident(&copy_schema(schema))),
        ("schema", ident(schema)),
        ("subscriptions", list(&subscriptions)),
    ]);
    values.extend(event_triggers(schema).map(|(key, name)| (key, ident(&name))));
    let mut filled = String::with_capacity(script.len());
    push_filled(&mut filled, script, &values);
    filled
}

/// A value may contain placeholders too. Other braces stay as they are.
fn push_filled(filled: &mut String, script: &str, values: &HashMap<&str, String>) {
    let mut parts = script.split('{');
    filled.extend(parts.next());
    for part in parts {
        match part.split_once('}').and_then(|(key, rest)| Some((values.get(key)?, rest))) {
            Some((value, rest)) => {
                push_filled(filled, value, values);
                filled.push_str(rest);
            }
            None => filled.extend(["{", part]),
        }
    }
}

/// Creates everything in the marker's schema. `subscriptions` are the names of the operation's subscriptions and
/// publications. `logins` are the roles as which they connect. Run the script in one transaction.
pub fn create(
    version: PgVersion,
    schema: &str,
    subscriptions: [&str; 2],
    logins: &[&str],
    policy: Policy,
    auto_resync: bool,
) -> String {
    create_with(Access::Full, version, schema, subscriptions, logins, policy, auto_resync)
}

/// As [`create`], for an operation that may have a remote node.
pub fn create_with(
    access: Access,
    version: PgVersion,
    schema: &str,
    subscriptions: [&str; 2],
    logins: &[&str],
    policy: Policy,
    auto_resync: bool,
) -> String {
    version
        .sql(&fill(&format!("{BASE}{}", scripts(access)), schema, subscriptions))
        .replace("{old_major}", &version.0.to_string())
        .replace("{auto_resync}", &auto_resync.to_string())
        .replace("{policy}", &literal(policy.name()))
        .replace("{logins}", &list(logins))
}

/// Adds `jit = off` to the functions that have the common settings, on a new cluster whose old one lacks that parameter.
pub fn disable_jit(schema: &str) -> String {
    fill(include_str!("ddl/disable_jit.sql"), schema, [schema; 2])
}

/// Publishes the tables that the publication lacks and replicates changed owners, on the publisher; removes stale state.
/// Returns one text: the tables that are not published because they are locked, or NULL.
pub fn maintain(schema: &str, is_publisher: bool) -> String {
    format!("SELECT {}.maintain({is_publisher})", ident(schema))
}

/// Keeps the triggers that replicated DDL has set to `ALWAYS` or `REPLICA` from firing for replicated rows, or
/// restores their modes. It also relaxes or restores the `NOT VALID` constraints of domains, and lends or
/// removes the `search_path` of functions.
pub fn mute_triggers(schema: &str, is_muted: bool) -> String {
    format!("SELECT {}.mute_triggers({is_muted})", ident(schema))
}

/// Makes the publication list its tables, and adds those that it lacks. Only before its slots exist.
pub fn list_all_tables(schema: &str) -> String {
    format!("SELECT {}.list_all_tables()", ident(schema))
}

/// Drops the event triggers. Do this before anything else, so that nothing fires them any more.
pub fn drop_event_triggers(schema: &str) -> String {
    let drop = |(_, name): (&str, String)| format!("DROP EVENT TRIGGER IF EXISTS {}", ident(&name));
    event_triggers(schema).map(drop).join("; ")
}

/// The tables that pgleap creates in the marker's schema.
pub const TABLES: [&str; 7] =
    ["marker", "ddl", "by_hand", "copied", "state", "local_changes", migrate::SHARED_TABLE];

/// Restores the timeouts of login roles. Run it before the schema is dropped.
pub fn restore_timeouts(schema: &str) -> String {
    format!("SELECT {}.be_patient(false)", ident(schema))
}

/// Removes what is outside the schema: triggers, and the slots and privileges of unfinished resynchronizations.
/// Restores muted triggers. Run it before the schema is dropped.
pub fn clean_up(schema: &str) -> String {
    format!("SELECT {0}.end_resyncs(), {0}.unwatch_truncates(), {0}.forget_triggers()", ident(schema))
}

/// Gives the apply workers the privileges that they need. Before version 16, the database's subscription also passes
/// to a role that is no superuser.
pub fn confine_worker(schema: &str) -> String {
    format!("SELECT {}.confine_worker()", ident(schema))
}

/// Revokes those privileges.
pub fn release_worker(schema: &str) -> String {
    format!("SELECT {}.release_worker()", ident(schema))
}

/// Does on a primary whichever of the two is due.
pub fn maintain_worker(schema: &str, is_publisher: bool) -> String {
    if is_publisher {
        format!("{} WHERE NOT {}.is_subscriber()", release_worker(schema), ident(schema))
    } else {
        confine_worker(schema)
    }
}

/// The beginning of that role's name. The database's OID follows.
pub fn worker_prefix(schema: &str) -> String {
    format!("{schema}_apply_")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placeholder_is_filled_in() {
        let script = create(
            PgVersion(15),
            "pgleap_ab12cd",
            ["pgleap_ab12cd", "pgleap_ab12cd_r"],
            &["replicator"],
            Policy::Carry,
            true,
        );
        let migration =
            migrate::replace_first(PgVersion(15), "pgleap_ab12cd", ["pgleap_ab12cd", "pgleap_ab12cd_r"]);
        let migration = migration
            + &migrate::update(Access::Restricted, PgVersion(15), "pgleap_ab12cd", ["a", "a_r"], "");
        let keys = "schema subscriptions logins policy later on_ settings replayed start_ name} identifier unusable placeholder auto_ list_ loading lock lost publishable portable old_major version functions waiting applied";
        for key in keys.split(' ').map(|key| format!("{{{key}")) {
            assert!(!script.contains(&key) && !migration.contains(&key), "{key}");
        }
        assert!(script.contains("CREATE EVENT TRIGGER \"!pgleap_ab12cd\" ON ddl_command_end"));
        for (_, name) in event_triggers("pgleap_ab12cd") {
            assert!(drop_event_triggers("pgleap_ab12cd").contains(&format!("\"{name}\"")));
        }
    }
}
