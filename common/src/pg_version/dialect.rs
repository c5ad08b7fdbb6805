//! Rewrites pgleap's SQL for versions before 13. The result also works on every later version, because functions
//! that are installed on the old cluster reach the new one with its physical copy.

use std::borrow::Cow;
use std::sync::LazyLock;

use regex_lite::Regex;

use super::Feature::{self, *};
use super::PgVersion;

/// Catalog columns that some versions lack: the feature, the relation if a query does not qualify the column,
/// the column, and its value without the feature.
const COLUMNS: [(Feature, &str, &str, &str); 5] = [
    (GeneratedColumns, "pg_attribute", "attgenerated", "''::\"char\""),
    (NondeterministicCollations, "pg_collation", "collisdeterministic", "true"),
    (LeaderPid, "pg_stat_activity", "leader_pid", "NULL::int"),
    (PublishViaRoot, "pg_publication", "pubviaroot", "false"),
    (TriggerParents, "pg_trigger", "tgparentid", "0::oid"),
];

/// The feature, a word that every match contains, the pattern, and its replacement without the feature.
const EXPRESSIONS: [(Feature, &str, &str, &str); 7] = [
    (
        ExecuteFunction,
        "pg_get_triggerdef",
        r"pg_get_triggerdef\([^()]+\)",
        r#"regexp_replace($0, '^((?:[^''"]|''[^'']*''|"[^"]*")*) EXECUTE PROCEDURE ', '\1 EXECUTE FUNCTION ')"#,
    ),
    (InlinedCtes, "AS MATERIALIZED", r"AS MATERIALIZED", r"AS"),
    (PlanCacheMode, "plan_cache_mode", r"SET (LOCAL )?plan_cache_mode = force_generic_plan", r""),
    (
        PartitionFunctions,
        "pg_partition_ancestors",
        r"(?:pg_catalog\.)?pg_partition_ancestors\(([^()]+)\)",
        r"unnest(ARRAY(WITH RECURSIVE up(ancestor) AS (SELECT ${1}::oid UNION ALL SELECT inhparent FROM up JOIN pg_class child ON child.oid = ancestor AND child.relispartition JOIN pg_inherits ON inhrelid = ancestor) TABLE up))",
    ),
    (
        RandomUuid,
        "gen_random_uuid",
        r"gen_random_uuid\(\)",
        r"md5(concat_ws(' ', random(), clock_timestamp(), pg_backend_pid()))::uuid",
    ),
    (
        Regcollation,
        "::regcollation",
        r"(nullif\([^()]*\)|[\w.]+)::regcollation",
        r"(SELECT concat(CASE WHEN NOT pg_collation_is_visible(named.oid) THEN collnamespace::regnamespace || '.' END, quote_ident(collname)) FROM pg_collation named WHERE named.oid = $1)",
    ),
    (
        WalKeepSize,
        "wal_keep_size",
        r"pg_size_bytes\(current_setting\('wal_keep_size'\)\)",
        r"coalesce(current_setting('wal_keep_segments', true)::int * pg_size_bytes(current_setting('wal_segment_size')), pg_size_bytes(current_setting('wal_keep_size', true)))",
    ),
];

static RULES: LazyLock<Vec<(Feature, &str, Regex, String)>> = LazyLock::new(|| {
    // A name that the inner query cannot resolve refers to the outer one. `to_jsonb` would call users' casts.
    let columns = COLUMNS.into_iter().flat_map(|(feature, relation, name, absent)| {
        let either = format!("(SELECT (SELECT {name} FROM (SELECT ${{1}}.*) AS own) FROM (SELECT {absent} AS {name}) AS absent)");
        [(feature, name, format!(r"([ (]){name}\b"), format!("${{1}}{relation}.{name}")), (feature, name, format!(r"(\w+)\.{name}\b"), either)]
    });
    let expressions = EXPRESSIONS.map(|(feature, word, pattern, replacement)| {
        (feature, word, pattern.to_owned(), replacement.to_owned())
    });
    columns
        .chain(expressions)
        .filter_map(|(feature, word, pattern, replacement)| {
            Some((feature, word, Regex::new(&pattern).ok()?, replacement))
        })
        .collect()
});

impl PgVersion {
    /// SQL in the form that this version accepts. It must not contain any text of users.
    pub fn sql(self, template: &str) -> Cow<'_, str> {
        let mut sql = Cow::Borrowed(template);
        for (feature, word, pattern, replacement) in RULES.iter() {
            if !self.has(*feature) && sql.contains(word) {
                // Matching whole scripts would block the caller's thread for seconds.
                let rewrite = |statement| {
                    if str::contains(statement, word) {
                        pattern.replace_all(statement, replacement.as_str())
                    } else {
                        Cow::Borrowed(statement)
                    }
                };
                sql = Cow::Owned(sql.split_inclusive(";\n").map(rewrite).collect());
            }
        }
        sql
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_version_lacks_is_rewritten() {
        assert_eq!(RULES.len(), 2 * COLUMNS.len() + EXPRESSIONS.len(), "a pattern is invalid");
        let sql = "WITH c AS MATERIALIZED (SELECT 'tgparentid', tgparentid FROM pg_trigger)";
        assert_eq!(PgVersion(13).sql(sql), sql);
        let column = "'tgparentid', (SELECT (SELECT tgparentid FROM (SELECT pg_trigger.*) AS own) FROM (SELECT 0::oid AS tgparentid) AS absent)";
        assert_eq!(
            PgVersion(12).sql(sql),
            format!("WITH c AS MATERIALIZED (SELECT {column} FROM pg_trigger)")
        );
        assert_eq!(PgVersion(11).sql(sql), format!("WITH c AS (SELECT {column} FROM pg_trigger)"));
    }
}
