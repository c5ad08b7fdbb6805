//! Queries that stand for the catalogs and views of logical replication. They read no table of pglogical, so they work in
//! any database, as the originals do.
//!
//! A subscription has the OID of its database, and a [label](crate::labels) that changes in the same transactions.

use pgleap_common::pg_version::{PgVersion, Substitute};

/// The provider of the label in the current database.
pub(super) const LABEL: &str =
    "(SELECT 'pgleap pglogical ' || oid FROM pg_database WHERE datname = current_database())";

/// `OFFSET` keeps other labels from being cast.
const SUBSCRIPTIONS: &str = "SELECT id AS oid, id AS subdbid, (record ->> 'name')::name AS subname, \
      0::oid AS subowner, (record ->> 'enabled')::boolean AS subenabled, \
      (record ->> 'slot')::name AS subslotname, \
      ARRAY[record ->> 'publication'] AS subpublications, record ->> 'origin' AS pgleap_origin \
    FROM (SELECT split_part(provider, ' ', 3)::oid, label::jsonb FROM pg_catalog.pg_shseclabel \
      WHERE objoid = 0 AND classoid = 0 AND provider LIKE 'pgleap pglogical %' OFFSET 0) AS labels(id, record)";

/// Only a client has a port. The other processes get the types of their native counterparts.
const ACTIVITY: &str = "SELECT datid, datname, pid, @leader_pid(a) AS leader_pid, usesysid, usename, application_name, \
      client_addr, client_hostname, client_port, backend_start, xact_start, query_start, state_change, \
      wait_event_type, wait_event, state, backend_xid, backend_xmin, query, \
      CASE WHEN client_port IS NOT NULL OR application_name !~ '^pglogical (apply|manager|supervisor)' \
          OR backend_type !~ '^(pglogical|background worker)' THEN backend_type \
        WHEN application_name ~ 'apply' THEN 'logical replication worker' \
        WHEN backend_type IS NOT NULL THEN 'logical replication launcher' END AS backend_type \
    FROM pg_catalog.pg_stat_activity a";

/// A worker has a state once it is connected. What it has received is unknown, but includes what it has applied.
const WORKERS: &str = "SELECT s.oid AS subid, subname, pid, NULL::oid AS relid, \
      (SELECT remote_lsn FROM pg_catalog.pg_show_replication_origin_status() \
        WHERE external_id = pgleap_origin AND state <> 'starting') AS received_lsn \
    FROM ({subscriptions}) AS s LEFT JOIN pg_catalog.pg_stat_activity \
      ON client_port IS NULL AND application_name = format('pglogical apply %1$s:%1$s', s.oid)";

const ORIGINS: &str = "SELECT local_id, coalesce('pg_' || s.oid, external_id) AS external_id, remote_lsn, local_lsn \
    FROM pg_catalog.pg_replication_origin_status LEFT JOIN ({subscriptions}) AS s ON external_id = pgleap_origin";

/// pglogical applies the changes of any table.
const SUBSCRIBED: &str = "SELECT s.oid AS srsubid, t.oid AS srrelid, 'r'::\"char\" AS srsubstate, \
      '0/0'::pg_lsn AS srsublsn \
    FROM ({subscriptions}) AS s JOIN pg_catalog.pg_database d ON d.oid = subdbid AND datname = current_database(), \
      ({tables}) AS t";

const PUBLICATIONS: &str = "SELECT n.oid, regexp_replace(nspname, '_pglogical$', '')::name AS pubname, \
      nspowner AS pubowner, true AS puballtables, true AS pubinsert, true AS pubupdate, true AS pubdelete, \
      true AS pubtruncate, false AS pubviaroot \
    FROM pg_catalog.pg_namespace n JOIN pg_catalog.pg_roles r ON r.oid = nspowner \
    WHERE rolsuper AND nspname ~ '^pgleap_.*_pglogical$'";

const PUBLISHED: &str = "SELECT pubname, nspname AS schemaname, relname AS tablename \
    FROM ({publications}) AS p, ({tables}) AS t";

const LISTED: &str = "SELECT 0::oid AS oid, 0::oid AS prpubid, 0::oid AS prrelid WHERE false";

/// The tables that are replicated.
pub(super) const TABLES: &str = "SELECT c.oid, nspname, relname \
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
    WHERE relkind = 'r' AND relpersistence = 'p' AND c.oid >= 16384 AND nspname <> 'pglogical'";

pub(crate) fn substitute(version: PgVersion, name: &str) -> Option<Substitute> {
    let template = match name {
        "pg_publication" => PUBLICATIONS,
        "pg_publication_rel" => LISTED,
        "pg_publication_tables" => PUBLISHED,
        "pg_replication_origin_status" => ORIGINS,
        "pg_stat_activity" => ACTIVITY,
        "pg_stat_subscription" => WORKERS,
        "pg_subscription" => SUBSCRIPTIONS,
        "pg_subscription_rel" => SUBSCRIBED,
        _ => return None,
    };
    let query = version.sql(template).replace("{subscriptions}", SUBSCRIPTIONS).replace("{tables}", TABLES);
    Some(Substitute::Query(query.replace("{publications}", PUBLICATIONS).into()))
}
