//! StopLeader: stops the promoted leader (fast mode) while its replicas still stream, so that they receive
//! its shutdown checkpoint.
//!
//! If the replicas stopped first, or if the leader did not stop cleanly, their checkpoint would differ from
//! the leader's. They would then have to be cloned again instead of relinked (pg_upgrade manual, "Upgrade
//! streaming replication standbys").

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_proto::Lsn;
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{Output, StopLeader, StoppedOutput, output};

use crate::context::Context;
use crate::error::required;
use crate::error::{Code, Result, StepError, WithContext};
use crate::pg::ctl::{self, ServerState, StopMode};
use crate::pg::{control, sql};
use crate::step::{Probe, Step};
use crate::wait::Wait;

/// The step that the module describes.
pub struct StopLeaderStep(pub StopLeader);

/// Longest wait for a replica that has a slot but is not connected.
const STANDBYS: Duration = Duration::from_secs(15);

/// State of a cleanly stopped primary (pg_controldata.c, dbState).
const CLEAN: &str = "shut down";

fn output(control: ControlData) -> Output {
    let stopped = StoppedOutput { control: Some(control), same_checkpoint: true, difference: String::new() };
    Output { kind: Some(output::Kind::Stopped(stopped)) }
}

async fn control_of(node: &Node) -> Result<ControlData> {
    control::read(node, Path::new(&node.data_dir)).await
}

/// The error for a node that is not a leader. `finish --decommission` stops the former leader of a side, too,
/// and cannot be cancelled, so it needs another cure.
fn not_promoted(cx: &Context, node: &Node, why: &str) -> StepError {
    let cure = if cx.finishing {
        "make it the leader of its side again (start it if it is stopped; `pg_ctl promote`, with Patroni `patronictl switchover`), \
         then retry"
    } else {
        "cancel, then start again"
    };
    StepError::new(
        Code::NewPrimaryIsStandby,
        format!("node {} on host {} is a standby and no leader ({why}): {cure}", node.name, node.host),
    )
}

/// Waits for a limited time until every replica with a physical slot is connected. A replica that is not
/// connected would miss the shutdown checkpoint.
async fn wait_for_standbys(cx: &Context, node: &Node, session: &sql::Session) -> Result<()> {
    let absent = "SELECT slot_name::text FROM pg_catalog.pg_replication_slots
                  WHERE slot_type = 'physical' AND NOT active ORDER BY 1";
    let wait = Wait::of(STANDBYS);
    loop {
        let rows = session
            .query(absent, &[])
            .await
            .with_context(|| format!("reading the slots of node {}", node.name))?;
        let names: Vec<String> = rows.iter().filter_map(|row| row.try_get(0).ok()).collect();
        if names.is_empty() {
            return Ok(());
        }
        if !wait.again().await {
            let names = names.join(", ");
            cx.report.log(
                "pgleap",
                format!("nobody streams through slot {names}: that replica will be cloned again"),
            );
            return Ok(());
        }
    }
}

#[async_trait]
impl Step for StopLeaderStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        let node = required(&self.0.node, "node")?;
        if ctl::manager(node).state().await? != ServerState::Stopped {
            return Ok(Probe::Ready);
        }
        // After pg_upgrade has linked the files, the control file has another name, and there is nothing left
        // to stop.
        let control = control_of(node).await?;
        match control.state.as_str() {
            CLEAN => Ok(Probe::Done(output(control))),
            "shut down in recovery" | "in archive recovery" => {
                Err(not_promoted(cx, node, &format!("\"{}\" in {}", control.state, node.data_dir)))
            }
            // The server has crashed. The step starts it and stops it again cleanly, with its replicas
            // connected.
            _ => Ok(Probe::Ready),
        }
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        let server = ctl::manager(node);
        if server.state().await? == ServerState::Stopped {
            cx.report
                .log("pgleap", format!("node {} had crashed: starting it to stop it cleanly", node.name));
            server.start(&[]).await?;
        }
        let session = sql::connect_running(node).await?;
        let doing = || format!("preparing node {} for its stop", node.name);
        let row =
            session.query_one("SELECT pg_catalog.pg_is_in_recovery()", &[]).await.with_context(doing)?;
        if row.try_get(0).with_context(doing)? {
            return Err(not_promoted(cx, node, "it is in recovery"));
        }
        wait_for_standbys(cx, node, &session).await?;
        let standbys = "SELECT application_name || ' ' || coalesce(client_addr::text, 'local') || ' ' || state || ' sent '
                            || sent_lsn || ' replayed ' || coalesce(replay_lsn::text, '?')
                        FROM pg_catalog.pg_stat_replication ORDER BY 1";
        let rows = session.query(standbys, &[]).await.with_context(doing)?;
        cx.report.log("pgleap", format!("{} standbys of node {} are connected", rows.len(), node.name));
        for row in rows {
            cx.report.log("pgleap", row.try_get::<_, String>(0).with_context(doing)?);
        }
        // Does most of the shutdown checkpoint's work now, while the standbys can keep up.
        session.batch_execute("CHECKPOINT").await.with_context(doing)?;
        drop(session);
        // Waits until the connected standbys have received everything, including the shutdown checkpoint
        // (postmaster.c, PM_SHUTDOWN_2; walsender.c, WalSndDone).
        server.stop(StopMode::Fast).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        let control = control_of(node).await?;
        if control.state != CLEAN {
            return Err(StepError::new(
                Code::UncleanShutdown,
                format!(
                    "node {} on host {} did not stop cleanly: its control file says \"{}\", checkpoint {}; retry starts it and \
                 stops it again",
                    node.name,
                    node.host,
                    control.state,
                    Lsn(control.checkpoint_lsn)
                ),
            ));
        }
        Ok(output(control))
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        // Nothing to undo: the undo of earlier steps removes the stopped new node.
        Ok(())
    }
}
