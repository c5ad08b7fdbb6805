//! Types that were created during the operation have different OIDs on the two clusters. Drivers cache these OIDs, so the
//! switchover names the types and the applications.

use async_trait::async_trait;
use futures::future::try_join_all;
use pgleap_proto::traffic::{DatabaseTypes, Handover};
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::types::Json;

use super::super::sessions::Database;
use super::primary::Primary;
use super::{Notes, Participant};
use crate::replication::link::Link;

/// The most types, and the most applications, that a note names.
const MAX_NAMED: usize = 8;

/// Without arrays and the row types of tables. Only the newest, because the list is sent in one message.
const TYPES: &str = "SELECT (SELECT coalesce(jsonb_object_agg(name, id), '{}') \
      FROM (SELECT nspname || '.' || typname, t.oid::bigint \
      FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace LEFT JOIN pg_class c ON c.oid = typrelid \
      WHERE t.oid >= 16384 AND typarray <> 0 AND coalesce(relkind, 'c') = 'c' AND nspname !~ '^(pgleap_|pg_temp)' \
      ORDER BY t.oid DESC LIMIT 2000) AS newest(name, id)), \
    ARRAY(SELECT DISTINCT concat_ws(' as ', nullif(application_name, ''), 'role ' || usename) FROM pg_stat_activity \
      WHERE datname = current_database() AND backend_type = 'client backend' \
        AND application_name !~ '^(pgleap$|Patroni)' ORDER BY 1), \
    ARRAY(SELECT nspname || '.' || typname FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace \
      JOIN pg_depend ON (classid, objid, deptype) = (t.tableoid, t.oid, 'e'))";

/// The types of a database, and the names of those that belong to extensions.
type Listed = (DatabaseTypes, Vec<String>);

pub(super) struct Types;

#[async_trait]
impl Participant for Types {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("types", None)
    }

    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        let (listed, notes) = read_all(source).await;
        handover.types = listed.into_iter().map(|(types, _)| types).collect();
        Ok(notes)
    }

    async fn prepare_target(&self, target: &Primary<'_>, _: &Link, handover: &mut Handover) -> Result<Notes> {
        let (own, notes) = read_all(target).await;
        let note = |source: DatabaseTypes| {
            let (own, of_extensions) = own.iter().find(|(own, _)| own.database == source.database)?;
            let changed = source
                .oids
                .into_iter()
                .filter(|(name, oid)| own.oids.get(name).is_some_and(|own| own != oid));
            Some(format!(
                "restart the applications of database \"{}\" that cache type OIDs, which change for {}; connected now: {}",
                source.database,
                list(changed.map(|(name, _)| name).collect(), of_extensions)?,
                list(source.applications, &[]).as_deref().unwrap_or("none")
            ))
        };
        Ok(std::mem::take(&mut handover.types).into_iter().filter_map(note).chain(notes).collect())
    }
}

/// An error becomes a note, because no result would block the switchover either.
async fn read_all(primary: &Primary<'_>) -> (Vec<Listed>, Notes) {
    match try_join_all(primary.sessions.0.iter().map(read)).await {
        Ok(types) => (types, Notes::new()),
        Err(error) => (Vec::new(), vec![format!("the OIDs of any new type will change; {}", error.message)]),
    }
}

async fn read(database: &Database) -> Result<Listed> {
    let row = database.session.query_one(TYPES, &[]).await.with_context(|| "could not list the types")?;
    let database = database.facts.database.clone();
    Ok((DatabaseTypes { database, oids: row.get::<_, Json<_>>(0).0, applications: row.get(1) }, row.get(2)))
}

fn list(mut names: Vec<String>, last: &[String]) -> Option<String> {
    names.sort_by_cached_key(|name| (last.contains(name), name.clone()));
    if let more @ 1.. = names.len().saturating_sub(MAX_NAMED) {
        names.splice(MAX_NAMED.., [format!("and {more} more")]);
    }
    (!names.is_empty()).then(|| names.join(", "))
}
