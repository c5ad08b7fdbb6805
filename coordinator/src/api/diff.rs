//! `diff`: compares the schemas of both clusters. The coordinator reads digests of all objects from the agents of
//! both primaries, then the definitions of those that differ, and stores nothing.

use std::time::Duration;

use pgleap_proto::agent::definitions_request::State as Time;
use pgleap_proto::agent::{DefinitionsRequest, ObjectName};
use pgleap_proto::fleet::{DiffReply, DiffRequest};
use pgleap_proto::node::Node;
use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{CleanPromoted, LogicalCopy};
use pgleap_proto::{Code, Diagnostic};
use prost::Message as _;
use tonic::{Request, Status};

use super::Api;
use super::error::{find, no_plan_yet, precondition, refused};
use crate::driver::status_diagnostic;
use crate::explain::no_response;
use crate::raft::audit::Authorized;
use pgleap_core::definitions::{Difference, Earlier, Objects, States, accept};
use pgleap_core::plan::{OnHost, TrafficTopology};
use pgleap_core::state::{Operation, StepState};

/// Longest wait for one agent's reply.
const RPC_TIMEOUT: Duration = Duration::from_secs(180);
/// Differing objects whose definitions are read. Their names have to fit into one request.
const MAX_OBJECTS: usize = 50_000;
/// The differences have to fit into one reply.
const MAX_REPLY_BYTES: usize = 12 * 1024 * 1024;

/// Why the differences have no reasons.
const NOT_RECORDED: &str = "the agents have no record of the schemas at the conversion or the latest switchover: \
    the operation has recorded none, or a cluster failed over before the record was copied";

/// The result of a comparison.
#[derive(Debug, Clone)]
pub(super) struct Compared {
    /// Everything that differs.
    pub differences: Vec<Difference>,
    /// Why it is unknown which cluster changed what. Empty: it is known.
    pub unexplained: String,
    /// Objects that differ and were not compared any further.
    pub left_out: usize,
    /// What kept the subscriber from catching up, so that the differences could not be confirmed.
    pub stall: Option<String>,
}

/// Where definitions come from: an agent, the node that it reads, and the time.
struct Source<'a> {
    at: &'a OnHost<Node>,
    time: Time,
    /// Is asked if `at` has no record of that time.
    fallback: Option<&'a OnHost<Node>>,
    /// The name of each database now, and at that time.
    names: Vec<[String; 2]>,
}

impl Api {
    pub(super) async fn show_diff(
        &self,
        caller: &Authorized,
        request: DiffRequest,
    ) -> Result<DiffReply, Status> {
        let state = self.raft.read().await.map_err(refused)?.state;
        let operation = find(&state, &request.name)?;
        let topology = comparable(operation).map_err(precondition)?;
        // Write the audit entry first. If that fails, show nothing.
        self.audit.done(caller).await?;
        let compared = self.compare_schemas(operation, &topology, &|_| false).await;
        let Compared { differences, unexplained, left_out, .. } = compared.map_err(precondition)?;
        let mut reply = DiffReply {
            operation: operation.id.clone(),
            old_major: operation.plan.old_major,
            new_major: operation.plan.new_major,
            writer: operation.traffic.writer.to_string(),
            unexplained,
            left_out: u64::try_from(left_out).unwrap_or(u64::MAX),
            ..DiffReply::default()
        };
        let mut bytes = 0;
        let values = accept::values(&differences);
        for difference in differences {
            let value = values.get(&difference.object).filter(|_| difference.blocks_switchover());
            let difference = difference.present(value.cloned().unwrap_or_default());
            bytes += difference.encoded_len();
            if bytes > MAX_REPLY_BYTES {
                reply.left_out += 1;
            } else {
                reply.differences.push(difference);
            }
        }
        Ok(reply)
    }

    /// Compares the schemas of both clusters. Changes nothing.
    pub(super) async fn compare_definitions(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<Compared, Diagnostic> {
        let (writer, old_major) = (operation.traffic.writer, operation.plan.old_major);
        // Both records of the conversion were made on the seed's host. The standbys of a primary copy its records.
        let seed = seed_of(operation).filter(|seed| seed.host != topology.new.host);
        let source = |at, time, fallback, switchovers| {
            let names = |one| {
                [u64::MAX, switchovers]
                    .map(|since| operation.traffic.databases.former_name(one, since).to_owned())
            };
            Source { at, time, fallback, names: topology.cluster.databases.iter().map(names).collect() }
        };
        let mut sources = vec![
            source(&topology.old, Time::Now, None, u64::MAX),
            source(&topology.new, Time::Now, None, u64::MAX),
            source(&topology.new, Time::OldAtConversion, seed.as_ref(), 0),
            source(&topology.new, Time::NewAtConversion, seed.as_ref(), 0),
        ];
        if operation.traffic.count > 0 {
            sources.push(source(topology.leader(writer), Time::AtTakeover, None, operation.traffic.count));
        }
        let databases = topology.cluster.databases.iter().map(|database| database.database.clone()).collect();
        let request = DefinitionsRequest {
            operation: operation.id.clone(),
            databases,
            salt: uuid::Uuid::new_v4().to_string(),
            with_details: true,
            logins: topology.uncompared_roles(),
            ..DefinitionsRequest::default()
        };
        let states = self.read(&sources, &request, old_major).await?;
        let mut objects = states.differing();
        let left_out = objects.len().saturating_sub(MAX_OBJECTS);
        objects.truncate(MAX_OBJECTS);
        let unexplained = if states.earlier.is_some() { "" } else { NOT_RECORDED }.to_owned();
        let differences = if objects.is_empty() {
            Vec::new()
        } else {
            let request = DefinitionsRequest { objects, ..request };
            self.read(&sources, &request, old_major).await?.compare(writer)
        };
        Ok(Compared { differences, unexplained, left_out, stall: None })
    }

    /// The tables that the publisher lacks.
    pub(super) async fn tables_of_subscriber(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<Vec<ObjectName>, Diagnostic> {
        let databases = topology.cluster.databases.iter().map(|one| one.database.clone()).collect();
        let request = DefinitionsRequest {
            operation: operation.id.clone(),
            databases,
            ..DefinitionsRequest::default()
        };
        let read = |side| self.read_one(topology.leader(side), Time::Now, request.clone());
        // In this order, a table that is being created is not reported.
        let own = read(operation.traffic.writer.other()).await?.unwrap_or_default();
        let published = read(operation.traffic.writer).await?.unwrap_or_default();
        let mut tables =
            Vec::from_iter(own.into_keys().filter(|one| one.kind == "table" && !published.contains_key(one)));
        tables.sort_by_cached_key(|one| (one.database.clone(), one.name.clone()));
        Ok(tables)
    }

    /// Reads all sources concurrently: the old and the new cluster now and at the conversion, and, after a
    /// switchover, the publisher at the time of that switchover.
    async fn read(
        &self,
        sources: &[Source<'_>],
        request: &DefinitionsRequest,
        old_major: u32,
    ) -> Result<States, Diagnostic> {
        let all = sources.iter().map(|source| self.read_any(source, request.clone()));
        let mut all = futures::future::try_join_all(all).await?.into_iter();
        let mut next = || all.next().flatten();
        let (old, new) = (next().unwrap_or_default(), next().unwrap_or_default());
        let at_conversion = next().zip(next());
        let takeover = next();
        let is_known = sources.len() == 4 || takeover.is_some();
        let earlier = at_conversion.filter(|_| is_known).map(|(old, new)| Earlier { old, new, takeover });
        Ok(States { old, new, earlier, old_major })
    }

    async fn read_any(
        &self,
        source: &Source<'_>,
        mut request: DefinitionsRequest,
    ) -> Result<Option<Objects>, Diagnostic> {
        let renamed = || source.names.iter().filter(|[now, former]| now != former);
        for name in
            request.databases.iter_mut().chain(request.objects.iter_mut().map(|object| &mut object.database))
        {
            if let Some([_, former]) = renamed().find(|[now, _]| now == name) {
                name.clone_from(former);
            }
        }
        let found = match (self.read_one(source.at, source.time, request.clone()).await?, source.fallback) {
            (None, Some(at)) => self.read_one(at, source.time, request).await?,
            (found, _) => found,
        };
        let with_present_name = |(mut object, definition): (ObjectName, _)| {
            if let Some([now, _]) = renamed().find(|[_, former]| *former == object.database) {
                object.database.clone_from(now);
            }
            (object, definition)
        };
        Ok(found.map(|objects| objects.into_iter().map(with_present_name).collect()))
    }

    async fn read_one(
        &self,
        at: &OnHost<Node>,
        time: Time,
        request: DefinitionsRequest,
    ) -> Result<Option<Objects>, Diagnostic> {
        let OnHost { host, agent, what: node } = at;
        let is_now = time == Time::Now;
        let call = async {
            let client = self.agents.client(host, agent).await.map_err(|error| error.diagnostic());
            // The recorded schemas are optional.
            let mut client = match client {
                Err(_) if !is_now => return Ok(None),
                client => client?.max_encoding_message_size(pgleap_proto::MAX_MESSAGE_BYTES),
            };
            let request = DefinitionsRequest { node: Some(node.clone()), state: time.into(), ..request };
            let explain = |status: Status| {
                status_diagnostic(&status).context(format!("node {} on host {host}", node.name))
            };
            let replies = client.definitions(Request::new(request)).await;
            if replies.as_ref().is_err_and(|status| status.code() == tonic::Code::Unavailable) {
                // The agent may have restarted: connect again next time.
                self.agents.forget(host, agent);
            }
            let mut replies = match replies {
                Err(_) if !is_now => return Ok(None),
                replies => replies.map_err(explain)?.into_inner(),
            };
            let mut found = Objects::new();
            while let Some(reply) = replies.message().await.map_err(explain)? {
                if reply.missing {
                    return Ok(None);
                }
                let named = reply
                    .definitions
                    .into_iter()
                    .filter_map(|mut definition| Some((definition.object.take()?, definition)));
                found.extend(named);
            }
            Ok(Some(found))
        };
        tokio::time::timeout(RPC_TIMEOUT, call).await.map_err(|_| {
            let message = format!("node {} on host {host}: {}", node.name, no_response(RPC_TIMEOUT));
            Diagnostic::unspecified(message)
        })?
    }
}

/// The topology, if both primaries are running.
pub(super) fn comparable(operation: &Operation) -> Result<TrafficTopology, Diagnostic> {
    let cluster = &operation.plan.cluster;
    if !operation.is_active() {
        let message = format!(
            "nothing to compare: the operation of cluster \"{cluster}\" is {}",
            operation.status_name()
        );
        return Err(Diagnostic::new(Code::CannotCompare, message).with_detail("Only one cluster is left."));
    }
    let topology = operation.plan.traffic_topology().ok_or_else(no_plan_yet)?;
    let is_running = operation.plan.steps.iter().any(|step| {
        matches!(&step.action.kind, Some(Kind::CreateMarker(create)) if create.inherited)
            && operation.steps.get(&step.id).is_some_and(|record| record.state == StepState::Done)
    });
    if is_running {
        return Ok(topology);
    }
    let message = format!("nothing to compare: the new cluster of \"{cluster}\" is not running yet");
    Err(Diagnostic::new(Code::CannotCompare, message)
        .with_detail("It can be compared after step upgrade.create_marker.")
        .with_hint(format!("Run \"pgleap watch {cluster}\" to follow the progress.")))
}

/// The node that was upgraded, with its host.
fn seed_of(operation: &Operation) -> Option<OnHost<Node>> {
    operation.plan.steps.iter().find_map(|step| match &step.action.kind {
        Some(
            Kind::CleanPromoted(CleanPromoted { node, .. }) | Kind::CopySchema(LogicalCopy { node, .. }),
        ) => Some(OnHost { host: step.host.clone(), agent: step.agent.clone(), what: node.clone()? }),
        _ => None,
    })
}
