//! The steps `init_copy` and `copy_schema` for a remote node. No subscription has run yet, so an interrupted attempt
//! starts again.

use async_trait::async_trait;
use pgleap_common::statements::event_triggers;
use pgleap_host::fence;
use pgleap_postgres::sql;
use pgleap_proto::side::Side;
use pgleap_proto::step::{LogicalCopy, Output};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, WithCode, WithContext, required};

use super::Request;
use super::archive::Archive;
use crate::replication::copy::remote::instance::{self, Instance};
use crate::replication::copy::{configuration, schema};
use crate::replication::definitions::{self, Definitions};
use crate::replication::globals::{self, Claim};
use crate::step::{Probe, Step, verify_by_probe};

/// Proves that the node is empty, and records its state.
pub struct ClaimStep(pub LogicalCopy);

#[async_trait]
impl Step for ClaimStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        Instance::lock(cx, required(&self.0.node, "node")?).await?.claim(&cx.operation).await.map(drop)
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        Ok(Output::default())
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let Request { node, cluster, .. } = Request::of(cx, &self.0)?;
        if Claim::load(&cx.config.state_dir, &cx.operation, node)?.is_none() {
            return Ok(());
        }
        Instance::lock(cx, node).await?.release(&cx.operation, &cluster.tag).await
    }
}

/// Creates the roles and databases, and subscribes each database at the position of its dump.
pub struct RemoteSchemaStep(pub LogicalCopy);

#[async_trait]
impl Step for RemoteSchemaStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let claim = Claim::load(&cx.config.state_dir, &cx.operation, required(&self.0.node, "node")?)?;
        Ok(if claim.is_some_and(|claim| claim.is_copied) {
            Probe::Done(Output::default())
        } else {
            Probe::Ready
        })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let request = Request::of(cx, &self.0)?;
        request.persist(|| request.copy_to_remote()).await.with_code(Code::CopyFailed)
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        verify_by_probe(self, cx).await
    }

    /// The subscriptions have to end before their slots are dropped.
    async fn undo(&self, cx: &Context) -> Result<()> {
        let Request { node, cluster, .. } = Request::of(cx, &self.0)?;
        definitions::forget(&cx.config.state_dir, &cx.operation)?;
        globals::forget_node(&cx.config.state_dir, &cx.operation, node)?;
        let instance = Instance::lock(cx, node).await?;
        let Some(mut claim) = instance.claimed(&cx.operation)? else { return Ok(()) };
        instance.reset(&mut claim, &cluster.tag, Evidence::Command).await
    }
}

impl Request<'_> {
    async fn copy_to_remote(&self) -> Result<()> {
        let &Request { cx, node, cluster, params, .. } = self;
        let (instance, tag) = (Instance::lock(cx, node).await?, &cluster.tag);
        let mut claim = instance.claim(&cx.operation).await?;
        fence::close_databases(node, &cx.operation).await?;
        Box::pin(instance.reset(&mut claim, tag, Evidence::Unused)).await?;

        let (slots, mut old, mut dumps) = (self.slots(), Definitions::new(), Vec::new());
        let replicated = Vec::from_iter(slots.iter().map(|slot| slot.database.clone()));
        // The target's template1 may be the provider's.
        let usable = instance::databases(&sql::connect_any(node).await?).await?;
        let mut all = [&replicated[..], &params.templates].concat();
        all.retain(|name| name != "template1" || replicated.contains(name) || usable.contains(name));
        let (total, locale) = (all.len() as u64, required(&params.options, "options")?.locale.as_ref());
        for (at, name) in all.iter().enumerate() {
            cx.report.progress(at as u64, total, "databases dumped", name);
            let unused = Archive::new(cx, node, self.data_dir, (at, name));
            let dump = Box::pin(self.dump(name, &unused, at < slots.len())).await?;
            old.extend(
                serde_json::from_slice::<Vec<_>>(&dump.definitions)
                    .with_context(|| "could not decode the schema")?,
            );
            let dump = required(&dump.schema, "schema")?.clone();
            let options = configuration::options_of(&dump, locale);
            Box::pin(instance.provide(&mut claim, (name, tag), &options, &dump.statements)).await?;
            dumps.push((name, dump));
        }
        let link = globals::Link::connect(cluster, Side::New, &cx.tls).await?;
        let copied = Box::pin(globals::copy_to_remote(&link, node, &mut claim)).await?;
        let source = self.connect(self.primary).await?;
        for (at, (name, dump)) in dumps.iter().enumerate() {
            cx.report.progress(at as u64, total, "databases restored", *name);
            let context = || format!("database \"{name}\"");
            Box::pin(schema::restore(node, name, &dump.statements)).await.with_context(context)?;
            if let Some(slot) = slots.get(at) {
                Box::pin(self.subscribe(slot, dump, source.node.major)).await?;
            } else {
                sql::connect(node, name)
                    .await?
                    .batch_execute(&event_triggers::restore(tag))
                    .await
                    .with_context(context)?;
            }
        }
        pgleap_common::failpoint::reach("copy.remote-restored")
            .await
            .with_context(|| "could not copy the schema")?;
        instance
            .execute(&source.reply(source.client().configuration(source.request()).await)?.statements)
            .await?;
        definitions::keep_copied(cx, node, &replicated, old).await?;
        copied.record(cx, node)?;
        // Earlier transactions were asynchronous.
        instance
            .execute("SET synchronous_commit = on; SELECT pg_logical_emit_message(true, 'pgleap', 'schema')")
            .await?;
        claim.is_copied = true;
        claim.save()
    }
}
