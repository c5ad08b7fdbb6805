//! Every scenario belongs to exactly one group of `.config/nextest.toml`, and every group has a make target and
//! runs in CI.
//! All targets share one build.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};

const CONFIG: &str = include_str!("../../../.config/nextest.toml");
const SLICES: &str = include_str!("../../slices");
const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const MAKEFILE: &str = include_str!("../../../Makefile");

/// Returns the prefixes of the scenario names that each group selects.
fn groups(config: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let config: toml::Table = config.parse()?;
    let mut groups = BTreeMap::new();
    for (name, profile) in config.get("profile").and_then(toml::Value::as_table).context("no profiles")? {
        let Some(filter) = profile.get("default-filter").and_then(toml::Value::as_str) else { continue };
        // The selection of tests other than scenarios is not checked here.
        let scenarios =
            filter.split_once("binary(=fleets) & (").and_then(|(_, rest)| rest.trim().strip_suffix(')'));
        let terms =
            scenarios.with_context(|| format!("the filter of {name} must end with binary(=fleets) & (…)"))?;
        let prefix = |term: &str| {
            let prefix = term.trim().strip_prefix("test(/^").and_then(|term| term.strip_suffix("/)"));
            prefix
                .map(str::to_owned)
                .with_context(|| format!("{name} has {term:?} instead of test(/^PREFIX/)"))
        };
        groups.insert(name.clone(), terms.split('|').map(prefix).collect::<Result<_>>()?);
    }
    Ok(groups)
}

fn problems(config: &str, scenarios: &[&str]) -> Result<Vec<String>> {
    let (groups, mut problems) = (groups(config)?, Vec::new());
    for scenario in scenarios {
        let selecting =
            groups.iter().filter(|(_, prefixes)| prefixes.iter().any(|p| scenario.starts_with(p)));
        match &selecting.map(|(name, _)| name.as_str()).collect::<Vec<_>>()[..] {
            [_] => {}
            [] => problems.push(format!("{scenario} is in no group")),
            names => problems.push(format!("{scenario} is in several groups: {}", names.join(", "))),
        }
    }
    for (name, prefixes) in &groups {
        let unused = prefixes.iter().filter(|prefix| !scenarios.iter().any(|s| s.starts_with(*prefix)));
        problems.extend(unused.map(|prefix| format!("{prefix} of group {name} matches no scenario")));
    }
    Ok(problems)
}

#[test]
fn every_scenario_is_in_exactly_one_group() -> Result<()> {
    let listed = Command::new(std::env::current_exe()?).args(["--list", "--format", "terse"]).output()?;
    let listed = String::from_utf8(listed.stdout)?;
    let scenarios: Vec<&str> = listed.lines().filter_map(|line| line.strip_suffix(": test")).collect();
    let problems = problems(CONFIG, &scenarios)?;
    ensure!(problems.is_empty(), "edit .config/nextest.toml:\n{}", problems.join("\n"));
    Ok(())
}

#[test]
fn every_group_has_a_make_target() -> Result<()> {
    let targets = MAKEFILE.lines().find_map(|line| line.strip_prefix("GROUPS := ")).context("no GROUPS")?;
    let mut targets: Vec<&str> = targets.split_whitespace().collect();
    targets.sort_unstable();
    assert_eq!(groups(CONFIG)?.into_keys().collect::<Vec<_>>(), targets);
    Ok(())
}

#[test]
fn every_group_runs_in_ci_or_in_the_rotation() -> Result<()> {
    let lines = SLICES.lines().filter(|line| !line.starts_with('#'));
    let rotating = lines.filter_map(|line| line.split(' ').next());
    let mut covered: Vec<&str> = rotating.chain(["quick", "ci"]).collect();
    covered.sort_unstable();
    assert_eq!(groups(CONFIG)?.into_keys().collect::<Vec<_>>(), covered);
    Ok(())
}

/// A feature that only tests enable makes `make test` rebuild every crate that `make demo` has built.
#[test]
fn tests_enable_no_further_features() -> Result<()> {
    let crates = |edges: &str| -> Result<BTreeSet<String>> {
        let arguments = ["tree", "--frozen", "--prefix=none", "--format={p} {f}", edges];
        let tree = Command::new(env!("CARGO")).current_dir(PROJECT).args(arguments).output()?;
        ensure!(tree.status.success(), "{}", String::from_utf8_lossy(&tree.stderr));
        Ok(String::from_utf8(tree.stdout)?.lines().map(|line| line.replace(" (*)", "")).collect())
    };
    let rebuilt = &crates("--edges=normal,no-proc-macro")? - &crates("--edges=normal,dev,no-proc-macro")?;
    ensure!(rebuilt.is_empty(), "enable the tests' features of these in tests/Cargo.toml: {rebuilt:#?}");
    Ok(())
}

#[test]
fn missing_duplicate_and_obsolete_entries_are_reported() -> Result<()> {
    let config = r#"
        profile.one.default-filter = "binary(=fleets) & (test(/^a::/) | test(/^b::/))"
        profile.two.default-filter = "binary(=fleets) & (test(/^b::x/) | test(/^gone::/))"
    "#;
    let expected = [
        "b::x is in several groups: one, two",
        "c::x is in no group",
        "gone:: of group two matches no scenario",
    ];
    assert_eq!(problems(config, &["a::x", "b::x", "b::y", "c::x"])?, expected);
    Ok(())
}
