//! `pgleap start`: starts an operation or a rollout.

use clap::Args;
use pgleap_common::units::count;
use pgleap_proto::fleet::{StartRequest, StartRolloutReply, StartRolloutRequest};

use super::client::request_id;
use super::output::{Out, Tone};
use super::{Connection, Outcome};

#[derive(Debug, Args)]
pub struct Start {
    /// Cluster name in the fleet file. Several names start a rollout, in the waves that the fleet file
    /// defines
    #[arg(required_unless_present = "all", conflicts_with = "all", value_name = "CLUSTER", value_parser = super::values::name)]
    clusters: Vec<String>,
    /// Start a rollout of all clusters that have no active or finished operation
    #[arg(long)]
    all: bool,
    /// Start even if `check` reports warnings, and print them
    #[arg(long)]
    accept_warnings: bool,
    /// With several clusters, start those that are ready and only report the others
    #[arg(long)]
    ready_only: bool,
    /// Turn the cluster's rehearsal into a real upgrade, so that it can switch over
    #[arg(long, conflicts_with_all = ["all", "ready_only"])]
    from_rehearsal: bool,
}

impl Start {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        if self.from_rehearsal && self.clusters.len() > 1 {
            return Err(
                pgleap_proto::Diagnostic::unspecified("--from-rehearsal takes only one cluster").into()
            );
        }
        match (&self.clusters[..], self.all) {
            ([cluster], false) => self.start_operation(connection, out, cluster).await,
            _ => self.start_rollout(connection, out).await,
        }
    }

    async fn start_operation(&self, connection: &Connection, out: &mut Out, cluster: &str) -> Outcome {
        let request = StartRequest {
            cluster: cluster.to_owned(),
            request_id: request_id(),
            accept_warnings: self.accept_warnings,
            rehearsal: false,
            from_rehearsal: self.from_rehearsal,
        };
        let reply = connection.open().await?.start(request).await?.into_inner();
        print_accepted(out, &reply.accepted_warnings);
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&reply.operation)?;
        if reply.waits_for.is_empty() {
            out.notice(&format!(
                "started; next: pgleap watch {cluster}   (to undo: pgleap cancel {cluster})"
            ));
        } else {
            out.notice(&format!(
                "queued: {}; it starts automatically; next: pgleap watch {cluster}   (to cancel: pgleap cancel {cluster})",
                reply.waits_for
            ));
        }
        Ok(())
    }

    async fn start_rollout(&self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = StartRolloutRequest {
            clusters: self.clusters.clone(),
            all: self.all,
            request_id: request_id(),
            accept_warnings: self.accept_warnings,
            ready_only: self.ready_only,
        };
        let reply = connection.open().await?.start_rollout(request).await?.into_inner();
        print_accepted(out, &reply.accepted_warnings);
        if out.json {
            return Ok(out.value(&reply)?);
        }
        let StartRolloutReply { rollout, operations, unready, .. } = reply;
        out.line(&rollout)?;
        let waves = operations.iter().map(|operation| operation.wave).max().unwrap_or_default();
        for wave in 1..=waves {
            let clusters: Vec<&str> = operations
                .iter()
                .filter(|operation| operation.wave == wave)
                .map(|operation| operation.cluster.as_str())
                .collect();
            out.notice(&format!(
                "  wave {wave}: {}: {}",
                count(clusters.len(), "cluster", "clusters"),
                clusters.join(" ")
            ));
        }
        for skipped in &unready {
            let first = skipped.problems.first().map_or("", String::as_str);
            out.notice(&out.paint(Tone::Warn, &format!("  skipped: {}: {first}", skipped.cluster)));
        }
        out.notice(&format!(
            "{} automatically; next: pgleap status {rollout}   (to pause: pgleap hold {rollout})",
            count(operations.len(), "operation is queued and starts", "operations are queued and start")
        ));
        Ok(())
    }
}

pub(super) fn print_accepted(out: &Out, warnings: &[String]) {
    for warning in warnings {
        out.notice(&format!("{} {warning}", out.paint(Tone::Warn, "accepted warning:")));
    }
}
