//! Tries statements and functions on a primary, or on the scratch cluster of `check`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use futures::{StreamExt, TryStreamExt, stream};
use pgleap_common::pg_version::PgVersion;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::workload::{Attempt, Trial, TrialResult};
use pgleap_system::error::{Result, StepError, WithContext};

use super::probe::Prober;
use super::{names, routines, statements};

const PARALLEL_DATABASES: usize = 2;

/// Databases that the node lacks are left out.
pub async fn run(node: &Node, trial: &Trial) -> Result<TrialResult> {
    let of_statements = trial.statements.iter().filter_map(|one| Some(&one.statement.as_ref()?.database));
    let named = of_statements.chain(trial.routines.iter().map(|one| &one.database)).chain(&trial.databases);
    let databases = sql::existing(node, &Vec::from_iter(BTreeSet::from_iter(named.cloned()))).await?;
    let each = databases
        .into_iter()
        .map(|name| async move { Box::pin(in_database(node, &name, &name, trial)).await });
    let parts: Vec<TrialResult> = stream::iter(each).buffered(PARALLEL_DATABASES).try_collect().await?;
    complete(node, trial, parts).await
}

/// Joins the results of databases, and adds what concerns the whole server.
pub async fn complete(node: &Node, trial: &Trial, parts: Vec<TrialResult>) -> Result<TrialResult> {
    let mut all = TrialResult::default();
    for part in parts {
        all.statements.extend(part.statements);
        all.routines.extend(part.routines);
        all.routine_count += part.routine_count;
        all.collisions.extend(part.collisions);
    }
    if trial.wants_vocabulary {
        all.vocabulary = Some(names::vocabulary(node).await?);
        all.search_paths = names::search_paths(node).await?;
    }
    if let Some(other) = &trial.other {
        all.changed_defaults = names::changed_defaults(node, other).await?;
    }
    Ok(all)
}

/// The part of a trial that concerns `database`, whose objects are in the node's database `place`.
pub async fn in_database(node: &Node, place: &str, database: &str, trial: &Trial) -> Result<TrialResult> {
    let tried = async {
        let mut prober = Prober::connect(node, place).await?;
        let paths =
            trial.search_paths.iter().filter(|one| one.database.is_empty() || one.database == database);
        prober.search_paths = paths.map(|one| (one.role.clone(), one.value.clone())).collect();
        let mut result = TrialResult::default();
        let is_whole = trial.databases.iter().any(|name| name == database);
        if let Some(other) = trial.other.as_ref().filter(|_| is_whole) {
            result.collisions =
                names::collisions(&prober.session, database, other, PgVersion(trial.other_major)).await?;
        }
        let named = trial.routines.iter().filter(|one| one.database == database);
        let named: HashSet<&str> = named.map(|one| one.signature.as_str()).collect();
        if is_whole || !named.is_empty() {
            let mut all = routines::list(&prober).await?;
            all.retain(|routine| is_whole || named.contains(routine.signature.as_str()));
            result.routine_count = u32::try_from(all.len()).unwrap_or(u32::MAX);
            result.routines = routines::try_all(&prober, database, &all, &result.collisions).await?;
            result.routines.retain(|one| !is_whole || !one.failures.is_empty() || !one.uses.is_empty());
        }
        let mut by_role: BTreeMap<&str, (Vec<String>, Vec<&Attempt>)> = BTreeMap::new();
        for attempt in &trial.statements {
            if let Some(statement) = attempt.statement.as_ref().filter(|one| one.database == database) {
                let (ids, attempts) = by_role.entry(&statement.role).or_default();
                ids.push(statement.id.clone());
                attempts.push(attempt);
            }
        }
        for (role, (ids, attempts)) in by_role {
            result
                .statements
                .extend(ids.into_iter().zip(statements::try_all(&prober, role, &attempts).await?));
        }
        Ok::<_, StepError>(result)
    };
    tried.await.with_context(|| format!("database \"{database}\""))
}
