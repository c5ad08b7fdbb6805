//! Prepares, parses and plans the statements of one role.

use pgleap_postgres::sql::literal;
use pgleap_proto::workload::{Attempt, Failure, Outcome};
use pgleap_system::error::Result;
use pgleap_workload::parameters::{Query, Question, is_about_types, question};
use pgleap_workload::plan;

use super::probe::{Actor, Answer, Probe, Prober};

fn prepare(query: &Query, types: &[String]) -> Probe {
    let probe = Probe::prepare(query.text(types), query.parameters(), types);
    if query.has_computed_columns() { probe.describing() } else { probe }
}

/// The outcomes, in the order of the attempts.
pub(super) async fn try_all(prober: &Prober<'_>, role: &str, attempts: &[&Attempt]) -> Result<Vec<Outcome>> {
    // A superuser's statement may name a table to which its owner has attached code since.
    let actor = if prober.is_superuser(role).await? { Actor::Anybody } else { Actor::Role(role.to_owned()) };
    let settings = prober.settings(role).await?;
    let questions = Vec::from_iter(attempts.iter().map(|one| question(&one.statement.as_ref()?.text)));
    let probes = questions.iter().zip(attempts).map(|(question, attempt)| match question {
        Some(Question::Prepare(query)) => prepare(query, &attempt.parameter_types),
        Some(Question::Parse(text)) => Probe::parse(text.clone()),
        Some(Question::Setting(name)) => {
            Probe::run(format!("SELECT pg_catalog.current_setting({}) = ''", literal(name)))
        }
        None => Probe::parse(String::new()),
    });
    let mut answers = prober.ask(&actor, &settings, &Vec::from_iter(probes)).await?;

    let queries = questions.iter().enumerate().filter_map(|(at, question)| match question {
        Some(Question::Prepare(query)) => Some((at, query)),
        _ => None,
    });
    let untyped = queries.clone().filter(|(at, _)| {
        attempts[*at].parameter_types.is_empty() && answers[*at].failure.as_ref().is_some_and(is_about_types)
    });
    let mut untyped = Vec::from_iter(untyped.map(|(at, query)| (at, query, query.guesses().into_iter())));
    loop {
        let guessed = untyped.iter_mut().filter(|(at, ..)| answers[*at].failure.is_some());
        let (places, probes): (Vec<usize>, Vec<Probe>) =
            guessed.filter_map(|(at, query, guesses)| Some((*at, prepare(query, &guesses.next()?)))).unzip();
        if probes.is_empty() {
            break;
        }
        let found = places.into_iter().zip(prober.ask(&actor, &settings, &probes).await?);
        found.filter(|(_, answer)| answer.failure.is_none()).for_each(|(at, answer)| answers[at] = answer);
    }

    let mut outcomes = Vec::from_iter(
        answers.into_iter().zip(&questions).map(|(answer, question)| outcome(answer, question.is_some())),
    );
    for (at, query) in queries.filter(|(at, _)| attempts[*at].wants_plan) {
        if outcomes[at].failure.is_none() {
            let text = query.with_unknown_values(&outcomes[at].parameter_types);
            // Each alone, because planning runs users' functions, which may take any time.
            let explain = Probe::run(format!("EXPLAIN (FORMAT JSON, VERBOSE) {text}"));
            let answer = prober.ask_once(&Actor::Role(role.to_owned()), &settings, &[&explain]).await?.pop();
            outcomes[at].plan = answer.filter(|one| one.failure.is_none()).map(|one| plan::read(&one.json()));
        }
    }
    Ok(outcomes)
}

fn outcome(answer: Answer, is_statement: bool) -> Outcome {
    let malformed = || Failure { sqlstate: "42601".to_owned(), message: "not a single statement".to_owned() };
    Outcome {
        failure: if is_statement { answer.failure } else { Some(malformed()) },
        parameter_types: answer.parameter_types,
        result_types: answer.result_types,
        plan: None,
    }
}
