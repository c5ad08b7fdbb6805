//! Keeps replication synchronous during a takeover, by pinning `synchronous_standby_names` on the leader.
//!
//! Patroni stops waiting for members that have left its scope. In strict mode it then waits for any WAL receiver, which
//! may be Barman's. The pin is in `postgresql.auto.conf`, which overrides Patroni's file.

use std::path::Path;
use std::time::Duration;

use pgleap_common::patroni::Cluster;
use pgleap_common::synchronous;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use serde_json::{Value, json};

use super::membership::required_standbys;
use crate::pg::auto_conf;

/// In the dynamic configuration. `candidates` has the members that Patroni may choose and promote. The leader's agent
/// adds `protected`: whether each commit has reached one of them.
pub(super) const KEY: &str = "pgleap_synchronous";
const NAMES: &str = "synchronous_standby_names";
/// Distinguishes the pin from a setting of the operator, also in a copy of the data directory.
const MARKER: &str = "pgleap.pinned_standbys";
/// After a restart, commits wait up to 15 s for a standby. Patroni then gets a minute to name one in its own file.
const IS_NEEDED: &str = "SELECT NOT pg_is_in_recovery() AND now() - pg_postmaster_start_time() < CASE \
      WHEN NOT EXISTS (SELECT FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')) THEN interval '15 s' \
      WHEN NOT EXISTS (SELECT FROM pg_file_settings WHERE name = 'synchronous_standby_names' \
        AND sourcefile LIKE '%/postgresql.conf' AND setting !~ '^$|[*]') THEN '1 min' ELSE '0' END";
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The value of [`KEY`] that requests the pin.
pub(super) fn request(cluster: &Cluster) -> Value {
    let members = cluster
        .members
        .iter()
        .filter(|member| !member.is_tagged("nosync") && !member.is_tagged("nofailover"));
    json!({"candidates": Vec::from_iter(members.map(|member| &member.name))})
}

/// The leader's patch.
pub(super) fn response(is_protected: bool) -> Value {
    json!({KEY: {"protected": is_protected}})
}

pub(super) fn is_pending(dynamic: &Value) -> bool {
    dynamic[KEY].is_object() && dynamic[KEY]["protected"].is_null()
}

pub(super) fn is_protected(dynamic: &Value) -> bool {
    dynamic[KEY]["protected"] == true
}

fn has_setting(node: &Node, name: &str) -> Result<bool> {
    let text = auto_conf::read(&Path::new(&node.data_dir).join("postgresql.auto.conf"))?;
    Ok(text.lines().any(|line| auto_conf::name_of(line) == name))
}

pub(super) fn is_pinned(node: &Node) -> Result<bool> {
    has_setting(node, MARKER)
}

/// Patroni has a restarted leader commit alone until a standby has found its new port. So a pin that works stays for the restart.
pub async fn before_restart(node: &Node) -> Result<()> {
    if !is_pinned(node)? {
        return Ok(());
    }
    let receivers = async { Receivers::read(&sql::connect_any(node).await?).await }.await;
    if receivers.is_ok_and(|all| !all.names_no_member() && !all.are_too_few()) {
        Ok(())
    } else {
        write(node, None)
    }
}

/// Removes the pin of a restarted server, once that leaves no commit without a standby that it could have had.
pub async fn release(node: &Node) -> Result<()> {
    if !is_pinned(node)? {
        return Ok(());
    }
    let session = sql::connect_any(node).await?;
    let context = || "could not read the synchronous standbys";
    while session.query_one(IS_NEEDED, &[]).await.with_context(context)?.get(0) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    apply(node, None).await
}

fn write(node: &Node, names: Option<&str>) -> Result<()> {
    auto_conf::edit(node.data_dir.as_ref(), &[(NAMES, names), (MARKER, names.and(Some("on")))])
}

/// Changes or removes the pin of a running server.
pub(super) async fn apply(node: &Node, names: Option<&str>) -> Result<()> {
    let session = sql::connect_any(node).await?;
    write(node, names)?;
    session
        .batch_execute("SELECT pg_reload_conf()")
        .await
        .with_context(|| format!("could not change {NAMES}"))
}

/// A standby's latest `primary_conninfo` and `primary_slot_name`. Patroni 3.0 removes them when it starts in a scope
/// without a leader.
#[derive(Default)]
pub(super) struct Upstream(Option<(String, String)>);

impl Upstream {
    /// Restores them while Patroni is paused. It clears them from that file whenever it writes its own.
    pub async fn keep(&mut self, node: &Node, dynamic: &Value) -> Result<()> {
        let (session, context) = (sql::connect_any(node).await?, || "could not keep the standby streaming");
        let sql = "SELECT current_setting('primary_conninfo'), current_setting('primary_slot_name')";
        let row = session.query_one(sql, &[]).await.with_context(context)?;
        if !row.get::<_, &str>(0).is_empty() {
            self.0 = Some((row.get(0), row.get(1)));
        } else if let Some((conninfo, slot)) = self.0.as_ref().filter(|_| dynamic["pause"] == true) {
            auto_conf::edit(
                node.data_dir.as_ref(),
                &[("primary_conninfo", Some(conninfo)), ("primary_slot_name", Some(slot))],
            )?;
            session.batch_execute("SELECT pg_reload_conf()").await.with_context(context)?;
        }
        Ok(())
    }
}

/// The leader's WAL receivers.
pub(super) struct Receivers {
    setting: String,
    confirming: Vec<String>,
    streaming: Vec<String>,
}

/// What to do when a pinned standby has failed.
#[derive(Debug, PartialEq)]
pub(super) enum Remedy {
    Replace(String),
    StopWaiting,
    Wait,
}

impl Receivers {
    pub async fn read(session: &Session) -> Result<Receivers> {
        let sql = "SELECT current_setting('synchronous_standby_names'), \
            ARRAY(SELECT application_name FROM pg_stat_replication WHERE sync_state IN ('sync', 'quorum')), \
            ARRAY(SELECT application_name FROM pg_stat_replication WHERE state = 'streaming')";
        let row = session.query_one(sql, &[]).await.with_context(|| "could not list the standbys")?;
        Ok(Receivers { setting: row.get(0), confirming: row.get(1), streaming: row.get(2) })
    }

    /// Pins the current setting. Returns whether commits are protected.
    pub async fn pin(&self, node: &Node, dynamic: &Value) -> Result<bool> {
        if has_setting(node, NAMES)? && !is_pinned(node)? {
            return Ok(false);
        }
        if self.names_no_member() {
            if let Remedy::Replace(names) = self.remedy(dynamic) {
                apply(node, Some(&names)).await?;
            }
            return Ok(false);
        }
        apply(node, Some(&self.setting)).await?;
        Ok(!self.are_too_few() && self.confirming.iter().all(|name| is_candidate(dynamic, name)))
    }

    pub fn names_no_member(&self) -> bool {
        matches!(self.setting.as_str(), "" | "*" | "ANY 1 (*)")
    }

    pub fn are_too_few(&self) -> bool {
        self.confirming.len() < synchronous::required(&self.setting)
    }

    /// Follows Patroni's rules. After the pause, there are no candidates, and Patroni chooses again.
    pub fn remedy(&self, dynamic: &Value) -> Remedy {
        let members =
            Vec::from_iter(self.streaming.iter().filter(|name| is_candidate(dynamic, name)).cloned());
        match synchronous::required(&self.setting).max(1).min(members.len()) {
            0 if dynamic[KEY].is_object() && required_standbys(dynamic) > 0 => Remedy::Wait,
            0 => Remedy::StopWaiting,
            // Without quorum mode, Patroni recognizes only standbys with a priority.
            number if dynamic["synchronous_mode"] != "quorum" => Remedy::Replace(
                synchronous::any_of(number as u32, &members[..number]).replacen("ANY", "FIRST", 1),
            ),
            number => Remedy::Replace(synchronous::any_of(number as u32, &members)),
        }
    }
}

fn is_candidate(dynamic: &Value, name: &str) -> bool {
    dynamic[KEY]["candidates"].as_array().is_some_and(|names| names.iter().any(|one| one == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_candidate_replaces_a_failed_standby() {
        let members = json!([{"name": "b"}, {"name": "c"}, {"name": "d"}, {"name": "remote", "tags": {"nosync": true}}]);
        let key = request(&serde_json::from_value(json!({"members": members})).unwrap());
        let plain = json!({"synchronous_mode": true, KEY: key});
        let quorum = json!({"synchronous_mode": "quorum", KEY: key});
        let strict = json!({"synchronous_mode": true, "synchronous_mode_strict": true, KEY: key});
        let resumed = json!({"synchronous_mode": true, "synchronous_mode_strict": true});
        let replace = |names: &str| Remedy::Replace(names.into());
        for (dynamic, setting, streaming, expected) in [
            (&plain, "b", "barman remote c d", replace(r#"FIRST 1 ("c")"#)),
            (&strict, "2 (b,c)", "barman c", replace(r#"FIRST 1 ("c")"#)),
            (&quorum, "ANY 1 (b)", "c d", replace(r#"ANY 1 ("c", "d")"#)),
            (&plain, "b", "barman remote", Remedy::StopWaiting),
            (&strict, "b", "barman", Remedy::Wait),
            (&resumed, "b", "c", Remedy::StopWaiting),
        ] {
            let streaming = streaming.split(' ').map(String::from).collect();
            let receivers = Receivers { setting: setting.into(), confirming: Vec::new(), streaming };
            assert_eq!(receivers.remedy(dynamic), expected, "{dynamic}: {setting}");
        }
    }

    #[tokio::test]
    async fn operators_setting_is_not_removed() {
        let directory = tempfile::tempdir().unwrap();
        let node = Node { data_dir: directory.path().display().to_string(), ..Node::default() };
        auto_conf::edit(directory.path(), &[(NAMES, Some("mine"))]).unwrap();
        before_restart(&node).await.unwrap();
        assert!(has_setting(&node, NAMES).unwrap());
        write(&node, Some("b")).unwrap();
        before_restart(&node).await.unwrap();
        assert!(!has_setting(&node, NAMES).unwrap() && !is_pinned(&node).unwrap());
    }
}
