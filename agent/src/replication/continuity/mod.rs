//! Makes sure that a subscription receives every transaction, or that the gap is recorded.
//!
//! PostgreSQL silently skips whatever a slot has confirmed, no matter to whom. So a subscription can log in only
//! with a [permit](permit), which no restarted, promoted or restored server has until its agent has compared the
//! positions. `docs/design/failover.md` explains the design.
//!
//! | file | job |
//! | --- | --- |
//! | `decide.rs` | where a subscription continues, and whether that leaves a gap; no I/O |
//! | `attach.rs` | applies that decision after a restart or a failover |
//! | `permit.rs` | the file without which a subscription cannot log in |
//! | `publisher.rs` | the subscriber's statements on the publisher's slots |
//! | `trail.rs` | advances the trailing slots to what the subscriber's standbys have |
//! | `successor.rs` | replaces a trailing slot with a newer copy, which reads no WAL |
//! | `own_slots.rs` | creates the missing slots of a primary on this host |
//! | `skips.rs` | finds the intervals in which a slot or an origin may have been moved |
//! | `commits.rs` | checks that every transaction of such an interval was applied |
//! | `lost_rows.rs` | saves the rows of the transactions that the publisher has lost |
//! | `span.rs` | finds the tables that the transactions of a gap have written |
//! | `remote.rs` | what replaces permits and `pg_waldump` on a remote subscriber |
//! | `waldump.rs` | reads a primary's WAL |

mod attach;
mod commits;
mod decide;
mod lost_rows;
pub mod own_slots;
pub(crate) mod permit;
mod publisher;
mod remote;
pub mod skips;
pub(crate) mod span;
mod successor;
mod trail;
mod waldump;

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::tls::TlsIdentity;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Subscribe, Validate};
use serde::{Deserialize, Serialize};

pub use attach::{after_failover, begin, begin_one, is_attached, set_attached};

pub use publisher::Publisher;
pub use successor::Successor;

use pgleap_host::state::records::{self, Record};
use pgleap_host::task::{Scope, Task, table};
use pgleap_system::error::{Result, required};

/// The subscriptions of a node that the plan names as primary.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Attachment {
    request: Subscribe,
    /// The node's timeline when it last got its permits.
    timeline: u32,
}

impl Record for Attachment {
    const DIRECTORY: &'static str = "subscriptions";
}

/// The subscriptions of a primary, with their login.
pub fn request(state_dir: &Path, operation: &str, node: &Node) -> Result<Option<Subscribe>> {
    Ok(records::load::<Attachment>(state_dir, operation, &node.name)?.map(|record| record.request))
}

/// Withdraws the permits of a node that is no longer its cluster's primary, or leaves the operation.
pub fn detach(state_dir: &Path, operation: &str, node: &Node) -> Result<()> {
    if let Some(Attachment { request, .. }) = records::load(state_dir, operation, &node.name)? {
        request.slots.iter().try_for_each(|slot| permit::withdraw(node, &slot.slot))?;
    }
    records::remove::<Attachment>(state_dir, operation, &node.name)?;
    records::remove::<records::CatchingUp>(state_dir, operation, &node.name)?;
    skips::forget(state_dir, operation, node)
}

/// Whether the subscriptions connect to this request's publisher. After a failover they are redirected before the
/// monitor is, which must not compare with the former publisher meanwhile.
pub fn is_publisher(state_dir: &Path, operation: &str, params: &Validate) -> bool {
    let (Some(node), Some(publisher)) = (&params.node, &params.publisher_node) else { return false };
    records::load::<Attachment>(state_dir, operation, &node.name).is_ok_and(|record| {
        let redirected = record.and_then(|record| record.request.failover.and(record.request.publisher));
        redirected.is_none_or(|to| to.host == publisher.address && to.port == publisher.port)
    })
}

/// Looks after the subscriptions of all operations on this host.
pub fn start(host: &Scope, tls: TlsIdentity) {
    host.for_each::<Attachment>(move |scope| {
        let tls = tls.clone();
        scope.repeat(&table::CERTIFICATE, move |scope| follow_renewal(scope, tls.clone()));
        scope.spawn(&table::CONTINUITY, |scope| Continuity(scope, trail::Trail::default()))
    });
}

async fn follow_renewal(scope: Scope, tls: TlsIdentity) -> Result<()> {
    match scope.load::<Attachment>()?.and_then(|record| record.request.publisher) {
        Some(publisher) => crate::certificates::fetch(&tls, &publisher).await,
        None => Ok(()),
    }
}

/// How soon a round that reads WAL gives way to a restart or a failover.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

struct Continuity(Scope, trail::Trail);

#[async_trait]
impl Task for Continuity {
    async fn round(&mut self) -> Result<()> {
        let Continuity(scope, trail) = self;
        let Some(record) = scope.load::<Attachment>()? else { return Ok(()) };
        let node = required(&record.request.node, "node")?;
        let has_permits =
            || node.is_remote() || record.request.slots.iter().all(|slot| permit::exists(node, &slot.slot));
        if !has_permits() || remote::has_failed_over(&record).await? {
            trail.drop_successors();
            return attach::after_restart(&scope.config.state_dir, &scope.operation, &record).await;
        }
        let outdated = async {
            loop {
                tokio::time::sleep(WATCH_INTERVAL).await;
                if !has_permits() || scope.load::<Attachment>()?.as_ref() != Some(&record) {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            result = trail.advance(&scope.config.state_dir, &scope.operation, &record) => result,
            result = outdated => result,
        }
    }
}
