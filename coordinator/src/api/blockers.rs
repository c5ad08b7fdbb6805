//! All reasons to refuse a switchover or a rollback. The status, the dry run and the switchover get them from
//! [`Api::blockers`].

use std::time::Duration;

use pgleap_common::units::count;
use pgleap_core::apply_health::{DDL, Kind, Problem};
use pgleap_core::check::{APPLY_PRIVILEGES_PREFIX, DIRECT_CLIENT_PREFIX};
use pgleap_core::codes::{Occasion, specific};
use pgleap_core::definitions::accept::PREFIX;
use pgleap_core::format::blocker_lines;
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_core::state::audit::shortened;
use pgleap_core::wal_health::lacks_room;
use pgleap_proto::bounds::MAX_REFUSAL_BYTES;
use pgleap_proto::fleet::Blocker;
use pgleap_proto::traffic::KeptWal;
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::inspection::Inspection;
use super::{Api, acceptable, follower_status};
use crate::driver::{Mismatches, observe, wait_until_applied};

/// The number of objects that a blocker names.
pub(super) const MAX_ITEMS: usize = 10;
/// The longest list of blockers in a refusal. The rest is left for the message and the hint.
const MAX_DETAIL_BYTES: usize = MAX_REFUSAL_BYTES * 2 / 3;

/// Longest wait for the target's free space. An attempt fails on an agent that does not respond.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The checks that the status does not run itself.
const DEFERRED: [&str; 2] = ["schema comparison", "comparison of rewritten tables"];
/// The checks that the status lacks until the first inspection has completed.
const NOT_INSPECTED: &str = "inspection of unreplicated data, clients, pooler logins and durability";

/// Where the facts for the checks come from.
#[derive(Debug, Clone, Copy)]
pub(super) enum Source<'a> {
    /// From the driver's monitor, and from the latest inspection if there is one. No agent is called.
    Cached(Option<&'a Inspection>, &'a Mismatches),
    /// From the agents. Checks that these values of `--accept` override are skipped.
    Agents(&'a [String]),
}

impl Source<'_> {
    /// The checks that do not run with this source.
    pub(super) fn deferred_checks(self) -> Vec<String> {
        let Source::Cached(inspection, _) = self else { return Vec::new() };
        DEFERRED.into_iter().chain(inspection.is_none().then_some(NOT_INSPECTED)).map(str::to_owned).collect()
    }
}

/// The results of the checks.
#[derive(Debug, Default)]
struct Results {
    inspection: Vec<Blocker>,
    replication: Vec<Problem>,
    schema: Vec<Blocker>,
    rows: Vec<Blocker>,
    disk: Option<Blocker>,
    application: Option<Blocker>,
}

impl Api {
    /// Why writes cannot be switched to the subscriber. Changes nothing on the clusters.
    ///
    /// If agents are of another release, or a primary cannot be inspected, those are the only
    /// blockers, because the other checks would fail for the same reason.
    pub(super) async fn blockers(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        source: Source<'_>,
    ) -> Vec<Blocker> {
        let mismatches = match source {
            Source::Cached(_, mismatches) => mismatches.clone(),
            Source::Agents(_) => self.agents.find_mismatches(operation).await,
        };
        if !mismatches.is_empty() {
            return mismatches.into_values().map(|error| blocker(error, None, Vec::new())).collect();
        }
        if let Some(suspension) = operation.traffic.databases.suspension() {
            return vec![blocker(suspension, None, Vec::new())];
        }
        let (results, accepted) = match source {
            Source::Cached(inspection, _) => (self.cached_results(operation, topology, inspection), &[][..]),
            Source::Agents(accepted) => (self.run_checks(operation, topology, accepted).await, accepted),
        };
        results
            .map_or_else(|error| vec![blocker(error, None, Vec::new())], |results| results.blockers(accepted))
    }

    fn cached_results(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        inspection: Option<&Inspection>,
    ) -> Result<Results, Diagnostic> {
        let traffic = self.live.traffic_now(&operation.id).without_stale(Instant::now());
        let target = &topology.leader(operation.traffic.writer.other()).what.name;
        Ok(Results {
            disk: traffic.wal.get(target).and_then(disk_blocker),
            inspection: inspection
                .map(|inspection| inspection.blockers.clone())
                .transpose()?
                .unwrap_or_default(),
            replication: follower_status::certain_problems(operation, topology, &traffic),
            schema: self.cached_schema_blockers(operation),
            rows: self.cached_row_blockers(operation, topology),
            application: self.cached_application_blockers(operation),
        })
    }

    async fn run_checks(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accepted: &[String],
    ) -> Result<Results, Diagnostic> {
        let inspection = async {
            let blockers =
                Box::pin(self.inspect_primaries(operation, topology, Some(accepted))).await.blockers?;
            // The other checks would wait for that target.
            let mut errors = blockers.iter().flat_map(|blocker| &blocker.diagnostic);
            errors.find(|error| error.is(Code::PrimaryUnreachable)).cloned().map_or(Ok(blockers), Err)
        };
        let replication = async {
            let subscriber = (operation.id.as_str(), topology, operation.traffic.writer.other());
            let limits = (&operation.plan.traffic, accepted);
            let applied = wait_until_applied(&self.agents, subscriber, limits, Instant::now()).await;
            Ok(applied.err().unwrap_or_default())
        };
        let schema = async { Ok(self.schema_blockers(operation, topology, accepted).await) };
        let disk = async {
            let target = topology.leader(operation.traffic.writer.other());
            let reply = observe(&self.agents, &operation.id, target, OBSERVE_TIMEOUT).await;
            Ok(reply.and_then(|reply| disk_blocker(&reply.wal?)))
        };
        let application = async { Ok(self.application_blockers(operation, topology, accepted).await) };
        let (inspection, replication, mut schema, disk, application) =
            tokio::try_join!(inspection, replication, schema, disk, application)?;
        // Recent DDL may have made the first comparison fail, and has been applied by now.
        if !schema.is_empty() && replication.is_empty() {
            schema = self.schema_blockers(operation, topology, accepted).await;
        }
        // Last, because that DDL may have rewritten tables. A refusal is not delayed for their comparison.
        let mut results = Results { inspection, replication, schema, rows: Vec::new(), disk, application };
        let wait = results.blockers(accepted).is_empty();
        results.rows = self.row_blockers(operation, topology, accepted, wait).await;
        Ok(results)
    }
}

impl Results {
    /// The blockers that are not accepted. The first one gives a refusal its code, so the order is an interface.
    fn blockers(&self, accepted: &[String]) -> Vec<Blocker> {
        let problems = self.replication.iter().filter(|problem| !problem.is_accepted(accepted));
        let (failures, lag): (Vec<&Problem>, Vec<&Problem>) =
            problems.partition(|problem| problem.certain && problem.kind != Kind::Slow);
        let all = (failures.into_iter().map(Problem::blocker))
            .chain(self.inspection.iter().cloned())
            .chain(lag.into_iter().map(Problem::blocker))
            .chain(self.schema.iter().chain(&self.rows).chain(&self.disk).chain(&self.application).cloned());
        let is_accepted = |blocker: &Blocker| {
            !blocker.accept.is_empty() && blocker.accept.iter().all(|value| accepted.contains(value))
        };
        all.filter(|blocker| !is_accepted(blocker)).collect()
    }
}

fn disk_blocker(target: &KeptWal) -> Option<Blocker> {
    lacks_room(target).map(|error| blocker(error, None, Vec::new()))
}

pub(super) fn blocker(diagnostic: Diagnostic, accept: Option<&str>, items: Vec<String>) -> Blocker {
    Blocker { diagnostic: Some(diagnostic), accept: accept.into_iter().map(str::to_owned).collect(), items }
}

/// The first [`MAX_ITEMS`] of `total` items, and a line for the rest.
pub(super) fn first_items(items: impl Iterator<Item = String>, total: usize) -> Vec<String> {
    let mut lines: Vec<String> = items.take(MAX_ITEMS).collect();
    if total > lines.len() {
        lines.push(format!("and {} more", total - lines.len()));
    }
    lines
}

/// The error that lists all blockers, if there are any.
pub(super) fn refusal(
    cluster: &str,
    to: Side,
    blockers: &[Blocker],
    accepted: &[String],
) -> Option<Diagnostic> {
    let first = blockers.first()?.diagnostic.clone().unwrap_or_default();
    let (verb, action) =
        if to == Side::New { ("switchover", "switch over") } else { ("reverse", "roll back") };
    // Replication problems have their own codes in the status, and share one as refusals.
    let code = specific(Occasion::Command(verb), &first).unwrap_or(Code::ReplicationUnhealthy);
    let more = match blockers.len() - 1 {
        0 => String::new(),
        more => format!(" (and {})", count(more, "more blocker", "more blockers")),
    };
    let list = |lines_each: usize| {
        let lines = blockers.iter().flat_map(|blocker| blocker_lines(blocker).into_iter().take(lines_each));
        lines.map(|line| format!("  {line}\n")).collect::<String>()
    };
    let complete = list(usize::MAX);
    let list =
        if complete.len() <= MAX_DETAIL_BYTES { complete } else { shortened(list(1), MAX_DETAIL_BYTES) };
    let message = format!("cannot {action} cluster \"{cluster}\": {}{more}", shortened(first.message, 1024));
    let detail = format!("Blockers:\n{list}Nothing was changed, and no client was paused.");
    let error = Diagnostic::new(code, message).with_accept(blockers.iter().flat_map(|one| &one.accept));
    Some(error.with_detail(detail).with_hint(hint(verb, cluster, blockers, accepted)))
}

/// Has one command with the values that were given and those that are still needed.
fn hint(verb: &str, cluster: &str, blockers: &[Blocker], accepted: &[String]) -> String {
    let is_invalid = |value: &String| {
        blockers.iter().any(|blocker| {
            blocker.diagnostic.as_ref().is_some_and(|error| error.is(Code::AmbiguousAccept))
                && blocker.items.contains(value)
        })
    };
    let mut values: Vec<&str> = Vec::new();
    let needed = blockers.iter().flat_map(|blocker| &blocker.accept);
    for value in accepted.iter().filter(|value| !is_invalid(value)).chain(needed) {
        if !values.contains(&value.as_str()) {
            values.push(value);
        }
    }
    if values.contains(&DDL) {
        values.retain(|value| !value.starts_with(PREFIX));
    }
    let flags = if values.is_empty() { String::new() } else { format!(" --accept {}", values.join(",")) };
    let command = format!("\"pgleap {verb} {cluster}{flags}\"");
    match blockers.iter().filter(|blocker| !blocker.accept.is_empty()).count() {
        0 => format!("Fix the cause, and then run {command}."),
        all if all == blockers.len() => format!("Fix the cause, or accept the consequences with {command}."),
        _ => format!("Fix the blockers that have no override. To accept the others, run {command}."),
    }
}

/// Rejects unknown values of `--accept`. The schema comparison checks those of single differences.
pub(super) fn validate_accept(accepted: &[String]) -> Result<(), Diagnostic> {
    let names = acceptable();
    let has_prefix = |name: &str| {
        [PREFIX, DIRECT_CLIENT_PREFIX, APPLY_PRIVILEGES_PREFIX, pgleap_workload::report::ACCEPT_PREFIX]
            .iter()
            .any(|prefix| name.starts_with(prefix))
    };
    match accepted.iter().find(|name| !names.contains(&name.as_str()) && !has_prefix(name)) {
        None => Ok(()),
        Some(name) => {
            Err(Diagnostic::new(Code::InvalidAccept, format!("invalid value \"{name}\" for --accept"))
                .with_hint(format!("Valid values are {}.", names.join(", "))))
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The code and the values of `--accept` of each blocker.
    pub(in crate::api) fn summary(blockers: &[Blocker]) -> Vec<(Code, String)> {
        let code = |blocker: &Blocker| blocker.diagnostic.as_ref().unwrap().code().unwrap();
        blockers.iter().map(|blocker| (code(blocker), blocker.accept.join(","))).collect()
    }

    fn sample(code: Code, accept: Option<&str>) -> Blocker {
        blocker(Diagnostic::new(code, "message"), accept, Vec::new())
    }

    fn problem(kind: Kind, code: Code) -> Problem {
        let (database, table, message, hint) =
            (String::new(), String::new(), "message".into(), String::new());
        Problem {
            kind,
            code,
            certain: true,
            database,
            table,
            subject: String::new(),
            since: None,
            message,
            evidence: Vec::new(),
            hint,
        }
    }

    #[test]
    fn refusal_has_the_code_of_the_first_blocker_and_one_command() {
        let mut results = Results {
            disk: None,
            application: None,
            inspection: vec![sample(Code::DirectClients, Some("direct-clients"))],
            replication: vec![problem(Kind::Slow, Code::SubscriberLagging)],
            schema: vec![sample(Code::SchemasDiffer, Some("ddl:public.t"))],
            rows: Vec::new(),
        };
        let refuse = |results: &Results, accepted: &[&str]| {
            let accepted: Vec<String> = accepted.iter().map(|&value| value.into()).collect();
            refusal("shop", Side::Old, &results.blockers(&accepted), &accepted)
        };
        let error = refuse(&results, &["reads"]).unwrap();
        assert!(error.is(Code::DirectClients), "{error:?}");
        let command = "\"pgleap reverse shop --accept reads,direct-clients,lag,ddl:public.t\"";
        assert!(error.hint.contains(command), "{error:?}");
        assert!(refuse(&results, &["direct-clients"]).unwrap().is(Code::ReplicationUnhealthy));
        assert_eq!(refuse(&results, &["direct-clients", "lag", "ddl:public.t"]), None);

        results.replication.push(problem(Kind::Failing, Code::ApplyFailed));
        let error = refuse(&results, &[]).unwrap();
        assert!(error.is(Code::ReplicationUnhealthy) && error.detail.contains("PGL-3103"), "{error:?}");
        assert!(refuse(&results, &acceptable()).is_some(), "a failing worker cannot be accepted");
    }

    #[test]
    fn long_refusal_keeps_every_code_and_the_command() {
        let clients = Blocker {
            items: vec!["x".repeat(100); 1000],
            ..sample(Code::DirectClients, Some("direct-clients"))
        };
        let blockers = [clients, sample(Code::TargetLessDurable, Some("no-archive"))];
        let text = refusal("shop", Side::New, &blockers, &[]).unwrap().to_string();
        assert!(text.len() < MAX_REFUSAL_BYTES, "{}", text.len());
        assert!(text.contains("PGL-4004") && text.contains("--accept direct-clients,no-archive"), "{text}");
    }

    #[test]
    fn unknown_values_of_accept_are_rejected() {
        assert!(validate_accept(&["ddl:public.orders".into(), "large-objects".into()]).is_ok());
        assert!(validate_accept(&["everything".into()]).unwrap_err().is(Code::InvalidAccept));
    }
}
