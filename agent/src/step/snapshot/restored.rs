//! Prepares a restored snapshot for the provider's upgrade, and for replication afterwards.

use async_trait::async_trait;
use pgleap_postgres::is_providers_database;
use pgleap_postgres::remote::role_passwords;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_proto::step::{CleanPromoted, Output, RestoredCopy};
use pgleap_system::context::Context;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, WithCode, WithContext, required};

use super::roles;
use crate::replication::copy::remote::instance;
use crate::replication::globals;
use crate::step::convert::clean_promoted::CleanPromotedStep;
use crate::step::{Probe, Step};

/// The databases that are not replicated, and that the operation copies once it is ready.
const UNPLANNED: &str = concat!(
    "SELECT datname::text FROM pg_database WHERE datname::text <> ALL ($1) AND datname <> 'postgres' \
       AND (datallowconn AND NOT datistemplate OR datconnlimit = -2) AND NOT ",
    is_providers_database!()
);

/// Runs one of the scripts about event triggers. Templates can have them too.
async fn in_each_database(node: &Node, tag: &str, script: &str) -> Result<()> {
    let script = format!("SET LOCAL pgleap.aside = {}; {script}", literal(&format!("{tag}_aside")));
    for database in instance::databases(&sql::connect_any(node).await?).await? {
        let ran = sql::connect(node, &database).await?.batch_execute(&script).await;
        ran.with_context(|| format!("could not change the event triggers of database \"{database}\""))
            .with_code(Code::InheritedObjectRemains)?;
    }
    Ok(())
}

/// See [`RestoredCopy`].
pub struct CleanCopyStep(pub RestoredCopy);

impl CleanCopyStep {
    fn node(&self) -> Result<Node> {
        Ok(super::restored(required(&self.0.node, "node")?, self.0.old_major))
    }

    fn inherited(&self) -> Result<CleanPromotedStep> {
        Ok(CleanPromotedStep(CleanPromoted { node: Some(self.node()?), publication: self.0.tag.clone() }))
    }

    /// Nothing would drop such a database if the old primary does.
    async fn drop_unplanned(&self, cx: &Context, session: &Session) -> Result<()> {
        let rows = session.query(UNPLANNED, &[&self.0.databases]).await;
        for row in rows.with_context(|| "could not list the databases")? {
            let name: &str = row.get(0);
            let drop = format!("{} {}", Statement::DropDatabase.sql(Evidence::Unused), ident(name));
            session
                .batch_execute(&drop)
                .await
                .with_context(|| format!("could not drop database \"{name}\""))?;
            cx.report.log(
                "pgleap",
                format!("dropped the copy of database \"{name}\", which is not replicated yet"),
            );
        }
        Ok(())
    }
}

#[async_trait]
impl Step for CleanCopyStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, inherited) = (self.node()?, self.inherited()?);
        let session = sql::connect_any(&node).await?;
        if roles::are_revoked(&session, &self.0).await? {
            return Ok(());
        }
        if inherited.probe(cx).await? == Probe::Ready {
            inherited.act(cx).await?;
        }
        self.drop_unplanned(cx, &session).await.with_code(Code::InheritedObjectRemains)?;
        in_each_database(&node, &self.0.tag, include_str!("set_aside.sql")).await?;
        roles::revoke(&session, &self.0).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        self.inherited()?.verify(cx).await
    }

    /// The changes disappear with the instance.
    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}

/// See [`RestoredCopy`].
pub struct ResumeCopyStep(pub RestoredCopy);

#[async_trait]
impl Step for ResumeCopyStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, state_dir) = (required(&self.0.node, "node")?, &cx.config.state_dir);
        roles::grant_again(&sql::connect_any(node).await?, &self.0).await?;
        in_each_database(node, &self.0.tag, include_str!("take_back.sql")).await?;
        // The baseline takes the passwords from the file, which may have changed since the snapshot.
        globals::record_copied_state(state_dir, &cx.operation, node).await?;
        let tested = role_passwords::test(node, &sql::connect_any(node).await?).await?;
        let roles = tested.unconfirmed.into_keys().chain(tested.untested).collect();
        globals::record_unconfirmed(state_dir, &cx.operation, node, roles)
    }

    async fn verify(&self, _: &Context) -> Result<Output> {
        Ok(Output::default())
    }

    /// The changes disappear with the instance.
    async fn undo(&self, _: &Context) -> Result<()> {
        Ok(())
    }
}
