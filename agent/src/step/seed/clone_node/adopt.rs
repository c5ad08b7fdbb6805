//! Checks whether a node's data directory already contains the wanted standby. The step then clones nothing.

use std::path::Path;

use pgleap_common::pg_version::PgVersion;
use pgleap_host::pg::ctl::{self, ServerState};
use pgleap_host::pg::{control, marker, standby};
use pgleap_postgres::{sql, upstream};
use pgleap_proto::node::{Conninfo, Node};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError};

/// Passes if the directory contains a standby of the same cluster that is stopped, or that runs and streams.
pub(super) async fn check(
    cx: &Context,
    node: &Node,
    upstream: &Conninfo,
    system_identifier: u64,
) -> Result<()> {
    let data_dir = Path::new(&node.data_dir);
    let refuse = |what: String| {
        StepError::new(
            Code::CloneDirectoryNotEmpty,
            format!(
                "cannot adopt \"{}\" on host {} as node {}: {what}",
                node.data_dir, cx.config.host, node.name
            ),
        )
        .with_detail("The directory is not empty, so the node cannot be cloned into it.")
        .with_hint(
            "Empty the directory and retry. Alternatively, cancel the operation, set another \
                 directory in the fleet file, apply the file, and start a new operation.",
        )
    };
    if !data_dir.join("PG_VERSION").exists() {
        return Err(refuse("it is not a PostgreSQL data directory".to_owned()));
    }
    let version = std::fs::read_to_string(data_dir.join("PG_VERSION")).unwrap_or_default();
    let major = PgVersion(node.major).to_string();
    if version.trim() != major {
        return Err(refuse(format!("it belongs to PostgreSQL {}, not {major}", version.trim())));
    }
    let control = control::read(node, data_dir).await.map_err(|error| refuse(error.to_string()))?;
    let wanted = match system_identifier {
        0 => upstream::identify(node, upstream).await?.system_identifier,
        wanted => wanted,
    };
    if control.system_identifier != wanted {
        return Err(refuse(format!(
            "its system identifier is {}, but that of the old cluster is {wanted}",
            control.system_identifier
        )));
    }
    if ctl::manager(node).state().await? == ServerState::Stopped {
        let is_standby = standby::is_configured(data_dir);
        if is_standby && matches!(control.state.as_str(), "shut down in recovery" | "in archive recovery") {
            cx.report.log("pgleap", format!("adopted the stopped standby in \"{}\"", node.data_dir));
            return Ok(());
        }
        let signal = if is_standby { "has" } else { "has no" };
        return Err(refuse(format!(
            "it is stopped in state \"{}\" and {signal} standby.signal",
            control.state
        )));
    }
    let session = sql::connect_any(node).await?;
    if !sql::in_recovery(&session).await? {
        return Err(refuse("it accepts writes".to_owned()));
    }
    if marker::made_by_operation(cx, data_dir)? {
        // A Patroni created this standby. Its primary may have restarted just now, so the next step checks
        // that the standby streams.
        cx.report.log("pgleap", format!("using the standby that Patroni created in \"{}\"", node.data_dir));
        return Ok(());
    }
    let receiver = standby::receiver(&session).await?;
    if !receiver.is_streaming() {
        return Err(refuse("it does not stream from the old cluster".to_owned()));
    }
    let from = format!("{} port {}", receiver.host, receiver.port);
    cx.report.log("pgleap", format!("adopted a standby that streams from {from}"));
    Ok(())
}
