//! Prepares a restored snapshot for the provider's upgrade, and for replication afterwards.

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::remote::role_passwords;
use pgleap_postgres::sql::{self, ident, literal};
use pgleap_postgres::{is_pgleaps_role, is_providers_role};
use pgleap_proto::node::Node;
use pgleap_proto::step::{CleanPromoted, Output, RestoredCopy};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, WithCode, WithContext, required};
use tokio_postgres::error::SqlState;

use crate::replication::copy::remote::instance;
use crate::replication::globals;
use crate::step::convert::clean_promoted::CleanPromotedStep;
use crate::step::{Probe, Step};

/// From PostgreSQL 16 on, `CREATEROLE` needs `ADMIN OPTION`, which `pg_upgrade` does not add. The login gets it through
/// the role `$1`, which inherits nothing. A record of pgleap counts only if the login is its role's only member, and on
/// RDS, a member of `rds_iam` cannot log in with a password.
const GRANTS: &str = concat!(
    "SELECT format('GRANT %I TO %I WITH ADMIN OPTION', rolname, CASE WHEN ",
    is_pgleaps_role!(),
    " THEN session_user ELSE $1::text END) FROM pg_roles WHERE oid >= 16384 AND NOT ",
    is_providers_role!(),
    " AND NOT pg_has_role(oid, session_user, 'MEMBER') \
      AND pg_has_role(oid, to_regrole('rds_iam'), 'MEMBER') IS NOT TRUE"
);

fn administrator(params: &RestoredCopy) -> String {
    format!("{}_admin", params.tag)
}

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

    async fn keep_administration(&self, node: &Node) -> Result<()> {
        let (session, role) = (sql::connect_any(node).await?, administrator(&self.0));
        let context = || format!("could not grant the roles to role \"{role}\"");
        let create = format!("CREATE ROLE {} NOINHERIT", ident(&role));
        match session.batch_execute(&create).await {
            Err(error) if error.code() == Some(&SqlState::DUPLICATE_OBJECT) => {}
            created => created.with_context(context)?,
        }
        let grants = session.query(GRANTS, &[&role]).await.with_context(context)?;
        let grants = Vec::from_iter(grants.iter().map(|row| row.get::<_, &str>(0)));
        session.batch_execute(&grants.join(";")).await.with_context(context)
    }
}

#[async_trait]
impl Step for CleanCopyStep {
    async fn probe(&self, _: &Context) -> Result<Probe> {
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, inherited) = (self.node()?, self.inherited()?);
        if inherited.probe(cx).await? == Probe::Ready {
            inherited.act(cx).await?;
        }
        let [old, new] = [node.major, required(&self.0.node, "node")?.major].map(PgVersion);
        if new.has(Feature::GrantOptions) && !old.has(Feature::GrantOptions) {
            self.keep_administration(&node).await.with_code(Code::InheritedObjectRemains)?;
        }
        in_each_database(&node, &self.0.tag, include_str!("set_aside.sql")).await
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

    async fn undo(&self, cx: &Context) -> Result<()> {
        if !cx.finishing {
            return Ok(());
        }
        let (session, role) =
            (sql::connect_any(required(&self.0.node, "node")?).await?, administrator(&self.0));
        match session.batch_execute(&format!("DROP ROLE IF EXISTS {}", ident(&role))).await {
            Err(error) if error.code() == Some(&SqlState::DEPENDENT_OBJECTS_STILL_EXIST) => {
                cx.report.log(
                    "pgleap",
                    format!("role \"{role}\" remains, because it has granted replicated memberships"),
                );
                Ok(())
            }
            dropped => dropped.with_context(|| format!("could not drop role \"{role}\"")),
        }
    }
}
