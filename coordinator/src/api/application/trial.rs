//! The three questions of a trial. The source finds the types of the statements; the target tries them, and all functions;
//! the source then tries only the functions that have failed there. So production does the least.

use std::collections::HashSet;

use pgleap_core::plan::OnHost;
use pgleap_proto::Diagnostic;
use pgleap_proto::node::Node;
use pgleap_proto::workload::{Attempt, Review, Statement, Trial, TrialResult};
use pgleap_workload::compatibility::{Trials, judge};

use crate::api::Api;

/// A trial of the statements of one primary's cluster.
pub(super) struct Questions<'a> {
    pub source: &'a OnHost<Node>,
    pub to_major: u32,
    pub databases: &'a [String],
    pub statements: &'a [Statement],
    /// The ids of those whose plans are compared.
    pub planned: &'a HashSet<String>,
}

impl Questions<'_> {
    fn attempt(&self, statement: &Statement) -> Attempt {
        Attempt {
            statement: Some(statement.clone()),
            wants_plan: self.planned.contains(&statement.id),
            ..Attempt::default()
        }
    }

    /// Adds to the source's `answers` what they lack, and returns the trial for the target.
    pub async fn ask_source(&self, api: &Api, answers: &mut TrialResult) -> Result<Trial, Diagnostic> {
        let open = self
            .statements
            .iter()
            .filter(|one| self.planned.contains(&one.id) || !answers.statements.contains_key(&one.id));
        let trial = Trial {
            statements: open.map(|one| self.attempt(one)).collect(),
            wants_vocabulary: answers.vocabulary.is_none(),
            ..Trial::default()
        };
        let found = api.try_on(self.source, trial).await?;
        answers.statements.extend(found.statements);
        if found.vocabulary.is_some() {
            answers.vocabulary = found.vocabulary;
            answers.search_paths = found.search_paths;
        }
        let working = self.statements.iter().filter_map(|one| {
            let outcome = answers.statements.get(&one.id).filter(|outcome| outcome.failure.is_none())?;
            Some(Attempt {
                parameter_types: outcome.parameter_types.clone(),
                search_path: outcome.search_path.clone(),
                works_on_source: true,
                ..self.attempt(one)
            })
        });
        Ok(Trial {
            statements: working.collect(),
            databases: self.databases.to_vec(),
            other: answers.vocabulary.clone(),
            other_major: self.source.what.major,
            ..Trial::default()
        })
    }

    /// Asks the source about the target's suspects, and judges.
    pub async fn conclude(
        &self,
        api: &Api,
        source: &mut TrialResult,
        target: &TrialResult,
    ) -> Result<Review, Diagnostic> {
        let routines = target.routines.iter().filter_map(|one| one.name.clone()).collect();
        source.routines = api.try_on(self.source, Trial { routines, ..Trial::default() }).await?.routines;
        let from_major = self.source.what.major;
        Ok(judge(Trials { statements: self.statements, source, target, from_major, to_major: self.to_major }))
    }
}

/// Keeps the statements of these databases, other than those of pgleap's `logins`.
pub(super) fn retain_applications(statements: &mut Vec<Statement>, databases: &[String], logins: &[String]) {
    statements.retain(|one| databases.contains(&one.database) && !logins.contains(&one.role));
}
