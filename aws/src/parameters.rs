//! Decides the contents of the parameter groups.
//!
//! RDS has one level of groups. Aurora has two, the cluster's and the instance's, and some parameters exist on
//! both. Slices of catalogues and of values have one element for each level.

use std::collections::{BTreeMap, BTreeSet};

use aws_sdk_rds::types::Parameter;
use pgleap_proto::{Code, Diagnostic};

const LIBRARIES: &str = "shared_preload_libraries";
const CRON: &str = "pg_cron";
const PARTMAN: &str = "pg_partman_bgw";
const LAUNCH_JOBS: &str = "cron.launch_active_jobs";
const WORKERS: &str = "max_logical_replication_workers";

/// A parameter cannot be set to an empty value. RDS preloads this library by default.
const DEFAULT_LIBRARY: &str = "pg_stat_statements";

pub type Values = BTreeMap<String, String>;

/// All parameters of a group or a family.
#[derive(Debug, Clone, Default)]
pub struct Catalogue(BTreeMap<String, Parameter>);

impl From<Vec<Parameter>> for Catalogue {
    fn from(parameters: Vec<Parameter>) -> Catalogue {
        let named = parameters.into_iter().filter_map(|entry| Some((entry.parameter_name.clone()?, entry)));
        Catalogue(named.collect())
    }
}

impl Catalogue {
    pub fn value(&self, name: &str) -> Option<&str> {
        self.0.get(name)?.parameter_value()
    }

    pub fn accepts(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|parameter| parameter.is_modifiable() != Some(false))
    }

    fn modified(&self) -> impl Iterator<Item = (&str, &str)> {
        let modified = self.0.iter().filter(|(_, parameter)| parameter.source() == Some("user"));
        modified.filter_map(|(name, parameter)| Some((name.as_str(), parameter.parameter_value()?)))
    }

    /// Most Boolean parameters allow only 0 and 1.
    fn off(&self, name: &str) -> &'static str {
        let allowed = self.0.get(name).and_then(Parameter::allowed_values);
        if allowed.is_some_and(|allowed| !allowed.contains("off")) { "0" } else { "off" }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// For the copy before its upgrade.
    Temporary,
    Final,
}

#[derive(Debug, Default)]
pub struct Plan {
    pub values: Vec<Values>,
    /// The source's parameters that the family lacks or does not let users modify.
    pub left_out: BTreeSet<String>,
    /// The settings that keep schedulers off, as "name = value", unless the fleet file overrides them.
    pub guards: BTreeSet<String>,
    /// The names of those that it overrides.
    pub overridden: BTreeSet<String>,
}

/// The values of the groups of one family. It fails if they would let a job or a subscription run on the copy.
pub fn plan(
    source: &[Catalogue],
    family: &[Catalogue],
    chosen: &Values,
    purpose: Purpose,
) -> Result<Plan, Diagnostic> {
    let is_known = |name: &str| family.iter().any(|level| level.accepts(name));
    let unknown: Vec<_> = chosen.keys().map(String::as_str).filter(|name| !is_known(name)).collect();
    if purpose == Purpose::Final && !unknown.is_empty() {
        let message = format!("the new version has no modifiable parameter {}", unknown.join(", "));
        return Err(Diagnostic::new(Code::ProviderRefused, message)
            .with_hint("Correct \"parameters\" in the fleet file."));
    }
    let has_cron = source.iter().filter_map(|level| level.value(LIBRARIES)).any(|list| preloads(list, CRON))
        || chosen.get(LIBRARIES).is_some_and(|list| preloads(list, CRON));
    // The pg_cron of an old minor version ignores this parameter. It takes cron.max_running_jobs = 0 for 1.
    let pauses_cron = has_cron && purpose == Purpose::Final && is_known(LAUNCH_JOBS);
    let unloaded: &[&str] = if pauses_cron { &[PARTMAN] } else { &[PARTMAN, CRON] };
    let workers = (purpose == Purpose::Temporary).then_some(WORKERS);
    if let Some(name) = has_cron.then_some(LIBRARIES).into_iter().chain(workers).find(|name| !is_known(name))
    {
        let message = format!("cannot keep the copy's background workers off: {name} is not modifiable");
        return Err(Diagnostic::new(Code::ProviderRefused, message).with_hint("Use method \"copy\"."));
    }

    let mut plan = Plan::default();
    for (source, family) in source.iter().zip(family) {
        let mut values = Values::new();
        for (name, value) in source.modified() {
            if family.accepts(name) {
                values.insert(name.to_owned(), value.to_owned());
            } else if !chosen.contains_key(name) {
                plan.left_out.insert(name.to_owned());
            }
        }
        values.extend(chosen.clone().into_iter().filter(|(name, _)| family.accepts(name)));

        let mut guards = Vec::new();
        guards.extend(workers.map(|name| (name, "0".to_owned())));
        guards.extend(pauses_cron.then(|| (LAUNCH_JOBS, family.off(LAUNCH_JOBS).to_owned())));
        let libraries = values.get(LIBRARIES).filter(|list| unloaded.iter().any(|name| preloads(list, name)));
        guards.extend(libraries.map(|list| (LIBRARIES, without(list, unloaded))));
        for (name, value) in guards.into_iter().filter(|(name, _)| family.accepts(name)) {
            if purpose == Purpose::Final && chosen.get(name).is_some_and(|chosen| *chosen != value) {
                plan.overridden.insert(name.to_owned());
            } else {
                plan.guards.insert(format!("{name} = {value}"));
                values.insert(name.to_owned(), value);
            }
        }
        plan.values.push(values);
    }
    Ok(plan)
}

fn libraries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(|name| name.trim_matches([' ', '"', '\''])).filter(|name| !name.is_empty())
}

fn preloads(list: &str, library: &str) -> bool {
    libraries(list).any(|name| name == library)
}

fn without(list: &str, unloaded: &[&str]) -> String {
    let rest: Vec<_> = libraries(list).filter(|name| !unloaded.contains(name)).collect();
    if rest.is_empty() { DEFAULT_LIBRARY.to_owned() } else { rest.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn family(names: &[&str]) -> Catalogue {
        let parameter = |name: &&str| Parameter::builder().parameter_name(*name).is_modifiable(true).build();
        names.iter().map(parameter).collect::<Vec<_>>().into()
    }

    fn modified(pairs: &[(&str, &str)]) -> Catalogue {
        let parameter = |&(name, value): &(&str, &str)| {
            Parameter::builder().parameter_name(name).parameter_value(value).source("user").build()
        };
        pairs.iter().map(parameter).collect::<Vec<_>>().into()
    }

    fn values(pairs: &[(&str, &str)]) -> Values {
        pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn the_new_group_has_what_its_family_knows() {
        let source = [modified(&[("work_mem", "1"), ("old_snapshot_threshold", "2"), ("jit", "1")])];
        let family = [family(&["work_mem", "jit", WORKERS])];
        let new = plan(&source, &family, &values(&[("jit", "0")]), Purpose::Final).unwrap();
        assert_eq!(new.values, [values(&[("work_mem", "1"), ("jit", "0")])]);
        assert_eq!(Vec::from_iter(new.left_out), ["old_snapshot_threshold"]);
        assert!(plan(&source, &family, &values(&[("typo", "0")]), Purpose::Final).is_err());
    }

    #[test]
    fn choices_cannot_start_workers_on_the_copy() {
        let source = [modified(&[(LIBRARIES, "pg_cron, pg_partman_bgw")])];
        let family = [family(&[LIBRARIES, LAUNCH_JOBS, WORKERS])];
        let chosen = values(&[(WORKERS, "8"), (LAUNCH_JOBS, "on"), ("only_in_the_new_version", "1")]);
        let temporary = plan(&source, &family, &chosen, Purpose::Temporary).unwrap();
        let expected = [(LIBRARIES, DEFAULT_LIBRARY), (LAUNCH_JOBS, "on"), (WORKERS, "0")];
        assert_eq!(temporary.values, [values(&expected)]);
        let new = plan(&source, &family, &values(&[(LAUNCH_JOBS, "on")]), Purpose::Final).unwrap();
        assert_eq!(new.values, [values(&[(LIBRARIES, CRON), (LAUNCH_JOBS, "on")])]);
        assert_eq!(Vec::from_iter(new.overridden), [LAUNCH_JOBS]);
    }

    #[test]
    fn a_guard_is_set_on_every_level_that_has_it_and_on_at_least_one() {
        let source = [modified(&[(LIBRARIES, "pg_cron,pgaudit")]), modified(&[(WORKERS, "5")])];
        let both = [family(&[LIBRARIES, WORKERS]), family(&[WORKERS])];
        let temporary = plan(&source, &both, &Values::new(), Purpose::Temporary).unwrap();
        assert_eq!(
            temporary.values,
            [values(&[(LIBRARIES, "pgaudit"), (WORKERS, "0")]), values(&[(WORKERS, "0")])]
        );
        for name in [LIBRARIES, WORKERS] {
            assert!(
                plan(&source, &[family(&[name]), family(&[])], &Values::new(), Purpose::Temporary).is_err()
            );
        }
    }
}
