//! The settings with which the new primary starts: the target, and protection against everything that must
//! not happen between its promotion and its upgrade.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_host::fence::memberships;
use pgleap_host::fence::schedulers::stem;
use pgleap_host::pg::settings::configured;
use pgleap_host::pg::{hba, standby};
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, WithContext};

use super::fence_path;
use crate::step::convert::create_slots::restore_point;

/// Libraries that start jobs as soon as a server is promoted. The old primary would not have what these jobs
/// write here.
const SCHEDULERS: [&str; 2] = ["pg_cron", "pg_partman_bgw"];

/// Writes the client authentication file that fences the node. Returns `None` and logs the reason if the
/// node's own file cannot be narrowed.
pub(super) async fn write_fence(cx: &Context, node: &Node) -> Result<Option<String>> {
    let original = configured(node, "hba_file").await?;
    let text = tokio::fs::read_to_string(&original)
        .await
        .with_context(|| format!("could not read file \"{original}\""))?;
    let kept = hba::AllowedClients {
        superuser: node.superuser.clone(),
        major: node.major,
        ..hba::AllowedClients::default()
    };
    let text = hba::expanded(&text, hba::beside(original.as_ref()), node.major)?.text;
    let answers = memberships::of_stopped(&cx.config.state_dir, &cx.operation, node, &text)?;
    let fenced = match hba::narrowed(&text, &kept, &answers) {
        Ok(lines) => {
            format!("# Written by pgleap to reject clients during the conversion.\n{lines}")
        }
        Err(refused) => {
            cx.report.log(
                "pgleap",
                Code::SeedNotFenced.annotate(format!(
                    "cannot fence node {} with \"{original}\": {refused}. Make sure that no client \
                     connects to the node during the conversion",
                    node.name
                )),
            );
            return Ok(None);
        }
    };
    let path = fence_path(cx, node);
    if let Some(parent) = path.parent() {
        pgleap_system::durable::private_directory(parent)
            .with_context(|| format!("could not access \"{}\"", parent.display()))?;
    }
    pgleap_system::durable::write(&path, fenced.as_bytes())
        .with_context(|| format!("could not write \"{}\"", path.display()))?;
    Ok(Some(path.to_string_lossy().into_owned()))
}

/// Removes this file.
pub(super) fn remove_fence(cx: &Context, node: &Node) -> Result<()> {
    let path = fence_path(cx, node);
    if !path.exists() {
        return Ok(());
    }
    pgleap_system::durable::remove(&path).with_context(|| format!("could not remove \"{}\"", path.display()))
}

/// The settings, in the order in which the server needs them.
pub(super) async fn of(
    node: &Node,
    upstream: &Conninfo,
    slot: &str,
    target: Lsn,
    hba: Option<&str>,
) -> Result<Vec<(&'static str, String)>> {
    let libraries = configured(node, "shared_preload_libraries").await?;
    let mut settings: Vec<(&'static str, String)> =
        standby::start_settings().into_iter().map(|(k, v)| (k, v.to_owned())).collect();
    settings.extend(fixed(node.major, target).into_iter().map(|(k, v)| (k, v.to_owned())));
    settings.push(target_setting(node, target));
    settings.push(("primary_conninfo", standby::primary_conninfo(node, upstream)));
    settings.push(("primary_slot_name", slot.to_owned()));
    if let Some(without) = without_schedulers(&libraries) {
        settings.push(("shared_preload_libraries", without));
    }
    if let Some(hba) = hba {
        settings.push(("hba_file", hba.to_owned()));
    }
    Ok(settings)
}

/// The setting that names where recovery stops.
pub(super) fn target_setting(node: &Node, target: Lsn) -> (&'static str, String) {
    match restore_point(node, target) {
        Some(name) => ("recovery_target_name", name),
        None => ("recovery_target_lsn", target.to_string()),
    }
}

fn fixed(major: u32, target: Lsn) -> Vec<(&'static str, &'static str)> {
    debug_assert!(target.is_valid());
    let mut settings = vec![
        // Empties the other targets before it sets the LSN. An empty target in a file would otherwise count
        // as one of "multiple recovery targets" (xlogrecovery.c, assign hooks). After the LSN is set, the
        // server refuses even an empty value.
        ("recovery_target", ""),
        ("recovery_target_name", ""),
        ("recovery_target_time", ""),
        ("recovery_target_xid", ""),
        ("recovery_target_inclusive", "off"),
        ("recovery_target_action", "promote"),
        ("recovery_end_command", ""),
        // Inherited subscriptions would start to apply changes at the promotion.
        ("max_logical_replication_workers", "0"),
        // These names belong to the old primary's standbys, so no standby would ever confirm a commit here.
        ("synchronous_standby_names", ""),
    ];
    if !PgVersion(major).has(Feature::NoTriggerFile) {
        settings.push(("promote_trigger_file", ""));
    }
    if PgVersion(major).has(Feature::FailoverSlots) {
        settings.push(("sync_replication_slots", "off"));
        settings.push(("synchronized_standby_slots", ""));
    }
    if PgVersion(major).has(Feature::IdleSlotTimeout) {
        settings.push(("idle_replication_slot_timeout", "0"));
    }
    if PgVersion(major).has(Feature::SenderShutdownTimeout) {
        // The standbys have to receive the shutdown checkpoint, however long that takes.
        settings.push(("wal_sender_shutdown_timeout", "-1"));
    }
    settings
}

/// The list without schedulers; `None` if it has none.
fn without_schedulers(libraries: &str) -> Option<String> {
    let all: Vec<&str> = libraries.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    let is_scheduler = |name: &str| SCHEDULERS.contains(&stem(name.trim_matches('"')));
    let kept: Vec<&str> = all.iter().copied().filter(|name| !is_scheduler(name)).collect();
    (kept.len() < all.len()).then(|| kept.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedulers_do_not_start_and_other_libraries_do() {
        assert_eq!(without_schedulers(""), None);
        assert_eq!(without_schedulers("pg_stat_statements"), None);
        assert_eq!(
            without_schedulers("pg_stat_statements, $libdir/pg_cron,\"auto_explain\""),
            Some("pg_stat_statements, \"auto_explain\"".to_owned())
        );
        assert_eq!(without_schedulers("pg_cron"), Some(String::new()));
    }

    #[test]
    fn settings_exist_in_the_major_they_are_given_to() {
        let names = |major| fixed(major, Lsn(1)).into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        assert!(names(15).contains(&"promote_trigger_file"));
        assert!(!names(16).contains(&"promote_trigger_file"));
        assert!(!names(16).contains(&"sync_replication_slots"));
        assert!(names(18).contains(&"idle_replication_slot_timeout"));
        assert_eq!(
            [18, 19].map(|major| names(major).contains(&"wal_sender_shutdown_timeout")),
            [false, true]
        );
    }
}
