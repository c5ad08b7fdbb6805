//! Pulls the publisher's global objects, and applies the merge to the subscriber.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::try_join;
use pgleap_common::statements::ddl::PLACEHOLDER_ROLE;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::fence;
use pgleap_host::patroni;
use pgleap_host::state::records;
use pgleap_host::upgrade::altered_settings::{self, Outcome};
use pgleap_postgres::sql::{self, Session, ident};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::Cluster;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use tokio_postgres::error::SqlState;

use super::base::{self, Initial, Progress};
use super::link::Link;
use super::merge::{Action, merge};
use super::problem::Problem;
use super::renames::{self, Renames};
use super::state::{Key, Property, Snapshot, State};
use super::{Claim, are_replicated, migrate, read, remote, versions};

/// How a statement fails if replayed DDL creates or renames the same role at the same time. "tuple concurrently
/// updated" is an internal error.
const CONFLICTS: [SqlState; 5] = [
    SqlState::UNIQUE_VIOLATION,
    SqlState::DUPLICATE_OBJECT,
    SqlState::LOCK_NOT_AVAILABLE,
    SqlState::T_R_DEADLOCK_DETECTED,
    SqlState::INTERNAL_ERROR,
];

/// After this many merges in a row with a conflict, it counts as a failure.
const MAX_CONFLICTING_MERGES: u32 = 3;

/// When a merge runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pass {
    /// Only if the publisher's state has changed.
    IfChanged,
    /// In any case, so that it retries what earlier merges have left.
    Always,
    /// The publisher is fenced and all its DDL is replayed, so nothing has to wait any more.
    Last,
}

/// The result of a merge.
#[derive(Debug, Default)]
pub struct Report {
    /// Changes that the subscriber does not have. Empty if the merge did not run.
    pub problems: Vec<Problem>,
    /// Whether a change has failed or waits, or a role is left to drop.
    pub unfinished: bool,
    /// Whether a change waits for replication or for a concurrent transaction.
    pub waiting: bool,
    /// Identifies the publisher's state.
    pub digest: String,
    /// Whether the merge was skipped, because that state is the known one.
    pub is_unchanged: bool,
}

/// The primary that subscribes, with a connection to the publisher's agent. Methods that take `home` need a
/// session with the [`super::home`] database of that primary.
pub struct Subscriber {
    state_dir: PathBuf,
    cluster: Cluster,
    side: Side,
    node: Node,
    /// The roles by which the agent, Patroni and replication log in.
    logins: BTreeSet<String>,
    session: Session,
    link: Link,
    /// How many merges in a row have had a conflict.
    conflicting_merges: AtomicU32,
}

impl Subscriber {
    /// Connects to the primary of `side` and to the agent of the other primary.
    pub async fn connect(
        config: &AgentConfig,
        cluster: &Cluster,
        side: Side,
        tls: &TlsIdentity,
    ) -> Result<Self> {
        let leader =
            required(if side == Side::Old { &cluster.old_leader } else { &cluster.new_leader }, "leader")?;
        let node = required(&leader.node, "node")?.clone();
        let session = async { read::for_changes(sql::connect_any(&node).await?).await };
        let (session, link) = try_join(session, Link::connect(cluster, side, tls)).await?;
        let mut logins =
            BTreeSet::from([&node.superuser, &cluster.old_login, &cluster.new_login].map(String::clone));
        logins.extend(
            patroni::member_of(config, &node).into_iter().flat_map(|file| [file.superuser, file.replicator]),
        );
        Ok(Subscriber {
            state_dir: config.state_dir.clone(),
            cluster: cluster.clone(),
            side,
            node,
            logins,
            session,
            link,
            conflicting_merges: AtomicU32::new(0),
        })
    }

    /// Whether the publisher's state differs from the one with this digest. Takes no lock.
    pub(crate) async fn has_changed(&self, digest: &str) -> Result<bool> {
        Ok(self.link.globals(digest, "").await?.digest != digest)
    }

    /// Merges once, between switchovers. Does nothing unless the node is fenced and subscribes.
    pub async fn replicate(&self, home: &Session) -> Result<Report> {
        // The pull happens under the lock too, so that no older state can replace one that a switchover
        // applied.
        let _held = fence::hold(&self.node).await;
        if subscribes(home, &self.cluster, self.side).await?
            && fence::state_by(home).await?.keeps_writes_out()
        {
            return self.merge(home, Pass::Always).await;
        }
        Ok(Report::default())
    }

    /// Whether replayed DDL has created a role that no merge has filled in.
    pub(crate) async fn has_placeholder(&self) -> Result<bool> {
        let sql = "SELECT EXISTS (SELECT FROM pg_shdescription WHERE description = $1)";
        let row = self.session.fetch_one(sql, &[&PLACEHOLDER_ROLE]).await;
        Ok(row.with_context(|| "could not check for placeholder roles")?.get(0))
    }

    /// Pulls and merges, if the operation replicates global objects. The caller holds the node's lock
    /// and knows that the node is fenced.
    pub(crate) async fn merge(&self, home: &Session, pass: Pass) -> Result<Report> {
        let (tag, operation) = (&self.cluster.tag, &self.cluster.operation);
        if !are_replicated(home, tag).await? {
            return Ok(Report::default());
        }
        let known = records::load::<Progress>(&self.state_dir, operation, &self.node.name)?;
        if known.as_ref().is_none_or(|known| known.copied) && !home.uses_pglogical() {
            migrate::apply_left_settings(home, &self.node, tag).await?;
        }
        let digest = known.as_ref().filter(|_| pass == Pass::IfChanged).map_or("", |known| &known.digest);
        let reply = self.link.globals(digest, known.as_ref().map_or("", |known| &known.initial_id)).await?;
        let Some(snapshot) = reply.snapshot else {
            let unfinished = known.is_some_and(|known| known.unfinished);
            return Ok(Report { unfinished, digest: reply.digest, is_unchanged: true, ..Report::default() });
        };
        let mut publisher: Snapshot = decode(&snapshot)?;
        let mut initial: Option<Initial> = reply.initial.as_deref().map(decode).transpose()?;
        if self.node.is_remote() {
            remote::omit_administration(&mut publisher.state);
            initial.iter_mut().for_each(|initial| remote::omit_administration(&mut initial.state));
        }
        let mut problems = versions::reduce(&mut publisher.state, self.node.major);
        if let Some(initial) = &mut initial {
            versions::reduce(&mut initial.state, self.node.major);
        }

        let own = read::snapshot(&self.session, &self.node).await?;
        if let Some(state) = remote::with_own_login(&publisher.state, &publisher, &own) {
            publisher.state = state;
        }
        if let Some(initial) = &mut initial
            && let Some(state) = remote::with_own_login(&initial.state, &publisher, &own)
        {
            initial.state = state;
        }
        problems.extend(publisher.password_error.clone().map(Problem::unknown));
        if self.node.is_remote() {
            Claim::extend(
                &self.state_dir,
                &self.cluster,
                (&self.node, &self.session),
                &publisher.state,
                &own.state,
            )
            .await?;
        }
        let mut progress =
            Progress::resume(known.clone(), initial, (&publisher.state, &own.state), &self.logins);
        if self.node.is_remote() && known.as_ref().is_none_or(|known| known.initial_id != progress.initial_id)
        {
            progress.forget_unconfirmed(&self.state_dir, operation, &self.node)?;
        }
        problems.extend(versions::wider_attributes(
            &mut progress.wider,
            &progress.base,
            &publisher,
            self.node.major,
        ));
        problems.extend(remote::missing_passwords(
            &mut progress.without_password,
            &progress.base,
            &publisher,
            &own,
        ));
        let mut merging =
            Merging { subscriber: self, pass, publisher, own, progress, problems, has_conflict: false };
        let postponed = merging.rename().await?;
        merging.apply(postponed).await?;
        let has_leftovers = merging.drop_leftovers().await?;

        let Merging { own, mut progress, problems, has_conflict, .. } = merging;
        let before = self.conflicting_merges.load(Ordering::Relaxed);
        self.conflicting_merges
            .store(if has_conflict { before.saturating_add(1) } else { 0 }, Ordering::Relaxed);
        let waiting = has_conflict || progress.waiting.is_some();
        progress.unfinished = waiting || has_leftovers || problems.iter().any(|problem| problem.blocks);
        progress.digest = reply.digest;
        // If this node becomes the publisher, what it has received is not sent back. This record comes first,
        // because the next pass may skip a state whose digest is saved.
        base::save_initial(&self.state_dir, operation, &self.node, own.state)?;
        if known.as_ref() != Some(&progress) {
            self.save(&progress)?;
        }
        Ok(Report {
            problems,
            unfinished: progress.unfinished,
            waiting,
            digest: progress.digest,
            is_unchanged: false,
        })
    }

    fn save(&self, progress: &Progress) -> Result<()> {
        records::save_compact(&self.state_dir, &self.cluster.operation, &self.node.name, progress)
    }
}

/// Whether the session's node is a primary with an enabled subscription of the operation.
pub(crate) async fn subscribes(session: &Session, cluster: &Cluster, side: Side) -> Result<bool> {
    let name = if side == Side::Old { &cluster.reverse_tag } else { &cluster.tag };
    let sql = "SELECT NOT pg_is_in_recovery() AND EXISTS (SELECT FROM pg_subscription \
          WHERE subname::text = $1 AND subenabled)";
    Ok(session
        .fetch_one(sql, &[name])
        .await
        .with_context(|| format!("could not look up subscription \"{name}\""))?
        .get(0))
}

/// The parser's own message could quote a secret.
pub(super) fn decode<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|_| {
        StepError::new(
            Code::IncompatibleRequest,
            "could not decode the roles and settings from the other agent",
        )
        .with_hint("Report this as a bug.")
    })
}

/// One merge in progress.
struct Merging<'s> {
    subscriber: &'s Subscriber,
    pass: Pass,
    publisher: Snapshot,
    own: Snapshot,
    progress: Progress,
    problems: Vec<Problem>,
    has_conflict: bool,
}

impl Merging<'_> {
    async fn read_own(&mut self) -> Result<()> {
        self.own = read::snapshot(&self.subscriber.session, &self.subscriber.node).await?;
        Ok(())
    }

    /// Runs statements in one transaction. If the server refuses, that is a problem of `key`. A conflict
    /// blocks a switchover only in the last pass or if it persists, because the next merge normally succeeds.
    async fn run(&mut self, key: &Key, statements: &str) -> Result<bool> {
        let Err(error) = remote::execute(&self.subscriber.session, key, statements).await else {
            return Ok(true);
        };
        match error.as_db_error() {
            Some(refusal) if self.pass != Pass::Last && CONFLICTS.contains(refusal.code()) => {
                self.has_conflict = true;
                let persists =
                    self.subscriber.conflicting_merges.load(Ordering::Relaxed) >= MAX_CONFLICTING_MERGES;
                let notice = Problem::notice(key, format!("will be retried: {}", refusal.message()));
                self.problems.push(Problem { blocks: persists, ..notice });
            }
            // The subscriber's version has no such setting, nor what it would control.
            Some(refusal)
                if matches!(key, Key::Setting { name, .. } if refusal.message().contains(&format!("\"{name}\"")))
                    && *refusal.code() == SqlState::UNDEFINED_OBJECT =>
            {
                self.problems.push(Problem::notice(key, "the subscriber has no such setting"));
            }
            Some(refusal) => self.problems.push(Problem::new(key, format!("failed: {}", refusal.message()))),
            None => return Err(error).with_context(|| "could not apply the changes of roles and settings"),
        }
        Ok(false)
    }

    /// Renames roles when that is due. Returns the names of roles whose rename is not done.
    async fn rename(&mut self) -> Result<BTreeSet<String>> {
        let found = renames::find(&self.progress.base, &self.publisher.state);
        let waiting = self.progress.waiting.take();
        let Some(first) = found.keys().next() else { return Ok(BTreeSet::new()) };
        let names = found.keys().chain(found.values()).cloned().collect();
        if self.pass != Pass::Last {
            // DDL from before the rename still needs the former name.
            let (current, confirmed) = self.subscriber.link.positions().await?;
            let observed_at =
                waiting.filter(|(observed, _)| *observed == found).map_or(current, |(_, lsn)| lsn);
            self.progress.waiting = Some((found.clone(), observed_at));
            if confirmed < observed_at {
                return Ok(names);
            }
        }
        let obstructed: Renames = renames::obstructed(&found, &self.progress.base, &self.own.state);
        self.drop_unused(obstructed.into_values().collect()).await?;
        let plan = renames::plan(&found, &self.progress.base, &self.publisher.state, &self.own.state);
        if !self.run(&Key::Role(first.clone()), &plan.statements.join("; ")).await? {
            return Ok(names);
        }
        (self.progress.base, self.progress.waiting) = (plan.base, None);
        self.progress.superseded.extend(plan.superseded);
        // Unlike other changes, a rename must not be repeated.
        self.subscriber.save(&self.progress)?;
        self.read_own().await?;
        // A rename clears an MD5 password. That is not a deliberate difference, so a new password must follow.
        for key in found.values().map(|role| Key::Property(role.clone(), Property::Password)) {
            if !self.own.state.contains_key(&key)
                && self.progress.base.get(&key) != self.publisher.state.get(&key)
            {
                self.progress.base.remove(&key);
            }
        }
        Ok(BTreeSet::new())
    }

    async fn apply(&mut self, mut postponed: BTreeSet<String>) -> Result<()> {
        let Subscriber { session, node, .. } = self.subscriber;
        let mut own = self.own.clone();
        for (from, to) in &self.progress.superseded {
            own.state.remove(&Key::Membership { role: from.clone(), member: to.clone() });
            // A new role with the former name must not get the privileges of the renamed one.
            postponed.extend(self.publisher.state.has_role(from).then(|| from.clone()));
        }
        // The agent must not lock itself out.
        postponed.extend((!self.publisher.state.has_role(&node.superuser)).then(|| node.superuser.clone()));

        let (mut changed, mut missing) = (false, BTreeSet::new());
        for (key, action) in merge(&mut self.progress.base, &self.publisher, &own, &postponed) {
            let done = match action {
                _ if key.roles().any(|role| missing.contains(role)) => false,
                Action::Run(_) if versions::lacks_scram(&key, &self.publisher, node.major) => {
                    self.leave(Problem::new(&key, versions::NO_SCRAM))
                }
                Action::Run(statements) => self.run(&key, &statements).await?,
                Action::Keep => self.leave(Problem::notice(
                    &key,
                    "it was set to another value on the subscriber, which is kept",
                )),
                Action::AlterSystem(_) if node.is_remote() => self
                    .leave(Problem::notice(&key, "only the provider can change the subscriber's parameters")),
                Action::AlterSystem(change) => {
                    match altered_settings::apply(session, &change, node.major).await? {
                        Outcome::Unchanged => true,
                        Outcome::Altered => altered_settings::reload(session).await.map(|()| true)?,
                        Outcome::Notice(reason) => self.leave(Problem::notice(&key, reason)),
                        Outcome::NotApplied(reason) => self.leave(Problem::new(&key, reason)),
                    }
                }
            };
            if done {
                self.progress.base.copy(&key, &self.publisher.state);
                changed = true;
            } else if let Key::Role(role) = key {
                missing.insert(role);
            }
        }
        if changed { self.read_own().await } else { Ok(()) }
    }

    fn leave(&mut self, problem: Problem) -> bool {
        self.problems.push(problem);
        false
    }

    /// Drops retired roles and placeholders that the publisher does not have. Returns whether any is left.
    async fn drop_leftovers(&mut self) -> Result<bool> {
        let leftovers = |own: &State, publisher: &State| -> BTreeSet<String> {
            let roles = own.roles().map(|(role, _)| role);
            roles.filter(|role| own.is_leftover(role) && !publisher.has_role(role)).cloned().collect()
        };
        // The role of a placeholder may be newer than the pull, so it has to be absent from two pulls.
        let is_due = |role: &String| {
            self.pass == Pass::Last
                || !self.own.state.is_placeholder(role)
                || self.progress.orphans.contains(role)
        };
        let due = leftovers(&self.own.state, &self.publisher.state).into_iter().filter(is_due).collect();
        self.drop_unused(due).await?;
        self.progress.orphans = leftovers(&self.own.state, &self.publisher.state);
        self.progress.superseded.retain(|from, _| self.own.state.has_role(from));
        for (from, to) in &self.progress.superseded {
            let (role, to) = (ident(from), ident(to));
            let reason = format!(
                "it was renamed to {to}, but replayed DDL had already created that role; give {to} the objects and \
                 privileges of {role}, then drop {role}"
            );
            self.problems.push(Problem::new(&Key::Role(from.clone()), reason));
        }
        Ok(!self.progress.orphans.is_empty())
    }

    /// Drops those of the roles on which nothing depends.
    async fn drop_unused(&mut self, roles: Vec<String>) -> Result<()> {
        if roles.is_empty() {
            return Ok(());
        }
        let sql = "SELECT rolname::text FROM pg_roles r WHERE rolname::text = ANY ($1) AND NOT EXISTS \
            (SELECT FROM pg_shdepend WHERE refclassid = 'pg_authid'::regclass AND refobjid = r.oid)";
        let unused = self.subscriber.session.fetch(sql, &[&roles]).await;
        let unused = unused.with_context(|| "could not list the unused roles")?;
        for row in &unused {
            self.run(&Key::Role(row.get(0)), &format!("DROP ROLE {}", ident(row.get(0)))).await?;
        }
        if unused.is_empty() { Ok(()) } else { self.read_own().await }
    }
}
