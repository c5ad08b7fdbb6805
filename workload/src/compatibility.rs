//! Finds what works on the source's version, and fails or means something else on the target's.

use std::cell::LazyCell;
use std::collections::{BTreeMap, HashMap};

use pgleap_common::pg_version::PgVersion;
use pgleap_proto::workload::collision::Kind as Collides;
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{
    Collision, Concern, Coverage, Failure, Outcome, Review, RoutineOutcome, Statement, TrialResult,
};

use crate::names::{id, is_in_the_style_of_tools, uses};
use crate::plan::is_more_expensive;
use crate::tokens::read;
use crate::traffic::{concern, time};

/// What both servers have said.
#[derive(Debug, Clone, Copy)]
pub struct Trials<'a> {
    /// Those of the source's clients.
    pub statements: &'a [Statement],
    /// Of the statements, and of the functions that `target` lists.
    pub source: &'a TrialResult,
    /// Of the statements that work on the source, and of all functions.
    pub target: &'a TrialResult,
    /// The source's major version.
    pub from_major: u32,
    /// The target's.
    pub to_major: u32,
}

/// Clients read all of these as strings.
const STRINGS: [&str; 6] = ["text", "character varying", "character", "name", "\"char\"", "unknown"];

/// Undefined column, function, table and object.
const LACKS_NAME: [&str; 4] = ["42703", "42883", "42P01", "42704"];

/// Whether the server has given no answer: a lock, a timeout, a conflict, a lost connection, or a lack of resources.
pub fn is_undecided(failure: &Failure) -> bool {
    failure.sqlstate.is_empty()
        || ["08", "40", "53", "55P03", "57"].iter().any(|class| failure.sqlstate.starts_with(class))
}

/// The findings and the coverage.
pub fn judge(trials: Trials<'_>) -> Review {
    let all_time: f64 = trials.statements.iter().map(time).sum();
    let mut coverage = Coverage { functions: trials.target.routine_count, ..Coverage::default() };
    let mut findings = Vec::new();
    let mut evaluated_time = 0.0;
    for statement in trials.statements {
        let [before, after] =
            [trials.source, trials.target].map(|result| result.statements.get(&statement.id));
        let is_decided = |outcome: &Outcome| !outcome.failure.as_ref().is_some_and(is_undecided);
        let is_evaluated =
            before.is_some_and(|before| before.failure.is_none()) && after.is_some_and(is_decided);
        // Most of those name a function's variables. The function itself is tried instead.
        coverage.statements += u32::from(is_evaluated || !statement.is_nested);
        coverage.evaluated += u32::from(is_evaluated);
        evaluated_time += if is_evaluated { time(statement) } else { 0.0 };
        let found = before.and_then(|before| trials.of_statement(statement, before, after));
        findings.extend(
            found.map(|found| Concern { share: time(statement) / all_time.max(f64::MIN_POSITIVE), ..found }),
        );
    }
    coverage.time_share = (all_time > 0.0).then(|| evaluated_time / all_time);
    let known: HashMap<_, _> = trials.source.routines.iter().map(|one| (&one.name, one)).collect();
    let routines = trials.target.routines.iter();
    findings.extend(routines.filter_map(|after| trials.of_routine(known.get(&after.name)?, after)));
    let is_used = |collision: &Collision| {
        trials.target.routines.iter().any(|one| one.uses.contains(&collision.name))
            || trials
                .statements
                .iter()
                .any(|one| one.database == collision.database && uses(&read(&one.text), collision))
    };
    let collisions = trials.target.collisions.iter().filter(|one| one.is_visible || is_used(one));
    findings.extend(collisions.map(|collision| trials.of_collision(collision)));
    Review {
        from_major: trials.from_major,
        to_major: trials.to_major,
        coverage: Some(coverage),
        findings,
        changed_defaults: trials.target.changed_defaults.clone(),
        ..Review::default()
    }
}

fn error(failure: &Failure) -> Vec<String> {
    vec![format!("ERROR: {} (SQLSTATE {})", failure.message, failure.sqlstate)]
}

/// The position of the first column of `before` whose type is gone. A view of the catalogs may have gained others.
fn changed_column(before: &[String], after: &[String]) -> Option<usize> {
    let family = |name: &'_ String| {
        let element = name.trim_end_matches("[]");
        if STRINGS.contains(&element) { name.replacen(element, "text", 1) } else { name.clone() }
    };
    let mut rest = after.iter().map(family);
    // A client has no use for `void`.
    let is_kept = after.is_empty()
        || before == ["void"]
        || before.iter().map(family).all(|name| rest.any(|other| other == name));
    (!is_kept).then(|| before.iter().zip(after).take_while(|(was, is)| family(was) == family(is)).count())
}

impl Trials<'_> {
    fn to(&self) -> PgVersion {
        PgVersion(self.to_major)
    }

    fn failed(&self, failure: &Failure) -> (Kind, String) {
        match is_undecided(failure) {
            true => (Kind::NotTried, format!("could not be tried: {}", failure.message)),
            false => (Kind::Fails, format!("fails on {}: {}", self.to(), failure.message)),
        }
    }

    fn meaning(&self, collision: &Collision) -> String {
        format!("uses the name {}, which on {} {}", collision.name, self.to(), collision.meaning)
    }

    fn of_statement(
        &self,
        statement: &Statement,
        before: &Outcome,
        after: Option<&Outcome>,
    ) -> Option<Concern> {
        if let Some(failure) = &before.failure {
            let (kind, message) = self.failed(failure);
            return is_undecided(failure).then(|| concern(kind, statement, message));
        }
        let after = after?;
        let tokens = LazyCell::new(|| read(&statement.text));
        let is_upgrade = self.from_major <= self.to_major;
        let mut collisions = self.target.collisions.iter().filter(|one| one.database == statement.database);
        let collision = collisions.find(|collision| uses(&tokens, collision));
        let found = if let Some(failure) = &after.failure {
            let (kind, message) = self.failed(failure);
            Concern {
                before: vec!["works".to_owned()],
                after: error(failure),
                ..concern(kind, statement, message)
            }
        } else if let Some(collision) = collision {
            Concern {
                before: vec![format!("is an ordinary name, as in {}", collision.object)],
                after: vec![collision.meaning.clone()],
                ..concern(Kind::OtherMeaning, statement, self.meaning(collision))
            }
        } else if let Some(at) = changed_column(&before.result_types, &after.result_types)
            .filter(|_| is_upgrade || after.result_types.len() >= before.result_types.len())
        {
            // A rollback only takes away the columns that the catalogs have gained.
            let [was, is] =
                [before, after].map(|one| one.result_types.get(at).map_or("nothing", String::as_str));
            let message = format!("returns {is} instead of {was} in column {} on {}", at + 1, self.to());
            Concern {
                before: vec![before.result_types.join(", ")],
                after: vec![after.result_types.join(", ")],
                ..concern(Kind::OtherTypes, statement, message)
            }
        } else {
            let (was, is) = before.plan.as_ref().zip(after.plan.as_ref()).filter(|_| is_upgrade)?;
            let message =
                format!("has a more expensive plan: estimated cost {:.0} -> {:.0}", was.cost, is.cost);
            let concern = Concern {
                before: was.lines.clone(),
                after: is.lines.clone(),
                ..concern(Kind::MoreExpensive, statement, message)
            };
            return (is_more_expensive(was, is) && !is.tables.is_empty()).then_some(concern);
        };
        // Extensions' scripts are nested, and pg_upgrade has restored the schema of the upgraded cluster.
        let may_be_tools_ddl = statement.is_nested || !is_upgrade;
        Some(Concern {
            is_tools: statement.is_administrators && is_in_the_style_of_tools(&tokens, may_be_tools_ddl),
            ..found
        })
    }

    fn of_routine(&self, before: &RoutineOutcome, after: &RoutineOutcome) -> Option<Concern> {
        let name = after.name.as_ref()?;
        let about = |kind: Kind, message: String| Concern {
            kind: kind.into(),
            id: id(&name.database, &after.qualified_name),
            database: name.database.clone(),
            subject: format!("function {}", name.signature),
            message,
            ..Concern::default()
        };
        let former: BTreeMap<&str, &Failure> = before
            .failures
            .iter()
            .filter_map(|one| Some((one.key.as_str(), one.failure.as_ref()?)))
            .collect();
        let new = after.failures.iter().filter_map(|part| match former.get(part.key.as_str()) {
            Some(failure) => is_undecided(failure).then_some((part, *failure)),
            None => Some((part, part.failure.as_ref()?)),
        });
        if let Some((part, failure)) = new.min_by_key(|(_, failure)| {
            (LACKS_NAME.contains(&failure.sqlstate.as_str()) && after.adapts, is_undecided(failure))
        }) {
            let (kind, mut message) = self.failed(failure);
            if !part.view.is_empty() {
                message += &format!(", while it refreshes materialized view {}", part.view);
            }
            return Some(Concern {
                text: part.text.clone(),
                is_tools: after.adapts
                    && part.view.is_empty()
                    && LACKS_NAME.contains(&failure.sqlstate.as_str()),
                before: vec!["works".to_owned()],
                after: error(failure),
                ..about(kind, message)
            });
        }
        let collision = self
            .target
            .collisions
            .iter()
            .find(|one| one.database == name.database && after.uses.contains(&one.name))?;
        Some(about(Kind::OtherMeaning, self.meaning(collision)))
    }

    fn of_collision(&self, collision: &Collision) -> Concern {
        let (message, remedy) = match collision.kind() {
            Collides::View => {
                (format!("on {} {}", self.to(), collision.meaning), "names that do not depend on search_path")
            }
            _ => (
                format!("has a name that on {} {}", self.to(), collision.meaning),
                "renaming it, with the old name qualified and in double quotes, so that the change can be replayed",
            ),
        };
        Concern {
            kind: Kind::OtherMeaning.into(),
            id: id(&collision.database, &collision.qualified_name),
            database: collision.database.clone(),
            subject: collision.object.clone(),
            remedies: vec![remedy.to_owned()],
            message,
            ..Concern::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::workload::Work;

    use super::*;

    fn failing(sqlstate: &str) -> Outcome {
        Outcome {
            failure: Some(Failure { sqlstate: sqlstate.into(), message: "m".into() }),
            ..Outcome::default()
        }
    }

    fn returning(types: &str) -> Outcome {
        Outcome { result_types: types.split(',').map(str::to_owned).collect(), ..Outcome::default() }
    }

    #[test]
    fn only_what_works_on_the_source_can_fail() {
        let statement = Statement {
            id: "1".into(),
            total: Some(Work { ms: 1.0, ..Work::default() }),
            ..Statement::default()
        };
        for (before, after, expected, evaluated) in [
            (Outcome::default(), failing("42703"), Some(Kind::Fails), 1),
            (failing("42P01"), failing("42703"), None, 0),
            (failing("55P03"), Outcome::default(), Some(Kind::NotTried), 0),
            (Outcome::default(), failing("57014"), Some(Kind::NotTried), 0),
            (returning("integer,double precision"), returning("integer,numeric"), Some(Kind::OtherTypes), 1),
            (returning("character varying,text[],oid"), returning("name,bigint,name[],oid"), None, 1),
        ] {
            let [source, target] = [before, after].map(|outcome| TrialResult {
                statements: [("1".into(), outcome)].into(),
                ..TrialResult::default()
            });
            let statements = std::slice::from_ref(&statement);
            let review =
                judge(Trials { statements, source: &source, target: &target, from_major: 15, to_major: 18 });
            assert_eq!(review.findings.first().map(Concern::kind), expected, "{source:?} {target:?}");
            assert_eq!(review.coverage.unwrap().time_share, Some(f64::from(evaluated)));
        }
    }
}
