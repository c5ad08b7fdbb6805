//! Reduces what `EXPLAIN (FORMAT JSON, VERBOSE)` prints to what a plan does. Its conditions have constants, and are omitted.

use pgleap_common::quote::ident;
use pgleap_proto::workload::Plan;
use serde_json::Value;

/// A plan counts as more expensive from this ratio of the estimated costs. Smaller differences come from statistics.
const COST_RATIO: f64 = 2.0;
/// Plans below this cost are never reported as more expensive.
const NEGLIGIBLE_COST: f64 = 100.0;
const MAX_NODES: usize = 200;

/// The plan of the printed value.
pub fn read(printed: &Value) -> Plan {
    let top = &printed[0]["Plan"];
    let mut plan = Plan { cost: top["Total Cost"].as_f64().unwrap_or_default(), ..Plan::default() };
    add(top, 0, &mut plan);
    plan.tables.sort();
    plan.tables.dedup();
    plan.lines.truncate(MAX_NODES);
    plan
}

/// The blocks that an analyzed plan has used.
pub fn buffers(printed: &Value) -> f64 {
    let kinds = ["Shared Hit", "Shared Read", "Local Hit", "Local Read", "Temp Read", "Temp Written"];
    kinds.iter().filter_map(|kind| printed[0]["Plan"][format!("{kind} Blocks")].as_f64()).sum()
}

/// Whether the plan has changed for the worse, by the planner's estimates.
pub fn is_more_expensive(before: &Plan, after: &Plan) -> bool {
    before.lines != after.lines && after.cost > NEGLIGIBLE_COST && after.cost > before.cost * COST_RATIO
}

fn add(node: &Value, depth: usize, plan: &mut Plan) {
    let text = |key: &str| node[key].as_str().unwrap_or_default();
    // It stands for an unknown value.
    if text("Parent Relationship") == "InitPlan" && text("Node Type") == "Result" && node["Plans"].is_null() {
        return;
    }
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
    if !text("Relation Name").is_empty() && text("Schema") != "pg_catalog" {
        plan.tables.push(format!("{}.{}", ident(text("Schema")), ident(text("Relation Name"))));
    }
    plan.lines.push(line);
    for child in node["Plans"].as_array().into_iter().flatten() {
        add(child, depth + 1, plan);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_changed_plan_is_more_expensive() {
        let index = read(
            &json!([{"Plan": {"Node Type": "Nested Loop", "Join Type": "Inner", "Total Cost": 8.5, "Plans": [
            {"Node Type": "Result", "Parent Relationship": "InitPlan"},
            {"Node Type": "Index Scan", "Index Name": "t_pkey", "Relation Name": "t", "Schema": "s", "Filter": "a = 'ann'"}]}}]),
        );
        let scan =
            read(&json!([{"Plan": {"Node Type": "Seq Scan", "Relation Name": "t", "Total Cost": 4000}}]));
        assert_eq!(index.lines, ["Nested Loop", "  Index Scan using t_pkey on t"]);
        assert!(is_more_expensive(&index, &scan) && !is_more_expensive(&scan, &index));
        assert!(!is_more_expensive(&index, &Plan { cost: 900.0, ..index.clone() }));
    }
}
