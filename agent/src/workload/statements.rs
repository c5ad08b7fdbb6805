//! Prepares, parses and plans the statements of one role.

use pgleap_proto::workload::{Attempt, Failure, Outcome};
use pgleap_system::error::Result;
use pgleap_workload::parameters::{Query, Question, is_about_names, is_about_types, question};
use pgleap_workload::plan;

use super::probe::{Actor, Answer, Probe, Prober};

/// Plans in one transaction. Planning runs users' functions, and one that takes too long loses them all.
const PLAN_BATCH: usize = 10;

/// A statement, with the best answer so far.
struct Tried<'a> {
    attempt: &'a Attempt,
    /// None: the text is not one statement.
    question: Option<Question>,
    /// Empty: the role's.
    search_path: String,
    answer: Answer,
}

impl Tried<'_> {
    fn query(&self) -> Option<&Query> {
        if let Some(Question::Prepare(query)) = &self.question { Some(query) } else { None }
    }

    fn probe(&self, types: &[String]) -> Probe {
        self.with_path(match &self.question {
            Some(Question::Prepare(query)) => {
                let probe = Probe::prepare(query.text(types), query.parameters(), types);
                if query.has_computed_columns() { probe.describing() } else { probe }
            }
            Some(Question::Parse(text)) => Probe::parse(text.clone()),
            Some(Question::Setting(name)) => Probe::setting(name),
            None => Probe::parse(String::new()),
        })
    }

    /// None: no plan is wanted, or possible.
    fn explain(&self) -> Option<Probe> {
        let query = self.query().filter(|_| self.attempt.wants_plan && self.answer.failure.is_none())?;
        let text = query.with_unknown_values(&self.answer.parameter_types);
        Some(self.with_path(Probe::run(format!("EXPLAIN (FORMAT JSON, VERBOSE) {text}"))))
    }

    fn with_path(&self, probe: Probe) -> Probe {
        if self.search_path.is_empty() { probe } else { probe.with_setting("search_path", &self.search_path) }
    }

    fn has_failed(&self, how: fn(&Failure) -> bool) -> bool {
        self.query().is_some() && self.answer.failure.as_ref().is_some_and(how)
    }

    fn into_outcome(self) -> Outcome {
        let malformed =
            || Failure { sqlstate: "42601".to_owned(), message: "not a single statement".to_owned() };
        Outcome {
            failure: if self.question.is_some() { self.answer.failure } else { Some(malformed()) },
            parameter_types: self.answer.parameter_types,
            result_types: self.answer.result_types,
            search_path: self.search_path,
            plan: None,
        }
    }
}

struct Asker<'a> {
    prober: &'a Prober<'a>,
    role: &'a str,
    actor: Actor,
    settings: Vec<String>,
}

impl Asker<'_> {
    async fn ask(&self, probes: &[Probe]) -> Result<Vec<Answer>> {
        self.prober.ask(&self.actor, &self.settings, probes).await
    }

    /// A client may have set a `search_path` of its own.
    async fn widen_path(&self, all: &mut [Tried<'_>]) -> Result<()> {
        let mut open = Vec::from_iter(all.iter_mut().filter(|one| one.has_failed(is_about_names)));
        if open.is_empty() {
            return Ok(());
        }
        let own = self.settings.iter().find_map(|setting| setting.strip_prefix("search_path="));
        let own = Vec::from_iter(own.filter(|path| !path.is_empty()).map(str::to_owned));
        let path = [own, self.prober.further_schemas(self.role).await?].concat().join(", ");
        let probes = Vec::from_iter(open.iter().map(|one| one.probe(&[]).with_setting("search_path", &path)));
        for (one, answer) in open.iter_mut().zip(self.ask(&probes).await?) {
            if answer.failure != one.answer.failure {
                one.search_path.clone_from(&path);
                one.answer = answer;
            }
        }
        Ok(())
    }

    async fn guess_types(&self, all: &mut [Tried<'_>]) -> Result<()> {
        let untyped = all.iter_mut().filter(|one| one.has_failed(is_about_types));
        let mut open =
            Vec::from_iter(untyped.filter_map(|one| Some((one.query()?.guesses().into_iter(), one))));
        loop {
            open.retain(|(guesses, one)| guesses.len() > 0 && one.answer.failure.is_some());
            if open.is_empty() {
                return Ok(());
            }
            let probes = Vec::from_iter(
                open.iter_mut().map(|(guesses, one)| one.probe(&guesses.next().unwrap_or_default())),
            );
            for ((_, one), answer) in open.iter_mut().zip(self.ask(&probes).await?) {
                if answer.failure.is_none() {
                    one.answer = answer;
                }
            }
        }
    }
}

/// The outcomes, in the order of the attempts. Only the source searches for a way to prepare a statement.
pub(super) async fn try_all(prober: &Prober<'_>, role: &str, attempts: &[&Attempt]) -> Result<Vec<Outcome>> {
    // A superuser's statement may name a table to which its owner has attached code since.
    let actor = if prober.is_superuser(role).await? { Actor::Anybody } else { Actor::Role(role.to_owned()) };
    let asker = Asker { prober, role, actor, settings: prober.settings(role).await? };
    let mut all = Vec::from_iter(attempts.iter().map(|attempt| Tried {
        attempt,
        question: attempt.statement.as_ref().and_then(|statement| question(&statement.text)),
        search_path: attempt.search_path.clone(),
        answer: Answer::default(),
    }));
    let probes = Vec::from_iter(all.iter().map(|one| one.probe(&one.attempt.parameter_types)));
    let answers = asker.ask(&probes).await?;
    all.iter_mut().zip(answers).for_each(|(one, answer)| one.answer = answer);
    if attempts.iter().all(|attempt| !attempt.works_on_source) {
        asker.widen_path(&mut all).await?;
        asker.guess_types(&mut all).await?;
    }

    // A plan needs the privileges on the tables, which the stand-in lacks.
    let is_planned = attempts.iter().any(|attempt| attempt.wants_plan);
    let planner = if is_planned && !prober.would_escalate(role).await? {
        Actor::Role(role.to_owned())
    } else {
        asker.actor
    };
    let explains = all.iter().enumerate().filter_map(|(at, one)| Some((at, one.explain()?)));
    let (places, explains): (Vec<usize>, Vec<Probe>) = explains.unzip();
    let mut outcomes = Vec::from_iter(all.into_iter().map(Tried::into_outcome));
    for (places, explains) in places.chunks(PLAN_BATCH).zip(explains.chunks(PLAN_BATCH)) {
        let answers = prober.ask_once(&planner, &asker.settings, &Vec::from_iter(explains)).await?;
        for (at, answer) in places.iter().zip(answers) {
            outcomes[*at].plan = answer.failure.is_none().then(|| plan::read(&answer.json()));
        }
    }
    Ok(outcomes)
}
