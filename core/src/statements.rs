//! Compares the query plans of statements on both major versions.

use pgleap_proto::agent::PlannedStatement;
use pgleap_proto::fleet::StatementComparison;
use serde_json::Value;

/// A plan counts as more expensive from this ratio of the estimated costs. Smaller differences come from
/// statistics.
const COST_RATIO_THRESHOLD: f64 = 2.0;
/// Plans below this cost are never reported as more expensive.
const NEGLIGIBLE_COST: f64 = 100.0;

/// What a plan does, without figures: a line for each node.
#[derive(Debug, Default, PartialEq)]
struct Shape {
    lines: Vec<String>,
    cost: f64,
    /// The plan reads a user table.
    reads_user_table: bool,
}

/// Compares a statement's plans. None: it concerns only the catalogs.
pub fn compare(before: &PlannedStatement, after: &PlannedStatement) -> Option<StatementComparison> {
    let statement = before.statement.clone().unwrap_or_default();
    let comparison = StatementComparison {
        database: statement.database,
        role: statement.role,
        text: statement.text,
        calls: before.calls,
        mean_ms_before: before.mean_ms,
        mean_ms_after: after.mean_ms,
        ..StatementComparison::default()
    };
    if let Some(problem) = [&before.problem, &after.problem].into_iter().find(|problem| !problem.is_empty()) {
        return Some(StatementComparison { problem: problem.clone(), ..comparison });
    }
    let (old, new) = (shape(&before.plan), shape(&after.plan));
    if !old.reads_user_table && !new.reads_user_table {
        return None;
    }
    let changed = old.lines != new.lines;
    Some(StatementComparison {
        changed,
        dearer: changed && new.cost > NEGLIGIBLE_COST && new.cost > old.cost * COST_RATIO_THRESHOLD,
        cost_before: old.cost,
        cost_after: new.cost,
        // Equal plans are omitted.
        plan_before: if changed { old.lines } else { Vec::new() },
        plan_after: if changed { new.lines } else { Vec::new() },
        ..comparison
    })
}

/// Reads what `EXPLAIN (FORMAT JSON, VERBOSE)` prints.
fn shape(text: &str) -> Shape {
    let printed: Value = serde_json::from_str(text).unwrap_or_default();
    let plan = &printed[0]["Plan"];
    let mut shape = Shape { cost: plan["Total Cost"].as_f64().unwrap_or_default(), ..Shape::default() };
    add(plan, 0, &mut shape);
    shape
}

fn add(plan: &Value, depth: usize, shape: &mut Shape) {
    let text = |key: &str| plan[key].as_str().unwrap_or_default();
    let mut line = format!("{}{}", "  ".repeat(depth), text("Node Type"));
    for (key, word) in [
        ("Operation", ""),
        ("Join Type", ""),
        ("Strategy", ""),
        ("Index Name", "using "),
        ("Relation Name", "on "),
    ] {
        let value = text(key);
        // The defaults are omitted.
        if !value.is_empty() && !["Inner", "Plain"].contains(&value) {
            line.push_str(&format!(" {word}{value}"));
        }
    }
    shape.reads_user_table |= !text("Relation Name").is_empty() && text("Schema") != "pg_catalog";
    shape.lines.push(line);
    for child in plan["Plans"].as_array().into_iter().flatten() {
        add(child, depth + 1, shape);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INDEX: &str = r#"[{"Plan": {"Node Type": "Nested Loop", "Join Type": "Inner", "Total Cost": 8.5, "Plans": [
        {"Node Type": "Index Scan", "Index Name": "t_pkey", "Relation Name": "t", "Schema": "public", "Total Cost": 8.2}]}}]"#;
    const SEQUENTIAL: &str = r#"[{"Plan": {"Node Type": "Seq Scan", "Relation Name": "t", "Schema": "public", "Total Cost": 4000}}]"#;

    fn planned(plan: &str) -> PlannedStatement {
        PlannedStatement { plan: plan.into(), ..PlannedStatement::default() }
    }

    #[test]
    fn reports_changed_plans_and_marks_more_expensive_ones() {
        let same = compare(&planned(INDEX), &planned(&INDEX.replace("8.5", "80.5"))).unwrap();
        assert!(!same.changed && !same.dearer && same.plan_before.is_empty());
        let worse = compare(&planned(INDEX), &planned(SEQUENTIAL)).unwrap();
        assert!(worse.changed && worse.dearer);
        assert_eq!(worse.plan_before, ["Nested Loop", "  Index Scan using t_pkey on t"]);
        let better = compare(&planned(SEQUENTIAL), &planned(INDEX)).unwrap();
        assert!(better.changed && !better.dearer);
    }

    #[test]
    fn skips_catalog_queries_and_reports_problems() {
        let catalogs = SEQUENTIAL.replace("public", "pg_catalog");
        assert_eq!(compare(&planned(&catalogs), &planned(&catalogs)), None);
        let refused = PlannedStatement { problem: "no such table".into(), ..PlannedStatement::default() };
        assert_eq!(compare(&planned(INDEX), &refused).unwrap().problem, "no such table");
    }
}
