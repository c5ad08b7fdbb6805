//! Configures how a new node protects its data: [`write()`] before the server starts, [`apply`] once it runs.

use std::path::Path;
use std::time::Duration;

use pgleap_common::patroni::PATCH;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::synchronous;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::Durability;
use pgleap_system::context::Context;
use pgleap_system::error::{Result, StepError, WithContext};
use serde_json::{Value, json};

use super::altered_settings::reload;
use super::{node_settings, slot_sync};
use crate::patroni::{cycles, rest};
use crate::pg::auto_conf;
use crate::pg::settings::is_on;

/// How long Patroni may take to apply a change of its dynamic configuration.
const PATRONI_TIMEOUT: Duration = Duration::from_secs(180);

/// A move empties the setting in `postgresql.auto.conf`, where it would override Patroni's value.
const HAS_EMPTY_OVERRIDE: &str = "SELECT EXISTS (SELECT FROM pg_file_settings \
    WHERE name = 'synchronous_standby_names' AND setting = '' AND sourcefile LIKE '%/postgresql.auto.conf')";

/// Writes the synchronous standbys and the WAL archive into the data directory of a stopped node.
pub fn write(cx: &Context, node: &Node, wanted: Option<&Durability>) -> Result<()> {
    let Some(wanted) = wanted else { return Ok(()) };
    let names = synchronous::any_of(wanted.synchronous_standbys, &wanted.nodes);
    let mut changes = Vec::new();
    if wanted.synchronous_standbys > 0 {
        changes.push(("synchronous_standby_names", Some(names.as_str())));
    }
    if !wanted.archive.is_empty() {
        let archive = cx.config.archive.iter().find(|one| one.name == wanted.archive).ok_or_else(|| {
            let message = format!("archive \"{}\" is not defined on host {}", wanted.archive, node.host);
            StepError::unspecified(message)
                .with_hint("Add an [[archive]] with this name to agent.toml, restart the agent, then retry.")
        })?;
        changes.extend([("archive_mode", Some("on")), ("archive_command", Some(archive.command.as_str()))]);
        // An inherited library would write to the old cluster's archive.
        if PgVersion(node.major).has(Feature::ArchiveLibrary) {
            changes.push(("archive_library", Some("")));
        }
    }
    auto_conf::edit(Path::new(&node.data_dir), &changes)
}

/// What a running node still needs.
#[derive(Default)]
struct Changes {
    /// For Patroni's dynamic configuration. Null: nothing.
    patch: Value,
    statements: Vec<String>,
}

/// Whether [`apply`] has nothing to do.
pub async fn is_applied(cx: &Context, node: &Node, wanted: Option<&Durability>) -> Result<bool> {
    let changes = changes(cx, node, wanted).await?;
    Ok(changes.patch.is_null() && changes.statements.is_empty())
}

/// Configures a running node, through its Patroni if it has one.
pub async fn apply(cx: &Context, node: &Node, wanted: Option<&Durability>) -> Result<()> {
    let Changes { patch, statements } = changes(cx, node, wanted).await?;
    if let Some(patroni) = &node.patroni
        && !patch.is_null()
    {
        let rest = rest(&cx.config, patroni)?;
        let sent = rest.change(PATCH, "/config", &patch).await;
        sent.map(drop).with_context(|| "could not change Patroni's dynamic configuration")?;
        cx.report.log("pgleap", format!("set in Patroni's dynamic configuration: {patch}"));
        cycles(&cx.config, &patroni.scope, &rest, PATRONI_TIMEOUT).await?;
    }
    if statements.is_empty() {
        return Ok(());
    }
    let session = sql::connect_any(node).await?;
    for statement in statements {
        session.batch_execute(&statement).await.with_context(|| format!("could not run {statement}"))?;
        cx.report.log("pgleap", statement);
    }
    reload(&session).await
}

async fn changes(cx: &Context, node: &Node, wanted: Option<&Durability>) -> Result<Changes> {
    let mut changes = Changes::default();
    let session = sql::connect_any(node).await?;
    let missing =
        if slot_sync::database(wanted).is_some() { slot_sync::missing(&session).await? } else { Vec::new() };
    let Some(patroni) = &node.patroni else {
        changes.statements.extend(missing.iter().map(|name| format!("ALTER SYSTEM SET {name} = on")));
        return Ok(changes);
    };
    changes.statements = node_settings::resets(&session, node).await?;
    let rest = rest(&cx.config, patroni)?;
    let dynamic: Value =
        rest.get("/config").await.with_context(|| "could not read Patroni's dynamic configuration")?;
    let standbys = wanted.map_or(0, |wanted| wanted.synchronous_standbys);
    changes.patch = synchronous_patch(&dynamic, standbys);
    for name in missing {
        if dynamic["postgresql"]["parameters"][name].is_null() {
            changes.patch["postgresql"]["parameters"][name] = json!("on");
        }
    }
    if standbys > 0 || is_synchronous(&dynamic) {
        let row = session.query_one(HAS_EMPTY_OVERRIDE, &[]).await;
        if row.with_context(|| "could not read pg_file_settings")?.get::<_, bool>(0) {
            changes.statements.push("ALTER SYSTEM RESET synchronous_standby_names".to_owned());
        }
    }
    Ok(changes)
}

fn is_synchronous(dynamic: &Value) -> bool {
    let mode = dynamic["synchronous_mode"].to_string().replace('"', "");
    mode.eq_ignore_ascii_case("quorum") || is_on(&mode)
}

/// Keeps quorum mode and strict mode as the operator has set them.
fn synchronous_patch(dynamic: &Value, standbys: u32) -> Value {
    let mut patch = Value::Null;
    if standbys > 0 && !is_synchronous(dynamic) {
        patch["synchronous_mode"] = json!(true);
    }
    if standbys > 0 && dynamic["synchronous_node_count"] != standbys {
        patch["synchronous_node_count"] = json!(standbys);
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patroni_gets_only_what_it_lacks() {
        let all = json!({"synchronous_mode": true, "synchronous_node_count": 2});
        assert_eq!(synchronous_patch(&json!({}), 2), all);
        assert!(synchronous_patch(&all, 2).is_null() && synchronous_patch(&all, 0).is_null());
        let quorum = json!({"synchronous_mode": "quorum"});
        assert_eq!(synchronous_patch(&quorum, 1), json!({"synchronous_node_count": 1}));
    }
}
