//! The steps for poolers and balancers that are added to the plan of an operation.

use pgleap_proto::step::action::Kind;
use pgleap_proto::step::{Action, StageBalancer, StagePooler};

use super::subject::Subject;
use super::table::{Each, rows};
use super::{Plan, PlannedStep, Side};
use crate::fleet::ClusterSpec;

impl PlannedStep {
    /// Whether it is the step of a pooler or a balancer.
    pub fn is_route(&self) -> bool {
        matches!(self.action.kind, Some(Kind::StagePooler(_) | Kind::StageBalancer(_)))
    }
}

impl Plan {
    /// A step for each pooler and balancer of the cluster, with the plan's present primaries.
    pub fn routes(&self, cluster: &ClusterSpec, writer: Side) -> Vec<PlannedStep> {
        let Some(topology) = self.traffic_topology() else { return Vec::new() };
        let operation = &topology.cluster.operation;
        let poolers = cluster.poolers.iter().map(|pooler| {
            let stage = StagePooler {
                operation: operation.clone(),
                pooler: Some(pooler.message(cluster)),
                old_leader: topology.party(Side::Old),
                new_leader: topology.party(Side::New),
                refuse_session_pools: cluster.traffic.refuse_session_pools,
                close_session_pools: cluster.traffic.close_session_pools,
                writer: writer.message(),
                ..StagePooler::default()
            };
            (Each::Pooler, Subject::Pooler(pooler), Kind::StagePooler(stage))
        });
        let balancers = cluster.balancers.iter().map(|balancer| {
            let stage = StageBalancer {
                operation: operation.clone(),
                balancer: Some(balancer.message()),
                weights_stay: false,
                on_new: writer == Side::New,
            };
            (Each::Balancer, Subject::Balancer(balancer), Kind::StageBalancer(stage))
        });
        let step = |(each, subject, kind): (Each, Subject<'_>, Kind)| {
            let (row, (host, agent)) = (rows().find(|row| row.each == each)?, subject.place());
            Some(PlannedStep {
                id: row.id(subject.name()),
                phase: row.phase,
                host: host.clone(),
                agent: agent.clone(),
                title: row.title.replace("{node}", subject.name()),
                action: Action { kind: Some(kind) },
                commands: Vec::new(),
                undo: row.undo.map(str::to_owned),
                waits_for: None,
                after: Vec::new(),
                finish: row.finish,
            })
        };
        poolers.chain(balancers).filter_map(step).collect()
    }
}
