//! Cleans the promoted primary before its upgrade: removes what it inherited from the old primary and must
//! not keep. It rolls back prepared transactions, and drops subscriptions, logical slots, the copied
//! publication and its event trigger. The old primary keeps all of them, since nothing done here reaches it
//! or its publishers. The step also repairs the unlogged sequences that the promotion has corrupted.
//!
//! A restored snapshot is cleaned in the same way.

use std::path::PathBuf;

use async_trait::async_trait;
use pgleap_common::statements;
use pgleap_host::pg::marker;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_postgres::{identities, remote, slots, unlogged_sequences};
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::node::Node;
use pgleap_proto::step::{CleanPromoted, CleanedOutput, Output, output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use serde::{Deserialize, Serialize};
use tokio_postgres::error::SqlState;

use super::publish::listing;
use crate::replication::copy::remote::instance::databases;
use crate::replication::definitions;
use crate::step::{Probe, Step};

/// The file that keeps the list of dropped objects for the report, in case the agent is killed in between.
pub(in crate::step) const RECORD: &str = "pgleap.cleaned";

/// A valid connection string that leads to no server. See [`CleanPromotedStep::drop_subscription`].
const UNREACHABLE_CONNINFO: &str =
    "host=/pgleap-nowhere port=1 dbname=none user=none password=none connect_timeout=2";

/// See [`CleanPromoted`].
pub struct CleanPromotedStep(pub CleanPromoted);

/// The inherited objects: names with their database.
#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Inherited {
    prepared: Vec<(String, String)>,
    subscriptions: Vec<(String, String)>,
    slots: Vec<String>,
    publications: Vec<String>,
    /// Databases with the event trigger of the publication.
    #[serde(default)]
    triggers: Vec<String>,
}

impl Inherited {
    fn is_empty(&self) -> bool {
        *self == Inherited::default()
    }

    fn merge(&mut self, other: &Inherited) {
        fn add<T: Clone + PartialEq>(to: &mut Vec<T>, from: &[T]) {
            for item in from {
                if !to.contains(item) {
                    to.push(item.clone());
                }
            }
        }
        add(&mut self.prepared, &other.prepared);
        add(&mut self.subscriptions, &other.subscriptions);
        add(&mut self.slots, &other.slots);
        add(&mut self.publications, &other.publications);
        add(&mut self.triggers, &other.triggers);
    }
}

impl CleanPromotedStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    /// For a remote node, only the step's log names the objects.
    fn record_path(&self) -> Result<Option<PathBuf>> {
        let node = self.node()?;
        Ok((!node.is_remote()).then(|| PathBuf::from(&node.data_dir).join(RECORD)))
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let session = sql::connect(self.node()?, database).await?;
        // No standby could confirm a commit here (see RecoverTo), whatever the settings of the role or the
        // database ask for.
        session
            .batch_execute("SET synchronous_commit = local")
            .await
            .with_context(|| "could not set synchronous_commit")?;
        Ok(session)
    }

    async fn inherited(&self) -> Result<Inherited> {
        let node = self.node()?;
        let session = sql::connect_any(node).await?;
        if sql::in_recovery(&session).await? {
            return Err(StepError::new(
                Code::PrimaryInRecovery,
                format!("cannot remove inherited objects from node {} because it is in recovery", node.name),
            )
            .with_detail("The node was promoted in an earlier step.")
            .with_hint("Cancel the operation and start a new one."));
        }
        let context = || "could not list the objects that the new primary inherited";
        let sql = "SELECT gid, database::text FROM pg_prepared_xacts ORDER BY 1";
        let prepared = session.query(sql, &[]).await.with_context(context)?;
        let sql = "SELECT s.subname::text, d.datname::text FROM pg_subscription s \
                   JOIN pg_database d ON d.oid = s.subdbid ORDER BY 2, 1";
        let subscriptions = session.query(sql, &[]).await.with_context(context)?;
        let (mut publications, mut triggers) = (Vec::new(), Vec::new());
        for database in databases(&session).await? {
            let session = sql::connect(node, &database).await?;
            let sql = "SELECT 1 FROM pg_publication WHERE pubname::text = $1";
            if session.query_opt(sql, &[&self.0.publication]).await.with_context(context)?.is_some() {
                publications.push(database.clone());
            }
            if identities::is_there(&session, &self.0.publication).await? {
                triggers.push(database);
            }
        }
        Ok(Inherited {
            prepared: prepared.iter().map(|row| (row.get(0), row.get(1))).collect(),
            subscriptions: subscriptions.iter().map(|row| (row.get(0), row.get(1))).collect(),
            slots: slots::logical(&session).await?.into_iter().map(|slot| slot.name).collect(),
            publications,
            triggers,
        })
    }

    /// Drops a subscription without contacting its publisher. The publisher's slots belong to the old
    /// primary's subscription, which has the same name and oid.
    ///
    /// The function first removes the slot's name from the subscription. That is not enough while tables are
    /// still being copied: DROP SUBSCRIPTION then connects to the publisher to drop the slots of these
    /// tables, which are also the old primary's (subscriptioncmds.c, `DropSubscription`). If it cannot
    /// connect, it returns without an error. So the subscription gets a connection string that leads
    /// nowhere.
    async fn drop_subscription(&self, name: &str, database: &str) -> Result<()> {
        let session = self.connect(database).await?;
        if session.is_remote() {
            let sql = "SELECT pg_get_userbyid(subowner)::text FROM pg_subscription \
                JOIN pg_database d ON d.oid = subdbid WHERE subname::text = $1 AND datname = current_database()";
            let context = || format!("could not act as the owner of subscription \"{name}\"");
            let owner = session.query_one(sql, &[&name]).await.with_context(context)?;
            session
                .batch_execute(&remote::optional(&remote::join(owner.get(0))))
                .await
                .with_context(context)?;
        }
        let sub = ident(name);
        let statements = format!(
            "BEGIN; ALTER SUBSCRIPTION {sub} CONNECTION {}; ALTER SUBSCRIPTION {sub} DISABLE; \
             ALTER SUBSCRIPTION {sub} SET (slot_name = NONE); DROP SUBSCRIPTION {sub}; COMMIT",
            literal(UNREACHABLE_CONNINFO)
        );
        let dropped = session.batch_execute(&statements).await;
        dropped
            .with_context(|| {
                format!("could not drop inherited subscription \"{name}\" in database \"{database}\"")
            })
            .map_err(|error| match session.is_remote() && error.has_sqlstate(&SqlState::INSUFFICIENT_PRIVILEGE) {
                true => error.with_hint("Cancel the operation, grant the subscription's owner to pgleap's login, and start again."),
                false => error,
            })
            .with_code(Code::InheritedObjectRemains)
    }

    fn output(&self, cleaned: Inherited) -> Output {
        let named = |(name, database): (String, String)| format!("{name} (database \"{database}\")");
        let cleaned = CleanedOutput {
            prepared_rolled_back: cleaned.prepared.into_iter().map(named).collect(),
            subscriptions_dropped: cleaned.subscriptions.into_iter().map(named).collect(),
            slots_dropped: cleaned.slots,
        };
        Output { kind: Some(output::Kind::Cleaned(cleaned)) }
    }

    fn recorded(&self) -> Result<Inherited> {
        let Some(path) = self.record_path()? else { return Ok(Inherited::default()) };
        Ok(marker::read_file(&path)?.unwrap_or_default())
    }
}

#[async_trait]
impl Step for CleanPromotedStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        if !self.node()?.is_remote() {
            cx.confine(&self.node()?.data_dir)?;
        }
        if self.inherited().await?.is_empty() {
            return Ok(Probe::Done(self.output(self.recorded()?)));
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        // First, because this function does not run again after the cleanup is complete.
        definitions::keep(cx, self.node()?, State::OldAtConversion).await;
        let inherited = self.inherited().await?;
        let mut record = self.recorded()?;
        record.merge(&inherited);
        if let Some(path) = self.record_path()? {
            marker::write_file(&path, &record)?;
        }
        for (gid, database) in &inherited.prepared {
            let session = self.connect(database).await?;
            if session.is_remote() {
                let as_owner =
                    "SELECT set_config('role', owner, false) FROM pg_prepared_xacts WHERE gid = $1";
                let set = session.execute(as_owner, &[gid]).await;
                set.with_context(|| format!("could not act as the owner of prepared transaction '{gid}'"))?;
            }
            let rolled_back = session.batch_execute(&format!("ROLLBACK PREPARED {}", literal(gid))).await;
            rolled_back
                .with_context(|| {
                    format!("could not roll back prepared transaction '{gid}' in database \"{database}\"")
                })
                .with_code(Code::InheritedObjectRemains)?;
            cx.report.log(
                "pgleap",
                format!(
                    "rolled back the copy of prepared transaction '{gid}' in database \"{database}\"; \
                     it remains prepared on the old primary and is replicated when it commits there"
                ),
            );
        }
        // After the prepared transactions have released their locks, and before the publications are dropped,
        // whose absence tells the probe that the step is done.
        for database in databases(&sql::connect_any(self.node()?).await?).await? {
            for line in unlogged_sequences::repair(&self.connect(&database).await?, &database).await? {
                cx.report.log("pgleap", line);
            }
        }
        for (name, database) in &inherited.subscriptions {
            self.drop_subscription(name, database).await?;
            let line = format!("dropped inherited subscription \"{name}\" in database \"{database}\"");
            cx.report.log("pgleap", line);
        }
        let session = sql::connect_any(self.node()?).await?;
        for slot in &inherited.slots {
            slots::drop(&session, slot, Evidence::Unused).await?;
            cx.report.log("pgleap", format!("dropped inherited logical replication slot \"{slot}\""));
        }
        for database in &inherited.publications {
            let session = self.connect(database).await?;
            if session.is_remote() {
                listing::remove(&session, &self.0.publication).await?;
                continue;
            }
            if session.uses_pglogical() {
                pgleap_postgres::pglogical::publication::remove(&session, &self.0.publication).await?;
                continue;
            }
            let sql = statements::drop_publication(&self.0.publication);
            session.batch_execute(&sql).await.with_context(|| {
                format!(
                    "could not drop inherited publication \"{}\" in database \"{database}\"",
                    self.0.publication
                )
            })?;
        }
        for database in &inherited.triggers {
            let session = self.connect(database).await?;
            identities::let_go(&session, &self.0.publication, database, &cx.report).await?;
        }
        Ok(())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let remaining = self.inherited().await?;
        if remaining.is_empty() {
            return Ok(self.output(self.recorded()?));
        }
        Err(StepError::new(
            Code::InheritedObjectRemains,
            format!("node {} still has objects inherited from the old primary", self.node()?.name),
        )
        .with_detail(format!("These remain: {remaining:?}."))
        .with_hint("Retry the operation."))
    }

    /// Does nothing: the undo of the promotion removes the node, or the node is recreated.
    async fn undo(&self, _cx: &Context) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_adds_new_objects_without_duplicates() {
        let mut record = Inherited { prepared: vec![("g".into(), "d".into())], ..Default::default() };
        let more = Inherited {
            prepared: vec![("g".into(), "d".into()), ("h".into(), "d".into())],
            slots: vec!["s".into()],
            ..Default::default()
        };
        record.merge(&more);
        record.merge(&more);
        assert_eq!(record.prepared.len(), 2);
        assert_eq!(record.slots, ["s"]);
        assert!(!record.is_empty() && Inherited::default().is_empty());
    }
}
