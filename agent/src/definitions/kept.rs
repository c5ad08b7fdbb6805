//! Keeps the definitions of an earlier time, as files in the agent's state directory:
//! `definitions/OPERATION/STATE.json`. They tell a change from a definition that another major only prints
//! differently, and the changes of one side from those of the other. An operation goes on without them.

use std::collections::BTreeMap;
use std::path::Path;

use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::node::Node;
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use super::{Definitions, Object, Part};
use crate::context::Context;
use crate::error::{Result, StepError, WithContext};
use crate::pg::sql;
use crate::state::records::{self, Record};

/// The definitions of one time.
#[derive(Debug, Serialize, Deserialize)]
struct Kept(Vec<(Object, Vec<Part>)>);

impl Record for Kept {
    const DIRECTORY: &'static str = "definitions";
}

/// Two tries of a switchover may keep the same record at the same time.
static KEEPING: Mutex<()> = Mutex::const_new(());

/// The name of a record. Both leaders may be on one host, and each takes over at its own time.
fn name(state: State, node: &Node) -> String {
    match state {
        State::OldAtConversion => "old-at-conversion".to_owned(),
        State::NewAtConversion => "new-at-conversion".to_owned(),
        State::AtTakeover | State::Now => format!("takeover-{}", node.name),
    }
}

/// Keeps the present definitions for a step, and replaces what was kept for this state. The step goes on if
/// that fails: `pgleap diff` then cannot say which side changed what.
pub async fn keep(cx: &Context, node: &Node, state: State) {
    if let Err(error) = keep_now(&cx.config.state_dir, &cx.operation, node, state).await {
        let told =
            format!("definitions are not kept, so `pgleap diff` will not know who changed what: {error}");
        cx.report.log("pgleap", told);
    }
}

/// Keeps the definitions of a node that is about to take the writes. Later changes are the application's.
/// Returns at once. The task ends when they are kept, or cannot be; the switchover goes on in both cases.
pub fn keep_takeover(state_dir: &Path, operation: &str, node: &Node) -> JoinHandle<()> {
    let (state_dir, operation, node) = (state_dir.to_owned(), operation.to_owned(), node.clone());
    tokio::spawn(async move {
        if let Err(error) = keep_now(&state_dir, &operation, &node, State::AtTakeover).await {
            tracing::warn!(operation, node = node.name, %error, "definitions before a switchover are not kept");
        }
    })
}

async fn keep_now(state_dir: &Path, operation: &str, node: &Node, state: State) -> Result<()> {
    let _keeping = KEEPING.lock().await;
    // An older record would be wrong from now on.
    remove(state_dir, operation, state, node)?;
    let sql = "SELECT datname::text FROM pg_database WHERE datallowconn AND NOT datistemplate AND datconnlimit <> -2";
    let rows = sql::connect_any(node).await?.query(sql, &[]).await.with_context(|| "listing databases")?;
    let databases: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    let found = super::read(node, &databases, "").await?;
    let (state_dir, operation, name) = (state_dir.to_owned(), operation.to_owned(), name(state, node));
    off_runtime(move || {
        records::save_compact(&state_dir, &operation, &name, &Kept(found.into_iter().collect()))
    })
    .await
}

/// Files of large databases have tens of megabytes, so they are written and read beside the runtime's threads.
async fn off_runtime<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| StepError::unspecified(format!("the agent shuts down: {error}")))?
}

/// Whether definitions are kept for this state.
pub(crate) fn is_kept(state_dir: &Path, operation: &str, state: State, node: &Node) -> bool {
    records::path::<Kept>(state_dir, operation, &name(state, node)).is_ok_and(|path| path.exists())
}

/// The definitions of this state; `None` if the agent kept none.
pub(super) async fn load(
    state_dir: &Path,
    operation: &str,
    state: State,
    node: &Node,
) -> Result<Option<Definitions>> {
    let (state_dir, operation, name) = (state_dir.to_owned(), operation.to_owned(), name(state, node));
    let kept: Option<Kept> = off_runtime(move || records::load(&state_dir, &operation, &name)).await?;
    Ok(kept.map(|Kept(all)| BTreeMap::from_iter(all)))
}

/// Removes what was kept for one state.
///
/// # Errors
/// When the record cannot be removed.
pub fn remove(state_dir: &Path, operation: &str, state: State, node: &Node) -> Result<()> {
    records::remove::<Kept>(state_dir, operation, &name(state, node))
}

/// Removes everything that was kept for an operation that is over.
///
/// # Errors
/// When a record cannot be removed.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::forget::<Kept>(state_dir, operation)
}
