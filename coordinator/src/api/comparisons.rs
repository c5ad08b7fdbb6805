//! Blockers of a switchover: differences in schemas and rows. A comparison without a complete result is a
//! blocker too.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use pgleap_common::units::count;
use pgleap_proto::fleet::Blocker;
use pgleap_proto::traffic::{Comparison, ObserveRequest};
use pgleap_proto::{Code, Diagnostic};
use tokio::time::Instant;

use super::Api;
use super::blockers::{MAX_ITEMS, blocker, first_items};
use super::diff::Compared;
use crate::driver::{observe, observe_with, wait_until_applied};
use pgleap_core::apply_health::DDL;
use pgleap_core::definitions::{Class, Difference, accept};
use pgleap_core::plan::TrafficTopology;
use pgleap_core::state::Operation;
use pgleap_core::state::audit::shortened;

/// The value of `--accept` for tables in which a validation found differing rows.
pub(super) const DIFFERING_ROWS: &str = "differing-rows";

/// The value of `--accept` for a minor release that can lose changes, without a recent validation.
pub(super) const UNVALIDATED: &str = "unvalidated";
/// The value of `--accept` for types whose OIDs differ.
pub(super) const TYPES: &str = "types";
/// How long a validation counts as recent.
const RECENT_VALIDATION: Duration = Duration::from_secs(3600);
/// Longest wait for the validation results of one agent.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait for an agent to read which tables it is comparing, in every database.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Longest wait for the comparisons of rewritten tables.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often a difference of the schemas is checked again.
const MAX_RECHECKS: u32 = 2;
/// Longest description of one object.
const DESCRIPTION_BYTES: usize = 150;
/// How long the status shows the result of a schema comparison.
pub(super) const SCHEMA_TTL: Duration = Duration::from_secs(3600);

impl Api {
    /// Compares the schemas, and saves the blockers for the status. `rechecks` says whether a result needs confirmation.
    pub(super) async fn compare_schemas(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        rechecks: &(dyn Fn(&Compared) -> bool + Sync),
    ) -> Result<Compared, Diagnostic> {
        let mut compared = self.compare_definitions(operation, topology).await;
        for _ in 0..MAX_RECHECKS {
            let Ok(earlier) = &mut compared else { break };
            if !rechecks(earlier) || earlier.left_out > 0 {
                break;
            }
            let subscriber = (operation.id.as_str(), topology, operation.traffic.writer.other());
            let limits = (&operation.plan.traffic, &[][..]);
            if let Err(problems) = wait_until_applied(&self.agents, subscriber, limits, Instant::now()).await
            {
                earlier.stall = problems.into_iter().next().map(|problem| problem.message);
                // The status must not show these differences after replication has caught up.
                return compared;
            }
            // An application's DDL is always on its way. An object that was equal once has no lasting difference.
            let known: HashSet<_> = earlier.differences.iter().map(|one| one.object.clone()).collect();
            compared = self.compare_definitions(operation, topology).await;
            compared.iter_mut().for_each(|now| now.differences.retain(|one| known.contains(&one.object)));
        }
        // The status reports the cause itself, and only while it lasts.
        let compared = compared?;
        let plan = &operation.plan;
        let blockers = evaluate_schemas(Ok(compared.clone()), &plan.cluster, plan.records_schema(), &[]);
        self.schemas.put(&schema_key(operation), blockers);
        Ok(compared)
    }

    /// The status starts no comparison itself: that locks the tables of views, and could deadlock with a migration
    /// whenever a dashboard is open.
    pub(super) fn cached_schema_blockers(&self, operation: &Operation) -> Vec<Blocker> {
        self.schemas.get(&schema_key(operation)).unwrap_or_default()
    }

    /// The age of [`Api::cached_schema_blockers`]. None: there is no recent comparison.
    pub(super) fn schema_comparison_age(&self, operation: &Operation) -> Option<Duration> {
        self.schemas.age(&schema_key(operation))
    }

    /// Compares the schemas, unless all differences are accepted.
    pub(super) async fn schema_blockers(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accepted: &[String],
    ) -> Vec<Blocker> {
        if accepted.iter().any(|value| value == DDL) {
            return Vec::new();
        }
        let plan = &operation.plan;
        // No replicated statement changes an OID, so that needs no second look.
        let blocks = |found: &Compared| {
            let blockers =
                evaluate_schemas(Ok(found.clone()), &plan.cluster, plan.records_schema(), accepted);
            blockers.iter().any(|blocker| blocker.accept != [TYPES])
        };
        let compared = Box::pin(self.compare_schemas(operation, topology, &blocks)).await;
        if let Err(error) = &compared {
            tracing::warn!(operation = operation.id, %error, "could not compare the schemas before a switchover");
        }
        evaluate_schemas(compared, &operation.plan.cluster, operation.plan.records_schema(), accepted)
    }

    /// Reads the results of the latest validations, unless differing rows are accepted. `wait`: first wait for
    /// the comparisons of rewritten tables.
    pub(super) async fn row_blockers(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accepted: &[String],
        wait: bool,
    ) -> Vec<Blocker> {
        if accepted.iter().any(|value| value == DIFFERING_ROWS) {
            return Vec::new();
        }
        let unfinished = if wait { self.wait_for_comparisons(operation, topology).await.err() } else { None };
        let results = self.latest_validations(operation, topology).await;
        let differing = evaluate_rows(results, &operation.plan.cluster, topology.old.what.pglogical);
        unfinished.into_iter().chain(differing).collect()
    }

    /// A blocker if one of these `server_version_num` can lose changes, and no complete validation is recent.
    pub(super) async fn unvalidated_release(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        versions: impl IntoIterator<Item = u32>,
    ) -> Option<Blocker> {
        let faulty = versions.into_iter().find(|version| pgleap_core::check::can_lose_changes(*version))?;
        require_validation(
            &self.latest_validations(operation, topology).await,
            faulty,
            &operation.plan.cluster,
        )
    }

    async fn latest_validations(&self, operation: &Operation, topology: &TrafficTopology) -> Vec<Comparison> {
        let mut by_host = self.validations(operation, topology);
        // A validation may have completed since the monitor's last poll.
        let poll = |at| observe(&self.agents, &operation.id, at, RPC_TIMEOUT);
        let (old, new) = tokio::join!(poll(&topology.old), poll(&topology.new));
        for (at, reply) in [(&topology.old, old), (&topology.new, new)] {
            by_host.extend(reply.map(|reply| (at.host.clone(), reply.comparisons)));
        }
        by_host.into_values().flatten().collect()
    }

    /// As [`Api::row_blockers`], from the monitor's last poll.
    pub(super) fn cached_row_blockers(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Vec<Blocker> {
        let results = self.validations(operation, topology).into_values().flatten().collect();
        evaluate_rows(results, &operation.plan.cluster, topology.old.what.pglogical).into_iter().collect()
    }

    /// The validation results by host. A result stays on the host that ran the validation, which may be that of
    /// a former primary.
    fn validations(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> HashMap<String, Vec<Comparison>> {
        let nodes = self.live.traffic_now(&operation.id).nodes;
        let results = topology.nodes.iter().filter_map(|(_, at)| {
            let reply = nodes.get(&at.what.name)?.as_ref().ok()?;
            Some((at.host.clone(), reply.comparisons.clone()))
        });
        results.collect()
    }

    /// Waits until the subscriber's agent has compared the tables that DDL has rewritten so far.
    async fn wait_for_comparisons(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<(), Blocker> {
        let at = topology.leader(operation.traffic.writer.other());
        let poll = async || {
            let request =
                ObserveRequest { operation: operation.id.clone(), read_ddl: true, ..Default::default() };
            let Some(reply) = observe_with(&self.agents, request, at, REPORT_TIMEOUT).await else {
                let message = format!(
                    "the agent of host {} did not report whether tables rewritten by DDL have been compared",
                    at.host
                );
                let error = Diagnostic::new(Code::RewritesNotCompared, message).with_hint("Try again.");
                return Err(blocker(error, None, Vec::new()));
            };
            Ok(reply.conditions.into_iter().filter(|one| one.is_comparison()).collect::<Vec<_>>())
        };
        let (mut pending, deadline) = (poll().await?, Instant::now() + COMPARISON_TIMEOUT);
        while !pending.is_empty() {
            if Instant::now() >= deadline {
                let tables = pending.iter().map(|one| format!("{}: {}", one.database, one.subject));
                let message = "tables rewritten by DDL are still being compared";
                let error = Diagnostic::new(Code::RewritesNotCompared, message).with_hint(format!(
                    "Try again when \"pgleap status {}\" no longer lists them.",
                    operation.plan.cluster
                ));
                return Err(blocker(error, Some(DIFFERING_ROWS), first_items(tables, pending.len())));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = poll().await?;
            pending.retain(|one| current.iter().any(|other| other.is_same(one)));
        }
        Ok(())
    }
}

/// A result applies only until the next switchover, which swaps publisher and subscriber.
fn schema_key(operation: &Operation) -> String {
    format!("{} {}", operation.id, operation.traffic.count)
}

fn require_validation(results: &[Comparison], version: u32, cluster: &str) -> Option<Blocker> {
    if results
        .iter()
        .any(|result| result.scope.is_empty() && result.seconds_ago <= RECENT_VALIDATION.as_secs())
    {
        return None;
    }
    let message = format!(
        "this minor release of PostgreSQL {} has bugs that can lose changes, and the rows were not compared within the last hour",
        pgleap_common::pg_version::PgVersion::of_number(version)
    );
    let error = Diagnostic::new(Code::RewritesNotCompared, message)
        .with_hint(format!("Run \"pgleap validate {cluster}\"."));
    Some(blocker(error, Some(UNVALIDATED), Vec::new()))
}

/// A blocker while tables differ according to the latest complete validation, or to a later one.
fn evaluate_rows(mut results: Vec<Comparison>, cluster: &str, lacks_resync: bool) -> Option<Blocker> {
    let complete =
        results.iter().filter(|result| result.scope.is_empty()).map(|result| result.seconds_ago).min();
    results.retain(|result| complete.is_none_or(|complete| result.seconds_ago <= complete));
    let most = results.iter().map(|result| result.unresolved.unwrap_or(result.differing)).max().unwrap_or(0);
    if most == 0 {
        return None;
    }
    let names: BTreeSet<String> = results.into_iter().flat_map(|result| result.unresolved_tables).collect();
    let tables = match names.len() {
        0 => vec![format!("{} (the record lacks the names)", count(most, "table", "tables"))],
        named => first_items(names.into_iter(), named.max(usize::try_from(most).unwrap_or(usize::MAX))),
    };
    let message = "the last validation found rows that differ between the two clusters";
    let repair = if lacks_resync {
        "correct the rows; see docs/runbook.md, \"Repair rows on the subscriber\"".to_owned()
    } else {
        format!(
            "\"pgleap resync {cluster} --tables TABLE\" to copy a table again, which deletes the rows that only the \
             subscriber has"
        )
    };
    let error = Diagnostic::new(Code::ValidationFoundDifferences, message)
        .with_hint(format!("Run \"pgleap evidence {cluster}\" to see the keys, and {repair}."));
    let wait = "For a table that is being resynchronized, waiting is enough.";
    let error = if lacks_resync { error } else { error.with_hint(wait) };
    Some(blocker(error, Some(DIFFERING_ROWS), tables))
}

fn other_oids(differences: &[Difference]) -> Option<Blocker> {
    let types = Vec::from_iter(differences.iter().filter(|one| one.class == Class::OtherOid));
    let names =
        types.iter().map(|one| format!("{} in database \"{}\"", one.object.name, one.object.database));
    let error = Diagnostic::new(Code::SchemasDiffer, "some types have other OIDs on the other cluster")
        .with_detail("A client that has cached such an OID gets errors, or text instead of the type.")
        .with_hint("Restart the applications that use these types right after the writes have moved. \"pgleap diff\" lists all.");
    (!types.is_empty()).then(|| blocker(error, Some(TYPES), first_items(names, types.len())))
}

/// Empty only if the comparison is complete and found nothing that blocks a switchover.
///
/// If the operation has not `recorded` the schemas at the conversion, every difference is unexplained, even one that
/// `pg_upgrade` has made, so those do not count.
fn evaluate_schemas(
    compared: Result<Compared, Diagnostic>,
    cluster: &str,
    recorded: bool,
    accepted: &[String],
) -> Vec<Blocker> {
    let incomplete = |error: Diagnostic, accept| {
        let error = error
            .context("could not compare the schemas of the two clusters")
            .with_code(Code::SchemasNotCompared)
            .with_hint(format!("Try again when \"pgleap diff {cluster}\" returns a complete result."));
        vec![blocker(error, accept, Vec::new())]
    };
    let (differences, stall) = match compared {
        // The next try may succeed, so no consent is offered.
        Err(error) => return incomplete(error, None),
        Ok(Compared { left_out: 0, differences, stall, .. }) => (differences, stall),
        Ok(Compared { left_out, .. }) => {
            let objects = count(left_out, "differing object was", "differing objects were");
            return incomplete(Diagnostic::unspecified(format!("{objects} omitted")), Some(DDL));
        }
    };
    let values = accept::values(&differences);
    let mut blocking: Vec<&Difference> = differences
        .iter()
        .filter(|one| one.blocks_switchover() && (recorded || one.class != Class::Unexplained))
        .collect();
    let mut blockers =
        Vec::from_iter(other_oids(&differences).filter(|_| !accepted.iter().any(|value| value == TYPES)));
    for value in accepted.iter().filter(|value| value.starts_with(accept::PREFIX)) {
        match accept::find(value, &values) {
            Ok(object) => blocking.retain(|one| one.object != *object),
            Err(reason) => {
                let error =
                    Diagnostic::new(Code::AmbiguousAccept, format!("--accept value \"{value}\" {reason}"));
                let hint = format!("Run \"pgleap diff {cluster}\" to see the value for each difference.");
                blockers.push(blocker(error.with_hint(hint), None, vec![value.clone()]));
            }
        }
    }
    if blocking.is_empty() {
        return blockers;
    }
    let message = match blocking.iter().all(|one| one.class == Class::Missing) {
        true => "the subscriber lacks schema changes of the publisher",
        false => "the schemas of the two clusters differ",
    };
    let error = match stall {
        None => Diagnostic::new(Code::SchemasDiffer, message)
            .with_hint(format!("Run \"pgleap diff {cluster}\" to see the differences, and correct them.")),
        Some(stall) => Diagnostic::new(Code::SchemasDiffer, message).with_detail(stall).with_hint(format!(
            "The DDL may not have been applied yet. Try again when \"pgleap status {cluster}\" shows that \
             replication has caught up."
        )),
    };
    let lines = blocking.iter().map(|one| {
        format!("{}   (--accept {})", shortened(one.describe(), DESCRIPTION_BYTES), values[&one.object])
    });
    // Single values keep the comparison in effect for differences that arise later.
    let single: BTreeSet<&String> = blocking.iter().map(|one| &values[&one.object]).collect();
    let accept = if blocking.len() <= MAX_ITEMS {
        single.into_iter().cloned().collect()
    } else {
        vec![DDL.to_owned()]
    };
    blockers.push(Blocker { diagnostic: Some(error), accept, items: first_items(lines, blocking.len()) });
    blockers
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::ObjectName;

    use super::super::blockers::tests::summary;
    use super::*;

    fn difference(class: Class, database: &str, name: &str) -> Difference {
        let object = ObjectName { database: database.into(), kind: "table".into(), name: name.into() };
        Difference { object, class, changes: Vec::new() }
    }

    fn found(differences: &[Difference]) -> Result<Compared, Diagnostic> {
        Ok(Compared {
            differences: differences.to_vec(),
            unexplained: String::new(),
            left_out: 0,
            stall: None,
        })
    }

    fn failed(message: &str) -> Result<Compared, Diagnostic> {
        Err(Diagnostic::unspecified(message))
    }

    #[test]
    fn a_faulty_release_needs_a_complete_and_recent_validation() {
        let accept = |seconds_ago, scope: &str| {
            let result = Comparison { seconds_ago, scope: scope.into(), ..Comparison::default() };
            require_validation(&[result], 150_012, "shop").map(|blocker| blocker.accept.concat())
        };
        assert_eq!(accept(3600, ""), None);
        assert_eq!(accept(3601, "").as_deref(), Some(UNVALIDATED));
        assert_eq!(accept(1, "5 % of the rows").as_deref(), Some(UNVALIDATED));
        assert_eq!([90_624, 150_012, 150_018].map(pgleap_core::check::can_lose_changes), [true, true, false]);
    }

    #[test]
    fn failed_or_partial_schema_comparison_is_a_blocker() {
        let partial = found(&[]).map(|compared| Compared { left_out: 37, ..compared });
        let table = |class| found(&[difference(class, "app", "public.t")]);
        let many: Vec<_> =
            (0..12).map(|n| difference(Class::Missing, "app", &format!("public.t{n}"))).collect();
        for (compared, code, accept, data) in [
            (failed("lock timeout"), Code::SchemasNotCompared, "", "lock timeout"),
            (partial, Code::SchemasNotCompared, "ddl", "37"),
            (table(Class::Unexplained), Code::SchemasDiffer, "ddl:public.t", "table public.t"),
            (table(Class::Missing), Code::SchemasDiffer, "ddl:public.t", "lacks"),
            (found(&many), Code::SchemasDiffer, "ddl", "2 more"),
            (table(Class::OtherOid), Code::SchemasDiffer, "types", "public.t in database"),
        ] {
            let blockers = evaluate_schemas(compared, "shop", true, &[]);
            assert_eq!(summary(&blockers), [(code, accept.to_owned())]);
            assert!(format!("{blockers:?}").contains(data), "{blockers:?}");
        }
        let harmless =
            [difference(Class::Maintenance, "app", "public.t"), difference(Class::Missing, "", "role")];
        assert_eq!(evaluate_schemas(found(&harmless), "shop", true, &[]), []);
    }

    #[test]
    fn unexplained_differences_do_not_refuse_an_operation_without_a_baseline() {
        let unexplained = found(&[difference(Class::Unexplained, "app", "public.t")]);
        assert_eq!(evaluate_schemas(unexplained, "shop", false, &[]), []);
    }

    #[test]
    fn differing_rows_refuse_until_a_later_validation_clears_them() {
        let result = |seconds_ago, scope: &str, tables: &[&str]| Comparison {
            seconds_ago,
            scope: scope.into(),
            differing: 1,
            unresolved: Some(tables.len() as u64),
            unresolved_tables: tables.iter().map(|&table| table.into()).collect(),
            ..Comparison::default()
        };
        let without_names = Comparison { unresolved: None, ..result(9, "", &[]) };
        for (results, named) in [
            (vec![], None),
            (vec![result(9, "", &["app: public.t"])], Some("app: public.t")),
            (vec![result(9, "", &["app: public.t"]), result(1, "tables u", &[])], Some("app: public.t")),
            (vec![result(9, "", &[]), result(1, "tables t", &["app: public.t"])], Some("app: public.t")),
            (vec![result(9, "tables t", &["app: public.t"]), result(1, "", &[])], None),
            (vec![result(9, "", &["app: public.t"]), result(1, "", &[])], None),
            (vec![without_names], Some("1 table")),
        ] {
            match (evaluate_rows(results.clone(), "shop", false), named) {
                (None, None) => {}
                (Some(blocker), Some(named)) if blocker.items[0].contains(named) => {}
                (blocker, _) => panic!("{results:?}: {blocker:?}"),
            }
        }
    }

    #[test]
    fn named_difference_is_accepted_and_no_other() {
        let both = ["public.t", "public.u"].map(|name| difference(Class::Missing, "app", name));
        let evaluate = |accepted: &[&str]| {
            let accepted: Vec<String> = accepted.iter().map(|&value| value.into()).collect();
            summary(&evaluate_schemas(found(&both), "shop", true, &accepted))
        };
        assert_eq!(evaluate(&["ddl:public.t"]), [(Code::SchemasDiffer, "ddl:public.u".to_owned())]);
        assert_eq!(evaluate(&["ddl:public.t", "lag", "ddl:public.u"]), []);
        let unknown = evaluate(&["ddl:public.t", "ddl:public.u", "ddl:public.v"]);
        assert_eq!(unknown, [(Code::AmbiguousAccept, String::new())]);
        assert_ne!(evaluate_schemas(failed("timeout"), "shop", true, &["ddl:public.t".into()]), []);
    }
}
