//! Serves the subscriber's agent. The caller has checked that its host may read the databases.

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::SlotName;
use pgleap_common::statements::SPARE_SLOTS;
use pgleap_common::stream;
use pgleap_host::fence;
use pgleap_postgres::lease::lease_any;
use pgleap_postgres::sql::{self, ident};
use pgleap_postgres::wire::Wire;
use pgleap_postgres::{shared, slots};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{ChangeBatch, ChangesRequest, DecodedSlot, DecodingReply};
use pgleap_system::error::{Result, StepError, WithContext};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_postgres::Row;

const CONFIRM_INTERVAL: Duration = Duration::from_secs(5);
/// Lets single transactions accumulate, because each lookup is planned.
const BATCH_DELAY: Duration = Duration::from_millis(5);
const SMALL_BATCH: usize = 64;

macro_rules! slots_with {
    ($spilled:literal) => {
        concat!(
            "SELECT slot_name::text, (confirmed_flush_lsn - '0/0')::bigint, \
            pg_current_wal_lsn()::text AS lsn, ",
            $spilled,
            " FROM pg_get_replication_slots() \
             WHERE confirmed_flush_lsn IS NOT NULL AND slot_name ~ '^pgleap_'"
        )
    };
}

pub(crate) async fn decoding(node: &Node) -> Result<DecodingReply> {
    let session = lease_any(node).await?;
    let sql = if PgVersion(node.major).has(Feature::SlotStatistics) {
        slots_with!("(pg_stat_get_replication_slot(slot_name)).spill_bytes")
    } else {
        slots_with!("0::bigint")
    };
    let rows = session.fetch(sql, &[]).await.with_context(|| "could not read the replication slots")?;
    session.release();
    let number = |row: &Row, column| row.get::<_, Option<i64>>(column).unwrap_or(0).unsigned_abs();
    let all = Vec::from_iter(rows.iter().map(|row| {
        (
            row.get::<_, String>(0),
            DecodedSlot { confirmed_lsn: number(row, 1), spilled_bytes: number(row, 3) },
        )
    }));
    let slots = all
        .iter()
        .map(|own| (own.0.clone(), stream::slowest(own, &all, |(name, slot)| (name, slot.confirmed_lsn)).1))
        .collect();
    Ok(DecodingReply {
        lsn: rows.first().map(|row| sql::lsn(row, "lsn")).transpose()?.unwrap_or_default().0,
        slots,
    })
}

/// Sends the changes of a temporary copy of the slot, until the receiver is gone.
pub(crate) async fn changes<E>(
    node: &Node,
    request: &ChangesRequest,
    sender: &mpsc::Sender<Result<ChangeBatch, E>>,
) -> Result<()> {
    let (ChangesRequest { database, slot, publication, from_lsn, .. }, context) =
        (request, || "could not decode");
    slots::check_copies(node)?;
    let (session, held) = (shared::session(node, database).await?, fence::hold(node).await);
    let position = async || match slots::find(&session, slot).await? {
        Some(found) if found.database == *database && slot.starts_with("pgleap_") => Ok(found.confirmed),
        _ => Err(StepError::unspecified(format!("the operation has no replication slot \"{slot}\""))),
    };
    position().await?;
    // A switchover would find a superuser's session.
    if fence::state_by(&session).await?.keeps_writes_out() {
        return Err(StepError::unspecified("the publisher is fenced"));
    }
    slots::check_free(&session, 1 + SPARE_SLOTS as usize).await?;
    let full =
        "SELECT FROM pg_stat_replication HAVING count(*) + $1 >= current_setting('max_wal_senders')::int";
    if session.execute(full, &[&SPARE_SLOTS]).await.with_context(context)? > 0 {
        return Err(StepError::unspecified("max_wal_senders is too low"));
    }
    let copy = SlotName::Prefetch(slot, rand::random());
    let create = format!("{}; {}", sql::PRINTED_ALIKE, copy.copy(SlotName::Database(slot)));
    let copy = copy.to_string();
    let names = ident(publication).replace('\'', "''");
    let start = format!(
        "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names '{names}')",
        ident(&copy),
        Lsn(*from_lsn)
    );
    let encoding = if request.encoding.is_empty() { "UTF8" } else { &request.encoding };
    let mut walsender =
        Wire::stream_changes(node, database, encoding, &[&create, &start]).await.with_context(context)?;
    let messages = walsender.receive().await.with_context(context)?;
    drop(held);
    // The loop notices a receiver that is gone.
    let _ = sender.send(Ok(ChangeBatch { messages })).await;
    let mut ticks = interval(CONFIRM_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next = async { (sender.reserve().await, walsender.receive().await) };
        tokio::select! {
            (permit, messages) = next => {
                let (Ok(permit), messages) = (permit, messages.with_context(context)?) else { return Ok(()) };
                let is_small = messages.len() < SMALL_BATCH;
                permit.send(Ok(ChangeBatch { messages }));
                if is_small {
                    sleep(BATCH_DELAY).await;
                }
            }
            // Never more than the subscriber has, in case synchronous_standby_names matches every name.
            _ = ticks.tick() => walsender.confirm(position().await?).await.with_context(context)?,
            () = sender.closed() => return Ok(()),
        }
    }
}
