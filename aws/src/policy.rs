//! Keeps `docs/snapshot-policy.json` in step with the calls in this crate.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

/// The permissions that AWS demands for other calls.
const DEPENDENT: [&str; 5] = [
    // For the tags of a new resource.
    "rds:AddTagsToResource",
    // For the final snapshot of an Aurora cluster.
    "rds:CreateDBClusterSnapshot",
    // For the role of Enhanced Monitoring.
    "iam:PassRole",
    // For storage or Performance Insights with a customer managed key.
    "kms:CreateGrant",
    "kms:DescribeKey",
];

/// Every call begins with the field `rds`.
fn calls(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            found.extend(calls(&path));
        } else if !path.ends_with("policy.rs") {
            let code: String = fs::read_to_string(path).unwrap().split_whitespace().collect();
            let methods = code.split(".rds.").skip(1).filter_map(|rest| rest.split_once('('));
            found.extend(methods.map(|(method, _)| format!("rds:{}", method.replace('_', ""))));
        }
    }
    found
}

fn statements() -> Vec<Value> {
    let policy: Value = serde_json::from_str(include_str!("../../docs/snapshot-policy.json")).unwrap();
    policy["Statement"].as_array().unwrap().clone()
}

fn list<'a>(statement: &'a Value, key: &str) -> Vec<&'a str> {
    statement[key].as_array().unwrap().iter().map(|item| item.as_str().unwrap()).collect()
}

#[test]
fn the_policy_allows_exactly_the_calls() {
    let mut needed = BTreeSet::from_iter(calls(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")));
    needed.extend(DEPENDENT.map(str::to_lowercase));
    let statements = statements();
    let allowed = statements.iter().flat_map(|statement| list(statement, "Action")).map(str::to_lowercase);
    assert_eq!(allowed.collect::<BTreeSet<_>>(), needed);
}

#[test]
fn only_the_removal_of_the_source_deletes_without_the_tag() {
    for statement in statements() {
        let sid = statement["Sid"].as_str().unwrap();
        let deletes = list(&statement, "Action").iter().any(|action| action.starts_with("rds:Delete"));
        let needs_tag = statement["Condition"]["Null"]["aws:ResourceTag/pgleap:operation"] == "false";
        assert!(!deletes || needs_tag || sid.starts_with("RemoveOld"), "{sid}");
    }
}
