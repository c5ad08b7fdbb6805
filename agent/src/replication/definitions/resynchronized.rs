//! Finds the tables that pgleap was the last to change, whose differences therefore cannot be maintenance.

use std::collections::{BTreeSet, HashSet};

use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::{Object, shown};

/// The operation's schema, quoted. Only a superuser can create an event trigger.
const SCHEMA: &str = "SELECT pronamespace::regnamespace::text FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid \
    WHERE evtname ~ '^!pgleap_' AND EXISTS (SELECT FROM pg_class \
      WHERE relnamespace = pronamespace AND relname = 'local_changes') LIMIT 1";

/// Searches the databases of the wanted tables.
pub(super) async fn among(node: &Node, wanted: &HashSet<Object>) -> Result<HashSet<Object>> {
    let databases =
        BTreeSet::from_iter(wanted.iter().filter(|one| one.kind == "table").map(|one| &one.database));
    let mut found = HashSet::new();
    for database in databases {
        let context = || format!("could not list the resynchronized tables of database \"{database}\"");
        let session = sql::connect(node, database).await?;
        let Some(schema) = session.query_opt(SCHEMA, &[]).await.with_context(context)? else { continue };
        let sql = format!(
            "SELECT nspname::text, relname::text FROM {0}.ddl d JOIN pg_class c ON c.oid::text = facts ->> 'relation' \
             JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE tag = 'RESYNC' AND (age(d.xmin) > (SELECT min(age(xmin)) FROM {0}.local_changes)) IS NOT TRUE",
            schema.get::<_, &str>(0)
        );
        for row in session.query(&sql, &[]).await.with_context(context)? {
            let name = format!("{}.{}", shown(row.get(0)), shown(row.get(1)));
            found.insert(Object { database: database.clone(), kind: "table".to_owned(), name });
        }
    }
    Ok(found)
}
