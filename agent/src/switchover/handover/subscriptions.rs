//! Subscriptions to other servers: each stops on the source, and continues on the target at the same position. In
//! between, neither copy names the slot, so neither can use it or drop it.

use async_trait::async_trait;
use pgleap_common::pg_version::Feature;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_postgres::{catalog_writes, named_subscription, neighbors, subscriptions};
use pgleap_proto::Lsn;
use pgleap_proto::handover::SUBSCRIPTIONS;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Handover, IncomingSubscription, SubscriptionDefinition};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::super::workers::{self, Workers};
use super::primary::Primary;
use super::{Notes, Participant};
use crate::replication::globals;
use crate::replication::link::Link;

pub(super) struct Subscriptions;

#[async_trait]
impl Participant for Subscriptions {
    fn name(&self) -> (&'static str, Option<&'static str>) {
        ("subscriptions", Some(SUBSCRIPTIONS))
    }

    async fn prepare_source(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<Notes> {
        let all = list(source).await?;
        let effect = if source.accepts(SUBSCRIPTIONS) {
            "is not handed over; disable it, because its rows would reach only the fenced cluster"
        } else if let Some((one, obstacle)) = all.first().zip(super::obstacle(source.view)) {
            return Err(super::cannot_move(&describe(one), obstacle));
        } else {
            handover.subscriptions = all.clone();
            "moves with the writes"
        };
        Ok(all.iter().map(|one| format!("{} {effect}", describe(one))).collect())
    }

    /// Creates each subscription with a connection to its publisher, and rolls that back.
    async fn prepare_target(
        &self,
        target: &Primary<'_>,
        link: &Link,
        handover: &mut Handover,
    ) -> Result<Notes> {
        let sql =
            "SELECT FROM pg_settings WHERE name = 'max_logical_replication_workers' AND setting::bigint < $1";
        let needed = handover.subscriptions.iter().filter(|one| one.enabled).count() as i64;
        if needed > 0
            && target
                .session()?
                .execute(sql, &[&needed])
                .await
                .with_context(|| "could not read the settings")?
                > 0
        {
            let message = format!(
                "max_logical_replication_workers is below {needed} on node {}",
                target.view.node().name
            );
            return Err(StepError::new(Code::HandoverFailed, message));
        }
        for one in &handover.subscriptions {
            let mut definition = definition(link, one).await?;
            // The real ones may have tables that the subscription has never been refreshed for.
            definition.publications = vec![format!("{}_trial", target.view.cluster.tag)];
            let session = create(target, one, &definition, one.enabled).await?;
            session.batch_execute("ROLLBACK").await.with_context(|| "could not roll back")?;
        }
        Ok(Notes::new())
    }

    async fn stop(&self, source: &Primary<'_>, handover: &mut Handover) -> Result<()> {
        if handover.subscriptions.is_empty() {
            return Ok(());
        }
        if list(source).await? != handover.subscriptions {
            return Err(StepError::timeout(Code::HandoverFailed, "they were changed during the switchover"));
        }
        let session = source.session()?;
        for one in &handover.subscriptions {
            if session.version().has(Feature::NullableSlotName) {
                let sql = catalog_writes::DETACH_SUBSCRIPTION;
                let disabled = session.fetch(sql, &[&one.database, &one.name]).await;
                disabled.with_context(|| format!("could not disable {}", describe(one)))?;
            } else {
                subscriptions::detach(&sql::connect(source.view.node(), &one.database).await?, &one.name)
                    .await?;
            }
            workers::end_of(&one.name, source.view, session, Workers::All, source.limit()).await?;
        }
        Ok(())
    }

    async fn receive(&self, target: &Primary<'_>, link: &Link, handover: &Handover) -> Result<()> {
        for one in &handover.subscriptions {
            let definition = definition(link, one).await?;
            let session = create(target, one, &definition, false).await?;
            let context = || format!("could not set the position of {}", describe(one));
            session.batch_execute("COMMIT").await.with_context(context)?;
            let sql = concat!(
                "SELECT pg_replication_origin_advance('pg_' || oid, $3::text::pg_lsn) FROM pg_subscription",
                named_subscription!()
            );
            let lsn = Lsn(definition.lsn).to_string();
            session.query_one(sql, &[&one.database, &one.name, &lsn]).await.with_context(context)?;
        }
        Ok(())
    }

    async fn activate(&self, session: &Session, handover: &Handover) -> Result<()> {
        for one in &handover.subscriptions {
            let context = || format!("could not enable {}", describe(one));
            let sql = catalog_writes::ATTACH_SUBSCRIPTION;
            session
                .fetch(sql, &[&one.database, &one.name, &one.slot, &one.enabled])
                .await
                .with_context(context)?;
            // Wakes the launcher.
            session.fetch("SELECT pg_reload_conf()", &[]).await.with_context(context)?;
        }
        Ok(())
    }

    async fn release(&self, node: &Node, _: &Session, handover: &Handover) -> Result<()> {
        for one in &handover.subscriptions {
            let session = sql::connect(node, &one.database).await?;
            if subscriptions::find(&session, &one.name).await?.is_some_and(|found| found.slot.is_empty()) {
                let dropped = session.batch_execute(&format!("DROP SUBSCRIPTION {}", ident(&one.name))).await;
                dropped.with_context(|| format!("could not drop {}", describe(one)))?;
            }
        }
        Ok(())
    }
}

fn describe(one: &IncomingSubscription) -> String {
    format!("subscription \"{}\" in database \"{}\"", one.name, one.database)
}

async fn list(source: &Primary<'_>) -> Result<Vec<IncomingSubscription>> {
    let mut all = neighbors::subscriptions(source.session()?).await?;
    all.retain(|one| source.replicates(&one.database));
    Ok(all)
}

async fn definition(link: &Link, one: &IncomingSubscription) -> Result<SubscriptionDefinition> {
    let all = link.reply(link.client().subscriptions(link.request(&one.database)).await)?.into_inner();
    let problem = match all.subscriptions.into_iter().find(|found| found.name == one.name) {
        Some(found) if found.ready => return Ok(found),
        Some(_) => "is still copying tables",
        None => "was dropped, or has no connection string",
    };
    Err(StepError::timeout(Code::HandoverFailed, format!("{} {problem}", describe(one))))
}

/// Creates a subscription without a slot. Returns the session, whose transaction is still open.
async fn create(
    target: &Primary<'_>,
    one: &IncomingSubscription,
    definition: &SubscriptionDefinition,
    connect: bool,
) -> Result<Session> {
    let node = target.view.node();
    let context = || format!("could not create {} on node {}", describe(one), node.name);
    let session = globals::for_changes(sql::connect(node, &one.database).await?).await?;
    let sql = format!("BEGIN; {}", statements(definition, node.major, connect));
    session.batch_execute(&sql).await.with_context(context)?;
    let tables = catalog_writes::ADD_READY_TABLES;
    session.execute(tables, &[&one.database, &one.name, &definition.tables]).await.with_context(context)?;
    Ok(session)
}

/// The owner creates the subscription, so that its connection string is used with the owner's restrictions. Only a
/// superuser can have written one that needs no password.
fn statements(definition: &SubscriptionDefinition, major: u32, connect: bool) -> String {
    let (name, owner) = (ident(&definition.name), ident(&definition.owner));
    let role = if definition.options.contains_key("password_required") { "NONE" } else { &owner };
    // Options that an older version lacks and does not need. It refuses the others.
    let option = |(option, value): (&String, &String)| {
        let value = match (option.as_str(), value.as_str(), major) {
            ("streaming", _, ..14)
            | ("password_required" | "run_as_owner", _, ..16)
            | ("failover", _, ..17) => {
                return None;
            }
            ("streaming", "parallel", ..16) => "on",
            _ => value,
        };
        Some(format!(", {} = {}", ident(option), literal(value)))
    };
    format!(
        "SET LOCAL ROLE {role}; CREATE SUBSCRIPTION {name} CONNECTION {} PUBLICATION {} \
         WITH (connect = {connect}, enabled = false, create_slot = false, copy_data = false, slot_name = NONE{}); \
         SET LOCAL ROLE NONE; ALTER SUBSCRIPTION {name} OWNER TO {owner}; COMMENT ON SUBSCRIPTION {name} IS {}",
        literal(&definition.conninfo),
        definition.publications.iter().map(|name| ident(name)).collect::<Vec<_>>().join(", "),
        definition.options.iter().filter_map(option).collect::<String>(),
        definition.comment.as_deref().map_or_else(|| "NULL".to_owned(), literal)
    )
}
