//! Finds the parts that maintenance has changed on this cluster, or that follow from such a change.

use std::collections::{BTreeSet, HashMap, HashSet};

use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::{Object, shown};

/// The operation's schema, quoted. Only a superuser can create an event trigger.
const SCHEMA: &str = "SELECT pronamespace::regnamespace::text FROM pg_event_trigger JOIN pg_proc p ON p.oid = evtfoid \
    WHERE evtname ~ '^!pgleap_' AND EXISTS (SELECT FROM pg_proc f \
      WHERE f.pronamespace = p.pronamespace AND f.proname = 'maintained') LIMIT 1";

/// The subjects of the marked parts, by database and relation. A dropped index is listed under `schema.`.
#[derive(Default)]
pub(super) struct Maintained(HashMap<String, HashMap<String, Vec<String>>>);

impl Maintained {
    /// Searches the databases of the wanted objects.
    pub async fn read(node: &Node, wanted: &HashSet<Object>) -> Result<Maintained> {
        let mut found = Maintained::default();
        for database in
            BTreeSet::from_iter(wanted.iter().map(|one| &one.database).filter(|name| !name.is_empty()))
        {
            let context = || format!("could not list the maintenance in database \"{database}\"");
            let session = sql::connect(node, database).await?;
            let Some(schema) = session.query_opt(SCHEMA, &[]).await.with_context(context)? else { continue };
            let sql = format!("SELECT * FROM {}.maintained()", schema.get::<_, &str>(0));
            for row in session.query(&sql, &[]).await.with_context(context)? {
                let relation = row.get::<_, Option<&str>>(1).map(shown).unwrap_or_default();
                let subject = match row.get(2) {
                    "sequence" | "option" => String::new(),
                    kind => format!("{kind} {}", shown(row.get(3))),
                };
                let relations = found.0.entry(database.clone()).or_default();
                relations.entry(format!("{}.{relation}", shown(row.get(0)))).or_default().push(subject);
            }
        }
        Ok(found)
    }

    /// `None` if the object's database has had no maintenance.
    pub fn of(&self, object: &Object) -> Option<Vec<String>> {
        let relations = self.0.get(&object.database)?;
        let name = object.name.as_str();
        let schemas = name.match_indices('.').filter_map(|(at, _)| name.get(..=at));
        Some(schemas.chain([name]).filter_map(|key| relations.get(key)).flatten().cloned().collect())
    }
}
