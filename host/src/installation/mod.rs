//! Keeps what surrounds a Patroni member at the cluster that accepts writes, from the first switchover until the new
//! cluster has the old one's ports. It needs no coordinator.
//!
//! | file | what |
//! | --- | --- |
//! | `members.rs` | finds out where the members of both clusters listen, and which of them lead |
//! | `services.rs`, `haproxy.rs` | decide and make the changes of HAProxy's servers |
//! | `relay.rs` | passes only these changes to HAProxy's socket, which belongs to root |
//! | `stand_in.rs` | changes HAProxy's servers while the agent is down |
//! | `exporters.rs` | restarts the exporters with another port |
//! | `leftovers.rs` | finds what still leads to the old cluster |

pub mod exporters;
pub mod haproxy;
pub mod leftovers;
mod members;
pub mod relay;
mod services;
pub mod stand_in;

use std::sync::{Arc, Mutex};

use pgleap_proto::side::Side;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};

pub(crate) use self::members::has_old_leader;
use self::members::{Members, Seen};
use crate::state::records::{self, Record};
use crate::task::{Scope, lock, table};

/// The operation and the name of the one record.
const RECORD: &str = "host";

/// The cluster that last accepted writes. The fences show that only while the operation is ready.
#[derive(Serialize, Deserialize)]
struct Writer {
    /// The new cluster's, which is another one in each attempt.
    scope: String,
    side: Side,
}

impl Record for Writer {
    const DIRECTORY: &'static str = "writer";
}

fn scope_of(config: &AgentConfig) -> Option<&str> {
    config.installation.members.first().map(|member| member.new.patroni.scope.as_str())
}

fn writer(config: &AgentConfig) -> Result<Side> {
    let found = records::load::<Writer>(&config.state_dir, RECORD, RECORD)?;
    Ok(found.filter(|found| Some(found.scope.as_str()) == scope_of(config)).map_or(Side::Old, |it| it.side))
}

/// Records the cluster that accepts writes.
pub fn follow(config: &AgentConfig, side: Side) -> Result<()> {
    match scope_of(config) {
        Some(scope) if writer(config)? != side => {
            records::save(&config.state_dir, RECORD, RECORD, &Writer { scope: scope.to_owned(), side })
        }
        _ => Ok(()),
    }
}

/// Starts the tasks. `observed` returns the cluster whose primary is not fenced, if that is known.
pub fn start(host: &Scope, observed: impl Fn() -> Option<Side> + Clone + Send + Sync + 'static) {
    let installation = &host.config.installation;
    if installation.preview.is_some() || installation.members.is_empty() {
        return;
    }
    let presence = Arc::new(stand_in::announce(&host.config));
    host.repeat(&table::FOLLOW_WRITER, move |scope| {
        let _held = &presence;
        std::future::ready(observed().map_or(Ok(()), |side| follow(&scope.config, side)))
    });
    let latest = follow_members(host);
    let seen = latest.clone();
    host.repeat(&table::FOLLOW_RESTARTS, move |scope| {
        members::wake_leader_during_restarts(scope.config, seen())
    });
    if let Some(own) = installation.exporters.clone() {
        host.spawn(&table::FOLLOW_EXPORTERS, move |scope| {
            exporters::Follower::new(scope.config, own.clone(), latest.clone())
        });
    }
}

/// Observes the members, and has HAProxy follow them.
fn follow_members(host: &Scope) -> Latest {
    let seen = Arc::new(Mutex::new(None::<Seen>));
    let shared = seen.clone();
    host.spawn(&table::FOLLOW_MEMBERS, move |scope| Members::new(scope.config, shared.clone()));
    let latest: Latest = Arc::new(move || lock(&seen).clone());
    if let Some(haproxy) = host.config.installation.haproxy.clone() {
        let latest = latest.clone();
        host.spawn(&table::FOLLOW_HAPROXY, move |scope| {
            haproxy::Follower::new(scope.config, haproxy.clone(), latest.clone())
        });
    }
    latest
}

/// Returns the latest observation. `None`: there is none yet.
type Latest = Arc<dyn Fn() -> Option<Seen> + Send + Sync>;
