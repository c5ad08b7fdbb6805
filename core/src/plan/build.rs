//! Builds a plan from the fleet file and the facts.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_proto::agent::DatabaseFacts;
use pgleap_proto::snapshot::Instances;
use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::{Code, Diagnostic};

use super::commands::{pglogical, remote};
use super::draft::{Draft, reverse_tag};
use super::subject::Subject;
use super::table::{After, At, Each, Row, rows};
use super::types::{Phase, Plan, PlannedStep};
use crate::check::{Cloning, Facts, View, replicated};
use crate::fleet::{ClusterSpec, Method};

/// Why no plan can be built from these facts. `check` reports all problems.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub struct PlanError {
    /// The cluster.
    pub cluster: String,
    /// The reason, as a lower-case clause.
    pub reason: String,
}

impl PlanError {
    /// The error with its code and hint.
    pub fn diagnostic(&self) -> Diagnostic {
        let PlanError { cluster, reason } = self;
        Diagnostic::new(
            Code::NoPlan,
            format!("could not plan the upgrade of cluster \"{cluster}\": {reason}"),
        )
        .with_hint(format!("Run \"pgleap check {cluster}\" for details."))
    }
}

/// Builds a plan and decides everything that can be decided beforehand. The same arguments give the same plan.
///
/// `tag` is the object prefix: `pgleap_` and six hexadecimal digits. Publications, subscriptions, slots and
/// the marker schema are named after it. `operation` is the id by which agents will know the operation.
///
/// # Errors
/// When the facts do not show exactly one old primary and its databases, or when the old cluster already has
/// an object with this prefix.
pub fn build(cluster: &ClusterSpec, facts: &Facts, operation: &str, tag: &str) -> Result<Plan, PlanError> {
    let view = View::new(cluster, facts);
    let no_plan = |reason| PlanError { cluster: cluster.name.clone(), reason };
    let draft = draft(&view, operation, tag).map_err(no_plan)?;
    let mut steps = Vec::new();
    // For each row that the method leaves out: the steps that it would have followed. Steps after it follow those
    // instead.
    let mut bridges: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for row in rows() {
        for subject in subjects(row, cluster) {
            let after = bridged(after(row, cluster, subject.name()), &bridges);
            if row.applies_to(cluster) {
                steps.extend(step(row, &draft, subject, after));
            } else {
                // The steps of a copy or a snapshot are a branch beside those of a clone, which already follow the
                // same steps.
                let is_branch = matches!(row.methods, [Method::Copy | Method::Snapshot]);
                bridges.insert(row.id(subject.name()), if is_branch { Vec::new() } else { after });
            }
        }
    }
    let steps = order_clones(steps, &draft);
    Ok(Plan {
        cluster: cluster.name.clone(),
        old_major: cluster.old.version,
        new_major: cluster.new.version,
        old_timeline: draft.server.timeline,
        tag: tag.to_owned(),
        traffic: cluster.traffic.clone(),
        guard: Some(cluster.guard.clone()),
        shared_hosts: Default::default(),
        steps,
    })
}

/// Limits the clones that a server sends at a time. A standby's slot waits too, because it would retain WAL meanwhile.
fn order_clones(mut steps: Vec<PlannedStep>, draft: &Draft<'_>) -> Vec<PlannedStep> {
    let rows = ["create_physical_slot", "clone_node", "start_standby"];
    let [Some(slot), Some(clone), Some(start)] = rows.map(|name| Row::find(Phase::Seed, name, Each::Replica))
    else {
        return steps;
    };
    let mut wait = |id: String, earlier: String| {
        steps.iter_mut().filter(|step| step.id == id).for_each(|step| step.after.push(earlier.clone()));
    };
    for node in &draft.cluster.new.nodes {
        let Some(earlier) = draft.earlier_clone(node) else { continue };
        wait(slot.id(&node.name), clone.id(&earlier.name));
        if draft.cloning.is_tree {
            // The source catches up after the slot exists, so the clone needs no WAL from before the slot.
            wait(start.id(&earlier.name), slot.id(&node.name));
            wait(clone.id(&node.name), start.id(&earlier.name));
        }
    }
    // A plan lists each step after those that it depends on.
    let mut ordered = Vec::new();
    while !steps.is_empty() {
        let next = steps.iter().position(|step| steps.iter().all(|other| !step.after.contains(&other.id)));
        ordered.push(steps.remove(next.unwrap_or(0)));
    }
    ordered
}

fn draft<'a>(view: &View<'a>, operation: &'a str, tag: &'a str) -> Result<Draft<'a>, String> {
    if let Some((host, error)) = view.facts.unreachable.first_key_value() {
        return Err(format!("the agent of host \"{host}\" is unreachable ({error})"));
    }
    let cluster = view.cluster;
    let new_leader = cluster.new_leader().ok_or("the new cluster has no nodes")?;
    let leader = view.leader().ok_or("the old cluster does not have exactly one running primary")?;
    let server = leader.server().ok_or("the old primary is not running")?;
    if cluster.is_borrowed(leader.spec) {
        return Err(format!("node {} is the primary, and cannot be borrowed", leader.spec.name));
    }
    let upstream = view.upstream().unwrap_or(leader);
    if let Some(unknown) =
        server.databases.iter().find(|db| db.allow_connections && !db.connect_error.is_empty())
    {
        return Err(format!("could not inspect database \"{}\" ({})", unknown.name, unknown.connect_error));
    }
    let connectable: Vec<_> = server.databases.iter().filter(|db| db.allow_connections).collect();
    let slots = |prefix: String| -> Vec<DatabaseSlot> {
        let one = |db: &DatabaseFacts| {
            let slot = format!("{prefix}_{}", db.oid);
            DatabaseSlot { database: db.name.clone(), slot, lsn: 0 }
        };
        replicated(server).map(one).collect()
    };
    // Reverse replication has its own prefix. The old oid serves as suffix there, too.
    let (slots, reverse_slots) = (slots(tag.to_owned()), slots(reverse_tag(tag)));
    if slots.is_empty() {
        return Err("no database allows connections".to_owned());
    }
    let publication = server.databases.iter().flat_map(|db| &db.publications).find(|name| *name == tag);
    let taken = view.old.iter().filter_map(|node| node.server()).flat_map(|server| &server.slots);
    let slot = taken.map(|slot| &slot.name).find(|name| name.starts_with(&format!("{tag}_")));
    if let Some(name) = publication.or(slot) {
        return Err(format!("\"{name}\" already exists in the old cluster"));
    }
    let cpus = view.host(&new_leader.host).map_or(1, |host| host.cpus);
    Ok(Draft {
        cluster,
        operation,
        tag,
        old_leader: leader.spec,
        upstream: upstream.spec,
        new_leader,
        cloning: Cloning::of(view),
        adopts_seed: view.adopts_seed(),
        pins_certificates: crate::check::certificates::can_be_pinned(view),
        server,
        upstream_server: upstream.server(),
        slots,
        reverse_slots,
        connectable,
        old_libc: view
            .host(&leader.spec.host)
            .filter(|_| !cluster.old.is_remote())
            .map(|host| &*host.glibc_version),
        jobs: cluster.jobs(cpus),
        instances: instances(view)?,
    })
}

/// Pins what the provider has reported, so that no step can meet another source or choose another version.
fn instances(view: &View<'_>) -> Result<Instances, String> {
    let Some(mut instances) = view.cluster.instances() else { return Ok(Instances::default()) };
    let facts = view.snapshot().ok_or("the agent does not support the method \"snapshot\"")?;
    if let Some(error) = &facts.error {
        return Err(format!("could not ask the provider ({})", error.message));
    }
    if facts.source_id.is_empty() || facts.engine_version.is_empty() {
        return Err(
            "the provider did not report the old cluster's resource ID and the new version".to_owned()
        );
    }
    instances.source_id.clone_from(&facts.source_id);
    instances.choices.get_or_insert_default().engine_version = Some(facts.engine_version.clone());
    Ok(instances)
}

fn subjects<'c>(row: &Row, cluster: &'c ClusterSpec) -> Vec<Subject<'c>> {
    let new = cluster.new.nodes.iter().map(Subject::New);
    let old = cluster.old.nodes.iter().filter(|node| !cluster.is_borrowed(node));
    let handed_over = cluster.new.patroni.is_some();
    let seeded = cluster.new.patroni.as_ref().is_some_and(|patroni| !patroni.seed_scope.is_empty());
    match row.each {
        Each::Leader => new.take(1).collect(),
        Each::LeaderOnRds => {
            let is_rds = cluster.snapshot.as_ref().is_some_and(|snapshot| snapshot.service == Service::Rds);
            new.take(usize::from(is_rds)).collect()
        }
        Each::Replica => new.skip(1).collect(),
        Each::New => new.collect(),
        Each::UnderPatroni => new.take(usize::from(cluster.old.patroni.is_some())).collect(),
        Each::LeaderToPatroni => new.take(usize::from(handed_over)).collect(),
        Each::ReplicaToPatroni => new.skip(1).filter(|_| handed_over).collect(),
        Each::LeaderByPatroni => new.take(usize::from(seeded)).collect(),
        Each::ReplicaByPatroni => new.skip(1).filter(|_| seeded).collect(),
        Each::Old => old.map(Subject::Old).collect(),
        Each::Retired => old
            .filter(|old| !cluster.new.later.iter().any(|new| cluster.neighbor(new) == Some(old)))
            .map(Subject::Old)
            .collect(),
        Each::BorrowedLeader => new.take(usize::from(cluster.borrows())).collect(),
        Each::BorrowedReplica => new.skip(1).filter(|_| cluster.borrows()).collect(),
        Each::Replacing => cluster.new.later.iter().map(Subject::New).collect(),
        Each::BesideOld => cluster
            .new
            .nodes
            .iter()
            .chain(&cluster.new.later)
            .filter(|node| cluster.neighbor(node).is_some())
            .map(Subject::New)
            .collect(),
        Each::BorrowedWithTakeover if !cluster.borrows() => Vec::new(),
        Each::WithTakeover | Each::BorrowedWithTakeover => {
            new.chain(cluster.new.later.iter().map(Subject::New)).filter(|_| cluster.has_takeover()).collect()
        }
        Each::WithChecksums => new.filter(|_| cluster.new.enable_checksums).collect(),
        Each::Pooler => cluster.poolers.iter().map(Subject::Pooler).collect(),
        Each::Balancer => cluster.balancers.iter().map(Subject::Balancer).collect(),
    }
}

/// `None` if the row does not apply to this kind of subject, which is a bug in the table that a test detects.
fn step(
    row: &'static Row,
    draft: &Draft<'_>,
    subject: Subject<'_>,
    after: Vec<String>,
) -> Option<PlannedStep> {
    let (host, agent) = match row.at {
        At::OldLeader => (&draft.old_leader.host, &draft.old_leader.agent),
        At::Upstream => (&draft.upstream.host, &draft.upstream.agent),
        At::NewLeader => (&draft.new_leader.host, &draft.new_leader.agent),
        At::Node => subject.place(),
    };
    let source = match subject {
        Subject::New(node) if (row.phase, row.name) == (Phase::Seed, "clone_node") => {
            draft.clone_source(node)
        }
        _ => None,
    };
    let expand = |text: &str| {
        let upstream = if row.name == "rehearse" { draft.schema_source() } else { draft.upstream };
        text.replace("{node}", subject.name())
            .replace("{upstream}", &upstream.name)
            .replace("{old}", &draft.old_leader.name)
            .replace("{leader}", &source.unwrap_or(draft.new_leader).name)
    };
    let remote = remote::description(row, draft.cluster.method()).filter(|_| row.is_remote(draft.cluster));
    let action = row.action.of(draft, subject)?;
    let comment = pglogical::comment(&action).filter(|_| draft.cluster.uses_pglogical());
    Some(PlannedStep {
        id: row.id(subject.name()),
        phase: row.phase,
        host: host.clone(),
        agent: agent.clone(),
        title: expand(remote.map_or(row.title, |remote| remote.title)),
        action,
        commands: match (remote, comment) {
            (Some(remote), _) => (remote.commands)(draft),
            (None, Some(comment)) => vec![comment.to_owned()],
            (None, None) => row.commands.of(draft, subject)?,
        },
        undo: remote.map_or(row.undo, |remote| remote.undo).map(str::to_owned),
        waits_for: row.waits_for.map(expand),
        after,
        finish: row.finish,
    })
}

/// Returns the same ids, each once. Ids of left-out rows are replaced by the steps that those rows would have
/// followed. The table lists a row after all rows that it follows, so `bridges` already holds their
/// replacements.
fn bridged(after: Vec<String>, bridges: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let mut ids: Vec<String> = Vec::new();
    for id in after {
        match bridges.get(&id) {
            Some(beyond) => ids.extend(beyond.iter().cloned()),
            None => ids.push(id),
        }
    }
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    ids
}

/// The ids of the steps that this one depends on.
fn after(row: &Row, cluster: &ClusterSpec, subject: &str) -> Vec<String> {
    let own = row.id(subject);
    let mut ids: Vec<String> = Vec::new();
    for dependency in row.after {
        match *dependency {
            After::Leader(phase, name) => {
                let row = Row::of_leader(phase, name);
                ids.extend(row.into_iter().flat_map(|row| {
                    subjects(row, cluster).into_iter().map(|subject| row.id(subject.name()))
                }));
            }
            After::Same(phase, name) => {
                let kinds = [row.each, Each::Leader, Each::Replica];
                let row = kinds.into_iter().find_map(|each| Row::find(phase, name, each));
                ids.extend(row.map(|row| row.id(subject)));
            }
            After::All(phase, name) => {
                let named = rows().filter(|row| row.phase == phase && row.name == name);
                ids.extend(named.flat_map(|row| {
                    subjects(row, cluster).into_iter().map(|subject| row.id(subject.name()))
                }));
            }
        }
    }
    // A step that depends on all steps of its own name depends on the others.
    ids.retain(|id| *id != own);
    ids
}
