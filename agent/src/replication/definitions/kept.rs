//! Stores schema snapshots as files in the agent's state directory: `definitions/OPERATION/STATE.json`. They
//! distinguish a change from a definition that another major only prints differently, and the changes of one
//! cluster from those of the other. An operation continues without them.

use std::collections::BTreeMap;
use std::path::Path;

use pgleap_host::state::records::{self, Record};
use pgleap_postgres::sql;
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::node::Node;
use pgleap_system::blocking::off_runtime;
use pgleap_system::context::Context;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use super::{Definitions, Object, Part};

/// One schema snapshot.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SchemaSnapshot(Vec<(Object, Vec<Part>)>);

impl Record for SchemaSnapshot {
    const DIRECTORY: &'static str = "definitions";
}

/// Two switchover attempts may save the same record at the same time.
pub(super) static SAVING: Mutex<()> = Mutex::const_new(());

/// The name of a record. Both primaries may be on one host, and each takes over at its own time.
pub(super) fn name(state: State, node: &Node) -> String {
    match state {
        State::OldAtConversion => "old-at-conversion".to_owned(),
        State::NewAtConversion => "new-at-conversion".to_owned(),
        State::AtTakeover | State::Now => format!("takeover-{}", node.name),
    }
}

/// Saves a schema snapshot for a step, and replaces the earlier one for this state. The step continues if
/// that fails: `pgleap diff` then cannot show in which cluster a change was made.
pub async fn keep(cx: &Context, node: &Node, state: State) {
    if let Err(error) = save_snapshot(&cx.config.state_dir, &cx.operation, node, state).await {
        let message = format!(
            "could not save a schema snapshot, so \"pgleap diff\" cannot show in which cluster a change was \
             made: {error}"
        );
        cx.report.log("pgleap", message);
    }
}

/// Saves a schema snapshot of a node that is about to accept writes. Later changes are the application's.
/// Returns immediately. The switchover continues whether the task succeeds or not.
pub fn keep_takeover(state_dir: &Path, operation: &str, node: &Node) -> JoinHandle<()> {
    let (state_dir, operation, node) = (state_dir.to_owned(), operation.to_owned(), node.clone());
    tokio::spawn(async move {
        if let Err(error) = save_snapshot(&state_dir, &operation, &node, State::AtTakeover).await {
            tracing::warn!(operation, node = node.name, %error, "could not save a schema snapshot before the switchover");
        }
    })
}

async fn save_snapshot(state_dir: &Path, operation: &str, node: &Node, state: State) -> Result<()> {
    let _saving = SAVING.lock().await;
    // An older record would be wrong from now on.
    remove(state_dir, operation, state, node)?;
    let sql = concat!(
        "SELECT datname::text FROM pg_database \
         WHERE datallowconn AND datconnlimit <> -2 AND NOT ",
        pgleap_postgres::is_providers_database!()
    );
    let rows = sql::connect_any(node)
        .await?
        .query(sql, &[])
        .await
        .with_context(|| "could not list the databases")?;
    let databases: Vec<String> = rows.iter().map(|row| row.get(0)).collect();
    let found = super::read(node, &databases, "").await?;
    let (state_dir, operation, name) = (state_dir.to_owned(), operation.to_owned(), name(state, node));
    off_runtime(move || {
        records::save_compact(&state_dir, &operation, &name, &SchemaSnapshot(found.into_iter().collect()))
    })
    .await
}

/// Whether a snapshot exists for this state.
pub(crate) fn is_kept(state_dir: &Path, operation: &str, state: State, node: &Node) -> bool {
    records::path::<SchemaSnapshot>(state_dir, operation, &name(state, node)).is_ok_and(|path| path.exists())
}

/// The snapshot of this state; `None` if the agent saved none.
pub(super) async fn load(
    state_dir: &Path,
    operation: &str,
    state: State,
    node: &Node,
) -> Result<Option<Definitions>> {
    let (state_dir, operation, name) = (state_dir.to_owned(), operation.to_owned(), name(state, node));
    let kept: Option<SchemaSnapshot> =
        off_runtime(move || records::load(&state_dir, &operation, &name)).await?;
    Ok(kept.map(|SchemaSnapshot(all)| BTreeMap::from_iter(all)))
}

/// Removes the snapshot of one state.
pub fn remove(state_dir: &Path, operation: &str, state: State, node: &Node) -> Result<()> {
    records::remove::<SchemaSnapshot>(state_dir, operation, &name(state, node))
}

/// Removes all snapshots of an operation that has ended.
pub fn forget(state_dir: &Path, operation: &str) -> Result<()> {
    records::forget::<SchemaSnapshot>(state_dir, operation)
}

/// Saves both snapshots of a logical copy. They excuse only differences in how objects are printed, so `pgleap diff`
/// reports whatever the copy lacks.
pub(crate) async fn keep_copied(
    cx: &Context,
    node: &Node,
    databases: &[String],
    mut old: Definitions,
) -> Result<()> {
    let mut new = super::read(node, databases, "").await?;
    old.retain(|object, parts| {
        let Some(copy) = new.get_mut(object) else { return false };
        // Every major prints owners and privileges alike.
        let is_excused = |part: &Part, others: &[Part]| {
            !["owner", super::queries::GRANTS].contains(&part.aspect.as_str())
                || others.iter().any(|other| other.subject == part.subject && other.normal() == part.normal())
        };
        copy.retain(|part| is_excused(part, parts));
        parts.retain(|part| is_excused(part, copy));
        parts.retain(|part| copy.iter().any(|other| other.subject == part.subject));
        true
    });
    for (state, all) in [(State::OldAtConversion, old), (State::NewAtConversion, new)] {
        records::save_compact(
            &cx.config.state_dir,
            &cx.operation,
            &name(state, node),
            &SchemaSnapshot(all.into_iter().collect()),
        )?;
    }
    Ok(())
}
