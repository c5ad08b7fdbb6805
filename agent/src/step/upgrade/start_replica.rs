//! StartReplica: starts a standby of the new primary and waits until it streams. The standby was relinked,
//! cloned again or moved.
//!
//! The step starts a relinked standby only if it was proven equal to the primary. Otherwise it starts only a
//! new clone. The ownership file in the directory distinguishes them: a clone's ownership file has another
//! form than that of a relink or of the primary.

use std::path::Path;

use async_trait::async_trait;
use pgleap_host::fence;
use pgleap_host::fence::early_guard::{self, Role};
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::server_log::ServerLog;
use pgleap_host::pg::standby::{self, Goal, Receiver};
use pgleap_host::pg::{control, marker, primary_limits, settings};
use pgleap_host::upgrade::{durability, moved, slot_sync, wal_dir};
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::upstream::{self, Identity};
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{Output, StandbyOutput, StartReplica, output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::step::{Probe, Step};

/// See [`StartReplica`].
pub struct StartReplicaStep(pub StartReplica);

impl StartReplicaStep {
    fn node(&self) -> Result<&Node> {
        required(&self.0.node, "node")
    }

    fn upstream(&self) -> Result<&Conninfo> {
        required(&self.0.upstream, "upstream")
    }

    async fn identify(&self) -> Result<Identity> {
        upstream::identify(self.node()?, self.upstream()?).await
    }

    async fn guard_as(&self, cx: &Context, role: Role) -> Result<()> {
        let node = self.node()?;
        let _held = fence::hold(node).await;
        early_guard::start(&cx.config.state_dir, &cx.operation, node, role, &[])
    }

    /// Returns the session if its server is the standby and has the right major.
    async fn check_identity(&self, session: Session) -> Result<Session> {
        let node = self.node()?;
        let query = "SELECT pg_catalog.pg_is_in_recovery(),
                            pg_catalog.current_setting('server_version_num')::int / 10000";
        let row = session
            .query_one(query, &[])
            .await
            .with_context(|| format!("could not check standby {}", node.name))?;
        let (standby, major): (bool, i32) = (row.get(0), row.get(1));
        if standby && u32::try_from(major).ok() == Some(node.major) {
            return Ok(session);
        }
        let role = if standby { "standby" } else { "primary" };
        Err(StepError::new(
            Code::PortInUse,
            format!(
                "the server on port {} in \"{}\" on host {} is not standby {}",
                node.port, node.socket_dir, node.host, node.name
            ),
        )
        .with_detail(format!("It is a PostgreSQL {major} {role}."))
        .with_hint("If no cluster or operation needs that server, stop it, then retry."))
    }
}

fn output(receiver: &Receiver) -> Output {
    let standby = StandbyOutput { timeline: receiver.timeline, replay_lsn: receiver.replayed.0 };
    Output { kind: Some(output::Kind::Standby(standby)) }
}

#[async_trait]
impl Step for StartReplicaStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = self.node()?;
        let data_dir = cx.confine(&node.data_dir)?;
        let file = marker::read_file(&data_dir.join(marker::FILE))?;
        // In a move, the standby is the standby that followed the primary through its promotion. It may be an
        // adopted one.
        if self.0.moved.is_none() {
            may_start(node, &cx.operation, self.0.verified, file.as_ref())?;
        }
        let primary = self.identify().await?;
        if ctl::manager(node).state().await? == ServerState::Stopped {
            settings::check_data_directory(node).await?;
            let own = control::read(node, data_dir).await?.system_identifier;
            if own != primary.system_identifier {
                return Err(StepError::new(
                    Code::NoLongerStandby,
                    format!(
                        "standby {} on host {} belongs to a different cluster than its primary {}",
                        node.name,
                        node.host,
                        upstream::place(self.upstream()?)
                    ),
                )
                .with_detail(format!(
                    "Its system identifier is {own} instead of {}.",
                    primary.system_identifier
                ))
                .with_hint("The node must be recreated. Cancel the operation and start a new one."));
            }
            return Ok(Probe::Ready);
        }
        // An agent that was killed while it started the standby leaves it in this state. `act` then waits,
        // and finds errors in the log.
        let Ok(session) = sql::connect_any(node).await else { return Ok(Probe::Ready) };
        let receiver = standby::receiver(&self.check_identity(session).await?).await?;
        // Even an idle primary writes WAL, so its current position cannot show that the standby has caught up once.
        let caught_up = early_guard::role(&cx.config.state_dir, &cx.operation, node)? == Some(Role::Standby)
            && Goal { lsn: Lsn::INVALID, timeline: primary.timeline }.reached(&receiver);
        let done = caught_up && durability::is_applied(cx, node, self.0.durability.as_ref()).await?;
        Ok(if done { Probe::Done(output(&receiver)) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, upstream) = (self.node()?, self.upstream()?);
        self.guard_as(cx, Role::Starting).await?;
        let server = ctl::manager(node);
        let log = ServerLog::from_now(node);
        if server.state().await? == ServerState::Stopped {
            for note in fence::open_clone(node).await? {
                cx.report.log("pgleap", note);
            }
            standby::write_identity(node)?;
            if let Some(moved) = &self.0.moved {
                moved::write(cx, node, moved).await?;
            }
            durability::write(cx, node, self.0.durability.as_ref())?;
            standby::write_upstream(node, upstream, &self.0.slot)?;
            if let Some(database) = slot_sync::database(self.0.durability.as_ref()) {
                slot_sync::write_conninfo(cx, node, upstream, database).await?;
            }
            // If Patroni has restarted the primary, its limits may be higher than in this configuration,
            // which is older.
            let missing = primary_limits::missing_for(node, upstream).await?;
            let limits: Vec<(&str, String)> =
                missing.iter().map(|(name, n)| (*name, n.to_string())).collect();
            let limits: Vec<(&str, &str)> = limits.iter().map(|(name, n)| (*name, n.as_str())).collect();
            wal_dir::link(&cx.config, node).await?;
            server.launch(&limits).await?;
        }
        let primary = self.identify().await?;
        let goal = Goal::all_of(&primary, primary.timeline);
        standby::wait_for(cx, node, upstream, goal, &log).await?;
        self.guard_as(cx, Role::Standby).await?;
        durability::apply(cx, node, self.0.durability.as_ref()).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let session = sql::connect_any(self.node()?).await?;
        let receiver = standby::receiver(&self.check_identity(session).await?).await?;
        let timeline = self.identify().await?.timeline;
        // Does not require zero lag: there is always a little more to replay.
        if (Goal { lsn: Lsn::INVALID, timeline }).reached(&receiver) {
            return Ok(output(&receiver));
        }
        Err(StepError::new(
            Code::StandbyNotStreaming,
            format!("standby {} stopped streaming right after it had caught up", self.node()?.name),
        )
        .with_detail(format!("Its state is {receiver:?}."))
        .with_hint("Retry the operation."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        early_guard::stop(&cx.config.state_dir, &cx.operation, node).await?;
        if self.0.moved.is_some() || marker::made_by_operation(cx, Path::new(&node.data_dir))? {
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        Ok(())
    }
}

/// The part of any step's ownership file that identifies a clone: only a clone's ownership file names the
/// directories that it filled.
#[derive(Debug, Deserialize)]
struct OwnershipFile {
    operation: String,
    #[serde(default)]
    filled: Option<Vec<IgnoredAny>>,
    #[serde(default)]
    undoing: bool,
}

/// Refuses a directory that is neither proven equal to the primary's nor a clone of it.
fn may_start(node: &Node, operation: &str, verified: bool, file: Option<&OwnershipFile>) -> Result<()> {
    let place = format!("standby {} on host {} in \"{}\"", node.name, node.host, node.data_dir);
    let Some(file) = file.filter(|file| file.operation == operation) else {
        return Err(StepError::new(Code::DirectoryNotVerified, format!("cannot start {place}"))
            .with_detail("The directory was not created by this operation.")
            .with_hint("Cancel the operation and start a new one."));
    };
    if verified || file.filled.is_some() && !file.undoing {
        return Ok(());
    }
    Err(StepError::new(Code::DirectoryNotVerified, format!("cannot start {place}"))
        .with_detail(
            "The directory was relinked but not verified against the primary, and it was not cloned \
             again.",
        )
        .with_hint("Cancel the operation and start a new one."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_host::upgrade::marker::{Marker, Stage};

    fn file(text: &str) -> Option<OwnershipFile> {
        Some(serde_json::from_str(text).unwrap())
    }

    #[test]
    fn only_verified_or_cloned_directory_is_started() {
        let node = Node::default();
        let start =
            |verified, file: Option<OwnershipFile>| may_start(&node, "o", verified, file.as_ref()).is_ok();
        let staged = |stage| {
            let marker = Marker {
                operation: "o".into(),
                step: "s".into(),
                made: vec![],
                initdb: vec![],
                stage: Some(stage),
            };
            serde_json::to_string(&marker).unwrap()
        };
        let relinked = staged(Stage::Relinked);
        assert!(start(true, file(&relinked)));
        assert!(!start(false, file(&relinked)));
        // The primary's own ownership file, which an unfinished base backup has copied.
        assert!(!start(false, file(&staged(Stage::Started))));
        let clone = r#"{"operation":"o","step":"c","filled":[{"path":"/d","existed":false}],"aside":[],"bytes":1,"undoing":false}"#;
        assert!(start(false, file(clone)));
        assert!(!start(false, file(&clone.replace("false}", "true}"))), "half undone");
        assert!(!start(true, file(&clone.replace("\"o\"", "\"other\""))));
        assert!(!start(true, None));
    }
}
