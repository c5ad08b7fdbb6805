//! The comparisons that must pass before a switchover. A comparison without a complete result refuses it.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use pgleap_common::statements::ddl::COMPARE;
use pgleap_proto::traffic::{Comparison, ObserveRequest};
use tokio::time::Instant;

use super::Api;
use super::diff::{Compared, NotCompared};
use pgleap_core::apply_health::DDL;
use pgleap_core::definitions::{Class, Difference, accept};
use crate::driver::{observe, observe_with};
use pgleap_core::plan::TrafficTopology;
use pgleap_core::state::Operation;
use pgleap_core::state::audit::shortened;

/// The name for `--accept`: a validation found tables whose rows differ.
pub(super) const DIFFERING_ROWS: &str = "differing-rows";

/// Longest wait for the validation results of one agent.
const ANSWER: Duration = Duration::from_secs(5);
/// Longest wait for the comparisons of rewritten tables, and the time between two questions.
const COMPARISONS: Duration = Duration::from_secs(60);
const AGAIN: Duration = Duration::from_millis(250);
/// Number of objects that a refusal names.
const NAMED: usize = 10;
/// Longest description of one object, so that the end of a refusal is not cut off.
const DESCRIPTION_BYTES: usize = 150;

impl Api {
    /// Compares the schemas, unless all differences are accepted. The error is the refusal.
    pub(super) async fn check_schema(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accept: &[String],
    ) -> Result<(), String> {
        if accept.iter().any(|accepted| accepted == DDL) {
            return Ok(());
        }
        let compared = self.compare_definitions(operation, topology).await;
        if let Err(NotCompared { why, .. }) = &compared {
            tracing::warn!(
                operation = operation.id,
                why,
                "the schemas were not compared before a switchover"
            );
        }
        schema_verdict(compared, &operation.plan.cluster, operation.plan.records_definitions(), accept)
    }

    /// Reads the results of the latest validations, unless differing rows are accepted. The error is the refusal.
    pub(super) async fn check_rows(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
        accept: &[String],
    ) -> Result<(), String> {
        if accept.iter().any(|accepted| accepted == DIFFERING_ROWS) {
            return Ok(());
        }
        self.wait_for_comparisons(operation, topology).await?;
        // A result stays on the host that ran the validation, which may be that of a former primary.
        let mut by_host = HashMap::new();
        let known = self.live.traffic_now(&operation.id).nodes;
        for (_, at) in &topology.nodes {
            if let Some(Ok(seen)) = known.get(&at.what.name) {
                by_host.insert(&at.host, seen.comparisons.clone());
            }
        }
        // Ask the primaries again: a validation may have ended a moment ago.
        let ask = |at| observe(&self.agents, &operation.id, at, ANSWER);
        let (old, new) = tokio::join!(ask(&topology.old), ask(&topology.new));
        for (at, seen) in [(&topology.old, old), (&topology.new, new)] {
            by_host.extend(seen.map(|seen| (&at.host, seen.comparisons)));
        }
        rows_verdict(by_host.into_values().flatten().collect(), &operation.plan.cluster)
    }

    /// Waits until the subscriber's agent has compared the tables that DDL has rewritten so far.
    async fn wait_for_comparisons(
        &self,
        operation: &Operation,
        topology: &TrafficTopology,
    ) -> Result<(), String> {
        let at = topology.leader(operation.traffic.writer.other());
        let due = async || {
            let request =
                ObserveRequest { operation: operation.id.clone(), read_ddl: true, ..Default::default() };
            let seen = observe_with(&self.agents, request, at, ANSWER).await.ok_or_else(|| {
                format!(
                    "the agent of {} did not say whether tables that DDL has rewritten are still being compared.\nNothing was \
                     changed. Try again, or move the writes anyway with --accept {DIFFERING_ROWS}.",
                    at.host
                )
            })?;
            Ok::<Vec<_>, String>(seen.ddl.into_iter().filter(|left| left.tag == COMPARE).collect())
        };
        let (mut left, deadline) = (due().await?, Instant::now() + COMPARISONS);
        while !left.is_empty() {
            if Instant::now() >= deadline {
                let tables =
                    list(left.iter().map(|one| format!("{}: {}", one.database, one.object)), left.len());
                return Err(format!(
                    "tables that DDL has rewritten are still being compared:\n{tables}\nNothing was changed. Try again when `pgleap \
                     status {}` no longer names them, or move the writes anyway with --accept {DIFFERING_ROWS}.",
                    operation.plan.cluster
                ));
            }
            tokio::time::sleep(AGAIN).await;
            let now = due().await?;
            left.retain(|one| now.contains(one));
        }
        Ok(())
    }
}

/// PURE: refuses while tables differ according to the latest validation of everything, or to a later one.
fn rows_verdict(mut results: Vec<Comparison>, cluster: &str) -> Result<(), String> {
    let whole =
        results.iter().filter(|result| result.scope.is_empty()).map(|result| result.seconds_ago).min();
    results.retain(|result| whole.is_none_or(|whole| result.seconds_ago <= whole));
    let most = results.iter().map(|result| result.unresolved.unwrap_or(result.differing)).max().unwrap_or(0);
    if most == 0 {
        return Ok(());
    }
    let names: BTreeSet<String> = results.into_iter().flat_map(|result| result.unresolved_tables).collect();
    let tables = match names.len() {
        0 => format!("  {most} tables, whose names an older agent did not record"),
        named => list(names.into_iter(), named.max(usize::try_from(most).unwrap_or(usize::MAX))),
    };
    Err(format!(
        "the last validation found tables whose rows differ between the two clusters:\n{tables}\nNothing was changed. See the keys \
         with `pgleap evidence {cluster}`, copy the tables again with `pgleap resync {cluster} --tables TABLE`, or move the writes anyway with \
         --accept {DIFFERING_ROWS}."
    ))
}

/// PURE: refuses unless the comparison is complete and found nothing that blocks a switchover.
///
/// The first release can neither read nor record definitions. Its agents and its operations (`recorded` is
/// false) must keep working, so neither counts as a failure.
fn schema_verdict(
    compared: Result<Compared, NotCompared>,
    cluster: &str,
    recorded: bool,
    accepted: &[String],
) -> Result<(), String> {
    let incomplete = |why: String| {
        Err(format!(
            "the schemas of the two clusters could not be compared: {why}\nNothing was changed. Try again when `pgleap diff \
             {cluster}` gives a complete result, or move the writes without the comparison with --accept {DDL}."
        ))
    };
    let differences = match compared {
        Err(NotCompared { agent_too_old: true, .. }) => return Ok(()),
        Err(NotCompared { why, .. }) => return incomplete(why),
        Ok(Compared { left_out: 0, differences, .. }) => differences,
        Ok(Compared { left_out, .. }) => {
            return incomplete(format!("{left_out} differing objects were left out"));
        }
    };
    let values = accept::values(&differences);
    let mut blocking: Vec<&Difference> = differences
        .iter()
        .filter(|one| one.blocks_switchover() && (recorded || one.class != Class::Unexplained))
        .collect();
    for value in accepted.iter().filter(|value| value.starts_with(accept::PREFIX)) {
        let object = accept::find(value, &values).map_err(|why| {
            format!("\"{value}\" {why}; `pgleap diff {cluster}` prints the value for each one. Nothing was changed.")
        })?;
        blocking.retain(|one| one.object != *object);
    }
    if blocking.is_empty() {
        return Ok(());
    }
    let what = match blocking.iter().all(|one| one.class == Class::Missing) {
        true => "the other side lacks definitions that were made or changed where the writes are",
        false => "the schemas of the two clusters differ",
    };
    let lines = blocking.iter().map(|one| {
        format!("{}   (--accept {})", shortened(one.describe(), DESCRIPTION_BYTES), values[&one.object])
    });
    Err(format!(
        "{what}:\n{}\nNothing was changed. See them with `pgleap diff {cluster}` and correct them, accept each one by its value, or \
         accept all of them with --accept {DDL}.",
        list(lines, blocking.len())
    ))
}

/// The first of `count` items, one on each line.
fn list(items: impl Iterator<Item = String>, count: usize) -> String {
    let mut lines: Vec<String> = items.take(NAMED).map(|item| format!("  {item}")).collect();
    if count > lines.len() {
        lines.push(format!("  and {} more", count - lines.len()));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::ObjectName;

    use super::*;

    fn difference(class: Class, database: &str, name: &str) -> Difference {
        let object = ObjectName { database: database.into(), kind: "table".into(), name: name.into() };
        Difference { object, class, changes: Vec::new() }
    }

    fn found(differences: &[Difference]) -> Result<Compared, NotCompared> {
        Ok(Compared { differences: differences.to_vec(), unexplained: String::new(), left_out: 0 })
    }

    #[test]
    fn a_failed_or_partial_schema_comparison_refuses() {
        let partial = found(&[]).map(|compared| Compared { left_out: 3, ..compared });
        for (compared, why) in [
            (Err(NotCompared::failed("no answer within 180 s".into())), "no answer within 180 s"),
            (partial, "3 differing objects were left out"),
            (found(&[difference(Class::Unexplained, "app", "public.t")]), "table public.t"),
            (found(&[difference(Class::Missing, "app", "public.t")]), "lacks definitions"),
        ] {
            let refusal = schema_verdict(compared, "shop", true, &[]).unwrap_err();
            assert!(refusal.contains(why) && refusal.ends_with("--accept ddl."), "{refusal}");
        }
        let harmless =
            [difference(Class::Maintenance, "app", "public.t"), difference(Class::Missing, "", "role")];
        assert_eq!(schema_verdict(found(&harmless), "shop", true, &[]), Ok(()));
    }

    #[test]
    fn agents_and_operations_of_the_first_release_are_not_refused() {
        let too_old = NotCompared { why: String::new(), agent_too_old: true };
        assert_eq!(schema_verdict(Err(too_old), "shop", true, &[]), Ok(()));
        let unexplained = found(&[difference(Class::Unexplained, "app", "public.t")]);
        assert_eq!(schema_verdict(unexplained, "shop", false, &[]), Ok(()));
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
        let of_older_agent = Comparison { unresolved: None, ..result(9, "", &[]) };
        for (results, named) in [
            (vec![], None),
            (vec![result(9, "", &["app: public.t"])], Some("app: public.t")),
            (vec![result(9, "", &["app: public.t"]), result(1, "tables u", &[])], Some("app: public.t")),
            (vec![result(9, "", &[]), result(1, "tables t", &["app: public.t"])], Some("app: public.t")),
            (vec![result(9, "tables t", &["app: public.t"]), result(1, "", &[])], None),
            (vec![result(9, "", &["app: public.t"]), result(1, "", &[])], None),
            (vec![of_older_agent], Some("1 tables")),
        ] {
            match (rows_verdict(results.clone(), "shop"), named) {
                (Ok(()), None) => {}
                (Err(refusal), Some(named)) if refusal.contains(named) => {}
                (verdict, _) => panic!("{results:?}: {verdict:?}"),
            }
        }
    }

    #[test]
    fn a_named_difference_is_accepted_and_no_other() {
        let both = ["public.t", "public.u"].map(|name| difference(Class::Missing, "app", name));
        let verdict = |accepted: &[&str]| {
            let accepted: Vec<String> = accepted.iter().map(|&value| value.into()).collect();
            schema_verdict(found(&both), "shop", true, &accepted)
        };
        let refusal = verdict(&["ddl:public.t"]).unwrap_err();
        assert!(refusal.contains("(--accept ddl:public.u)") && !refusal.contains("public.t"), "{refusal}");
        assert_eq!(verdict(&["ddl:public.t", "lag", "ddl:public.u"]), Ok(()));
        let refusal = verdict(&["ddl:public.t", "ddl:public.u", "ddl:public.v"]).unwrap_err();
        assert!(refusal.starts_with("\"ddl:public.v\" names no schema difference"), "{refusal}");
        let failed = Err(NotCompared::failed(String::new()));
        assert!(schema_verdict(failed, "shop", true, &["ddl:public.t".into()]).is_err());
    }
}
