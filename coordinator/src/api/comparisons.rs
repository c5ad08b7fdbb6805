//! The comparisons that must pass before a switchover. A comparison without a complete result refuses it.

use super::Api;
use super::diff::{Compared, NotCompared};
use crate::apply_health::DDL;
use crate::definitions::{Class, Difference};
use crate::plan::TrafficTopology;
use crate::state::Operation;
use crate::state::audit::shortened;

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
        schema_verdict(compared, &operation.plan.cluster, operation.plan.records_definitions())
    }
}

/// PURE: refuses unless the comparison is complete and found nothing that blocks a switchover.
///
/// The first release can neither read nor record definitions. Its agents and its operations (`recorded` is
/// false) must keep working, so neither counts as a failure.
fn schema_verdict(
    compared: Result<Compared, NotCompared>,
    cluster: &str,
    recorded: bool,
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
    let blocking: Vec<&Difference> = differences
        .iter()
        .filter(|one| one.blocks_switchover() && (recorded || one.class != Class::Unexplained))
        .collect();
    if blocking.is_empty() {
        return Ok(());
    }
    let what = match blocking.iter().all(|one| one.class == Class::Missing) {
        true => "the other side lacks definitions that were made or changed where the writes are",
        false => "the schemas of the two clusters differ",
    };
    let lines = blocking.iter().map(|one| shortened(one.describe(), DESCRIPTION_BYTES));
    Err(format!(
        "{what}:\n{}\nNothing was changed. See them with `pgleap diff {cluster}` and correct them, or accept all of them with \
         --accept {DDL}.",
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
            let refusal = schema_verdict(compared, "shop", true).unwrap_err();
            assert!(refusal.contains(why) && refusal.ends_with("--accept ddl."), "{refusal}");
        }
        let harmless =
            [difference(Class::Maintenance, "app", "public.t"), difference(Class::Missing, "", "role")];
        assert_eq!(schema_verdict(found(&harmless), "shop", true), Ok(()));
    }

    #[test]
    fn agents_and_operations_of_the_first_release_are_not_refused() {
        let too_old = NotCompared { why: String::new(), agent_too_old: true };
        assert_eq!(schema_verdict(Err(too_old), "shop", true), Ok(()));
        let unexplained = found(&[difference(Class::Unexplained, "app", "public.t")]);
        assert_eq!(schema_verdict(unexplained, "shop", false), Ok(()));
    }
}
