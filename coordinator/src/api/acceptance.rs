//! Has the agents test every member of a new cluster that takes over the old Patroni's service: before `finish`, and
//! after it. Also shows the age of the last backup until then.

use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use pgleap_core::plan::{Finish, OnHost, Side};
use pgleap_core::state::{Operation, Status};
use pgleap_proto::agent::member_query::Extent;
use pgleap_proto::agent::{InspectRequest, MemberFacts, MemberQuery};
use pgleap_proto::fleet::{BackupStatus, FollowerProblem, OperationStatus};
use pgleap_proto::node::Node;
use pgleap_proto::step::TakePort;
use pgleap_proto::step::action::Kind;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::{Instant, sleep};

use super::Api;
use super::dependents::{DEPENDENTS, FINISH_LIMIT, Limit};
use super::error::UNCHANGED;

/// A failed test is repeated for this long, because standbys and health checks take a moment to follow a restart.
const SETTLING_TIME: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The status of a finished operation repeats the tests for this long, so that it shows the effect of a fix.
const TESTED_FOR: Duration = Duration::from_hours(24);
/// How long their results are cached.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(5);
const BACKUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The result for all members.
#[derive(Debug, Clone, Default)]
pub(super) struct Tested {
    faults: Vec<Diagnostic>,
    variables: Option<String>,
}

impl Tested {
    fn lines(&self) -> Vec<String> {
        self.faults
            .iter()
            .map(|fault| format!("{}. {}", fault.message, fault.hint).trim_end().to_owned())
            .collect()
    }
}

/// The members that exist, as they are before or after the takeover.
fn queries(operation: &Operation, extent: Extent) -> Vec<(OnHost<Node>, MemberQuery)> {
    let nodes = operation.plan.traffic_topology().map(|topology| topology.nodes).unwrap_or_default();
    let steps = operation
        .plan
        .steps
        .iter()
        .filter(|step| step.finish == Finish::TakePort && !operation.is_abandoned(step));
    let queries = steps.filter_map(|step| {
        let Some(Kind::TakePort(TakePort { node: Some(node), old: Some(old), .. })) = &step.action.kind
        else {
            return None;
        };
        let node = match extent {
            Extent::Finished => Node { port: old.port, patroni: old.patroni.clone(), ..node.clone() },
            _ => nodes.iter().find(|(_, at)| at.what.name == node.name).map(|_| node.clone())?,
        };
        let query = MemberQuery {
            node: Some(node.clone()),
            old: Some(old.clone()),
            poolers: operation.plan.successor(&old.name)?.poolers,
            extent: extent.into(),
        };
        Some((OnHost { host: step.host.clone(), agent: step.agent.clone(), what: node }, query))
    });
    queries.collect()
}

impl Api {
    async fn member_facts(
        &self,
        at: &OnHost<Node>,
        query: MemberQuery,
        limit: Limit,
    ) -> Result<MemberFacts, String> {
        let request = InspectRequest { member: Some(Box::new(query)), ..InspectRequest::default() };
        self.inspect_host(at, request, false, limit)
            .await?
            .member
            .ok_or_else(|| "the agent returned no result".to_owned())
    }

    async fn test_members(&self, operation: &Operation, extent: Extent, until: Instant) -> Tested {
        loop {
            let calls = queries(operation, extent).into_iter().map(|(at, query)| async move {
                let facts = self.member_facts(&at, query, FINISH_LIMIT).await.unwrap_or_else(|error| {
                    let fault = Diagnostic::unspecified(format!("it could not be tested: {error}"))
                        .with_hint("Start its host and its agent.");
                    MemberFacts { faults: vec![fault], ..MemberFacts::default() }
                });
                (at.host, facts)
            });
            let (members, services) = tokio::join!(join_all(calls), Box::pin(self.try_services(operation)));
            let mut tested = Tested::default();
            for (host, MemberFacts { faults, variables, .. }) in members {
                tested.faults.extend(faults.into_iter().map(|fault| fault.context(format!("member {host}"))));
                tested.variables = tested.variables.or(Some(variables).filter(|text| !text.is_empty()));
            }
            tested.faults.extend(
                services.into_iter().map(|one| Diagnostic::unspecified(one.message).with_hint(one.cure)),
            );
            if tested.faults.is_empty() || Instant::now() >= until {
                return tested;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Refuses to retire the old cluster while the new one could not replace it.
    pub(super) async fn check_members(&self, operation: &Operation) -> Result<(), Diagnostic> {
        if !operation.plan.takes_service() || operation.traffic.writer == Side::Old {
            return Ok(());
        }
        let lines =
            self.test_members(operation, Extent::BeforeFinish, Instant::now() + SETTLING_TIME).await.lines();
        if lines.is_empty() {
            return Ok(());
        }
        Err(Diagnostic::new(Code::MemberTestFailed, "cannot finish: the new cluster has failed a test")
            .with_detail(format!("Found:\n  {}\n{UNCHANGED}", lines.join("\n  ")))
            .with_hint(format!(
                "Fix this, and run the command again. To accept the consequences, add --accept {DEPENDENTS}."
            ))
            .with_accept([DEPENDENTS]))
    }

    /// Adds the tests of an operation that has just finished with a takeover.
    pub(super) async fn add_acceptance(&self, status: &mut OperationStatus, operation: &Operation) {
        let age = Timestamp::now().duration_since(operation.status_since).unsigned_abs();
        let is_due = operation.status == Status::Finished && operation.replaces_members() && age < TESTED_FOR;
        if !is_due || !operation.plan.takes_service() {
            return;
        }
        let tested = match self.tested.get(&operation.id) {
            Some(tested) => tested,
            None => {
                let until = Instant::now() + SETTLING_TIME.saturating_sub(age);
                let tested = Box::pin(self.test_members(operation, Extent::Finished, until)).await;
                self.tested.put(&operation.id, tested.clone());
                tested
            }
        };
        if let Some((variables, general)) = tested.variables.clone().zip(status.left.first_mut()) {
            *general = variables;
        }
        status.left.splice(..0, tested.lines());
        status.problems.extend(tested.faults.iter().map(|fault| FollowerProblem {
            kind: "member".to_owned(),
            code: Code::MemberTestFailed.to_string(),
            message: fault.message.clone(),
            cure: fault.hint.clone(),
            needs_attention: true,
            ..FollowerProblem::default()
        }));
        if let Some(first) = tested.faults.first() {
            (status.needs_attention, status.code) = (true, Code::MemberTestFailed.to_string());
            status.headline.clone_from(&first.message);
            status.suggest(super::next::after_fixing(&status.cluster));
        } else {
            status.over += "; every member has passed its tests";
        }
    }

    /// The last backup in the repository of the primary that accepts writes. `None`: its agent knows no repository.
    pub(super) async fn last_backup(&self, operation: &Operation) -> Option<BackupStatus> {
        let topology = operation.plan.traffic_topology().filter(|_| operation.plan.takes_service())?;
        let at = topology.leader(operation.traffic.writer);
        let query = MemberQuery {
            node: Some(at.what.clone()),
            extent: Extent::Backups.into(),
            ..MemberQuery::default()
        };
        let facts =
            self.member_facts(at, query, Limit::Total(BACKUP_TIMEOUT)).await.unwrap_or_else(|error| {
                let fault = Diagnostic::unspecified(format!("unknown: {error}"));
                MemberFacts { reads_backups: true, faults: vec![fault], ..MemberFacts::default() }
            });
        facts.reads_backups.then(|| BackupStatus {
            node: at.what.name.clone(),
            age_seconds: facts.last_backup.map(|end| (Timestamp::now().as_second() - end).max(0) as f64),
            error: facts.faults.first().map(|fault| fault.message.clone()).unwrap_or_default(),
        })
    }
}
