//! Gives a new cluster the global objects of the publisher.

use std::collections::BTreeSet;

use pgleap_host::patroni;
use pgleap_host::state::records;
use pgleap_postgres::catalog_writes;
use pgleap_postgres::remote::optional;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::error::SqlState;

use super::base::Progress;
use super::merge::{Action, merge};
use super::state::{Key, Property, Snapshot, State};
use super::subscriber::decode;
use super::{Claim, Link, read, remote};

/// The result of a copy.
pub struct Copied {
    publisher: Snapshot,
    /// The publisher's state, as far as the new cluster has it.
    base: State,
}

async fn pull(link: &Link) -> Result<Snapshot> {
    let publisher: Snapshot = decode(&link.globals("", "").await?.snapshot.unwrap_or_default())?;
    match &publisher.password_error {
        Some(message) => Err(StepError::new(Code::CopyFailed, message)),
        None => Ok(publisher),
    }
}

/// Can be repeated. Roles keep their OIDs, as in a physical clone, because renamed roles are recognized by them.
pub async fn copy(link: &Link, node: &Node) -> Result<Copied> {
    to_local(pull(link).await?, node).await
}

/// Leaves what the login may not set to later merges, which report it.
pub async fn copy_to_remote(link: &Link, node: &Node, claim: &mut Claim) -> Result<Copied> {
    to_remote(pull(link).await?, node, claim).await
}

/// Copies only what a restore needs: roles that cannot log in, and their memberships. A remote node needs a claim.
pub async fn copy_for_rehearsal(source: &Node, node: &Node, claim: Option<&mut Claim>) -> Result<()> {
    let mut publisher = read::snapshot_of(source).await?;
    publisher.state.retain(|key, _| matches!(key, Key::Role(_) | Key::Membership { .. }));
    let Some(claim) = claim else { return to_local(publisher, node).await.map(drop) };
    let is_other = |key: &Key| matches!(key, Key::Property(..) | Key::Setting { .. });
    publisher.state.copy_all(&claim.found, is_other);
    to_remote(publisher, node, claim).await.map(drop)
}

async fn to_local(publisher: Snapshot, node: &Node) -> Result<Copied> {
    if publisher.is_remote && publisher.state.has_role(&node.superuser) {
        let message = format!("role \"{}\" of the old cluster would become a superuser", node.superuser);
        return Err(
            StepError::new(Code::CopyFailed, message).with_hint("Set another superuser in [cluster.new].")
        );
    }
    let session = read::for_changes(sql::connect_any(node).await?).await?;
    let own = read::snapshot(&session, node).await?.state;
    for (role, oid) in publisher.state.roles().filter(|(role, _)| !own.has_role(role)) {
        let sql = match own.roles().find(|(former, own)| *own == oid && !publisher.state.has_role(former)) {
            Some((former, _)) if !publisher.is_remote => {
                format!("ALTER ROLE {} RENAME TO {}", ident(former), ident(role))
            }
            _ => catalog_writes::create_role(role, oid.unwrap_or_default()),
        };
        session.execute_shared(&sql).await.with_context(|| format!("could not create role \"{role}\""))?;
    }
    let own = read::snapshot(&session, node).await?;
    apply(&session, own.state.clone(), publisher, &own).await
}

async fn to_remote(mut publisher: Snapshot, node: &Node, claim: &mut Claim) -> Result<Copied> {
    let session = read::for_changes(sql::connect_any(node).await?).await?;
    let own = read::snapshot(&session, node).await?;
    if let Some(state) = remote::with_own_login(&publisher.state, &publisher, &own) {
        publisher.state = state;
    }
    claim.add_roles(&publisher.state, &own.state);
    claim.save()?;
    // The node keeps its other roles, all memberships, and the passwords, which an undo could not restore.
    let mut base = own.state.clone();
    base.retain(|key, _| {
        !matches!(key, Key::Membership { .. }) && key.roles().all(|role| publisher.state.has_role(role))
    });
    base.copy_all(
        &publisher.state,
        |key| matches!(key, Key::Property(role, Property::Password) if own.state.has_role(role)),
    );
    apply(&session, base, publisher, &own).await
}

pub(super) async fn apply(
    session: &Session,
    mut base: State,
    publisher: Snapshot,
    own: &Snapshot,
) -> Result<Copied> {
    for (key, action) in merge(&mut base, &publisher, own, &BTreeSet::new()) {
        // The configuration files have what ALTER SYSTEM has set.
        let Action::Run(statements) = action else { continue };
        let can_wait = own.is_remote && !matches!(key, Key::Role(_));
        let refusals = [SqlState::INSUFFICIENT_PRIVILEGE, SqlState::INVALID_GRANT_OPERATION];
        match remote::execute(session, &key, &statements).await {
            Err(error) if can_wait && error.code().is_some_and(|code| refusals.contains(code)) => continue,
            ran => ran.with_context(|| format!("could not copy {}", super::Problem::new(&key, "").object))?,
        }
        base.copy(&key, &publisher.state);
    }
    Ok(Copied { publisher, base })
}

impl Copied {
    /// Records the base for a cluster that was copied from a remote node. Its own state would not do, because that has
    /// other roles and OIDs.
    pub fn record(mut self, cx: &Context, node: &Node) -> Result<()> {
        self.base.copy_all(&self.publisher.state, |key| matches!(key, Key::Role(_)));
        let progress = Progress { base: self.base, copied: true, ..Progress::default() };
        records::save_compact(&cx.config.state_dir, &cx.operation, &node.name, &progress)
    }

    /// Gives a local node the logins that the provider's server did not need: `login` for reverse replication, and those
    /// of Patroni. They get the passwords that the operator supplies.
    pub async fn add_logins(&self, cx: &Context, node: &Node, login: &str) -> Result<()> {
        let session = read::for_changes(sql::connect_any(node).await?).await?;
        let own = read::snapshot(&session, node).await?.state;
        let of_patroni = patroni::member_of(&cx.config, node).map(|file| file.replicator);
        let of_patroni =
            of_patroni.as_deref().filter(|role| !role.is_empty() && !self.publisher.state.has_role(role));
        let mut sql = String::new();
        for role in BTreeSet::from_iter([login, node.superuser.as_str()].into_iter().chain(of_patroni)) {
            let verifier = self.publisher.verifiers.get(role);
            if verifier.is_none() && role != node.superuser {
                let message = format!("replication role \"{role}\" of the new cluster has no password");
                return Err(StepError::new(Code::CopyFailed, message)
                    .with_hint("Add it to the role_passwords file, then retry."));
            }
            let verb = if own.has_role(role) { "ALTER" } else { "CREATE" };
            let password = verifier.map_or_else(|| "NULL".to_owned(), |verifier| literal(verifier));
            sql += &format!("{verb} ROLE {0} LOGIN REPLICATION PASSWORD {password};", ident(role));
            if own.is_leftover(role) {
                sql += &format!("COMMENT ON ROLE {} IS NULL;", ident(role));
            }
        }
        // The old primary copies new tables as this role. REPLICATION lets it read all files anyway.
        sql += &format!("ALTER ROLE {} BYPASSRLS;", ident(login));
        sql += &optional(&format!("GRANT pg_read_all_data TO {}", ident(login)));
        session.batch_execute(&sql).await.with_context(|| "could not create the replication roles")
    }
}
