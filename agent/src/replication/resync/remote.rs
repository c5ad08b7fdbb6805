//! What the agent does in addition for a remote subscriber, whose tables join and leave the subscription by a refresh.

use pgleap_postgres::subscriptions::{Add, Refresh};
use pgleap_proto::agent::resync_request::Call;
use pgleap_system::error::{Code, Result, StepError, required};

use super::gap::unless_locked;
use super::tasks::Tasks;
use super::{Resync, failures};

impl Resync<'_> {
    /// Gives the subscription the tables that the tasks call for. Returns what has delayed that.
    pub(super) async fn refresh(&self, tasks: &Tasks) -> Result<Option<StepError>> {
        let node = required(&self.params.node, "node")?;
        if !node.is_remote() {
            return Ok(None);
        }
        tasks.query("SELECT {schema}.release_named_tables()", &[]).await?;
        let publisher = required(&self.params.publisher_node, "publisher_node")?;
        let publisher = (publisher.address.as_str(), publisher.port);
        let refresh = Refresh { node, publisher, name: &self.params.subscription, add: Add::ToCopy };
        for row in tasks.query("SELECT * FROM {schema}.count_strikes()", &[]).await? {
            let (token, table): (&str, u32) = (row.get(0), row.get(1));
            let cause = Box::pin(refresh.explain_failure(&tasks.database, table)).await;
            let cause = cause.unwrap_or_else(|error| Some(error.message.clone()));
            tasks.query("SELECT {schema}.give_up_copy($1, $2)", &[&token, &cause]).await?;
        }
        refresh.attempt(&tasks.session).await
    }

    /// Removes the tables that an apply worker cannot get past, for a step that runs before the monitor.
    pub async fn unblock(&self) -> Result<()> {
        for tasks in self.connect().await? {
            unless_locked(self.refresh(&tasks).await)?;
        }
        Ok(())
    }

    /// Tells the publisher the names of the workers' slots, so that the end of the operation removes any that are left.
    pub async fn announce_slots(&self) -> Result<()> {
        for tasks in self.connect().await? {
            let slots: String = tasks.select("sync_slot('%')", &[]).await?;
            self.call(&tasks, Call::SendDefinition(serde_json::json!({ "slots": slots }).to_string()))
                .await??;
        }
        Ok(())
    }

    /// One round of the initial copy. Fails if a task has, and returns what has delayed one.
    pub async fn advance_initial_copy(&self) -> Result<Option<StepError>> {
        let mut obstacle = None;
        for tasks in self.connect().await? {
            let Some((due, called)) = unless_locked(self.round(&tasks).await)? else { continue };
            if let Some(failed) = failures(&due) {
                let first = failed.evidence.first().cloned().unwrap_or_default();
                return Err(StepError::new(Code::CopyFailed, first)
                    .with_hint("Remove the cause, then retry. The finished tables are kept.")
                    .with_evidence(failed.evidence.into_iter().skip(1).take(20)));
            }
            match called {
                Err(refusal) if refusal.is_permanent() && !refusal.is_concurrent_ddl() => {
                    return Err(refusal);
                }
                called => obstacle = obstacle.or(called.err()),
            }
        }
        Ok(obstacle)
    }
}
