//! StartReplica: starts a replica of the new leader and waits until it streams. The replica was relinked,
//! cloned again or moved.
//!
//! The step starts a relinked replica only if it was proven equal to the leader. Otherwise it starts only a
//! new clone. The mark in the directory tells them apart: a clone's mark has another form than that of a
//! relink or of the leader.

use std::path::Path;

use async_trait::async_trait;
use pgleap_proto::Lsn;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{Output, StandbyOutput, StartReplica, output};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::context::Context;
use crate::error::required;
use crate::error::{Code, Result, StepError, WithContext};
use crate::fence;
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::server_log::ServerLog;
use crate::pg::sql::{self, Session};
use crate::pg::standby::{self, Goal, Receiver};
use crate::pg::upstream::{self, Identity};
use crate::pg::{control, marker, primary_limits, settings};
use crate::step::{Probe, Step};
use crate::upgrade::moved;

/// The step that the module describes.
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

    /// Returns the session if its server is the replica and has the right major.
    async fn known(&self, session: Session) -> Result<Session> {
        let node = self.node()?;
        let query = "SELECT pg_catalog.pg_is_in_recovery(),
                            pg_catalog.current_setting('server_version_num')::int / 10000";
        let row = session
            .query_one(query, &[])
            .await
            .with_context(|| format!("looking at replica {}", node.name))?;
        let (standby, major): (bool, i32) = (row.get(0), row.get(1));
        if standby && u32::try_from(major).ok() == Some(node.major) {
            return Ok(session);
        }
        Err(StepError::new(
            Code::PortInUse,
            format!(
                "what answers on port {} in {} on host {} is not replica {}: its major is {major}, in recovery: {standby}; if no \
             cluster or operation needs that server, stop it, then retry",
                node.port, node.socket_dir, node.host, node.name
            ),
        ))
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
        let mark = marker::read_file(&data_dir.join(marker::FILE))?;
        // In a move, the replica is the standby that followed the leader through its promotion. It may be an
        // adopted one.
        if self.0.moved.is_none() {
            may_start(node, &cx.operation, self.0.verified, mark.as_ref())?;
        }
        let leader = self.identify().await?;
        if ctl::manager(node).state().await? == ServerState::Stopped {
            settings::check_data_directory(node).await?;
            let own = control::read(node, data_dir).await?.system_identifier;
            if own != leader.system_identifier {
                return Err(StepError::new(
                    Code::NoLongerStandby,
                    format!(
                        "replica {} on host {} is of another cluster than its leader {}: system identifier {own} instead of {}; \
                     it must be made anew: cancel, then start again",
                        node.name,
                        node.host,
                        upstream::place(self.upstream()?),
                        leader.system_identifier
                    ),
                ));
            }
            return Ok(Probe::Ready);
        }
        // An agent that was killed while it started the replica leaves it in this state. `act` then waits,
        // and finds errors in the log.
        let Ok(session) = sql::connect_any(node).await else { return Ok(Probe::Ready) };
        let receiver = standby::receiver(&self.known(session).await?).await?;
        let there = Goal::all_of(&leader, leader.timeline).reached(&receiver);
        Ok(if there { Probe::Done(output(&receiver)) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let (node, upstream) = (self.node()?, self.upstream()?);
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
            standby::write_upstream(node, upstream, &self.0.slot)?;
            // If Patroni has restarted the leader, its limits may be higher than in this configuration, which
            // is older.
            let missing = primary_limits::missing_for(node, upstream).await?;
            let limits: Vec<(&str, String)> =
                missing.iter().map(|(name, n)| (*name, n.to_string())).collect();
            let limits: Vec<(&str, &str)> = limits.iter().map(|(name, n)| (*name, n.as_str())).collect();
            server.launch(&limits).await?;
        }
        let leader = self.identify().await?;
        let goal = Goal::all_of(&leader, leader.timeline);
        standby::wait_for(cx, node, upstream, goal, &log).await.map(|_| ())
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let session = sql::connect_any(self.node()?).await?;
        let receiver = standby::receiver(&self.known(session).await?).await?;
        let timeline = self.identify().await?.timeline;
        // Does not ask for "caught up with now": there is always a little more to replay.
        if (Goal { lsn: Lsn::INVALID, timeline }).reached(&receiver) {
            return Ok(output(&receiver));
        }
        Err(StepError::new(
            Code::StandbyNotStreaming,
            format!(
                "replica {} stopped streaming again right after it had caught up: {receiver:?}; retry",
                self.node()?.name
            ),
        ))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        if self.0.moved.is_some() || marker::made_by_operation(cx, Path::new(&node.data_dir))? {
            ctl::manager(node).stop(StopMode::Fast).await?;
        }
        Ok(())
    }
}

/// The part of any step's mark that identifies a clone: only a clone's mark names the directories that it
/// filled.
#[derive(Debug, Deserialize)]
struct Mark {
    operation: String,
    #[serde(default)]
    filled: Option<Vec<IgnoredAny>>,
    #[serde(default)]
    undoing: bool,
}

/// Refuses a directory that is neither proven equal to the leader's nor a clone of it.
fn may_start(node: &Node, operation: &str, verified: bool, mark: Option<&Mark>) -> Result<()> {
    let place = format!("{} of replica {} on host {}", node.data_dir, node.name, node.host);
    let Some(mark) = mark.filter(|mark| mark.operation == operation) else {
        return Err(StepError::new(
            Code::DirectoryNotVerified,
            format!("{place} was not made by this operation, so it is not started: cancel, then start again"),
        ));
    };
    if verified || mark.filled.is_some() && !mark.undoing {
        return Ok(());
    }
    Err(StepError::new(
        Code::DirectoryNotVerified,
        format!(
            "{place} was relinked but not proven equal to the leader's, and was not cloned again, so it is not started: \
         cancel, then start again"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upgrade::marker::{Marker, Stage};

    fn mark(text: &str) -> Option<Mark> {
        Some(serde_json::from_str(text).unwrap())
    }

    #[test]
    fn only_the_verified_or_the_cloned_is_started() {
        let node = Node::default();
        let start = |verified, mark: Option<Mark>| may_start(&node, "o", verified, mark.as_ref()).is_ok();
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
        assert!(start(true, mark(&relinked)));
        assert!(!start(false, mark(&relinked)));
        // The leader's own mark, which an unfinished base backup has copied.
        assert!(!start(false, mark(&staged(Stage::Started))));
        let clone = r#"{"operation":"o","step":"c","filled":[{"path":"/d","existed":false}],"aside":[],"bytes":1,"undoing":false}"#;
        assert!(start(false, mark(clone)));
        assert!(!start(false, mark(&clone.replace("false}", "true}"))), "half undone");
        assert!(!start(true, mark(&clone.replace("\"o\"", "\"other\""))));
        assert!(!start(true, None));
    }
}
