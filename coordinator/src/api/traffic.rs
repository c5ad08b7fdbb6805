//! `switch-reads`, `switchover`, `reverse` and `finish`. A switchover first looks for data that replication
//! does not carry, then proposes the command.

use std::time::Duration;

use pgleap_common::tls::Peer;
use pgleap_proto::agent::{DatabaseFacts, InspectRequest, NodeQuery, ServerFacts};
use pgleap_proto::fleet::{
    FinishReply, FinishRequest, SwitchReadsReply, SwitchReadsRequest, SwitchoverReply, SwitchoverRequest,
    TrySwitchoverReply, TrySwitchoverRequest,
};
use tokio::time::Instant;
use tonic::Status;

use super::comparisons::DIFFERING_ROWS;
use super::error::{find, operation_of, refused};
use super::propose::Target;
use super::{Api, consents};
use pgleap_core::apply_health::{CONFLICTS, DDL, LAG, UNLOGGED, refusal};
use pgleap_core::check;
use pgleap_core::codes::{Occasion, code};
use pgleap_core::definitions::accept::PREFIX;
use crate::driver::{DryRun, dry_run, wait_until_applied};
use crate::explain::explain_status;
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::{Command, Operation, READS, Status as Stands};

/// Longest wait for the facts of one node.
const INSPECT: Duration = Duration::from_secs(60);

/// Longest time for taking a dry run back.
const TAKE_BACK: Duration = Duration::from_secs(20);

/// The name for `--accept` of materialized views. Where DDL travels, so do their refreshes, and nobody is
/// asked.
const REFRESHED: &str = "materialized-views";

/// One kind of data that replication does not carry: its name for `--accept`, how to count it, and what
/// happens to it in a switchover.
struct Uncarried {
    name: &'static str,
    count: fn(&DatabaseFacts) -> u64,
    what: &'static str,
    consequence: &'static str,
}

const UNCARRIED: [Uncarried; 3] = [
    Uncarried {
        name: "large-objects",
        count: |database| database.large_objects,
        what: "large objects",
        consequence: "those written since the conversion (or the latest switchover) are missing or old on the other side",
    },
    Uncarried {
        name: UNLOGGED,
        count: |database| u64::try_from(database.unlogged_tables.len()).unwrap_or(u64::MAX),
        what: "unlogged tables",
        consequence: "their rows stay behind: they are empty, or as they were, on the other side",
    },
    Uncarried {
        name: REFRESHED,
        count: |database| database.materialized_views,
        what: "materialized views",
        consequence: "they are as old there as their latest refresh on that side; refresh them after the switchover",
    },
];

/// The name for `--accept` of databases created after the plan. They have no publication, slot and
/// subscription.
const NEW_DATABASES: &str = "new-databases";

impl Api {
    pub(super) async fn move_reads(
        &self,
        peer: &Peer,
        request: SwitchReadsRequest,
    ) -> Result<SwitchReadsReply, Status> {
        let SwitchReadsRequest { name, percent, request_id } = request;
        let percent = u8::try_from(percent).unwrap_or(u8::MAX);
        let operation = self
            .propose_for(peer, Target::Operation(&name), &request_id, |operation| Command::SetReads {
                operation,
                percent,
            })
            .await?;
        Ok(SwitchReadsReply { operation })
    }

    pub(super) async fn switch_writes(
        &self,
        peer: &Peer,
        request: SwitchoverRequest,
    ) -> Result<SwitchoverReply, Status> {
        let to = Side::of_message(request.to)
            .ok_or_else(|| Status::invalid_argument("the request names no side; update pgleap"))?;
        let SwitchoverRequest { name, accept, request_id, .. } = request;
        known(&accept)?;
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: give the same answer without asking the agent again.
        if let Some(reply) = state.requests.get(&request_id) {
            return Ok(SwitchoverReply { operation: operation_of(reply.clone(), &request_id)? });
        }
        let found = find(&state, &name)?;
        // If the log would refuse the request anyway, skip the checks and let the log give its reason.
        if found.traffic.writer != to
            && found.status == pgleap_core::state::Status::AtGate
            && let Some(topology) = found.plan.traffic_topology()
            && ![&topology.old, &topology.new].iter().any(|at| found.abandoned.contains(&at.host))
        {
            self.may_move(found, &topology, to, &accept).await?;
        }
        let accepted = accept.clone();
        let operation =
            self.propose_for(peer, Target::Operation(&name), &request_id, |operation| {
                Command::BeginSwitchover { operation, to, accepted }
            })
            .await?;
        Ok(SwitchoverReply { operation })
    }

    /// Refuses to move the writes where that would lose something that nobody has accepted. Changes nothing.
    async fn may_move(
        &self,
        found: &Operation,
        topology: &TrafficTopology,
        to: Side,
        accept: &[String],
    ) -> Result<(), Status> {
        let (operation, traffic) = (found.id.as_str(), &found.plan.traffic);
        let carries = async {
            let (source, target) =
                tokio::join!(self.source_facts(topology, to.other()), self.source_facts(topology, to));
            let source = source?;
            let accepted: Vec<String> = accept
                .iter()
                .cloned()
                .chain(found.plan.carries_ddl().then(|| REFRESHED.to_owned()))
                .chain(unlogged_are_empty(&source, target.as_ref().ok()).then(|| UNLOGGED.to_owned()))
                .collect();
            carried(&source, topology, &accepted).map_err(Status::failed_precondition)?;
            // If the target cannot be inspected, the switchover itself fails when it prepares the
            // target, and gives the reason.
            self.ask_consent(topology, to, (&source, target.ok().as_ref()), accept).await
        };
        let applies = async {
            let (about, bounds) = ((operation, topology, to), (traffic, accept));
            let applied = wait_until_applied(&self.agents, about, bounds, Instant::now()).await;
            applied.map_err(|found| {
                Status::failed_precondition(format!(
                    "the {to} cluster cannot take the writes now:\n{}\nNothing was changed, and no client was paused.",
                    refusal(&found)
                ))
            })
        };
        let schema = async { Ok(self.check_schema(found, topology, accept).await) };
        let (.., schema) = tokio::try_join!(carries, applies, schema)?;
        // Compare once more: recent DDL has been applied by now, and may have made the first comparison fail.
        if schema.is_err() {
            self.check_schema(found, topology, accept).await.map_err(Status::failed_precondition)?;
        }
        // Last, because that DDL may have rewritten tables.
        self.check_rows(found, topology, accept).await.map_err(Status::failed_precondition)
    }

    /// Tries everything up to the pause, and takes it back.
    pub(super) async fn try_switch_writes(
        &self,
        request: TrySwitchoverRequest,
    ) -> Result<TrySwitchoverReply, Status> {
        let to = Side::of_message(request.to)
            .ok_or_else(|| Status::invalid_argument("the request names no side; update pgleap"))?;
        known(&request.accept)?;
        let state = self.raft.read().await.map_err(refused)?.state;
        let found = find(&state, &request.name)?.clone();
        let topology =
            found.plan.traffic_topology().filter(|_| found.traffic.writer != to).ok_or_else(|| {
                Status::failed_precondition(format!(
                    "the {to} cluster takes the writes already. Nothing was changed."
                ))
            })?;
        if found.status == Stands::AtGate {
            self.may_move(&found, &topology, to, &request.accept).await?;
        }
        let last = found.traffic.last.as_ref().filter(|last| last.decided);
        let mut reply = TrySwitchoverReply {
            operation: found.id.clone(),
            course: course(&topology, &found, to),
            measured_ms: last.and_then(|last| last.pause_us).map(|us| us as f64 / 1000.0),
            hold_ms: found.plan.traffic.hold_ms,
            ..TrySwitchoverReply::default()
        };
        let parts = (self.raft.clone(), self.agents.clone(), self.live.clone());
        // It has to take back what it prepared, even if the caller goes away.
        let tried = tokio::spawn(async move { dry_run(parts, &found, to, &request.accept, TAKE_BACK).await });
        let DryRun { reason, evidence, in_the_way, notes, expected } =
            tried.await.map_err(|error| Status::internal(error.to_string()))?.map_err(refused)?;
        (reply.reason, reply.evidence, reply.in_the_way, reply.notes) = (reason, evidence, in_the_way, notes);
        reply.code = code(Occasion::Try, &reply.reason);
        reply.expected_ms = expected.iter().map(|part| part.us as f64 / 1000.0).reduce(|sum, ms| sum + ms);
        reply.expected_parts = expected;
        Ok(reply)
    }

    pub(super) async fn finish_operation(
        &self,
        peer: &Peer,
        request: FinishRequest,
    ) -> Result<FinishReply, Status> {
        let FinishRequest { name, decommission, request_id, stay_on } = request;
        let state = self.raft.read().await.map_err(refused)?.state;
        // The request is repeated after it succeeded: give the same answer, whatever the operation's state is
        // now.
        if state.requests.get(&request_id).is_none() {
            stays_on(find(&state, &name)?, stay_on).map_err(Status::failed_precondition)?;
        }
        let operation = self
            .propose_for(peer, Target::Operation(&name), &request_id, |operation| Command::Finish {
                operation,
                decommission,
            })
            .await?;
        Ok(FinishReply { operation })
    }

    pub(super) async fn source_facts(
        &self,
        topology: &TrafficTopology,
        side: Side,
    ) -> Result<ServerFacts, Status> {
        let at = topology.leader(side);
        let query = NodeQuery { node: Some(at.what.clone()), ..NodeQuery::default() };
        let ask = async {
            let mut client = self.agents.client(&at.host, &at.agent).await.map_err(|e| e.to_string())?;
            let request = InspectRequest { nodes: vec![query], ..InspectRequest::default() };
            let reply = client.inspect(request).await.map_err(|status| {
                self.agents.forget(&at.host, &at.agent);
                explain_status(&status)
            })?;
            let node = reply.into_inner().nodes.into_iter().next();
            let server = node.filter(|node| node.running).and_then(|node| node.server);
            server.ok_or_else(|| "the server does not run".to_owned())
        };
        let late = || Err(format!("no answer within {} s", INSPECT.as_secs()));
        let answer = tokio::time::timeout(INSPECT, ask).await.unwrap_or_else(|_| late());
        answer.map_err(|why| {
            let node = &at.what.name;
            Status::failed_precondition(format!(
                "{node}, the leader of the {side} cluster on host {}, could not be looked at: {why}. Nothing was changed.",
                at.host
            ))
        })
    }
}

/// PURE: what a switchover does, in order.
fn course(topology: &TrafficTopology, operation: &Operation, to: Side) -> Vec<String> {
    let (from, there) = (&topology.leader(to.other()).what.name, &topology.leader(to).what.name);
    let acquire = operation.plan.traffic.acquire_ms;
    let mut course = Vec::new();
    let balancers: Vec<&str> = topology.balancers.iter().map(|at| at.what.name.as_str()).collect();
    if !balancers.is_empty() {
        course.push(format!("reads go to the {to} cluster ({}), while clients go on", balancers.join(", ")));
    }
    let poolers: Vec<&str> = topology.poolers.iter().map(|at| at.what.name.as_str()).collect();
    course.push(match poolers.is_empty() {
        true => "no pooler is declared: every client loses its connection".to_owned(),
        false => {
            format!("clients wait: {} let transactions end, for {acquire} ms at most", poolers.join(", "))
        }
    });
    course.push(format!("{from} refuses clients, and {there} applies what is left"));
    course.push(format!("the {to} cluster takes the writes: {there} lets clients in"));
    course.push(format!("{from} follows {there}"));
    course
}

/// Refuses `finish` if another major would stay than the person meant. If the writes never moved to the new
/// cluster, `finish` gives the upgrade up, so the person has to name the major that stays.
fn stays_on(operation: &Operation, stay_on: u32) -> Result<(), String> {
    let (plan, writer) = (&operation.plan, operation.traffic.writer);
    let may_finish = match &operation.status {
        Stands::AtGate => true,
        Stands::Stopped(stop) => stop.failover,
        Stands::Switching => {
            operation.traffic.switchover.as_ref().is_some_and(|switchover| switchover.served)
        }
        _ => false,
    };
    // The log refuses `finish` in this state and says why.
    if !may_finish || operation.held().is_some() {
        return Ok(());
    }
    let (stays, goes) = match writer {
        Side::Old => (plan.old_major, plan.new_major),
        Side::New => (plan.new_major, plan.old_major),
    };
    let cluster = &plan.cluster;
    if operation.traffic.count == 0 && stay_on != stays {
        return Err(format!(
            "writes were never moved to the new cluster (PostgreSQL {goes}), so cluster {cluster} would stay on PostgreSQL {stays} for good, and the \
             new servers be left behind. To move them first: pgleap switchover {cluster}. To take everything back: pgleap cancel {cluster}. If \
             {stays} is to stay all the same: pgleap finish {cluster} --stay-on {stays}. Nothing was changed."
        ));
    }
    if stay_on != 0 && stay_on != stays {
        return Err(format!(
            "the {writer} cluster takes the writes, so PostgreSQL {stays} would stay and not {stay_on}: pgleap finish {cluster} --stay-on {stays}, \
             or move the writes first. Nothing was changed."
        ));
    }
    Ok(())
}

/// The values of `--accept`.
pub(crate) fn acceptable() -> Vec<&'static str> {
    let here = [NEW_DATABASES, READS, CONFLICTS, LAG, DDL, DIFFERING_ROWS].into_iter().chain(consents::NAMES);
    UNCARRIED.iter().map(|kind| kind.name).chain(here).collect()
}

/// Refuses names that nobody can accept. The schema comparison checks those of single differences.
fn known(accept: &[String]) -> Result<(), Status> {
    let names = acceptable();
    match accept.iter().find(|name| !names.contains(&name.as_str()) && !name.starts_with(PREFIX)) {
        None => Ok(()),
        Some(name) => Err(Status::invalid_argument(format!(
            "\"{name}\" is nothing to accept; known are {}",
            names.join(", ")
        ))),
    }
}

/// Refuses the switchover if the replicated databases contain data that replication does not carry and whose
/// loss was not accepted.
fn carried(server: &ServerFacts, topology: &TrafficTopology, accept: &[String]) -> Result<(), String> {
    let mut lines = Vec::new();
    let mut cures = Vec::new();
    for prepared in &server.prepared {
        lines.push(format!(
            "  prepared transaction \"{}\" of {} in database \"{}\" is {} s old and would block it",
            prepared.gid, prepared.owner, prepared.database, prepared.age_seconds
        ));
    }
    if !lines.is_empty() {
        cures.push("COMMIT PREPARED or ROLLBACK PREPARED each".to_owned());
    }
    let replicated = |database: &&DatabaseFacts| {
        topology.cluster.databases.iter().any(|known| known.database == database.name)
    };
    if !accept.iter().any(|name| name == NEW_DATABASES) {
        let new: Vec<String> = check::replicated(server)
            .filter(|database| !replicated(database))
            .map(|database| {
                format!(
                    "  database \"{}\" was made after the operation was started and is not replicated: what is written to it stays behind",
                    database.name
                )
            })
            .collect();
        if !new.is_empty() {
            cures.push(format!(
                "drop new databases, or cancel and start again to have them replicated, or accept that they stay behind with --accept \
                 {NEW_DATABASES}"
            ));
        }
        lines.extend(new);
    }
    for kind in UNCARRIED.iter().filter(|kind| !accept.iter().any(|name| name == kind.name)) {
        let found: Vec<String> = server
            .databases
            .iter()
            .filter(replicated)
            .filter(|database| (kind.count)(database) > 0)
            .map(|database| {
                let count = (kind.count)(database);
                format!("  database \"{}\" has {count} {}: {}", database.name, kind.what, kind.consequence)
            })
            .collect();
        if !found.is_empty() {
            cures.push(format!("accept it with --accept {}", kind.name));
        }
        lines.extend(found);
    }
    if lines.is_empty() {
        return Ok(());
    }
    Err(format!(
        "replication does not carry everything:\n{}\nNothing was changed. {}.",
        lines.join("\n"),
        cures.join("; ")
    ))
}

/// PURE: whether both clusters are known to have no row in any unlogged table.
fn unlogged_are_empty(source: &ServerFacts, target: Option<&ServerFacts>) -> bool {
    let are_empty =
        |server: &ServerFacts| check::replicated(server).all(|database| database.unlogged_tables_are_empty);
    are_empty(source) && target.is_some_and(are_empty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pgleap_proto::agent::PreparedFacts;
    use pgleap_proto::traffic::{Cluster, SideDatabase};

    fn traffic_topology() -> TrafficTopology {
        let at = |host: &str| pgleap_core::plan::OnHost {
            host: host.into(),
            agent: String::new(),
            what: pgleap_proto::node::Node::default(),
        };
        let database = SideDatabase { database: "app".into(), ..SideDatabase::default() };
        let cluster = Cluster { databases: vec![database], ..Cluster::default() };
        let (old, new) = (at("a"), at("b"));
        TrafficTopology { cluster, old, new, nodes: Vec::new(), poolers: Vec::new(), balancers: Vec::new() }
    }

    fn database(name: &str) -> DatabaseFacts {
        DatabaseFacts {
            name: name.into(),
            large_objects: 3,
            materialized_views: 2,
            unlogged_tables: vec!["public.cache".into()],
            ..DatabaseFacts::default()
        }
    }

    #[test]
    fn unlogged_tables_count_unless_both_clusters_know_them_to_be_empty() {
        let server = |unlogged_tables_are_empty| {
            let app = DatabaseFacts { allow_connections: true, unlogged_tables_are_empty, ..database("app") };
            ServerFacts { databases: vec![app], ..ServerFacts::default() }
        };
        let (empty, filled) = (server(true), server(false));
        assert!(unlogged_are_empty(&empty, Some(&empty)));
        for (source, target) in [(&empty, Some(&filled)), (&filled, Some(&empty)), (&empty, None)] {
            assert!(!unlogged_are_empty(source, target));
        }
    }

    #[test]
    fn what_is_not_carried_is_refused_until_accepted() {
        let other = ServerFacts { databases: vec![database("postgres")], ..ServerFacts::default() };
        assert_eq!(carried(&other, &traffic_topology(), &[]), Ok(()));
        let server = ServerFacts { databases: vec![database("app")], ..ServerFacts::default() };
        let refused = carried(&server, &traffic_topology(), &["large-objects".into()]).unwrap_err();
        assert!(
            refused.contains("database \"app\" has 1 unlogged tables: their rows stay behind"),
            "{refused}"
        );
        assert!(refused.contains("--accept materialized-views") && !refused.contains("large"), "{refused}");
        let made = DatabaseFacts { allow_connections: true, ..database("made") };
        let template = DatabaseFacts { is_template: true, ..made.clone() };
        let later = ServerFacts { databases: vec![made, template], ..ServerFacts::default() };
        let refused = carried(&later, &traffic_topology(), &[]).unwrap_err();
        assert!(
            refused.matches("made after the operation was started").count() == 1
                && refused.contains("--accept new-databases"),
            "{refused}"
        );
        assert_eq!(carried(&later, &traffic_topology(), &[NEW_DATABASES.into()]), Ok(()));
        let all = UNCARRIED.map(|kind| kind.name.to_owned());
        assert_eq!(carried(&server, &traffic_topology(), &all), Ok(()));
        assert!(known(&["ddl:public.orders".into()]).is_ok());
        assert!(known(&all).is_ok() && known(&["everything".into()]).is_err());
    }

    #[test]
    fn who_stays_on_the_old_major_has_to_say_so() {
        use pgleap_core::state::samples::{envelope, plan, step};
        use pgleap_core::state::{Position, State};
        let begin = Command::StartOperation {
            id: "c-1".into(),
            plan: plan("c", vec![step("a", "h", "h:1", &[])]),
            generation: 0,
        };
        let mut state = State::default();
        state.apply(Position { index: 1, term: 1 }, &envelope(1, begin)).unwrap();
        let mut operation = (*state.operations["c-1"]).clone();
        // Not at the gate yet: for the log to refuse.
        assert_eq!(stays_on(&operation, 0), Ok(()));
        operation.status = Stands::AtGate;
        for said in [0, 18] {
            let refused = stays_on(&operation, said).unwrap_err();
            assert!(refused.contains("pgleap finish c --stay-on 15"), "{refused}");
        }
        assert_eq!(stays_on(&operation, 15), Ok(()));
        // Moved, and moved back: nothing new is asked, but what is said has to be so.
        operation.traffic.count = 2;
        assert_eq!((stays_on(&operation, 0), stays_on(&operation, 15)), (Ok(()), Ok(())));
        assert!(stays_on(&operation, 18).unwrap_err().contains("--stay-on 15"));
        operation.traffic.writer = Side::New;
        assert_eq!((stays_on(&operation, 0), stays_on(&operation, 18)), (Ok(()), Ok(())));
        assert!(stays_on(&operation, 15).is_err());
    }

    #[test]
    fn prepared_transactions_cannot_be_accepted() {
        let prepared = PreparedFacts { gid: "x".into(), ..PreparedFacts::default() };
        let server = ServerFacts { prepared: vec![prepared], ..ServerFacts::default() };
        let refused =
            carried(&server, &traffic_topology(), &UNCARRIED.map(|kind| kind.name.to_owned())).unwrap_err();
        assert!(refused.contains("ROLLBACK PREPARED"), "{refused}");
    }
}
