//! Validates the users' functions of one database, and prepares the statements within them.

use std::collections::{BTreeMap, HashMap, HashSet};

use pgleap_common::pg_version::Feature;
use pgleap_postgres::hazards::REFRESHED_VIEWS;
use pgleap_proto::workload::{Collision, Failure, PartFailure, RoutineName, RoutineOutcome};
use pgleap_system::error::{Result, WithContext};
use pgleap_workload::plpgsql::{self, Part, Scope};
use pgleap_workload::statement::{digest, normalized};
use pgleap_workload::tokens::{self, Token};
use pgleap_workload::{names, parameters, report};
use tokio_postgres::Row;

use super::probe::{Actor, Answer, Probe, Prober};

/// What `REFRESH MATERIALIZED VIEW` has from version 17 on.
const RESTRICTED_PATH: &str = "pg_catalog, pg_temp";

pub(super) struct Routine {
    oid: u32,
    pub signature: String,
    name: String,
    qualified_name: String,
    schema: String,
    is_plpgsql: bool,
    body: Vec<Token>,
    owner: String,
    is_for_anybody: bool,
    /// `PUBLIC` may execute it.
    is_public: bool,
    search_path: Option<String>,
    scope: Scope,
    result_types: Vec<u32>,
    /// A materialized view whose refresh gives it its `search_path`.
    view: Option<String>,
}

impl Routine {
    fn of(row: &Row) -> Routine {
        let names =
            row.get::<_, Vec<String>>("argument_names").into_iter().chain(std::iter::repeat(String::new()));
        let arguments = names.zip(row.get::<_, Vec<String>>("argument_types")).collect();
        Routine {
            oid: row.get("oid"),
            signature: row.get("signature"),
            name: row.get("name"),
            qualified_name: row.get("qualified"),
            schema: row.get("schema"),
            is_plpgsql: row.get("is_plpgsql"),
            body: tokens::read(row.get("body")),
            owner: row.get("owner"),
            is_for_anybody: row.get("is_for_anybody"),
            is_public: row.get("is_public"),
            search_path: row.get("search_path"),
            scope: Scope { arguments, table: row.get("trigger_table") },
            result_types: row.get("result_types"),
            view: None,
        }
    }
}

/// All functions of the session's database.
pub(super) async fn list(prober: &Prober<'_>) -> Result<Vec<Routine>> {
    let rows = prober.session.query(include_str!("routines.sql"), &[]).await;
    let mut routines =
        Vec::from_iter(rows.with_context(|| "could not list the functions")?.iter().map(Routine::of));
    if routines.is_empty() {
        return Ok(routines);
    }
    let views =
        format!("SELECT view::regclass::text, functions FROM ({REFRESHED_VIEWS}) AS views ORDER BY 1");
    for row in
        prober.session.query(&views, &[]).await.with_context(|| "could not list the materialized views")?
    {
        let oids: Vec<u32> = row.get(1);
        let mut called = HashSet::new();
        loop {
            let is_reached = |one: &&mut Routine| {
                one.view.is_none()
                    && one.search_path.is_none()
                    && (oids.contains(&one.oid) || called.contains(&one.name))
            };
            let Some(routine) = routines.iter_mut().find(is_reached) else { break };
            routine.view = Some(row.get(0));
            called.extend(names::calls(&routine.body));
        }
    }
    Ok(routines)
}

enum Asked {
    Body,
    Part(Part),
    /// Whether the server has this setting.
    Setting,
}

/// A probe, and what it belongs to.
struct Planned<'a> {
    routine: &'a Routine,
    asked: Asked,
    key: String,
    view: &'a str,
}

impl Planned<'_> {
    fn failure(&self, answer: Answer) -> Option<PartFailure> {
        let failure = match (&self.asked, answer.failure) {
            (Asked::Setting, Some(failure)) if failure.sqlstate == "42501" => return None,
            (Asked::Part(part), Some(failure)) if part.is_guessed && failure.sqlstate == "42725" => {
                return None;
            }
            (_, Some(failure)) => failure,
            (_, None) if answer.result_oids.is_empty() || answer.result_oids == self.routine.result_types => {
                return None;
            }
            (_, None) => Failure {
                sqlstate: "42804".to_owned(),
                message: format!(
                    "RETURN QUERY yields {}, which is not the declared result",
                    answer.result_types.join(", ")
                ),
            },
        };
        // As a query, so that it gets parameters.
        let part = if let Asked::Part(part) = &self.asked { Some(part) } else { None };
        let text = part.map(|part| match parameters::question(&normalized(&part.source)) {
            Some(parameters::Question::Prepare(_)) => normalized(&part.source),
            _ => normalized(&[tokens::read("SELECT"), part.source.clone()].concat()),
        });
        Some(PartFailure {
            key: self.key.clone(),
            text: report::shortened(&text.unwrap_or_default()),
            failure: Some(failure),
            view: self.view.to_owned(),
        })
    }
}

/// The probes of one function under one `search_path`, each with its actor.
fn probes<'a>(routine: &'a Routine, path: &str, view: &'a str) -> Vec<(Actor, Probe, Planned<'a>)> {
    let owner = Actor::Role(routine.owner.clone());
    let caller = if routine.is_for_anybody { Actor::Anybody } else { owner.clone() };
    let validate = |language| Probe::run(format!("SELECT pg_catalog.{language}_validator({})", routine.oid));
    // PL/pgSQL's validator analyzes nothing. That of SQL needs known types, and the privilege to execute the function.
    let mut found = match routine.is_plpgsql {
        true => vec![(owner, validate("plpgsql"), Asked::Body)],
        false => vec![
            (caller.clone(), validate("fmgr_sql"), Asked::Body),
            (caller.clone(), Probe::parse(tokens::write(&routine.body)), Asked::Body),
        ],
    };
    let is_polymorphic = routine.scope.arguments.iter().any(|(_, kind)| kind.starts_with("any"));
    let is_analyzed =
        !routine.is_plpgsql && !is_polymorphic && (routine.is_public || !routine.is_for_anybody);
    let parts = if is_analyzed { Vec::new() } else { plpgsql::parts(&routine.body, &routine.scope) };
    found.extend(parts.into_iter().map(|part| {
        let probe = Probe::prepare(part.sql.clone(), 0, &[]);
        (
            caller.clone(),
            if part.is_result && !part.is_guessed { probe.describing() } else { probe },
            Asked::Part(part),
        )
    }));
    let settings = names::settings(&routine.body).into_iter();
    found.extend(settings.map(|name| (caller.clone(), Probe::setting(&name), Asked::Setting)));
    let planned = found.into_iter().enumerate().map(|(number, (actor, probe, asked))| {
        let key = digest(&[view, &number.to_string()]);
        (actor, probe.with_setting("search_path", path), Planned { routine, asked, key, view })
    });
    planned.collect()
}

/// An outcome for each function, in their order.
pub(super) async fn try_all(
    prober: &Prober<'_>,
    database: &str,
    routines: &[Routine],
    collisions: &[Collision],
) -> Result<Vec<RoutineOutcome>> {
    let mut paths: HashMap<&str, String> = HashMap::new();
    let mut by_actor: BTreeMap<Actor, (Vec<Probe>, Vec<Planned<'_>>)> = BTreeMap::new();
    for routine in routines {
        if !paths.contains_key(routine.owner.as_str()) {
            let settings = prober.settings(&routine.owner).await?;
            let path = settings.iter().find_map(|setting| setting.strip_prefix("search_path="));
            paths.insert(&routine.owner, path.unwrap_or_default().to_owned());
        }
        // Its callers' search_path is unknown. They often have its schema in it.
        let guessed = || {
            let usual = paths.get(routine.owner.as_str()).filter(|path| !path.is_empty());
            usual.map_or_else(|| routine.schema.clone(), |usual| format!("{usual}, {}", routine.schema))
        };
        let path = routine.search_path.clone().unwrap_or_else(guessed);
        let refreshed = routine.view.iter().flat_map(|view| {
            probes(
                routine,
                if prober.version().has(Feature::RestrictedRefresh) { RESTRICTED_PATH } else { &path },
                view,
            )
        });
        for (actor, probe, planned) in probes(routine, &path, "").into_iter().chain(refreshed) {
            let (probes, places) = by_actor.entry(actor).or_default();
            probes.push(probe);
            places.push(planned);
        }
    }
    let mut failures: HashMap<u32, Vec<PartFailure>> = HashMap::new();
    for (actor, (probes, places)) in by_actor {
        for (planned, answer) in places.iter().zip(prober.ask(&actor, &[], &probes).await?) {
            failures.entry(planned.routine.oid).or_default().extend(planned.failure(answer));
        }
    }
    let outcome = |routine: &Routine| {
        let mut failures = failures.remove(&routine.oid).unwrap_or_default();
        if prober.version().has(Feature::NoUnloggedPartitioning)
            && names::creates_unlogged_partitioned_table(&routine.body)
        {
            let failure = Failure {
                sqlstate: "0A000".to_owned(),
                message: "partitioned tables cannot be unlogged".to_owned(),
            };
            failures.push(PartFailure {
                key: "unlogged".to_owned(),
                failure: Some(failure),
                ..PartFailure::default()
            });
        }
        // A failure that needs no refresh comes first.
        failures.sort_by_key(|failure| !failure.view.is_empty());
        let used = collisions.iter().filter(|collision| names::uses(&routine.body, collision));
        RoutineOutcome {
            name: Some(RoutineName { database: database.to_owned(), signature: routine.signature.clone() }),
            qualified_name: routine.qualified_name.clone(),
            failures,
            // The server analyzes all of a function in SQL, also a branch that it does not take.
            adapts: routine.is_plpgsql && names::adapts_to_version(&routine.body),
            uses: used.map(|collision| collision.name.clone()).collect(),
        }
    };
    Ok(routines.iter().map(outcome).collect())
}
