//! StopLeader: stops the promoted primary (fast mode) while its standbys still stream, so that they receive
//! its shutdown checkpoint.
//!
//! If the standbys stopped first, or if the primary did not stop cleanly, their checkpoint would differ from
//! the primary's. They would then have to be cloned again instead of relinked (pg_upgrade manual, "Upgrade
//! streaming replication standbys").

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::units::count;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::{control, startup};
use pgleap_postgres::sql;
use pgleap_proto::Lsn;
use pgleap_proto::node::{ControlData, Node};
use pgleap_proto::step::{Output, StopLeader, StoppedOutput, output};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use crate::step::{Probe, Step};

/// See [`StopLeader`].
pub struct StopLeaderStep(pub StopLeader);

/// Longest wait for a standby that has a slot but is not connected.
const STANDBY_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// State of a cleanly stopped primary (pg_controldata.c, dbState).
const SHUT_DOWN: &str = "shut down";

fn output(control: ControlData) -> Output {
    let stopped = StoppedOutput { control: Some(control), same_checkpoint: true, difference: String::new() };
    Output { kind: Some(output::Kind::Stopped(stopped)) }
}

async fn control_of(node: &Node) -> Result<ControlData> {
    control::read(node, Path::new(&node.data_dir)).await
}

/// The error for a node that is not a primary. `finish --decommission` stops the former primary of a cluster,
/// too, and cannot be cancelled, so it needs a different hint.
fn not_promoted(cx: &Context, node: &Node, detail: &str) -> StepError {
    let hint = if cx.finishing {
        "Make it the primary of its cluster again: start it if it is stopped, and run \"pg_ctl \
             promote\" or, with Patroni, \"patronictl switchover\". Then retry."
    } else {
        "Cancel the operation and start a new one."
    };
    StepError::new(
        Code::NewPrimaryIsStandby,
        format!("node {} on host {} is a standby, not a primary", node.name, node.host),
    )
    .with_detail(detail)
    .with_hint(hint)
}

/// Waits for a limited time until every standby with a physical slot is connected. A standby that is not
/// connected would miss the shutdown checkpoint.
async fn wait_for_standbys(cx: &Context, node: &Node, session: &sql::Session) -> Result<()> {
    let absent = "SELECT slot_name::text FROM pg_catalog.pg_replication_slots
                  WHERE slot_type = 'physical' AND NOT active ORDER BY 1";
    let wait = Wait::of(STANDBY_CONNECT_TIMEOUT);
    loop {
        let rows = session
            .query(absent, &[])
            .await
            .with_context(|| format!("could not read the slots of node {}", node.name))?;
        let names: Vec<String> = rows.iter().filter_map(|row| row.try_get(0).ok()).collect();
        if names.is_empty() {
            return Ok(());
        }
        if !wait.again().await {
            let names = names.join(", ");
            cx.report.log(
                "pgleap",
                format!("standbys with an inactive replication slot will be cloned again: {names}"),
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
            SHUT_DOWN => Ok(Probe::Done(output(control))),
            "shut down in recovery" | "in archive recovery" => Err(not_promoted(
                cx,
                node,
                &format!("The cluster state in \"{}\" is \"{}\".", node.data_dir, control.state),
            )),
            // The server has crashed. The step starts it and stops it again cleanly, with its standbys
            // connected.
            _ => Ok(Probe::Ready),
        }
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        let server = ctl::manager(node);
        if server.state().await? == ServerState::Stopped {
            cx.report
                .log("pgleap", format!("node {} has crashed; starting it for a clean shutdown", node.name));
            server.start(&[]).await?;
        }
        let session = startup::connect(node).await?;
        let context = || format!("could not prepare node {} for shutdown", node.name);
        let row =
            session.query_one("SELECT pg_catalog.pg_is_in_recovery()", &[]).await.with_context(context)?;
        if row.try_get(0).with_context(context)? {
            return Err(not_promoted(cx, node, "It is in recovery."));
        }
        wait_for_standbys(cx, node, &session).await?;
        let standbys =
            "SELECT application_name || ' ' || coalesce(client_addr::text, 'local') || ' ' || state \
            || ' sent '
                            || sent_lsn || ' replayed ' || coalesce(replay_lsn::text, '?')
                        FROM pg_catalog.pg_stat_replication ORDER BY 1";
        let rows = session.query(standbys, &[]).await.with_context(context)?;
        cx.report.log(
            "pgleap",
            format!(
                "node {} has {}",
                node.name,
                count(rows.len(), "connected standby", "connected standbys")
            ),
        );
        for row in rows {
            cx.report.log("pgleap", row.try_get::<_, String>(0).with_context(context)?);
        }
        // Does most of the shutdown checkpoint's work now, while the standbys can keep up.
        session.batch_execute("CHECKPOINT").await.with_context(context)?;
        drop(session);
        // Waits until the connected standbys have received everything, including the shutdown checkpoint
        // (postmaster.c, PM_SHUTDOWN_2; walsender.c, WalSndDone).
        server.stop(StopMode::Fast).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let node = required(&self.0.node, "node")?;
        let control = control_of(node).await?;
        if control.state != SHUT_DOWN {
            return Err(StepError::new(
                Code::UncleanShutdown,
                format!("node {} on host {} did not shut down cleanly", node.name, node.host),
            )
            .with_detail(format!(
                "Its cluster state is \"{}\", and its latest checkpoint is at {}.",
                control.state,
                Lsn(control.checkpoint_lsn)
            ))
            .with_hint("Retry the operation, which starts the node and stops it again."));
        }
        Ok(output(control))
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        // Nothing to undo: the undo of earlier steps removes the stopped new node.
        Ok(())
    }
}
