//! `validate`: has the subscriber's agent compare its rows with the publisher's, and streams the progress. On
//! request, the indexes of the new cluster are checked afterwards. Both are canceled when the caller disconnects.
//! `resync` copies tables again before they are compared.

use pgleap_common::tls::Peer;
use pgleap_core::check;
use pgleap_core::format;
use pgleap_core::state::audit::{Note, VALIDATED};
use pgleap_proto::agent::compare_request::What;
use pgleap_proto::agent::{CompareRequest, Finished, finished, step_event};
use pgleap_proto::agent::{DatabaseFacts, NodeQuery, ServerFacts};
use pgleap_proto::caller::Meant;
use pgleap_proto::fleet::{ComparedNodes, ResyncRequest, ValidateEvent, ValidateRequest, validate_event};
use pgleap_proto::node::Node;
use pgleap_proto::states::LossKind;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{CheckIndexes, DatabaseSlot, Validate, output};
use pgleap_proto::step::{TableDifference, ValidatedOutput};
use pgleap_proto::{Code, Diagnostic};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::error::{find, invalid, no_plan_yet, precondition, refused, require_native_replication};
use super::{Api, Events};
use crate::driver::status_diagnostic;
use crate::raft::audit::Authorized;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use pgleap_core::state::{Operation, Status as Lifecycle, StepState};

/// One call to an agent.
struct Call {
    at: OnHost<Node>,
    request: CompareRequest,
    /// What its result has to report besides the agent's findings.
    uncompared: ValidatedOutput,
}

impl Api {
    pub(super) async fn run_validate(
        &self,
        caller: &Authorized,
        request: ValidateRequest,
    ) -> Result<Events<ValidateEvent>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        if request.sample_percent > 100 {
            return Err(invalid(Diagnostic::unspecified(
                "the sample size must be between 1 and 100 percent",
            )));
        }
        let topology =
            comparable(operation, |kind| matches!(kind, Kind::Validate(_))).map_err(precondition)?;
        self.agents.require_one_release(operation).await.map_err(precondition)?;
        let writer = operation.traffic.writer;
        let params =
            Validate { standbys: topology.standbys(writer), ..rows(operation, &topology, writer, &request) };
        crate::driver::offer_standbys(&self.raft, &self.agents, "coordinator", &operation.id, &params).await;
        let mut calls = vec![to_subscriber(operation, &topology, What::Rows(params))];
        if request.tables.is_empty() {
            let query = NodeQuery { for_switchover: true, ..NodeQuery::default() };
            let publisher = self.query_primary(&topology, writer, query).await.map_err(precondition)?;
            calls[0].uncompared = uncompared(operation, &topology, &publisher);
        }
        if request.indexes {
            calls.push(indexes(operation, &topology, &request));
        }
        self.relay(caller, &topology, writer, calls).await
    }

    pub(super) async fn run_resync(
        &self,
        caller: &Authorized,
        ResyncRequest { name, tables, database, accept }: ResyncRequest,
    ) -> Result<Events<ValidateEvent>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &name)?;
        require_native_replication(operation, Code::ResyncFailed, "resynchronization")?;
        if tables.is_empty() {
            return Err(invalid(Diagnostic::unspecified(
                "no tables were specified for the resynchronization",
            )));
        }
        // A table may be what keeps the new cluster from catching up.
        let topology = comparable(operation, |kind| matches!(kind, Kind::CatchUp(_)));
        let (topology, writer) = (topology.map_err(precondition)?, operation.traffic.writer);
        let mut params =
            rows(operation, &topology, writer, &ValidateRequest { tables, ..Default::default() });
        params.slots.retain(|slot| database.is_empty() || slot.database == database);
        if params.slots.is_empty() {
            let message = format!("database \"{database}\" does not exist or is not replicated");
            return Err(invalid(Diagnostic::new(Code::ResyncFailed, message)));
        }
        super::deletions::validate_accept(&accept, &[])?;
        self.agents.require_one_release(operation).await.map_err(precondition)?;
        let mut losses = self.local_writes(operation).await;
        losses.retain(|one| {
            database.is_empty()
                || one.name.is_empty()
                || one.name == database
                || one.kind != LossKind::LocalWrites.as_str()
        });
        // Only the agent knows which tables need it, but the audit log records the consent.
        let unsaved =
            LossKind::Table.of("", "the subscriber's rows of this table, which are not saved".to_owned());
        let tables = accept.iter().filter(|value| value.starts_with(&unsaved.accept));
        losses.extend(
            tables.map(|value| pgleap_proto::agent::OnlyCopy { accept: value.clone(), ..unsaved.clone() }),
        );
        let maintenance = LossKind::Maintenance.of("", "the maintenance on these tables".to_owned());
        losses.extend(Some(maintenance).filter(|loss| accept.contains(&loss.accept)));
        self.require_consent(&caller.peer, operation, ("resync", &accept), losses).await?;
        let mut call = to_subscriber(operation, &topology, What::Resync(params));
        call.request.accepted = accept;
        self.relay(caller, &topology, writer, vec![call]).await
    }

    /// Makes the calls one after another, and returns their events.
    async fn relay(
        &self,
        caller: &Authorized,
        topology: &TrafficTopology,
        writer: Side,
        calls: Vec<Call>,
    ) -> Result<Events<ValidateEvent>, Status> {
        // The comparison loads the servers, so the audit log has it even if it is interrupted.
        self.audit.done(caller).await?;
        let nodes = ComparedNodes {
            writer: topology.leader(writer).what.name.clone(),
            follower: topology.leader(writer.other()).what.name.clone(),
            lacks_resync: topology.old.what.pglogical,
        };
        let (out, events) = mpsc::channel(64);
        let (api, stop, peer) = (self.clone(), self.stop.clone(), caller.peer.clone());
        tokio::spawn(async move {
            let run = async {
                out.send(Ok(event(validate_event::Kind::Nodes(nodes)))).await.ok()?;
                for call in calls {
                    let operation = call.request.operation.clone();
                    if let Err(status) = api.forward(&peer, call, &out).await? {
                        let detail = format!("failed: {}", status_diagnostic(&status).message);
                        // The caller needs the comparison's error more than that of the log.
                        let _ = api.record_comparison(&peer, &operation, detail).await;
                        return out.send(Err(status)).await.ok();
                    }
                }
                Some(())
            };
            tokio::select! {
                () = out.closed() => {}
                () = stop.cancelled() => {}
                _ = run => {}
            }
        });
        Ok(Box::pin(ReceiverStream::new(events)))
    }

    /// Agents forget their results when the operation ends, and the report needs them afterwards.
    async fn record_result(
        &self,
        peer: &Peer,
        request: &CompareRequest,
        result: &validate_event::Kind,
    ) -> Result<(), Status> {
        let (Some(What::Rows(params) | What::Resync(params)), validate_event::Kind::Rows(output)) =
            (&request.what, result)
        else {
            return Ok(());
        };
        let parts = [
            params.resume.then(|| "resumed".to_owned()),
            (1..100).contains(&params.sample_percent).then(|| format!("{}% sample", params.sample_percent)),
            (!params.tables.is_empty()).then(|| "selected tables".to_owned()),
            Some(format::validation(output)),
        ];
        self.record_comparison(
            peer,
            &request.operation,
            Vec::from_iter(parts.into_iter().flatten()).join(", "),
        )
        .await
    }

    async fn record_comparison(&self, peer: &Peer, operation: &str, detail: String) -> Result<(), Status> {
        let cluster = find(&self.raft.latest().state, operation)?.plan.cluster.clone();
        self.record(peer, Note::new(VALIDATED, &cluster, operation, detail).shortened()).await
    }

    /// Makes the call and streams its events. The outer None: the caller has disconnected.
    async fn forward(
        &self,
        peer: &Peer,
        Call { at, request, uncompared }: Call,
        out: &mpsc::Sender<Result<ValidateEvent, Status>>,
    ) -> Option<Result<(), Status>> {
        let OnHost { host, agent, what: node } = at;
        let failed = |error: Diagnostic| {
            Some(Err(precondition(error.context(format!("node {} on host {host}", node.name)))))
        };
        // A resynchronization changes something, so it names the agent that the log knows.
        let meant = self.raft.latest().state.agents.get(&host).map(Meant::from);
        let client = match meant.filter(|_| matches!(request.what, Some(What::Resync(_)))) {
            Some(meant) => self.agents.client_meaning(&host, &agent, &meant).await,
            None => self.agents.client(&host, &agent).await,
        };
        let mut client = match client {
            Ok(client) => client,
            Err(error) => return failed(error.diagnostic()),
        };
        let mut events = match client.compare(request.clone()).await {
            Ok(events) => events.into_inner(),
            Err(status) => return failed(status_diagnostic(&status)),
        };
        loop {
            let kind = match events.message().await.map(|event| event.map(|event| event.kind)) {
                Ok(Some(Some(step_event::Kind::Progress(progress)))) => {
                    validate_event::Kind::Progress(progress)
                }
                Ok(Some(Some(step_event::Kind::Log(line)))) => validate_event::Kind::Log(line),
                Ok(Some(Some(step_event::Kind::Finished(finished)))) => match result(finished) {
                    Ok(mut kind) => {
                        if let validate_event::Kind::Rows(output) = &mut kind {
                            output.tables += uncompared.tables;
                            output.differing.extend(uncompared.differing);
                            output.notes.extend(uncompared.notes);
                        }
                        let recorded = self.record_result(peer, &request, &kind).await;
                        return out.send(Ok(event(kind))).await.ok().map(|()| recorded);
                    }
                    Err(why) => return failed(why),
                },
                Ok(Some(None)) => continue,
                Ok(None) => return failed(no_result().with_hint("Run the command again.")),
                Err(status) => return failed(broken_off(&request, &status)),
            };
            out.send(Ok(event(kind))).await.ok()?;
        }
    }
}

/// The publisher's databases that are not replicated. Each is a difference, unless it was excluded or is about to follow.
fn uncompared(operation: &Operation, topology: &TrafficTopology, publisher: &ServerFacts) -> ValidatedOutput {
    let mut output = ValidatedOutput::default();
    let is_replicated = |name: &str| topology.cluster.databases.iter().any(|one| one.database == name);
    for DatabaseFacts { name, is_template, .. } in
        check::replicated(publisher).filter(|one| !is_replicated(&one.name))
    {
        let is_known = operation.traffic.databases.in_progress().any(|one| one.database.database == *name);
        if is_known || !is_template && operation.plan.replicates_ddl() {
            output
                .notes
                .push(format!("database \"{name}\" was not compared, because it is not replicated now"));
        } else {
            let fix = if name == "template1" {
                "empty its tables with TRUNCATE"
            } else {
                "see \"pgleap database replicate\""
            };
            output.tables += 1;
            output.differing.push(TableDifference {
                database: name.clone(),
                table: "the whole database".to_owned(),
                rows: 0,
                examples: vec![format!("it is not replicated; {fix}")],
            });
        }
    }
    output
}

fn event(kind: validate_event::Kind) -> ValidateEvent {
    ValidateEvent { kind: Some(kind) }
}

/// The error of a stream that has ended early. Without a diagnostic, the agent itself is gone.
fn broken_off(request: &CompareRequest, status: &Status) -> Diagnostic {
    if Diagnostic::from_status(status).is_some() || !matches!(request.what, Some(What::Rows(_))) {
        return status_diagnostic(status);
    }
    Diagnostic::new(Code::ValidationInterrupted, "the comparison was interrupted")
        .with_detail(format!("The connection to the agent was lost: {}.", status.message()))
        .with_hint(format!(
            "When the agent is running, run \"pgleap validate {} --resume\".",
            request.operation
        ))
}

fn no_result() -> Diagnostic {
    Diagnostic::unspecified("the agent returned no result")
}

/// The agent's result, or why there is none.
fn result(finished: Finished) -> Result<validate_event::Kind, Diagnostic> {
    match finished.outcome {
        Some(finished::Outcome::Done(done)) => match done.output.and_then(|output| output.kind) {
            Some(output::Kind::Validated(found)) => Ok(validate_event::Kind::Rows(found)),
            Some(output::Kind::CheckedIndexes(found)) => Ok(validate_event::Kind::Indexes(found)),
            _ => Err(no_result()),
        },
        Some(finished::Outcome::Failed(failed)) => {
            Err(failed.diagnostic().with_detail(failed.evidence.join("\n    ")))
        }
        Some(finished::Outcome::Blocked(blocked)) => Err(blocked.diagnostic()),
        None => Err(no_result().with_hint("Run the command again.")),
    }
}

/// The topology, if one cluster replicates from the other and the step `from` may start.
fn comparable(operation: &Operation, from: fn(&Kind) -> bool) -> Result<TrafficTopology, Diagnostic> {
    let cluster = &operation.plan.cluster;
    let (status, topology) = (operation.status_name(), operation.plan.traffic_topology());
    let topology = topology.ok_or_else(no_plan_yet)?;
    let error =
        |reason: String| Diagnostic::new(Code::CannotCompare, format!("cannot compare rows: {reason}"));
    match &operation.status {
        Lifecycle::Switching => {
            return Err(error(format!("a switchover of cluster \"{cluster}\" is in progress"))
                .with_hint(format!("Run \"pgleap watch {cluster}\", and try again when it has ended.")));
        }
        Lifecycle::Running | Lifecycle::Ready => {}
        Lifecycle::Stopped(stop) if !stop.cancelling && !stop.finishing => {}
        _ => {
            return Err(error(format!("the operation of cluster \"{cluster}\" is {status}"))
                .with_detail("Neither cluster replicates from the other."));
        }
    }
    let step = operation.plan.steps.iter().find(|step| step.action.kind.as_ref().is_some_and(from));
    let done = |id: &String| operation.steps.get(id).is_some_and(|record| record.state == StepState::Done);
    let is_analysis = |id: &str| {
        operation.plan.step(id).is_some_and(|step| matches!(step.action.kind, Some(Kind::Analyze(_))))
    };
    if step.is_some_and(|step| step.after.iter().all(|id| done(id) || is_analysis(id))) {
        return Ok(topology);
    }
    Err(error(format!("the new cluster of \"{cluster}\" does not replicate from the old one yet"))
        .with_detail("Step replicate.validate compares the rows as soon as it does.")
        .with_hint(format!("Run \"pgleap watch {cluster}\" to follow the progress.")))
}

/// A call to the subscriber's primary.
fn to_subscriber(operation: &Operation, topology: &TrafficTopology, what: What) -> Call {
    let request = CompareRequest { operation: operation.id.clone(), what: Some(what), accepted: Vec::new() };
    Call {
        at: topology.leader(operation.traffic.writer.other()).clone(),
        request,
        uncompared: ValidatedOutput::default(),
    }
}

/// The parameters of a comparison of rows.
fn rows(
    operation: &Operation,
    topology: &TrafficTopology,
    writer: Side,
    request: &ValidateRequest,
) -> Validate {
    let planned = operation.plan.steps.iter().find_map(|step| match &step.action.kind {
        Some(Kind::Validate(validate)) => Some(validate.clone()),
        _ => None,
    });
    let planned = planned.unwrap_or_default();
    let (cluster, follower) = (&topology.cluster, topology.leader(writer.other()));
    let publisher = topology.party(writer).unwrap_or_default();
    let slots = cluster.databases.iter().map(|database| DatabaseSlot {
        database: database.database.clone(),
        slot: match writer {
            Side::Old => database.forward_slot.clone(),
            Side::New => database.reverse_slot.clone(),
        },
        lsn: 0,
    });
    let rate = request.rows_per_second;
    Validate {
        node: Some(follower.what.clone()),
        publisher_node: publisher.node,
        publisher_agent: publisher.agent,
        subscription: match writer {
            Side::Old => cluster.tag.clone(),
            Side::New => cluster.reverse_tag.clone(),
        },
        slots: slots.collect(),
        parallel: planned.parallel,
        chunk_rows: planned.chunk_rows,
        rows_per_second: if rate == 0 { planned.rows_per_second } else { rate },
        tables: request.tables.clone(),
        sample_percent: request.sample_percent,
        resume: request.resume,
        skips_rows: false,
        max_snapshot_ms: planned.max_snapshot_ms,
        standbys: Vec::new(),
    }
}

/// The call to the new primary, whose indexes an upgrade may have damaged.
fn indexes(operation: &Operation, topology: &TrafficTopology, request: &ValidateRequest) -> Call {
    let indexes = CheckIndexes {
        node: Some(topology.new.what.clone()),
        databases: topology.cluster.databases.iter().map(|database| database.database.clone()).collect(),
        tables: request.tables.clone(),
    };
    let request = CompareRequest {
        operation: operation.id.clone(),
        what: Some(What::Indexes(indexes)),
        accepted: Vec::new(),
    };
    Call { at: topology.new.clone(), request, uncompared: ValidatedOutput::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_whose_agent_dies_can_be_resumed() {
        let request =
            |what| CompareRequest { operation: "shop-1".into(), what: Some(what), accepted: Vec::new() };
        let lost = Status::unknown("h2 protocol error");
        let error = broken_off(&request(What::Rows(Validate::default())), &lost);
        assert!(
            error.is(Code::ValidationInterrupted) && error.hint.contains("validate shop-1 --resume"),
            "{error}"
        );
        assert!(
            !broken_off(&request(What::Resync(Validate::default())), &lost).is(Code::ValidationInterrupted)
        );
    }
}
