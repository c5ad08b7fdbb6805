//! Maintains the share of reads in HAProxy. It checks HAProxy's servers regularly and corrects their weights,
//! so a reload of HAProxy or a restart of the agent has no lasting effect. It changes only the servers that
//! its record lists.

mod fallback;
mod haproxy;
mod weights;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::LazyLock;

use pgleap_proto::side::Side;
use pgleap_proto::traffic::{self as wire, Balancer, RouteReadsReply, ServerState};
use tokio::sync::Mutex;

use self::fallback::Fallback;
pub use self::fallback::Fitness;
use self::haproxy::ServerStatus;
pub use self::haproxy::{Route, Runtime};
use self::weights::{Guard, Server, ceiling, floor, weights, whole};
use crate::state::records::{self, KeptBalancer};
use crate::task::{Scope, Task, table};
use pgleap_system::error::{Code, Result, StepError};

/// Every task that changes a balancer's record or weights holds this lock: the monitor, the calls and the
/// steps. The map has the guard of each balancer, by operation and name.
static GUARDS: LazyLock<Mutex<HashMap<(String, String), Guard>>> = LazyLock::new(Mutex::default);

/// A listed server, as HAProxy reports it.
struct Listed {
    side: Side,
    status: ServerStatus,
}

/// The listed servers, old ones first.
async fn listed(balancer: &Balancer) -> Result<Vec<Listed>> {
    Ok(servers(balancer).await?.0)
}

/// The listed servers, old ones first, and the names of the others that have a weight.
async fn servers(balancer: &Balancer) -> Result<(Vec<Listed>, Vec<String>)> {
    let found = Runtime(&balancer.socket).servers(&balancer.backend).await?;
    let old = balancer.old_servers.iter().map(|name| (Side::Old, name));
    let new = balancer.new_servers.iter().map(|name| (Side::New, name));
    let listed = old.chain(new).map(|(side, name)| {
        let status = found.iter().find(|status| status.name == *name).cloned().ok_or_else(|| {
            StepError::new(
                Code::BalancerUnusable,
                format!(
                    "backend {} of HAProxy on \"{}\" has no server {name}",
                    balancer.backend, balancer.socket
                ),
            )
            .with_detail(format!(
                "Balancer {} lists it as a server of the {} cluster.",
                balancer.name,
                side.name()
            ))
            .with_hint(
                "Add a server with that name to HAProxy. If the fleet file is wrong, cancel the operation, \
                 correct and apply the file, and start again.",
            )
        })?;
        Ok(Listed { side, status })
    });
    let is_listed =
        |name: &String| balancer.old_servers.contains(name) || balancer.new_servers.contains(name);
    let unlisted = found.iter().filter(|status| status.weight > 0 && !is_listed(&status.name));
    Ok((listed.collect::<Result<_>>()?, unlisted.map(|status| status.name.clone()).collect()))
}

/// Corrects the weights that differ. Raises weights before it lowers others: if no server has a weight, even
/// for a moment, HAProxy rejects connections. `false`: HAProxy accepts only the full weight or 0.
async fn set_weights(balancer: &Balancer, mut wanted: Vec<(&mut ServerStatus, u32)>) -> Result<bool> {
    wanted.retain(|(status, weight)| status.weight != *weight);
    wanted.sort_by_key(|(status, weight)| *weight < status.weight);
    for (status, weight) in wanted {
        if !Runtime(&balancer.socket).set_weight(&balancer.backend, &status.name, weight).await? {
            return Ok(false);
        }
        status.weight = weight;
    }
    Ok(true)
}

/// Marks servers of the write owner as up if no healthy server may take its reads. Returns their names.
async fn fall_back(
    balancer: &Balancer,
    listed: &mut [Listed],
    writer: Side,
    fallback: &Fallback,
) -> Result<Vec<String>> {
    let mut marked = Vec::new();
    // The old cluster may take the new cluster's share, but not the reverse.
    if listed.iter().any(|one| one.status.is_healthy() && [writer, Side::Old].contains(&one.side)) {
        return Ok(marked);
    }
    let own = listed.iter().filter(|one| one.side == writer).map(|one| &one.status).collect();
    let chosen = fallback.choose(own).await;
    for Listed { status, .. } in listed {
        if chosen.contains(&status.name)
            && Runtime(&balancer.socket).mark_up(&balancer.backend, &status.name).await?
        {
            status.up = true;
            marked.push(status.name.clone());
        }
    }
    Ok(marked)
}

/// Checks and corrects the weights once.
async fn tick(record: &KeptBalancer, guard: &mut Guard, in_turn: bool) -> Result<RouteReadsReply> {
    let balancer = &record.balancer;
    let writer = record.writer;
    let (mut listed, unlisted) = servers(balancer).await?;
    for one in &listed {
        guard.fallback.observe(&one.status);
    }
    let marked = match writer {
        Some(writer) => fall_back(balancer, &mut listed, writer, &guard.fallback).await?,
        None => Vec::new(),
    };
    // A server that is about to go down no longer counts, so the weights change in time. The subscriber's still does
    // if the write owner has none to take its reads.
    let serves = |one: &Listed| one.status.is_healthy() || marked.contains(&one.status.name);
    let writer_serves = listed.iter().any(|one| Some(one.side) == writer && serves(one));
    let is_up =
        |one: &Listed| if writer_serves || Some(one.side) == writer { serves(one) } else { one.status.up };
    let servers: Vec<Server> = listed.iter().map(|one| Server { side: one.side, up: is_up(one) }).collect();
    let (percent, reason) = guard.evaluate(&servers, record.percent, in_turn);
    let (mut percent, mut reason) = match writer {
        Some(Side::Old) => ceiling(&servers, record.percent, percent, reason),
        Some(Side::New) => floor(&servers, record.percent, percent, reason),
        None => (percent, reason),
    };
    let runtime = Runtime(&balancer.socket);
    if guard.all_or_nothing.is_some() && guard.all_or_nothing != runtime.pid().await? {
        guard.all_or_nothing = None;
    }
    if guard.all_or_nothing.is_none() {
        let wanted = listed.iter_mut().map(|one| &mut one.status).zip(weights(&servers, percent));
        if !set_weights(balancer, wanted.collect()).await? {
            guard.all_or_nothing = runtime.pid().await?;
        }
    }
    if guard.all_or_nothing.is_some() {
        let able = [Side::Old, Side::New]
            .map(|side| listed.iter().any(|one| one.side == side && one.status.configured > 0));
        (percent, reason) = whole(percent, reason, able);
        let wanted = listed.iter_mut().map(|one| &mut one.status).zip(weights(&servers, percent));
        let wanted = wanted.map(|(status, weight)| {
            let configured = status.configured;
            (status, if weight == 0 { 0 } else { configured })
        });
        set_weights(balancer, wanted.collect()).await?;
    }
    let staying = listed.iter().filter(|one| one.status.weight == 0 && one.status.sessions > 0);
    let staying: Vec<String> =
        staying.map(|one| format!("{} on {}", one.status.sessions, one.status.name)).collect();
    for (what, names) in [
        ("servers of the cluster that accepts writes stay up although their health checks fail", marked),
        ("existing sessions remain until their clients close them", staying),
        ("servers that the fleet file does not list keep their own weight", unlisted),
    ] {
        if !names.is_empty() {
            let separator = if reason.is_empty() { "" } else { "; " };
            reason.push_str(&format!("{separator}{what}: {}", names.join(", ")));
        }
    }
    Ok(RouteReadsReply {
        servers: listed.into_iter().map(state).collect(),
        effective_percent: percent,
        reason,
    })
}

fn state(listed: Listed) -> ServerState {
    let side = wire::Side::from(listed.side);
    let ServerStatus { name, weight, up, check, sessions, sessions_total, .. } = listed.status;
    ServerState { server: name, side: side.into(), weight, up, check, sessions, sessions_total }
}

/// Checks whether the agent could manage a balancer, and changes nothing. Returns the servers that get reads
/// and are not listed.
pub async fn preflight(balancer: &Balancer) -> Result<Vec<String>> {
    validate(balancer)?;
    Runtime(&balancer.socket).require_admin().await?;
    Ok(servers(balancer).await?.1)
}

/// Records the current weights of a balancer's servers, and starts to manage the balancer at this share. If
/// it is already managed, its share is unchanged.
pub async fn stage(state_dir: &Path, operation: &str, balancer: &Balancer, percent: u32) -> Result<()> {
    let mut guards = GUARDS.lock().await;
    let known: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    let record = match known.filter(|record| !record.ending) {
        Some(record) if record.balancer == *balancer => record,
        Some(_) => return Err(other_definition(balancer)),
        None => {
            validate(balancer)?;
            Runtime(&balancer.socket).require_admin().await?;
            let found: BTreeMap<String, u32> =
                listed(balancer).await?.into_iter().map(|one| (one.status.name, one.status.weight)).collect();
            let record =
                KeptBalancer { balancer: balancer.clone(), percent, found, ending: false, writer: None };
            records::save(state_dir, operation, &balancer.name, &record)?;
            record
        }
    };
    let guard = guards.entry((operation.to_owned(), balancer.name.clone())).or_default();
    tick(&record, guard, false).await.map(drop)
}

/// Whether the agent manages this balancer. Fails if HAProxy is unreachable or lacks a listed server.
pub async fn is_staged(state_dir: &Path, operation: &str, balancer: &Balancer) -> Result<bool> {
    let record: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    if !record.is_some_and(|record| record.balancer == *balancer && !record.ending) {
        return Ok(false);
    }
    listed(balancer).await.map(|_| true)
}

/// Restores the recorded weight of every server and stops managing the balancer. Idempotent. Returns
/// notes about servers that do not exist any more.
pub async fn unstage(
    state_dir: &Path,
    operation: &str,
    name: &str,
    weights_stay: bool,
) -> Result<Vec<String>> {
    let mut guards = GUARDS.lock().await;
    let Some(mut record): Option<KeptBalancer> = records::load(state_dir, operation, name)? else {
        return Ok(Vec::new());
    };
    // From here on the monitor changes no weights, even if this call is interrupted.
    record.ending = true;
    records::save(state_dir, operation, name, &record)?;
    let mut notes = Vec::new();
    let runtime = Runtime(&record.balancer.socket);
    if weights_stay {
        notes.push(Code::ManualCleanup.annotate(format!(
            "the weights of backend {} are left as they are; they exist only in HAProxy's memory, so put them \
             into its configuration",
            record.balancer.backend
        )));
    } else if runtime.is_gone().await {
        notes.push(Code::ManualCleanup.annotate(format!(
            "HAProxy is not running on \"{}\"; when it starts, it uses the weights from its configuration",
            record.balancer.socket
        )));
    } else {
        let mut present = runtime.servers(&record.balancer.backend).await?;
        for server in record.found.keys().filter(|name| present.iter().all(|status| status.name != **name)) {
            notes.push(format!("server {server} was removed from backend {}", record.balancer.backend));
        }
        let found = present
            .iter_mut()
            .filter_map(|status| record.found.get(&status.name).map(|weight| (status, *weight)));
        if !set_weights(&record.balancer, found.collect()).await? {
            notes.push(format!(
                "backend {} accepts only the weights in HAProxy's configuration; reload HAProxy",
                record.balancer.backend
            ));
        }
    }
    records::remove::<KeptBalancer>(state_dir, operation, name)?;
    guards.remove(&(operation.to_owned(), name.to_owned()));
    Ok(notes)
}

/// Records the share and applies it immediately. If HAProxy is unreachable, the share is still recorded, and
/// the monitor applies it as soon as HAProxy responds.
pub async fn route(
    state_dir: &Path,
    operation: &str,
    balancer: &Balancer,
    percent: u32,
    writer: Option<Side>,
) -> Result<RouteReadsReply> {
    if percent > 100 {
        return Err(StepError::unspecified(format!("invalid share of reads: {percent} percent"))
            .with_hint("Use a value from 0 to 100."));
    }
    let mut guards = GUARDS.lock().await;
    let known: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    let Some(mut record) = known.filter(|record| !record.ending) else {
        return Err(StepError::new(
            Code::BalancerRecordMissing,
            format!("balancer {} is not staged for operation {operation} on this host", balancer.name),
        )
        .with_hint("Wait until its step stage_balancer has completed."));
    };
    if record.balancer != *balancer {
        return Err(other_definition(balancer));
    }
    if record.percent != percent || record.writer != writer {
        record.percent = percent;
        record.writer = writer;
        records::save(state_dir, operation, &balancer.name, &record)?;
    }
    let guard = guards.entry((operation.to_owned(), balancer.name.clone())).or_default();
    tick(&record, guard, false).await
}

/// Maintains one balancer until its record is removed or the task is cancelled.
pub fn start(host: &Scope) {
    host.for_each::<KeptBalancer>(|scope| {
        scope.spawn(&table::BALANCER, |scope| Weights { scope, reason: String::new() })
    });
}

struct Weights {
    scope: Scope,
    /// Why reads were not distributed as requested in the last round.
    reason: String,
}

#[async_trait::async_trait]
impl Task for Weights {
    async fn round(&mut self) -> Result<()> {
        let Scope { operation, name, .. } = &self.scope;
        let mut guards = GUARDS.lock().await;
        let Some(record) = self.scope.load::<KeptBalancer>()?.filter(|record| !record.ending) else {
            return Ok(());
        };
        let guard = guards.entry((operation.clone(), name.clone())).or_default();
        // An HAProxy that returns must get its weights at once.
        let reply = tick(&record, guard, true).await.map_err(|error| error.with_code(Code::ServerDown))?;
        let reason = if reply.effective_percent == record.percent { String::new() } else { reply.reason };
        match std::mem::replace(&mut self.reason, reason.clone()) {
            before if before == reason => {}
            _ if reason.is_empty() => tracing::info!(balancer = name, "reads are distributed as requested"),
            _ => tracing::warn!(balancer = name, reason, "reads are not distributed as requested"),
        }
        Ok(())
    }
}

fn other_definition(balancer: &Balancer) -> StepError {
    StepError::new(
        Code::BalancerInUse,
        format!("balancer {} was staged with a different socket, backend or server list", balancer.name),
    )
    .with_hint("Cancel or finish the operation that staged it.")
}

/// Refuses a definition by which no reads could be shared.
fn validate(balancer: &Balancer) -> Result<()> {
    let Balancer { name, socket, old_servers, new_servers, .. } = balancer;
    let problem = if !Path::new(socket).is_absolute() {
        format!("socket \"{socket}\" is not an absolute path")
    } else if old_servers.is_empty() || new_servers.is_empty() {
        "it needs servers for both clusters".to_owned()
    } else if let Some(twice) = old_servers.iter().find(|server| new_servers.contains(server)) {
        format!("server {twice} is listed for both clusters")
    } else {
        return Ok(());
    };
    Err(StepError::new(Code::BalancerUnusable, format!("invalid balancer {name}: {problem}"))
        .with_hint("Cancel the operation, correct the fleet file and apply it, and start again."))
}
