//! `validate`: has the leader that follows compare its rows with those of the one that takes the writes, and
//! passes its progress on live. On request, it then has the indexes of the new cluster checked. Both end when
//! the caller disconnects. `resync` has tables recreated before they are compared.

use pgleap_proto::agent::compare_request::What;
use pgleap_proto::agent::{CompareRequest, Finished, finished, step_event};
use pgleap_proto::caller::Meant;
use pgleap_proto::fleet::{ComparedNodes, ResyncRequest, ValidateEvent, ValidateRequest, validate_event};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{CheckIndexes, DatabaseSlot, Validate, output};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::error::{find, refused};
use super::{Api, Events};
use crate::explain::explain_status;
use pgleap_core::plan::{OnHost, Side, TrafficTopology};
use crate::raft::audit::Asked;
use pgleap_core::state::{Operation, Status as Stands, StepState};

/// One call to an agent.
struct Call {
    at: OnHost<Node>,
    request: CompareRequest,
}

impl Api {
    pub(super) async fn run_validate(
        &self,
        asked: &Asked,
        request: ValidateRequest,
    ) -> Result<Events<ValidateEvent>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        if request.sample_percent > 100 {
            return Err(Status::invalid_argument("a sample has from 1 to 100 percent of the rows"));
        }
        let topology = comparable(operation, |kind| matches!(kind, Kind::Validate(_)))
            .map_err(Status::failed_precondition)?;
        let writer = operation.traffic.writer;
        let mut calls = vec![to_subscriber(
            operation,
            &topology,
            What::Rows(rows(operation, &topology, writer, &request)),
        )];
        if request.indexes {
            calls.push(indexes(operation, &topology, &request));
        }
        self.relay(asked, &topology, writer, calls).await
    }

    pub(super) async fn run_resync(
        &self,
        asked: &Asked,
        ResyncRequest { name, tables, database }: ResyncRequest,
    ) -> Result<Events<ValidateEvent>, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &name)?;
        if tables.is_empty() {
            return Err(Status::invalid_argument("no tables are named for the resynchronization"));
        }
        // A table may be what keeps the new cluster from catching up.
        let topology = comparable(operation, |kind| matches!(kind, Kind::CatchUp(_)));
        let (topology, writer) = (topology.map_err(Status::failed_precondition)?, operation.traffic.writer);
        let mut params =
            rows(operation, &topology, writer, &ValidateRequest { tables, ..Default::default() });
        params.slots.retain(|slot| database.is_empty() || slot.database == database);
        if params.slots.is_empty() {
            return Err(Status::invalid_argument(format!("no replicated database is called \"{database}\"")));
        }
        let call = to_subscriber(operation, &topology, What::Resync(params));
        self.relay(asked, &topology, writer, vec![call]).await
    }

    /// Makes the calls one after another, and returns their events.
    async fn relay(
        &self,
        asked: &Asked,
        topology: &TrafficTopology,
        writer: Side,
        calls: Vec<Call>,
    ) -> Result<Events<ValidateEvent>, Status> {
        // The comparison loads the servers, so the audit log has it even if it is interrupted.
        self.audit.done(asked).await?;
        let nodes = ComparedNodes {
            writer: topology.leader(writer).what.name.clone(),
            follower: topology.leader(writer.other()).what.name.clone(),
        };
        let (out, events) = mpsc::channel(64);
        let (api, stop) = (self.clone(), self.stop.clone());
        tokio::spawn(async move {
            let run = async {
                out.send(Ok(event(validate_event::Kind::Nodes(nodes)))).await.ok()?;
                for call in calls {
                    if let Err(status) = api.pass_on(call, &out).await? {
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

    /// Makes the call and passes its events on as they come. The outer None: the caller has disconnected.
    async fn pass_on(
        &self,
        Call { at, request }: Call,
        out: &mpsc::Sender<Result<ValidateEvent, Status>>,
    ) -> Option<Result<(), Status>> {
        let OnHost { host, agent, what: node } = at;
        let failed = |why: String| {
            Some(Err(Status::failed_precondition(format!("node {} on host {host}: {why}", node.name))))
        };
        // A resynchronization changes something, so it names the agent that the log knows.
        let meant = self.raft.latest().state.agents.get(&host).map(Meant::from);
        let client = match meant.filter(|_| matches!(request.what, Some(What::Resync(_)))) {
            Some(meant) => self.agents.client_meaning(&host, &agent, &meant).await,
            None => self.agents.client(&host, &agent).await,
        };
        let mut client = match client {
            Ok(client) => client,
            Err(error) => return failed(error.to_string()),
        };
        let mut events = match client.compare(request).await {
            Ok(events) => events.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => {
                return failed("its agent is too old for this: update it".to_owned());
            }
            Err(status) => return failed(explain_status(&status)),
        };
        loop {
            let kind = match events.message().await.map(|event| event.map(|event| event.kind)) {
                Ok(Some(Some(step_event::Kind::Progress(progress)))) => {
                    validate_event::Kind::Progress(progress)
                }
                Ok(Some(Some(step_event::Kind::Log(line)))) => validate_event::Kind::Log(line),
                Ok(Some(Some(step_event::Kind::Finished(finished)))) => match result(finished) {
                    Ok(kind) => return out.send(Ok(event(kind))).await.ok().map(Ok),
                    Err(why) => return failed(why),
                },
                Ok(Some(None)) => continue,
                Ok(None) => return failed("its agent ended without a result; run it again".to_owned()),
                Err(status) => return failed(explain_status(&status)),
            };
            out.send(Ok(event(kind))).await.ok()?;
        }
    }
}

fn event(kind: validate_event::Kind) -> ValidateEvent {
    ValidateEvent { kind: Some(kind) }
}

/// PURE: what an agent found, or why it found nothing.
fn result(finished: Finished) -> Result<validate_event::Kind, String> {
    match finished.outcome {
        Some(finished::Outcome::Done(done)) => match done.output.and_then(|output| output.kind) {
            Some(output::Kind::Validated(found)) => Ok(validate_event::Kind::Rows(found)),
            Some(output::Kind::CheckedIndexes(found)) => Ok(validate_event::Kind::Indexes(found)),
            _ => Err("its agent gave no result; install the same version everywhere".to_owned()),
        },
        Some(finished::Outcome::Failed(failed)) => {
            Err([vec![failed.message], failed.evidence].concat().join("\n    "))
        }
        Some(finished::Outcome::Blocked(blocked)) => Err(blocked.reason),
        None => Err("its agent gave no result; run it again".to_owned()),
    }
}

/// PURE: both leaders, if one follows the other and the step `from` may begin.
fn comparable(operation: &Operation, from: fn(&Kind) -> bool) -> Result<TrafficTopology, String> {
    let cluster = &operation.plan.cluster;
    let (status, topology) = (operation.status_name(), operation.plan.traffic_topology());
    let topology = topology.ok_or("this plan was made by an older pgleap")?;
    match &operation.status {
        Stands::Switching => {
            return Err(format!(
                "the writes of cluster {cluster} are moving; compare the rows afterwards: pgleap watch {cluster}"
            ));
        }
        Stands::Running | Stands::AtGate => {}
        Stands::Stopped(stop) if !stop.cancelling && !stop.finishing => {}
        _ => {
            return Err(format!("the operation of cluster {cluster} is {status}: no side follows the other"));
        }
    }
    let step = operation.plan.steps.iter().find(|step| step.action.kind.as_ref().is_some_and(from));
    let done = |id: &String| operation.steps.get(id).is_some_and(|record| record.state == StepState::Done);
    if step.is_some_and(|step| step.after.iter().all(done)) {
        return Ok(topology);
    }
    Err(format!(
        "the new cluster of {cluster} does not follow the old one yet, so there is nothing to compare; step replicate.validate compares all \
         rows as soon as it does: pgleap watch {cluster}"
    ))
}

/// PURE: a call to the subscriber's primary.
fn to_subscriber(operation: &Operation, topology: &TrafficTopology, what: What) -> Call {
    let request = CompareRequest { operation: operation.id.clone(), what: Some(what) };
    Call { at: topology.leader(operation.traffic.writer.other()).clone(), request }
}

/// PURE: the parameters of a comparison of rows.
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
    }
}

/// PURE: the call to the new leader, whose indexes an upgrade may have damaged.
fn indexes(operation: &Operation, topology: &TrafficTopology, request: &ValidateRequest) -> Call {
    let indexes = CheckIndexes {
        node: Some(topology.new.what.clone()),
        databases: topology.cluster.databases.iter().map(|database| database.database.clone()).collect(),
        tables: request.tables.clone(),
    };
    let request = CompareRequest { operation: operation.id.clone(), what: Some(What::Indexes(indexes)) };
    Call { at: topology.new.clone(), request }
}
