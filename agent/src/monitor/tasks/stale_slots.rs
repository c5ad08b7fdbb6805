//! Drops the slots that a former primary created, if that node returns as a standby. On a standby such slots
//! retain WAL permanently, PostgreSQL's slot synchronization fails because of their names, and a subscription
//! could even keep reading from them. So the agent drops them as soon as the plan names another primary.
//!
//! It drops only slots of its own operation. It never drops slots on the node that the plan names as primary,
//! nor the copies that PostgreSQL synchronizes.

use std::path::Path;
use std::sync::Arc;

use pgleap_common::slot::SlotName;
use pgleap_postgres::Server;
use pgleap_postgres::slots::{self, Slot};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::KeepTraffic;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, WithContext};

use crate::monitor::node::MonitoredNode;
use crate::replication::continuity::own_slots;

/// Whether a slot is stale, on a node that the plan does not name as primary.
///
/// On a standby, the node's own slots are stale; the others are copies of the present primary's slots. On a
/// primary that the plan does not name, every slot is stale once the operation is undone (`ended`). Before
/// that, the operation may still use them.
fn is_stale(slot: &Slot, in_recovery: bool, ended: bool) -> bool {
    let ours =
        slot.logical && ["pgoutput", pgleap_postgres::pglogical::PLUGIN].contains(&slot.plugin.as_str());
    ours && if in_recovery { !slot.synced } else { ended }
}

pub(super) async fn round(monitored: Arc<MonitoredNode>) -> Result<()> {
    let node = &monitored.node;
    // A sample shows neither trailing slots nor those of pending databases.
    let present = names(node.local_host()?.data_dir(), &monitored.record);
    let has_stale = monitored.sample().and_then(|sample| sample.server.ok()).is_some_and(|server| {
        let is_copy = |name: &String| server.slots.iter().any(|slot| slot.slot == *name && slot.synced);
        server.in_recovery && !present.is_ok_and(|names| names.iter().all(is_copy))
    });
    if has_stale {
        let dropped = drop_stale(node, &monitored.record, false).await;
        let dropped = dropped.map_err(|error| error.or_code(Code::FormerSlotsRemain))?.join(", ");
        if !dropped.is_empty() {
            monitored.record_event(&format!("dropped the replication slots of a former primary: {dropped}"));
        }
    }
    Ok(())
}

/// Drops the stale slots on a node that the plan does not name as primary, and returns their names.
/// `ended` means that none of the slots will be used again.
pub(crate) async fn drop_stale(node: &Node, record: &KeepTraffic, ended: bool) -> Result<Vec<String>> {
    let session = sql::connect_any(node).await?;
    let in_recovery = sql::in_recovery(&session).await?;
    let mut dropped = Vec::new();
    for slot in slots::logical(&session).await? {
        if is_left_over(&slot.name, record) && is_stale(&slot, in_recovery, ended) {
            slots::drop(&session, &slot.name, Evidence::RowsRemain).await?;
            dropped.push(slot.name);
        }
    }
    Ok(dropped)
}

/// Whether the data directory of a stopped server may contain one of the slots. The directory does not
/// show whether a slot is a copy.
pub(crate) fn lie_in(data_dir: &Path, record: &KeepTraffic) -> bool {
    !names(data_dir, record).is_ok_and(|names| names.is_empty())
}

/// Whether this is a logical slot of the operation that the steps of a primary do not drop.
fn is_left_over(name: &str, record: &KeepTraffic) -> bool {
    let Some(cluster) = &record.cluster else { return false };
    let listed = own_slots::of(record);
    // A stream's slot can be stale although its database's slot is a copy.
    let name = match SlotName::parse(name) {
        SlotName::Stream(own, _) => own,
        other => other.trailed().unwrap_or(name),
    };
    let is_pending = |(tag, oid): (&str, &str)| {
        (tag == cluster.tag || tag == cluster.reverse_tag) && oid.parse::<u32>().is_ok()
    };
    if listed.iter().any(|own| own.slot == name) {
        !record.leader
    } else {
        name.rsplit_once('_').is_some_and(is_pending)
    }
}

/// Those slots in a data directory.
fn names(data_dir: &Path, record: &KeepTraffic) -> Result<Vec<String>> {
    let is_wanted = |name: &String| is_left_over(name, record);
    let directory = data_dir.join("pg_replslot");
    let entries: Vec<_> = match std::fs::read_dir(&directory).and_then(Iterator::collect) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        entries => {
            entries.with_context(|| format!("could not read directory \"{}\"", directory.display()))?
        }
    };
    Ok(entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).filter(is_wanted).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_proto::Lsn;
    use pgleap_proto::traffic::{Cluster, Side, SideDatabase};

    #[test]
    fn slots_of_streams_are_left_over_with_that_of_their_database() {
        let database = SideDatabase { forward_slot: "pgleap_abc123_5".into(), ..SideDatabase::default() };
        let cluster =
            Cluster { tag: "pgleap_abc123".into(), databases: vec![database], ..Cluster::default() };
        let standby =
            KeepTraffic { cluster: Some(cluster), side: Side::Old.into(), ..KeepTraffic::default() };
        let primary = KeepTraffic { leader: true, ..standby.clone() };
        for name in ["pgleap_abc123_5", "pgleap_abc123_5_t", "pgleap_abc123_5_s2of4"] {
            assert!(is_left_over(name, &standby) && !is_left_over(name, &primary), "{name}");
        }
        assert!(!is_left_over("pgleap_def456_5_s2of4", &standby), "of another operation");
    }

    #[test]
    fn only_a_standbys_own_slots_are_stale_during_the_operation() {
        let slot = |failover, synced| Slot {
            name: "pgleap_abc_5".into(),
            logical: true,
            plugin: "pgoutput".into(),
            database: "app".into(),
            temporary: false,
            active_pid: None,
            restart: Lsn(90),
            confirmed: Lsn(100),
            wal_status: "reserved".into(),
            failover,
            synced,
        };
        assert!(is_stale(&slot(true, false), true, false));
        assert!(
            !is_stale(&slot(true, true), true, false) && !is_stale(&slot(true, true), true, true),
            "a copy"
        );
        assert!(is_stale(&slot(false, false), true, false), "before 17, or a trailing slot");
        assert!(!is_stale(&slot(true, false), false, false), "it is a primary");
        assert!(is_stale(&slot(true, true), false, true), "it is a primary, and the operation is undone");
        assert!(!is_stale(&Slot { plugin: "wal2json".into(), ..slot(true, false) }, true, true), "another's");
    }
}
