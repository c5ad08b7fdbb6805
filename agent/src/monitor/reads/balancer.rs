//! Keeps the share of reads in HAProxy. It checks HAProxy's servers regularly and corrects their weights, so
//! a reload of HAProxy or a restart of the agent has no lasting effect. It changes only the servers that its
//! record lists.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use pgleap_proto::side::Side;
use pgleap_proto::traffic::{self as wire, Balancer, RouteReadsReply, ServerState};
use tokio::sync::Mutex;

use super::haproxy::{Runtime, ServerStatus};
use super::weights::{Guard, Server, weights, whole};
use crate::error::{Code, Result, StepError};
use crate::state::records::{self, KeptBalancer};

/// Time between two checks of the weights.
pub const TICK: Duration = Duration::from_millis(250);

/// Every task that changes a balancer's record or weights holds this lock: the keeper, the calls and the
/// steps. The map has the guard of each balancer, by operation and name.
static KEPT: LazyLock<Mutex<HashMap<(String, String), Guard>>> = LazyLock::new(Mutex::default);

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
            StepError::new(Code::BalancerUnusable, format!(
                "backend {} of HAProxy on {} has no server {name}, which balancer {} lists among the {} ones; give HAProxy a \
                 server of that name; if the fleet file is wrong, cancel, correct and apply it, start again",
                balancer.backend,
                balancer.socket,
                balancer.name,
                side.name()
            ))
        })?;
        Ok(Listed { side, status })
    });
    let is_listed =
        |name: &String| balancer.old_servers.contains(name) || balancer.new_servers.contains(name);
    let unlisted = found.iter().filter(|status| status.weight > 0 && !is_listed(&status.name));
    Ok((listed.collect::<Result<_>>()?, unlisted.map(|status| status.name.clone()).collect()))
}

/// Corrects the weights that differ. Raises weights before it lowers others: if no server has a weight, even
/// for a moment, HAProxy turns connections away. `false`: HAProxy takes only all of a weight or nothing.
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

/// Checks and corrects the weights once.
async fn tick(kept: &KeptBalancer, guard: &mut Guard, in_turn: bool) -> Result<RouteReadsReply> {
    let balancer = &kept.balancer;
    let (mut listed, unlisted) = servers(balancer).await?;
    let servers: Vec<Server> =
        listed.iter().map(|one| Server { side: one.side, up: one.status.up }).collect();
    let (mut percent, mut reason) = guard.look(&servers, kept.percent, in_turn);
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
        ("sessions that began before stay until their clients end them", staying),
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

/// Checks whether the agent could keep a balancer, and changes nothing. Returns the servers that get reads and are
/// not listed.
///
/// # Errors
/// When HAProxy does not answer, lacks a listed server, or does not let the agent set weights.
pub async fn look(balancer: &Balancer) -> Result<Vec<String>> {
    sensible(balancer)?;
    Runtime(&balancer.socket).require_admin().await?;
    Ok(servers(balancer).await?.1)
}

/// Records the present weights of a balancer's servers, and starts to keep the balancer at 0 percent. If the
/// balancer is kept already, its share stays.
///
/// # Errors
/// When HAProxy does not answer, lacks a listed server, or does not let the agent set weights.
pub async fn stage(state_dir: &Path, operation: &str, balancer: &Balancer) -> Result<()> {
    let mut guards = KEPT.lock().await;
    let known: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    let kept = match known.filter(|kept| !kept.ending) {
        Some(kept) if kept.balancer == *balancer => kept,
        Some(_) => return Err(other_definition(balancer)),
        None => {
            sensible(balancer)?;
            Runtime(&balancer.socket).require_admin().await?;
            let found: BTreeMap<String, u32> =
                listed(balancer).await?.into_iter().map(|one| (one.status.name, one.status.weight)).collect();
            let kept = KeptBalancer { balancer: balancer.clone(), percent: 0, found, ending: false };
            records::save(state_dir, operation, &balancer.name, &kept)?;
            kept
        }
    };
    let guard = guards.entry((operation.to_owned(), balancer.name.clone())).or_default();
    tick(&kept, guard, false).await.map(drop)
}

/// Whether the agent keeps this balancer, and HAProxy answers and has every listed server.
///
/// # Errors
/// When the agent keeps the balancer, but HAProxy does not answer or lacks a server.
pub async fn is_staged(state_dir: &Path, operation: &str, balancer: &Balancer) -> Result<bool> {
    let kept: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    if !kept.is_some_and(|kept| kept.balancer == *balancer && !kept.ending) {
        return Ok(false);
    }
    listed(balancer).await.map(|_| true)
}

/// Restores the recorded weight of every server and stops keeping the balancer. Can be repeated. Returns
/// notes about servers that do not exist any more.
///
/// # Errors
/// When HAProxy runs and refuses.
pub async fn unstage(
    state_dir: &Path,
    operation: &str,
    name: &str,
    weights_stay: bool,
) -> Result<Vec<String>> {
    let mut guards = KEPT.lock().await;
    let Some(mut kept): Option<KeptBalancer> = records::load(state_dir, operation, name)? else {
        return Ok(Vec::new());
    };
    // From here on the keeper changes no weights, even if this call is cut off halfway.
    kept.ending = true;
    records::save(state_dir, operation, name, &kept)?;
    let mut notes = Vec::new();
    let runtime = Runtime(&kept.balancer.socket);
    if weights_stay {
        notes.push(format!(
            "the weights of backend {} stay as they are; they are in HAProxy's memory only: put them into its configuration",
            kept.balancer.backend
        ));
    } else if runtime.is_gone().await {
        notes.push(format!(
            "HAProxy does not run on {}: its next start takes the weights from its configuration",
            kept.balancer.socket
        ));
    } else {
        let mut present = runtime.servers(&kept.balancer.backend).await?;
        for server in kept.found.keys().filter(|name| present.iter().all(|status| status.name != **name)) {
            notes.push(format!("backend {} has no server {server} any more", kept.balancer.backend));
        }
        let found = present
            .iter_mut()
            .filter_map(|status| kept.found.get(&status.name).map(|weight| (status, *weight)));
        if !set_weights(&kept.balancer, found.collect()).await? {
            notes.push(format!(
                "backend {} takes no other weights than those of HAProxy's configuration: reload HAProxy",
                kept.balancer.backend
            ));
        }
    }
    records::remove::<KeptBalancer>(state_dir, operation, name)?;
    guards.remove(&(operation.to_owned(), name.to_owned()));
    Ok(notes)
}

/// Records the share and sets it at once.
///
/// # Errors
/// When the balancer is not staged, or HAProxy does not answer. In the latter case the share is recorded, and
/// the keeper sets it as soon as HAProxy answers.
pub async fn route(
    state_dir: &Path,
    operation: &str,
    balancer: &Balancer,
    percent: u32,
) -> Result<RouteReadsReply> {
    if percent > 100 {
        return Err(StepError::unspecified(format!("{percent} percent of reads: ask for 0 to 100")));
    }
    let mut guards = KEPT.lock().await;
    let known: Option<KeptBalancer> = records::load(state_dir, operation, &balancer.name)?;
    let Some(mut kept) = known.filter(|kept| !kept.ending) else {
        return Err(StepError::unspecified(format!(
            "balancer {} is not staged for operation {operation} on this host: its step stage_balancer has to be done first",
            balancer.name
        )));
    };
    if kept.balancer != *balancer {
        return Err(other_definition(balancer));
    }
    if kept.percent != percent {
        kept.percent = percent;
        records::save(state_dir, operation, &balancer.name, &kept)?;
    }
    let guard = guards.entry((operation.to_owned(), balancer.name.clone())).or_default();
    tick(&kept, guard, false).await
}

/// Keeps one balancer until its record is removed. The keeper may end the task earlier.
pub(in crate::monitor) async fn keep(state_dir: &Path, operation: &str, name: &str) {
    let mut told = String::new();
    loop {
        {
            let mut guards = KEPT.lock().await;
            let now = match records::load::<KeptBalancer>(state_dir, operation, name) {
                Ok(None) => return,
                Ok(Some(kept)) if kept.ending => Ok(String::new()),
                Ok(Some(kept)) => {
                    let guard = guards.entry((operation.to_owned(), name.to_owned())).or_default();
                    tick(&kept, guard, true).await.map(|reply| {
                        if reply.effective_percent == kept.percent { String::new() } else { reply.reason }
                    })
                }
                Err(error) => Err(error),
            };
            // Logs a change only once, and not four times a second.
            let now = now.unwrap_or_else(|error| error.message);
            if now != told {
                if now.is_empty() {
                    tracing::info!(balancer = name, "reads are shared as asked");
                } else {
                    tracing::warn!(balancer = name, reason = now, "reads are not shared as asked");
                }
                told = now;
            }
        }
        tokio::time::sleep(TICK).await;
    }
}

fn other_definition(balancer: &Balancer) -> StepError {
    StepError::new(
        Code::BalancerInUse,
        format!(
            "balancer {} was staged with another socket, backend or list of servers than it is asked for now; cancel or finish the \
         operation that staged it",
            balancer.name
        ),
    )
}

/// Refuses a definition by which no reads could be shared.
fn sensible(balancer: &Balancer) -> Result<()> {
    let Balancer { name, socket, old_servers, new_servers, .. } = balancer;
    let problem = if !Path::new(socket).is_absolute() {
        format!("its socket \"{socket}\" is no absolute path")
    } else if old_servers.is_empty() || new_servers.is_empty() {
        "it needs servers on both sides".to_owned()
    } else if let Some(twice) = old_servers.iter().find(|server| new_servers.contains(server)) {
        format!("server {twice} is listed on both sides")
    } else {
        return Ok(());
    };
    Err(StepError::unspecified(format!(
        "balancer {name}: {problem}; cancel, correct the fleet file and apply it, start again"
    )))
}
