//! Does for a subscription what the calls Abort and Follow would have done, if a failover prevented them or the
//! promoted standby has not received their changes.

use pgleap_common::statements::schema_of;
use pgleap_postgres::sql::{Session, ident, literal};
use pgleap_postgres::subscriptions;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::side::Side;
use pgleap_proto::step::{DatabaseSlot, Failover};
use pgleap_proto::traffic::SlotAt;
use pgleap_system::error::{Result, WithContext};

use super::slots;

/// Gives a disabled subscription its slot name, and moves its origin to the latest decision. It stays disabled.
pub(crate) async fn restore_subscription(
    (node, publisher): (&Node, &Conninfo),
    session: &Session,
    name: &str,
    slot: &DatabaseSlot,
    failover: &Failover,
) -> Result<()> {
    subscriptions::fold(session, name).await?;
    let Some(positions) = &failover.switchover else { return Ok(()) };
    let Some(found) = subscriptions::find(session, name).await?.filter(|found| !found.enabled) else {
        return Ok(());
    };
    let context = || format!("could not restore subscription \"{name}\" in database \"{}\"", slot.database);
    let start = position(&positions.start, slot);
    if found.origin < start {
        // A synchronized slot may still be before the clients' last writes, which would count as local writes.
        let schema = schema_of(name);
        let side = if schema == name { Side::New } else { Side::Old };
        slots::record_sealed_in(session, schema, side.name(), position(&positions.delivered, slot)).await?;
        // The origin comes last, because it shows that the rest is done.
        if node.is_remote() {
            subscriptions::redirect(session, name, publisher, slot).await?;
        }
        subscriptions::follow(node, (&publisher.host, publisher.port), session, name).await?;
        subscriptions::advance(session, name, start).await?;
    }
    if found.slot.is_empty() {
        let sql = format!("ALTER SUBSCRIPTION {} SET (slot_name = {})", ident(name), literal(&slot.slot));
        session.batch_execute(&sql).await.with_context(context)?;
    }
    Ok(())
}

fn position(all: &[SlotAt], slot: &DatabaseSlot) -> Lsn {
    all.iter().find(|at| at.database == slot.database).map_or(Lsn::INVALID, |at| Lsn(at.lsn))
}
