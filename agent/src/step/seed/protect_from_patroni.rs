//! ProtectFromPatroni: changes the dynamic configuration of one cluster's Patroni in two ways. Patroni then
//! spares pgleap's slots, which it would otherwise drop as unknown. It also stops writing the client
//! authentication file, which may later contain a fence. Every member applies these changes without a
//! restart, and Patroni remains in charge of everything else.
//!
//! Rules for clients in a member's own configuration file take precedence, and pgleap cannot remove them. If
//! a member has such rules, the agent puts the fence back whenever Patroni writes over it ([`pgleap_host::fence`]).
//! To find out where the rules come from, the step adds a comment to those of the dynamic configuration and
//! checks whether it arrives in the file.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::patroni::Rest;
use pgleap_host::fence;
use pgleap_host::patroni::dynamic::{self, Rules};
use pgleap_host::patroni::{Source, check_scope, cycles, lies, rest, source};
use pgleap_proto::node::{Node, Patroni};
use pgleap_proto::step::{Output, ProtectFromPatroni};
use pgleap_proto::traffic::Side;
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;
use serde_json::{Value, json};

use crate::step::{Probe, Step};

/// Another client may change the configuration between reading and patching it.
const PATCH_ATTEMPTS: usize = 5;
/// Patroni's own default of `loop_wait`, in seconds.
const DEFAULT_LOOP_WAIT: u64 = 10;

/// See [`ProtectFromPatroni`].
pub struct ProtectFromPatroniStep(pub ProtectFromPatroni);

impl ProtectFromPatroniStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    fn patroni(&self) -> Result<&Patroni> {
        required(&self.node()?.patroni, "patroni")
    }

    /// The cluster whose Patroni this step configures.
    fn side(&self) -> Side {
        self.0.side().max(Side::Old)
    }

    fn rest(&self, cx: &Context) -> Result<Rest> {
        rest(&cx.config, self.patroni()?)
    }

    fn slots(&self) -> Vec<Value> {
        let plugin = self.0.node.as_ref().map(pgleap_postgres::slots::plugin);
        let one = |slot: &pgleap_proto::step::SparedSlot| {
            if slot.database.is_empty() {
                return json!({"name": slot.slot, "type": "physical"});
            }
            // Without the database, which may be renamed.
            json!({"name": slot.slot, "type": "logical", "plugin": plugin})
        };
        self.0.slots.iter().map(one).collect()
    }

    /// Adds the slots to `ignore_slots`, and waits until every member has read that.
    pub(crate) async fn spare_slots(&self, cx: &Context) -> Result<()> {
        let rest = self.rest(cx)?;
        self.spare(cx, &rest).await?;
        let limit = propagation_timeout(&config(&rest).await?);
        for name in cycles(&cx.config, &self.patroni()?.scope, &rest, limit).await? {
            cx.report.log(
                "pgleap",
                Code::PatroniMemberDown.annotate(format!(
                    "Patroni on member {name} is unreachable; it applies the configuration when it is \
                     running again"
                )),
            );
        }
        Ok(())
    }

    async fn spare(&self, cx: &Context, rest: &Rest) -> Result<()> {
        for _ in 0..PATCH_ATTEMPTS {
            let Some(patch) = dynamic::spare(&config(rest).await?, &cx.operation, &self.slots())? else {
                return Ok(());
            };
            send(rest, &patch).await?;
        }
        Err(concurrent_change("ignore_slots"))
    }

    /// Makes Patroni stop writing the client authentication file.
    async fn release(&self, cx: &Context, rest: &Rest) -> Result<()> {
        let file = fence::hba_file(self.node()?).await?;
        for _ in 0..PATCH_ATTEMPTS {
            let now = config(rest).await?;
            match dynamic::stage(&now, &cx.operation) {
                Rules::Gone => {
                    if source(&file.original()?, &now) == Source::Local {
                        self.log_local_rules(cx);
                    }
                    return Ok(());
                }
                // Patroni has rules but does not write this file: postgresql.parameters.hba_file names
                // another one.
                Rules::There if source(&file.original()?, &now) == Source::File => return Ok(()),
                Rules::There => send(rest, &dynamic::mark_rules(&now, &cx.operation)?).await?,
                Rules::Marked(rules) => {
                    let wait = Wait::of(propagation_timeout(&now));
                    while !lies(&file.original()?, &rules) {
                        if !wait.again().await {
                            self.log_local_rules(cx);
                            return self.restore(cx, rest).await;
                        }
                    }
                    send(rest, &dynamic::release_rules()).await?;
                    cx.report.log(
                        "pgleap",
                        "removed postgresql.pg_hba from Patroni's configuration until the end of \
                             the operation; until then, edit the pg_hba.conf files directly",
                    );
                }
            }
        }
        Err(concurrent_change("postgresql.pg_hba"))
    }

    fn log_local_rules(&self, cx: &Context) {
        cx.report.log(
            "pgleap",
            "postgresql.pg_hba is set in the members' local configuration files; on a fenced \
                 node, the rules that Patroni writes take effect when the fence is lifted",
        );
    }

    async fn restore(&self, cx: &Context, rest: &Rest) -> Result<()> {
        for _ in 0..PATCH_ATTEMPTS {
            let Some((patch, note)) = dynamic::restore_rules(&config(rest).await?, &cx.operation)? else {
                return Ok(());
            };
            send(rest, &patch).await?;
            if let Some(note) = note {
                cx.report.log("pgleap", note);
            }
        }
        Err(concurrent_change("postgresql.pg_hba"))
    }

    async fn unspare(&self, cx: &Context, rest: &Rest) -> Result<()> {
        for _ in 0..PATCH_ATTEMPTS {
            let Some(patch) = dynamic::unspare(&config(rest).await?, &cx.operation)? else { return Ok(()) };
            send(rest, &patch).await?;
        }
        Err(concurrent_change("ignore_slots"))
    }
}

async fn config(rest: &Rest) -> Result<Value> {
    rest.get("/config").await.with_context(|| "could not read Patroni's dynamic configuration")
}

async fn send(rest: &Rest, patch: &Value) -> Result<()> {
    let sent = rest.change(pgleap_common::patroni::PATCH, "/config", patch).await;
    sent.map(drop).with_context(|| "could not change Patroni's dynamic configuration")
}

fn concurrent_change(what: &str) -> StepError {
    StepError::new(
        Code::PatroniConfigurationChanged,
        format!("{what} in Patroni's dynamic configuration is being changed concurrently"),
    )
    .with_hint("Find out what changes it, then retry.")
}

/// Longest time until a change has arrived: a few of Patroni's cycles.
fn propagation_timeout(config: &Value) -> Duration {
    Duration::from_secs(30 + 3 * config["loop_wait"].as_u64().unwrap_or(DEFAULT_LOOP_WAIT))
}

#[async_trait]
impl Step for ProtectFromPatroniStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        check_scope(&self.rest(cx)?, self.patroni()?).await?;
        // The REST API does not show whether every member has applied the change, so the step waits for that
        // again.
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let rest = self.rest(cx)?;
        // Comes first: if the rules cannot be removed, nothing else was changed.
        self.release(cx, &rest).await?;
        self.spare_slots(cx).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        let now = config(&self.rest(cx)?).await?;
        if dynamic::spare(&now, &cx.operation, &self.slots())?.is_some() {
            return Err(concurrent_change("ignore_slots"));
        }
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let rest = self.rest(cx)?;
        let (own, stays) = (self.side(), self.0.stays().max(Side::Old));
        if let Err(error) = check_scope(&rest, self.patroni()?).await {
            if own == Side::New && !cx.finishing {
                // The cluster goes away, and its configuration with it.
                cx.report.log(
                    "pgleap",
                    Code::PatroniEntriesRemain.annotate(format!(
                        "could not remove pgleap's entries from Patroni's configuration: {error}"
                    )),
                );
                return Ok(());
            }
            return Err(error);
        }
        if cx.finishing && stays != own {
            // The leader of the cluster that goes away stays fenced. If Patroni wrote its rules again, they
            // would open it.
            if let Some((patch, _)) = dynamic::restore_rules(&config(&rest).await?, &cx.operation)? {
                cx.report.log(
                    "pgleap",
                    Code::OldClusterStaysFenced.annotate(format!(
                        "cluster {} remains fenced, so postgresql.pg_hba is not restored in its \
                         Patroni configuration; the original value was {}",
                        self.patroni()?.scope,
                        patch["postgresql"]["pg_hba"]
                    )),
                );
            }
        } else {
            self.restore(cx, &rest).await?;
        }
        self.unspare(cx, &rest).await
    }
}
