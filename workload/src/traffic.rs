//! Compares what clients' statements have cost on both clusters, and how often they have failed. It executes nothing.

use std::collections::{BTreeMap, HashMap};

use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{Concern, LoggedError, Statement, Work, Workload};

use crate::ledger::sum;
use crate::statement::key_of;

/// A regression at least doubles the work.
pub(crate) const RATIO: f64 = 2.0;
/// It adds at least this many buffers to a call. Fewer come and go with bloat and the depth of an index.
pub(crate) const MIN_BUFFERS: f64 = 20.0;
/// It adds at least this share to the work of all statements.
const MIN_SHARE: f64 = 0.01;
/// It exceeds the old cluster's worst window, and takes longer, by this factor.
const CONFIRMING_RATIO: f64 = 1.25;
/// The errors of a statement that also succeeds: how many at least, and how many times those that the old cluster's rate
/// predicts.
const MIN_ERRORS: f64 = 10.0;
const ERROR_RATIO: f64 = 5.0;
/// How long after the last one they count. A statement that has never succeeded counts until it does.
const ERROR_SECONDS: i64 = 600;

/// Of the statement in a finding. Thousands of findings have to fit into a message.
const MAX_TEXT_CHARS: usize = 2000;

/// The workloads of a cluster's nodes as one. Times become ages: they are negative, and `now` is 0.
pub fn merged(nodes: impl IntoIterator<Item = Workload>) -> Workload {
    let mut statements: BTreeMap<String, Statement> = BTreeMap::new();
    let mut errors: BTreeMap<String, LoggedError> = BTreeMap::new();
    for node in nodes {
        for mut one in node.statements {
            one.recent_at -= node.now;
            if let Some(known) = statements.remove(&one.id) {
                one.total = one.total.into_iter().chain(known.total).reduce(|a, b| sum(a, 1.0, b));
                one.watched_calls += known.watched_calls;
                one.peak_buffers = one.peak_buffers.max(known.peak_buffers);
                one.is_nested &= known.is_nested;
                if known.recent.is_some() && (one.recent.is_none() || known.recent_at > one.recent_at) {
                    one.recent = known.recent;
                    one.recent_at = known.recent_at;
                }
            }
            statements.insert(one.id.clone(), one);
        }
        for mut one in node.errors {
            one.last_at -= node.now;
            let key = one.key.clone();
            if let Some(known) = errors.remove(&key) {
                let count = one.count + known.count;
                one = LoggedError { count, ..if known.last_at > one.last_at { known } else { one } };
            }
            errors.insert(key, one);
        }
    }
    let mut statements = Vec::from_iter(statements.into_values());
    statements.sort_by(|a, b| time(b).total_cmp(&time(a)));
    Workload { statements, errors: errors.into_values().collect(), ..Workload::default() }
}

/// Its part of the execution time. That of a nested statement is already in its caller's.
pub fn time(statement: &Statement) -> f64 {
    statement.total.filter(|_| !statement.is_nested).map_or(0.0, |total| total.ms)
}

/// A finding about this statement.
pub(crate) fn concern(kind: Kind, statement: &Statement, message: String) -> Concern {
    Concern {
        kind: kind.into(),
        id: statement.id.clone(),
        database: statement.database.clone(),
        role: statement.role.clone(),
        subject: "statement".to_owned(),
        text: statement.text.chars().take(MAX_TEXT_CHARS).collect(),
        message,
        ..Concern::default()
    }
}

/// The regressions of the new cluster, and the number of statements that could be compared. Both are [`merged`].
pub fn judge(old: &Workload, new: &Workload) -> (Vec<Concern>, u32) {
    let known: HashMap<&str, &Statement> =
        old.statements.iter().filter(|one| one.recent.is_some()).map(|one| (one.id.as_str(), one)).collect();
    let pairs = Vec::from_iter(
        new.statements
            .iter()
            .filter_map(|after| Some((*known.get(after.id.as_str())?, after, after.recent?))),
    );
    let all = old
        .statements
        .iter()
        .filter(|one| !one.is_nested)
        .filter_map(|one| one.total)
        .fold(Work::default(), |a, b| sum(a, 1.0, b));
    let slower = pairs.iter().filter_map(|(before, after, recent)| {
        let concern = regression(before, *recent, all)?;
        Some(Concern { seen_seconds_ago: Some(-after.recent_at as f64), ..concern })
    });
    (errors(old, new).into_iter().chain(slower).collect(), u32::try_from(pairs.len()).unwrap_or(u32::MAX))
}

fn regression(statement: &Statement, after: Work, all: Work) -> Option<Concern> {
    let before = statement.total?;
    let each = |work: Work| sum(Work::default(), 1.0 / work.calls, work);
    let (was, is) = (each(before), each(after));
    // More rows justify more work.
    let expected = was.buffers * ((is.rows + 1.0) / (was.rows + 1.0)).max(1.0);
    let reads_more = is.buffers
        >= (expected * RATIO).max(expected + MIN_BUFFERS).max(statement.peak_buffers * CONFIRMING_RATIO)
        && is.ms >= was.ms * CONFIRMING_RATIO;
    let compiles =
        is.ms >= was.ms * RATIO && is.jit_ms - was.jit_ms >= (is.ms - was.ms) / 2.0 && is.jit_ms > 1.0;
    let (message, share) = if reads_more {
        let message = format!("uses {:.0} times the buffers", is.buffers / was.buffers.max(1.0));
        (message, (is.buffers - was.buffers) * before.calls / all.buffers.max(1.0))
    } else if compiles {
        let message =
            format!("takes {:.0} times as long, because of just-in-time compilation", is.ms / was.ms);
        (message, (is.ms - was.ms) * before.calls / all.ms)
    } else {
        return None;
    };
    let figures = |work: Work, calls: f64| {
        vec![format!("{:.0} buffers and {:.2} ms for each of {calls:.0} calls", work.buffers, work.ms)]
    };
    (share >= MIN_SHARE).then(|| Concern {
        before: figures(was, before.calls),
        after: figures(is, after.calls),
        share,
        remedies: Vec::from_iter((!reads_more).then(|| "SET jit = off".to_owned())),
        ..concern(Kind::Slower, statement, message)
    })
}

/// A log does not always name role and database, so errors are matched by their text alone.
fn errors(old: &Workload, new: &Workload) -> Vec<Concern> {
    if new.errors.is_empty() {
        return Vec::new();
    }
    let by_text = |workload: &'_ Workload| {
        let mut found: HashMap<String, (usize, f64)> = HashMap::new();
        let has_run = |one: &Statement| one.total.is_some_and(|total| total.calls > 0.0);
        for (index, one) in workload.statements.iter().enumerate().filter(|(_, one)| has_run(one)) {
            found.entry(key_of(&one.text)).or_insert((index, 0.0)).1 += one.watched_calls;
        }
        found
    };
    let (before, after) = (by_text(old), by_text(new));
    let former: HashMap<String, f64> = old.errors.iter().map(|one| (one.key.clone(), one.count)).collect();
    let all_time: f64 = old.statements.iter().map(time).sum();
    let judged = new.errors.iter().filter_map(|error| {
        let key = error.key.clone();
        let known = before.get(&key).map(|(index, calls)| (&old.statements[*index], *calls));
        let old_errors = former.get(&key).copied().unwrap_or_default();
        let old_calls = known.map_or(0.0, |(_, calls)| calls) + old_errors;
        let new_calls = after.get(&key).map_or(0.0, |(_, calls)| *calls) + error.count;
        let is_recent = -error.last_at <= ERROR_SECONDS;
        // Any other error may be a person's typo, and without statistics no success would end it.
        let is_repeated = error.count >= MIN_ERRORS && !error.is_ordinary;
        let is_applications = known.is_some() || is_recent && (is_repeated || !error.function.is_empty());
        let always_fails = !after.contains_key(&key) && old_errors == 0.0 && !error.is_ordinary;
        let expected = new_calls * (old_errors + 1.0) / (old_calls + 1.0);
        let fails_more =
            is_recent && error.count >= MIN_ERRORS.max(expected * ERROR_RATIO).max(new_calls * MIN_SHARE);
        let unknown = Statement { id: key.clone(), text: error.text.clone(), ..Statement::default() };
        let statement = known.map_or(&unknown, |(statement, _)| statement);
        let place = if error.function.is_empty() {
            String::new()
        } else {
            format!(" in function {}", error.function)
        };
        (is_applications && (always_fails || fails_more)).then(|| Concern {
            before: vec![format!(
                "{old_errors:.0} errors in {old_calls:.0} calls since pgleap reads the log"
            )],
            after: vec![
                format!("{:.0} errors in {new_calls:.0} calls", error.count),
                format!("ERROR: {}", error.message),
            ],
            share: time(statement) / all_time.max(f64::MIN_POSITIVE),
            seen_seconds_ago: Some(-error.last_at as f64),
            ..concern(Kind::MoreErrors, statement, format!("fails for clients{place}: {}", error.message))
        })
    });
    judged.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(work: Work, errors: f64, is_ordinary: bool) -> Workload {
        let text = "SELECT a FROM t WHERE b = $1".to_owned();
        let statement = Statement {
            id: "1".into(),
            text: text.clone(),
            total: Some(work),
            recent: Some(work).filter(|work| work.calls > 0.0),
            watched_calls: work.calls,
            ..Statement::default()
        };
        let error =
            LoggedError { key: key_of(&text), text, count: errors, is_ordinary, ..LoggedError::default() };
        Workload {
            statements: vec![statement],
            errors: Vec::from_iter((errors > 0.0).then_some(error)),
            ..Workload::default()
        }
    }

    fn work(rows: f64, buffers: f64, ms: f64, jit_ms: f64) -> Work {
        sum(Work::default(), 1000.0, Work { calls: 1.0, rows, buffers, ms, jit_ms })
    }

    #[test]
    fn only_more_work_for_the_same_rows_is_a_regression() {
        let old = workload(work(1.0, 6.0, 1.0, 0.0), 0.0, false);
        for (after, is_slower) in [
            (work(1.0, 218.0, 9.0, 0.0), true),
            (work(1.0, 6.0, 50.0, 45.0), true),
            (work(1.0, 6.0, 50.0, 0.0), false),
            (work(1.0, 20.0, 3.0, 0.0), false),
            (work(99.0, 218.0, 9.0, 0.0), false),
            (work(1.0, 218.0, 1.0, 0.0), false),
        ] {
            let (found, compared) = judge(&old, &workload(after, 0.0, false));
            assert_eq!((found.len(), compared), (usize::from(is_slower), 1), "{after:?}");
        }
    }

    #[test]
    fn a_statement_that_the_old_cluster_never_ran_must_fail_repeatedly() {
        for (errors, is_found) in [(2.0, false), (10.0, true)] {
            let (found, _) = judge(&Workload::default(), &workload(Work::default(), errors, false));
            assert_eq!(found.len(), usize::from(is_found), "{errors}");
        }
    }

    #[test]
    fn errors_are_compared_with_the_old_rate() {
        let usual = work(1.0, 6.0, 1.0, 0.0);
        for (old_errors, new_work, new_errors, is_ordinary, is_found) in [
            (0.0, Work::default(), 1.0, false, true),
            (0.0, Work::default(), 1.0, true, false),
            (0.0, usual, 3.0, false, false),
            (0.0, usual, 50.0, true, true),
            (40.0, usual, 50.0, true, false),
        ] {
            let (found, _) =
                judge(&workload(usual, old_errors, true), &workload(new_work, new_errors, is_ordinary));
            assert_eq!(found.len(), usize::from(is_found), "{old_errors} {new_errors} {is_ordinary}");
        }
    }
}
