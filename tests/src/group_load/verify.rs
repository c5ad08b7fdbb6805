//! Checks the invariants when every operation is at its gate, whatever was killed meanwhile.
//!
//! On the hosts:
//! - Every step of the plan ran exactly once, and no other step ran.
//! - No step started before its dependencies had ended.
//! - No two attempts have the same fencing token, and within one term a step is started only once.
//!
//! In the coordinators' log, every step is done once, after it was started.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use pgleap_proto::fleet::{OperationEvent, PlanReply, PlanStep};

use super::recorder::{Key, StepRecord};

/// Further violations of one kind are only counted.
const MAX_VIOLATIONS: usize = 20;

/// What the hosts and the log report about operations that should be at their gates.
#[derive(Debug, Clone, Copy)]
pub struct History<'a> {
    /// Name of the operation, by cluster.
    pub operations: &'a BTreeMap<String, String>,
    /// Plan of each cluster.
    pub plans: &'a BTreeMap<String, PlanReply>,
    /// What happened on the hosts.
    pub hosts: &'a BTreeMap<Key, StepRecord>,
    /// The events in the log.
    pub events: &'a [OperationEvent],
}

/// Returns the name under which agents know a step. It contains no `/`, because agents use it as a directory
/// name.
fn wire_name(step: &str) -> String {
    step.replace('/', ":")
}

impl History<'_> {
    /// Returns all violations.
    pub fn violations(&self) -> Vec<String> {
        let mut violations = Vec::new();
        for more in [self.runs(), self.order(), self.tokens(), self.log()] {
            let left = more.len().saturating_sub(MAX_VIOLATIONS);
            violations.extend(more.into_iter().take(MAX_VIOLATIONS));
            violations.extend((left > 0).then(|| format!("… and {left} more of this kind")));
        }
        violations
    }

    /// Returns every step of every plan: its operation, the step, and what happened to it on its host.
    fn planned(&self) -> impl Iterator<Item = (&str, &PlanStep, Option<&StepRecord>)> {
        self.operations.iter().flat_map(move |(cluster, operation)| {
            let steps = self.plans.get(cluster).into_iter().flat_map(|plan| &plan.steps);
            steps.map(move |step| {
                let key = (operation.clone(), wire_name(&step.id));
                (operation.as_str(), step, self.hosts.get(&key))
            })
        })
    }

    fn runs(&self) -> Vec<String> {
        let mut violations: Vec<String> = self
            .planned()
            .filter_map(|(operation, step, record)| match record.map_or(0, |record| record.runs) {
                1 => None,
                runs => Some(format!("{operation}: {} was done {runs} times", step.id)),
            })
            .collect();
        let known: BTreeSet<Key> =
            self.planned().map(|(operation, step, _)| (operation.to_owned(), wire_name(&step.id))).collect();
        let others = self.hosts.keys().filter(|key| !known.contains(key));
        violations.extend(others.map(|(operation, step)| format!("{operation}: {step} is in no plan")));
        violations
    }

    fn order(&self) -> Vec<String> {
        let wrong = self.waits().filter(|(_, _, ended, begun)| ended.is_none_or(|ended| *begun < ended));
        let messages = wrong.map(|(operation, step, ..)| {
            format!("{operation}: {step} started before its dependencies had ended")
        });
        messages.collect()
    }

    /// Returns, for each step with dependencies, when the last of them ended (`None` if one never did), and
    /// when the step started.
    fn waits(&self) -> impl Iterator<Item = (&str, &str, Option<Instant>, Instant)> {
        self.planned().filter(|(_, step, _)| !step.after.is_empty()).filter_map(
            |(operation, step, record)| {
                let ended = step.after.iter().map(|id| {
                    let key = (operation.to_owned(), wire_name(id));
                    self.hosts.get(&key).and_then(|record| record.ended)
                });
                let last = ended.collect::<Option<Vec<_>>>().and_then(|ended| ended.into_iter().max());
                Some((operation, step.id.as_str(), last, record?.begun?))
            },
        )
    }

    /// Returns, for each step with dependencies, the milliseconds from the end of the last one to its start.
    pub fn turnarounds(&self) -> Vec<f64> {
        let between = self.waits().filter_map(|(_, _, ended, begun)| Some(begun.duration_since(ended?)));
        between.map(|time| time.as_secs_f64() * 1000.0).collect()
    }

    fn tokens(&self) -> Vec<String> {
        let mut violations = Vec::new();
        let mut owners: BTreeMap<(&str, u64), &str> = BTreeMap::new();
        for ((operation, step), record) in self.hosts {
            let mut terms = BTreeSet::new();
            for (term, attempt) in &record.tokens {
                if !terms.insert(term) {
                    violations.push(format!("{operation}: {step} was started twice in term {term}"));
                }
                if let Some(other) = owners.insert((operation, *attempt), step) {
                    violations.push(format!("{operation}: {step} and {other} share attempt {attempt}"));
                }
            }
            if !record.tokens.is_sorted() {
                violations.push(format!("{operation}: {step} accepted a stale token: {:?}", record.tokens));
            }
        }
        violations
    }

    /// Returns how many attempts joined an earlier one. Later leaders sent them.
    pub fn joined(&self) -> u64 {
        self.hosts.values().map(|record| record.tokens.len().saturating_sub(1) as u64).sum()
    }

    fn log(&self) -> Vec<String> {
        let mut counts: BTreeMap<(&str, &str), (u32, u32)> = BTreeMap::new();
        let mut violations = Vec::new();
        for event in self.events {
            let (started, done) = counts.entry((&event.operation, &event.step)).or_default();
            match event.kind.as_str() {
                "started" => *started += 1,
                "done" if *started == 0 => violations
                    .push(format!("{}: {} is done and was not started", event.operation, event.step)),
                "done" => *done += 1,
                _ => {}
            }
        }
        for (operation, step, _) in self.planned() {
            let (_, done) = counts.get(&(operation, step.id.as_str())).copied().unwrap_or_default();
            if done != 1 {
                violations.push(format!("{operation}: the log has {} as done {done} times", step.id));
            }
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    struct Case {
        operations: BTreeMap<String, String>,
        plans: BTreeMap<String, PlanReply>,
        hosts: BTreeMap<Key, StepRecord>,
        events: Vec<OperationEvent>,
    }

    /// Two steps, one after the other, without violations. A second leader also started the second step.
    fn valid() -> Case {
        let step = |id: &str, after: &[&str]| PlanStep {
            id: id.into(),
            after: after.iter().map(|id| (*id).to_owned()).collect(),
            ..PlanStep::default()
        };
        let plan = PlanReply { steps: vec![step("a", &[]), step("b/n", &["a"])], ..PlanReply::default() };
        let now = Instant::now();
        let record = |from: u64, tokens: &[(u64, u64)]| StepRecord {
            runs: 1,
            begun: Some(now + Duration::from_secs(from)),
            ended: Some(now + Duration::from_secs(from + 1)),
            tokens: tokens.to_vec(),
        };
        let event = |step: &str, kind: &str| OperationEvent {
            operation: "c-1".into(),
            step: step.into(),
            kind: kind.into(),
            ..OperationEvent::default()
        };
        let key = |step: &str| ("c-1".to_owned(), step.to_owned());
        Case {
            operations: [("c".to_owned(), "c-1".to_owned())].into(),
            plans: [("c".to_owned(), plan)].into(),
            hosts: [(key("a"), record(0, &[(2, 1)])), (key("b:n"), record(2, &[(2, 2), (3, 3)]))].into(),
            events: ["a", "b/n"].iter().flat_map(|s| [event(s, "started"), event(s, "done")]).collect(),
        }
    }

    fn violations(corrupt: impl FnOnce(&mut Case)) -> Vec<String> {
        let mut case = valid();
        corrupt(&mut case);
        let Case { operations, plans, hosts, events } = &case;
        History { operations, plans, hosts, events }.violations()
    }

    fn host<'c>(case: &'c mut Case, step: &str) -> &'c mut StepRecord {
        case.hosts.get_mut(&("c-1".to_owned(), step.to_owned())).unwrap()
    }

    #[test]
    fn valid_history_has_no_violations() {
        assert_eq!(violations(|_| {}), Vec::<String>::new());
        let Case { operations, plans, hosts, events } = &valid();
        let history = History { operations, plans, hosts, events };
        assert_eq!((history.joined(), history.turnarounds()), (1, vec![1000.0]));
    }

    #[test]
    fn repeated_missing_and_early_steps_are_reported() {
        assert_eq!(violations(|case| host(case, "a").runs = 2), ["c-1: a was done 2 times"]);
        let never = violations(|case| drop(case.hosts.remove(&("c-1".to_owned(), "b:n".to_owned()))));
        assert_eq!(never, ["c-1: b/n was done 0 times"]);
        let other =
            violations(|case| drop(case.hosts.insert(("c-1".into(), "x".into()), StepRecord::default())));
        assert_eq!(other, ["c-1: x is in no plan"]);
        let early = violations(|case| host(case, "b:n").begun = host(case, "a").begun);
        assert_eq!(early, ["c-1: b/n started before its dependencies had ended"]);
        let open = violations(|case| host(case, "a").ended = None);
        assert_eq!(open, ["c-1: b/n started before its dependencies had ended"]);
    }

    #[test]
    fn duplicate_and_stale_tokens_are_reported() {
        assert_eq!(
            violations(|case| host(case, "a").tokens = vec![(2, 1), (2, 4)]),
            ["c-1: a was started twice in term 2"]
        );
        assert_eq!(
            violations(|case| host(case, "a").tokens = vec![(2, 3)]),
            ["c-1: b:n and a share attempt 3"]
        );
        let old = violations(|case| host(case, "b:n").tokens = vec![(3, 3), (2, 2)]);
        assert_eq!(old, ["c-1: b:n accepted a stale token: [(3, 3), (2, 2)]"]);
    }

    #[test]
    fn inconsistent_log_is_reported() {
        let again = |case: &mut Case| case.events.push(case.events[1].clone());
        assert_eq!(violations(again), ["c-1: the log has a as done 2 times"]);
        assert_eq!(violations(|case| case.events.truncate(3)), ["c-1: the log has b/n as done 0 times"]);
        let unstarted = violations(|case| drop(case.events.remove(0)));
        assert_eq!(unstarted, ["c-1: a is done and was not started", "c-1: the log has a as done 0 times"]);
    }
}
