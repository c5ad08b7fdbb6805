//! Creates and drops the trailing slots of a node on this host. The WAL guard's record names them, so none is
//! created without being guarded.

use std::path::Path;

use pgleap_common::slot::SlotName;
use pgleap_common::statements::{SPARE_SLOTS, beat};
use pgleap_host::fence;
use pgleap_host::fence::pause_window;
use pgleap_host::state::records;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::slots::{self, Slot};
use pgleap_postgres::sql::{self};
use pgleap_proto::step::KeepTraffic;
use pgleap_proto::traffic::Side;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};

use super::{GuardedSlots, OwnSlot};

/// `max_trail` bounds the WAL that trailing slots retain if nothing advances them.
const SERVER: &str = "SELECT pg_is_in_recovery() AS standby, \
    current_setting('max_replication_slots')::int - (SELECT count(*) FROM pg_replication_slots) AS free, \
    greatest(pg_size_bytes(current_setting('max_wal_size')), pg_size_bytes('1 GB')) AS max_trail";

/// The temporary copy that is to replace the trailing slot of a slot. [`slots::drop`] drops a slot of this name before the
/// trailing slot. So it retains no WAL of its own, and cannot bring a dropped trailing slot back.
pub(crate) fn successor_name(slot: &str) -> String {
    format!("{}_p0", SlotName::Trailing(slot))
}

/// Drops the trailing slots that are of no use, and copies the slots that are being read and have none.
pub async fn maintain(state_dir: &Path, operation: &str, name: &str) -> Result<()> {
    let load = || records::load::<GuardedSlots>(state_dir, operation, name);
    let Some(record) = load()?.filter(|record| record.released.is_none()) else { return Ok(()) };
    let wanted: Vec<(&OwnSlot, &str)> = record
        .slots
        .iter()
        .filter(|slot| !slot.database.is_empty())
        .filter_map(|slot| Some((slot, SlotName::parse(&slot.name).trailed()?)))
        .collect();
    // Before keep_traffic, only the publisher has such a record. Afterwards `stale_slots` cleans up the standbys.
    let (node, traffic) = (&record.node, records::load::<KeepTraffic>(state_dir, operation, name)?);
    if wanted.is_empty()
        || traffic.as_ref().is_some_and(|traffic| !traffic.leader)
        || pause_window::is_active(node)
    {
        return Ok(());
    }
    let (session, has_room) = (lease_any(node).await?, record.has_room_for_trailing().await);
    let _held = fence::hold(node).await;
    // An undo and the guard change the record under the same lock.
    if load()?.as_ref() != Some(&record) {
        return Ok(());
    }
    let server = session.fetch_one(SERVER, &[]).await.with_context(|| "could not count replication slots")?;
    let subscribes = match &traffic {
        Some(traffic) => subscribes(&session, traffic).await?,
        None => false,
    };
    let publishes = !subscribes && !server.get::<_, bool>("standby");
    let max_trail = server.get::<_, i64>("max_trail").unsigned_abs();
    let (all, mut missing) = (slots::logical(&session).await?, Vec::new());
    let find = |name: &str| all.iter().find(|slot| slot.name == name);
    if traffic.is_none() && publishes {
        // Without heartbeats, a quiet database's origin would never reach its trailing slot. A failed one hides
        // no gap: its count is rolled back, the restart check needs only the trailing slot, and a promoted
        // subscriber whose origin is before both slots records a gap.
        for (own, original) in wanted.iter().filter(|(own, _)| find(&own.name).is_some()) {
            let tag = original.rsplit_once('_').unwrap_or_default().0;
            let sql = format!("SET statement_timeout = '1s'; {}", beat(tag, "old"));
            if let Err(error) = sql::connect(node, &own.database).await?.batch_execute(&sql).await {
                tracing::warn!(operation, reason = %error, "could not write a heartbeat");
            }
        }
    }
    for (own, original) in wanted {
        let main = find(original).filter(|slot| publishes && !slot.is_lost());
        // The subscriber's agent drops these after a fold, unless it is gone.
        for copy in all.iter().filter(|slot| {
            slot.active_pid.is_none()
                && matches!(SlotName::parse(&slot.name), SlotName::Stream(of, _) if of == original)
        }) {
            if !server.get::<_, bool>("standby")
                && main.is_none_or(|main| {
                    copy.confirmed.is_valid() && main.confirmed.since(copy.confirmed) > max_trail
                })
            {
                slots::drop(&session, &copy.name, Evidence::Scratch).await?;
            }
        }
        if let Some(trailing) = find(&own.name) {
            // It is not advanced during a long transaction, but then retains no more WAL than the slot itself.
            let is_near = |main: &Slot| {
                main.confirmed.since(trailing.confirmed).min(main.restart.since(trailing.restart))
                    <= max_trail
            };
            let is_useful = !trailing.is_lost() && main.is_some_and(is_near);
            // The slot is also missing for a moment while the subscriber rewinds it.
            if !is_useful && !is_being_rewound(&session, own).await? {
                slots::drop(&session, &own.name, Evidence::Scratch).await?;
            }
        } else if main
            .is_some_and(|main| main.slowest(&all).active_pid.is_some() && main.confirmed.is_valid())
            // It is missing for a moment while it is replaced.
            && find(&successor_name(original)).is_none()
        {
            missing.push((own, original));
        }
    }
    session.release();
    let available = server.get::<_, i64>("free") - SPARE_SLOTS;
    let shortage = missing.len() as i64 - available;
    for (created, (own, original)) in missing.into_iter().enumerate() {
        let can_copy = slots::check_copies(node);
        if can_copy.is_err() && !node.is_remote() {
            return can_copy;
        }
        if !has_room {
            return Err(StepError::new(
                Code::WalDiskLow,
                "free space on the WAL disk is near or below hold_free",
            ));
        }
        if created as i64 >= available {
            return Err(StepError::new(
                Code::TooFewSlots,
                format!("max_replication_slots is too low by {shortage}"),
            ));
        }
        let trailing = SlotName::Trailing(original);
        let copy = if can_copy.is_ok() {
            format!("SET statement_timeout = '20s'; {}", trailing.copy(SlotName::Database(original)))
        } else {
            // It waits for open transactions, while heartbeats wait for the node's lock.
            format!("SET lock_timeout = '200ms'; {}", trailing.create(false))
        };
        let copied = sql::connect(node, &own.database).await?.batch_execute(&copy).await;
        copied.with_context(|| format!("could not create replication slot \"{}\"", own.name))?;
    }
    Ok(())
}

/// Whether the node is a primary that replicates every database from the other cluster.
pub(crate) async fn subscribes(session: &sql::Session, record: &KeepTraffic) -> Result<bool> {
    let cluster = required(&record.cluster, "cluster")?;
    let subscription = if record.side() == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
    let sql = "SELECT bool_and(subenabled) IS TRUE AND NOT pg_is_in_recovery() FROM pg_subscription \
               JOIN pg_database d ON d.oid = subdbid WHERE subname::text = $1 AND datname::text = ANY ($2)";
    let databases = Vec::from_iter(cluster.databases.iter().map(|one| &one.database));
    let row = session.fetch_one(sql, &[subscription, &databases]).await;
    Ok(row.with_context(|| "could not read the subscriptions")?.get(0))
}

async fn is_being_rewound(session: &sql::Session, slot: &OwnSlot) -> Result<bool> {
    let sql = "SELECT FROM pg_stat_activity WHERE backend_type = 'walsender' AND application_name = 'pgleap' \
        AND datname::text = $1";
    Ok(session.execute(sql, &[&slot.database]).await.with_context(|| "could not read pg_stat_activity")? > 0)
}
