//! Pieces of SQL that differ between versions. A template names one as `@name(argument)`, which no server accepts, so a
//! caller cannot forget to expand it.
//!
//! The form for an old version also works on every later one, because functions that are installed on the old cluster
//! reach the new one with its physical copy.

use super::{Feature, PgVersion};

impl PgVersion {
    /// Expands the fragments of a template, which must not contain any text of users.
    pub fn sql(self, template: &str) -> String {
        let mut sql = String::with_capacity(template.len());
        let mut rest = template;
        while let Some((before, after)) = rest.split_once('@') {
            let found = call(after)
                .and_then(|(name, argument, rest)| Some((self.fragment(name, &self.sql(argument))?, rest)));
            let (text, behind) = found.unwrap_or_else(|| ("@".to_owned(), after));
            sql.extend([before, &text]);
            rest = behind;
        }
        sql + rest
    }

    fn fragment(self, name: &str, argument: &str) -> Option<String> {
        let either = |feature, with: &str, without: &str| {
            Some(if self.has(feature) { with } else { without }.replace("{}", argument))
        };
        // A name that the inner query cannot resolve refers to the outer one. `to_jsonb` would call users' casts.
        let column = |feature, absent: &str| {
            let own = format!("(SELECT {name} FROM (SELECT {{}}.*) AS own)");
            let without = format!("(SELECT {own} FROM (SELECT {absent} AS {name}) AS absent)");
            either(feature, &format!("{{}}.{name}"), &without)
        };
        match name {
            "attidentity" => column(Feature::IdentityColumns, "''::\"char\""),
            "collprovider" => column(Feature::CollationProviders, "'c'::\"char\""),
            "collversion" => column(Feature::CollationProviders, "NULL::text"),
            "polpermissive" => column(Feature::RestrictivePolicies, "true"),
            "relispartition" => column(Feature::Partitioning, "false"),
            "relpartbound" => column(Feature::Partitioning, "NULL::pg_node_tree"),
            "atthasmissing" => column(Feature::FastDefaults, "false"),
            "attmissingval" => column(Feature::FastDefaults, "NULL::text[]"),
            "conparentid" => column(Feature::PartitionedKeys, "0::oid"),
            "indnkeyatts" => column(Feature::CoveringIndexes, "{}.indnatts"),
            "prokind" => column(
                Feature::Procedures,
                "CASE {}.prosrc WHEN 'aggregate_dummy' THEN 'a' ELSE 'f' END::\"char\"",
            ),
            "pubtruncate" => column(Feature::ReplicatedTruncate, "false"),
            "sender_host" => {
                column(Feature::SenderAddress, "substring({}.conninfo FROM '(?:^| )host=([^ ,]+)')")
            }
            "sender_port" => {
                column(Feature::SenderAddress, "substring({}.conninfo FROM '(?:^| )port=([0-9]+)')::int")
            }
            "attgenerated" => column(Feature::GeneratedColumns, "''::\"char\""),
            "collisdeterministic" => column(Feature::NondeterministicCollations, "true"),
            "leader_pid" => column(Feature::LeaderPid, "NULL::int"),
            "pubviaroot" => column(Feature::PublishViaRoot, "false"),
            "tgparentid" => column(Feature::TriggerParents, "0::oid"),
            "materialized" => either(Feature::InlinedCtes, "MATERIALIZED", ""),
            "generic_plans" => either(Feature::PlanCacheMode, "{} plan_cache_mode = force_generic_plan", ""),
            "without_jit" => either(Feature::Jit, "{} jit = off", ""),
            "replicates_truncate" => either(Feature::ReplicatedTruncate, "true", "false"),
            "collation_actual_version" => either(
                Feature::CollationProviders,
                "pg_catalog.pg_collation_actual_version({})",
                "NULL::text",
            ),
            "partkeydef" => either(Feature::Partitioning, "pg_get_partkeydef({})", "NULL::text"),
            "statisticsobjdef" => {
                either(Feature::ExtendedStatistics, "pg_get_statisticsobjdef({})", "NULL::text")
            }
            // The substitute for `pg_stat_activity` has the later types.
            "backend_type" if self.needs_pglogical() => Some(format!("{argument}.backend_type")),
            "backend_type" => either(
                Feature::WorkerTypes,
                "{}.backend_type",
                "CASE WHEN {}.backend_type <> 'background worker' THEN {}.backend_type \
                 WHEN {}.datid IS NULL AND {}.usesysid = 10 THEN 'logical replication launcher' \
                 WHEN {}.pid IN (SELECT pid FROM pg_stat_get_subscription(NULL)) THEN 'logical replication worker' \
                 ELSE {}.backend_type END",
            ),
            // A bigint, which is not the same in all versions.
            "hash" => either(
                Feature::ExtendedHashes,
                "hashtextextended({}, 0)",
                "('x' || left(md5({}), 16))::bit(64)::bigint",
            ),
            "sha256" => either(Feature::Sha256, "sha256({})", "NULL::bytea"),
            "triggerdef" => either(
                Feature::ExecuteFunction,
                "pg_get_triggerdef({})",
                r#"regexp_replace(pg_get_triggerdef({}),
                   '^((?:[^''"]|''[^'']*''|"[^"]*")*) EXECUTE PROCEDURE ', '\1 EXECUTE FUNCTION ')"#,
            ),
            "partition_ancestors" => either(
                Feature::PartitionFunctions,
                "pg_catalog.pg_partition_ancestors({})",
                &self.sql(
                    "unnest(ARRAY(WITH RECURSIVE up(ancestor) AS (SELECT {}::oid UNION ALL SELECT inhparent FROM up \
                     JOIN pg_class child ON child.oid = ancestor AND @relispartition(child) \
                     JOIN pg_inherits ON inhrelid = ancestor) TABLE up))",
                ),
            ),
            "random_uuid" => either(
                Feature::RandomUuid,
                "gen_random_uuid()",
                "md5(concat_ws(' ', random(), clock_timestamp(), pg_backend_pid()))::uuid",
            ),
            "regcollation" => either(
                Feature::Regcollation,
                "{}::regcollation",
                "(SELECT concat(CASE WHEN NOT pg_collation_is_visible(named.oid) \
                 THEN collnamespace::regnamespace || '.' END, quote_ident(collname)) \
                 FROM pg_collation named WHERE named.oid = {})",
            ),
            "wal_keep_bytes" => either(
                Feature::WalKeepSize,
                "pg_size_bytes(current_setting('wal_keep_size'))",
                "coalesce(current_setting('wal_keep_segments', true)::int \
                 * pg_size_bytes(current_setting('wal_segment_size')), \
                 pg_size_bytes(current_setting('wal_keep_size', true)))",
            ),
            _ => None,
        }
    }
}

/// Splits `name(argument)rest`.
fn call(text: &str) -> Option<(&str, &str, &str)> {
    let (name, rest) = text.split_once('(')?;
    let mut depth = 1;
    let (argument, rest) = rest.split_once(|c| {
        depth += i32::from(c == '(') - i32::from(c == ')');
        depth == 0
    })?;
    Some((name, argument, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_gets_its_form() {
        let sql = "AS @materialized() (SELECT a @> (b),@tgparentid(t), '@')";
        assert_eq!(PgVersion(13).sql(sql), "AS MATERIALIZED (SELECT a @> (b),t.tgparentid, '@')");
        let column = "(SELECT (SELECT tgparentid FROM (SELECT t.*) AS own) FROM (SELECT 0::oid AS tgparentid) AS absent)";
        assert_eq!(PgVersion(11).sql(sql), format!("AS  (SELECT a @> (b),{column}, '@')"));
        assert_eq!(PgVersion(13).sql("f(@regcollation(nullif(c, 0)))"), "f(nullif(c, 0)::regcollation)");
    }
}
