//! Runs a comparison that a user has requested. It stops when the caller disconnects, and is not journaled.

use std::sync::Arc;

use pgleap_common::tls::TlsIdentity;
use pgleap_host::state::records;
use pgleap_proto::agent::compare_request::What;
use pgleap_proto::agent::{CompareRequest, Done, Finished, finished};
use pgleap_proto::step::{KeepTraffic, Output, ValidatedOutput, output};
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Code, Result, StepError, required};
use pgleap_system::report::Reporter;
use tokio::sync::watch;

use super::Host;
use crate::replication::resync::Resync;
use crate::replication::validate::indexes;
use crate::replication::validate::request::{Compare, until_switchover};
use crate::run::Watch;
use crate::switchover::handover::Background;

/// Starts the comparison, and returns its events and its future outcome.
pub(super) fn run(host: &Arc<Host>, tls: &TlsIdentity, request: CompareRequest) -> Watch {
    let report = Reporter::default();
    let (recent, events) = report.watch();
    let (sender, finished) = watch::channel(None);
    let (host, tls) = (host.clone(), tls.clone());
    tokio::spawn(async move {
        let compared = tokio::select! {
            // The caller has disconnected. The servers terminate the statements that are in progress.
            () = sender.closed() => return,
            compared = compare(&host, &tls, &report, &request) => compared,
        };
        let outcome = match compared {
            Ok(kind) => {
                finished::Outcome::Done(Done { output: Some(Output { kind: Some(kind) }), already: false })
            }
            Err(error) => finished::Outcome::Failed(error.into()),
        };
        sender.send_replace(Some(Finished { outcome: Some(outcome) }));
    });
    Watch { recent, events, finished }
}

async fn compare(
    host: &Host,
    tls: &TlsIdentity,
    report: &Reporter,
    CompareRequest { operation, what, accepted }: &CompareRequest,
) -> Result<output::Kind> {
    let compare = Compare { config: &host.config, tls, operation, report };
    let work = async {
        match what {
            Some(What::Rows(params)) => {
                let progress = compare.progress(params)?;
                let has_all_tables = progress.scope().tables.is_empty();
                let mut output = Box::pin(Resync { compare, params }.validate(progress)).await?;
                let record = records::load::<KeepTraffic>(
                    &host.config.state_dir,
                    operation,
                    &required(&params.node, "node")?.name,
                )?;
                if required(&params.node, "node")?.pglogical {
                    let note =
                        "large objects and unlogged tables: neither copied nor compared with PostgreSQL 9.6";
                    output.notes.push(note.to_owned());
                } else if let Some(record) = record.filter(|_| has_all_tables) {
                    Background::connect(
                        &host.config,
                        required(&record.cluster, "cluster")?,
                        record.side(),
                        tls,
                    )
                    .await?
                    .compare(&mut output)
                    .await?;
                } else if has_all_tables {
                    output.notes.push(
                        "large objects and unlogged tables: not compared before the operation is ready"
                            .to_owned(),
                    );
                }
                Ok(rows(output))
            }
            Some(What::Resync(params)) => Resync { compare, params }.run(accepted).await.map(rows),
            Some(What::Indexes(params)) => {
                indexes::check(params, report).await.map(output::Kind::CheckedIndexes)
            }
            None => Err(StepError::new(Code::IncompatibleRequest, "the request names nothing to compare")),
        }
    };
    until_switchover(operation, work).await
}

/// The keys of differing rows stay on this host.
fn rows(mut output: ValidatedOutput) -> output::Kind {
    for difference in &mut output.differing {
        difference.examples = difference.examples.drain(..).map(redacted).collect();
    }
    output::Kind::Validated(output)
}
