//! What the standbys of a new cluster need to synchronize failover slots (PostgreSQL 17 and later). The primary
//! gets the settings, too, because it may become a standby.

use std::collections::HashMap;
use std::path::Path;

use pgleap_common::quote::conninfo;
use pgleap_postgres::sql::Session;
use pgleap_postgres::upstream;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::Durability;
use pgleap_system::context::Context;
use pgleap_system::error::{Result, WithContext};

use crate::pg::auto_conf;
use crate::pg::settings::is_on;

const SETTINGS: [&str; 2] = ["hot_standby_feedback", "sync_replication_slots"];

/// The database of the slot sync worker. None: the plan does not synchronize slots.
pub fn database(wanted: Option<&Durability>) -> Option<&str> {
    wanted.map(|wanted| wanted.slot_sync_database.as_str()).filter(|name| !name.is_empty())
}

/// Adds the database to `primary_conninfo` of a stopped standby, and reports if the worker cannot log in.
pub async fn write_conninfo(cx: &Context, node: &Node, primary: &Conninfo, database: &str) -> Result<()> {
    if let Err(error) = upstream::query::<bool>(node, primary, database, "SELECT to_json(true)").await {
        cx.report.log("pgleap", format!("replication slots cannot be synchronized yet: {error}"));
    }
    let value = conninfo(primary, Some(database), &node.name);
    auto_conf::edit(Path::new(&node.data_dir), &[("primary_conninfo", Some(value.as_str()))])
}

/// The settings that have to be turned on.
pub(super) async fn missing(session: &Session) -> Result<Vec<&'static str>> {
    let sql = "SELECT lower(name), setting FROM pg_file_settings WHERE lower(name) = ANY ($1) ORDER BY seqno";
    let rows = session.query(sql, &[&SETTINGS.as_slice()]).await;
    let rows = rows.with_context(|| "could not read pg_file_settings")?;
    let explicit: HashMap<&str, bool> = rows.iter().map(|row| (row.get(0), is_on(row.get(1)))).collect();
    Ok(unset(&explicit))
}

/// If the operator has turned one of the settings off, the other is of no use.
fn unset(explicit: &HashMap<&str, bool>) -> Vec<&'static str> {
    let allowed = explicit.values().all(|on| *on);
    SETTINGS.into_iter().filter(|name| allowed && !explicit.contains_key(*name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_setting_wins() {
        assert_eq!(unset(&HashMap::new()), SETTINGS);
        assert_eq!(unset(&HashMap::from([("hot_standby_feedback", true)])), ["sync_replication_slots"]);
        for name in SETTINGS {
            assert!(unset(&HashMap::from([(name, false)])).is_empty(), "{name}");
        }
    }
}
