//! Tries SQL as a role, in a function from which superuser privileges cannot be regained, and in a read-only transaction
//! that is rolled back. Even preparing a statement can call users' functions, such as those of a partition key.

use std::collections::HashMap;
use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_host::fence::pause_window;
use pgleap_postgres::run_as::read;
use pgleap_postgres::sql::{self, Session, literal};
use pgleap_proto::node::Node;
use pgleap_proto::workload::Failure;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_workload::compatibility::is_undecided;
use pgleap_workload::message::{RAISED, masked};
use pgleap_workload::parameters::max_columns;
use pgleap_workload::tokens;
use serde::Serialize;
use tokio_postgres::Row;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

pub(super) const BODY: &str = include_str!("probe.sql");
const COLUMNS: &str = "state pg_catalog.text, message pg_catalog.text, types pg_catalog.text[], oids pg_catalog.oid[], output pg_catalog.text";
/// Shorter than `deadlock_timeout`, so that a client never loses a deadlock to a probe.
const BEGIN: &str = "BEGIN; SET LOCAL lock_timeout = '200ms'; SET LOCAL check_function_bodies = on";
/// A block calls the function, because a query would get a new entry in `pg_stat_statements` for each temporary function, and
/// evict the application's. Only a superuser can turn that off.
const PASS: &str = "SELECT set_config('pgleap.probes', $1, true) IS NULL, \
    set_config('pgleap.given', $2::text, true) IS NULL";
/// Probes in one transaction. Those without an answer are tried again in smaller ones.
const BATCHES: [usize; 3] = [1000, 200, 40];
const BATCH_TIMEOUT: Duration = Duration::from_secs(20);
/// A role's code can catch a cancel. After this further time, its session is terminated.
const GRACE: Duration = Duration::from_secs(5);
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The settings with which a role works in this database, other than its limits.
const SETTINGS: &str = "\
SELECT DISTINCT ON (name) name || '=' || value FROM (
  SELECT lower(name), value, 2 * (setrole <> 0)::int + (setdatabase <> 0)::int
  FROM pg_db_role_setting, pg_options_to_table(setconfig) AS o(name, value)
  WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND (setrole = 0 OR pg_get_userbyid(setrole)::text = $1)
  UNION ALL
  SELECT name, CASE WHEN EXISTS (SELECT FROM pg_db_role_setting
      WHERE pg_get_userbyid(setrole) = SESSION_USER AND setconfig::text ~ 'search_path=') THEN boot_val
    ELSE reset_val END, -1
  FROM pg_settings WHERE name = 'search_path') AS given(name, value, rank)
WHERE name !~ '_timeout$|^(pgleap|pg_stat_statements)[.]|^(client_|default_transaction_|transaction_|log_)'
  AND name NOT IN ('role', 'standard_conforming_strings', 'check_function_bodies', 'session_replication_role', 'jit')
ORDER BY name, rank DESC";

/// Creates a role that can look names up and do nothing else. It is never committed.
const STAND_IN: &str = "DECLARE name regnamespace; BEGIN \
    CREATE ROLE {role}; \
    FOR name IN SELECT oid FROM pg_namespace WHERE nspname !~ '^(pg_|pgleap_)' \
      AND NOT has_schema_privilege('{role}', oid, 'USAGE') \
    LOOP EXECUTE format('GRANT USAGE ON SCHEMA %s TO {role}', name); END LOOP; END";

/// Planning or running a statement can call the code that is attached to any of these.
const OTHERS_OBJECTS: &str = "\
SELECT FROM (
  SELECT proowner, pronamespace FROM pg_proc
  UNION ALL SELECT relowner, relnamespace FROM pg_class
  UNION ALL SELECT typowner, typnamespace FROM pg_type) AS objects(owner, namespace)
  JOIN pg_roles r ON r.oid = owner JOIN pg_namespace n ON n.oid = namespace
WHERE NOT rolsuper AND nspname !~ '^(pgleap_|pg_temp|pg_toast)' LIMIT 1";

/// The schemas that a role's clients may add to their `search_path`, such as one for each tenant. Planning may call their
/// functions, so only those count whose owners the role has to trust anyway.
const FURTHER_SCHEMAS: &str = "\
SELECT quote_ident(nspname) FROM pg_namespace n JOIN pg_roles owner ON owner.oid = nspowner, pg_roles client
WHERE client.rolname::text = $1 AND nspname !~ '^(pg_|pgleap_|information_schema$)'
  AND has_schema_privilege(client.oid, n.oid, 'USAGE') AND NOT has_schema_privilege('public', n.oid, 'CREATE')
  AND (owner.rolsuper OR owner.rolcreaterole
    OR pg_has_role(client.oid, owner.oid, 'USAGE') OR pg_has_role(owner.oid, client.oid, 'MEMBER')
    OR owner.oid = (SELECT datdba FROM pg_database WHERE datname = current_database()))
ORDER BY n.oid LIMIT 100";

/// As whom probes run.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Actor {
    Role(String),
    /// Stands in for a superuser, so that preparing its statements and functions gives users' code no privilege.
    Anybody,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
#[serde(rename_all = "lowercase")]
enum Mode {
    #[default]
    Prepare,
    Parse,
    Run,
}

/// One question to the server.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Probe {
    mode: Mode,
    sql: String,
    types: String,
    parameters: usize,
    is_described: bool,
    /// At least as many as its result has. None: unknown.
    columns: Option<usize>,
    setting: Option<String>,
    value: String,
}

impl Probe {
    /// `types` are empty, or those of all parameters.
    pub fn prepare(sql: String, parameters: usize, types: &[String]) -> Probe {
        let types = if types.is_empty() { String::new() } else { format!("({})", types.join(", ")) };
        Probe { sql, parameters, types, ..Probe::default() }
    }

    pub fn parse(sql: String) -> Probe {
        Probe { mode: Mode::Parse, sql, ..Probe::default() }
    }

    /// For a statement of pgleap that returns one value.
    pub fn run(sql: String) -> Probe {
        Probe { mode: Mode::Run, sql, ..Probe::default() }
    }

    /// Fails if the server has no such setting.
    pub fn setting(name: &str) -> Probe {
        Probe::run(format!("SELECT pg_catalog.current_setting({}) = ''", literal(name)))
    }

    /// Also finds the types of the result.
    pub fn describing(self) -> Probe {
        Probe { is_described: true, columns: max_columns(&tokens::read(&self.sql)), ..self }
    }

    pub fn with_setting(self, name: &str, value: &str) -> Probe {
        Probe { setting: Some(name.to_owned()), value: value.to_owned(), ..self }
    }
}

/// The server's answer to a probe.
#[derive(Debug, Clone, Default)]
pub(super) struct Answer {
    pub failure: Option<Failure>,
    pub parameter_types: Vec<String>,
    pub result_types: Vec<String>,
    pub result_oids: Vec<u32>,
    pub output: String,
}

impl Answer {
    fn of(row: &Row, probe: &Probe) -> Answer {
        let mut parameter_types = row.get::<_, Option<Vec<String>>>(2).unwrap_or_default();
        let oids = row.get::<_, Option<Vec<u32>>>(3).unwrap_or_default();
        Answer {
            failure: row.get::<_, Option<&str>>(0).map(|state| failure(state, row.get(1))),
            result_types: parameter_types.split_off(probe.parameters.min(parameter_types.len())),
            parameter_types,
            result_oids: oids.into_iter().skip(probe.parameters).collect(),
            output: row.get::<_, Option<String>>(4).unwrap_or_default(),
        }
    }

    /// Of `EXPLAIN`.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.output).unwrap_or_default()
    }
}

fn failure(sqlstate: &str, message: &str) -> Failure {
    let message = if sqlstate.starts_with("P0") { RAISED.to_owned() } else { masked(message) };
    Failure { sqlstate: sqlstate.to_owned(), message }
}

/// A session of its own, because a role's code can leave prepared statements and locks in it.
pub(super) struct Prober<'a> {
    node: &'a Node,
    pub session: Session,
    pid: i32,
    /// Replaces the server's own, by role. That of the empty name is for all others.
    pub search_paths: HashMap<String, String>,
}

impl<'a> Prober<'a> {
    pub async fn connect(node: &'a Node, database: &str) -> Result<Prober<'a>> {
        let session = sql::connect(node, database).await?;
        let pid = session.query_one("SELECT pg_backend_pid()", &[]).await;
        Ok(Prober {
            node,
            pid: pid.with_context(|| "could not identify the session")?.get(0),
            session,
            search_paths: HashMap::new(),
        })
    }

    pub fn version(&self) -> PgVersion {
        self.session.version()
    }

    /// Whether this session would act with a superuser's privileges as that role.
    pub async fn is_superuser(&self, role: &str) -> Result<bool> {
        let query =
            "SELECT FROM pg_roles WHERE rolname::text = $1 AND rolsuper AND pg_has_role(oid, 'USAGE')";
        let rows = self.session.query_typed(query, &[(&role, Type::TEXT)]).await;
        Ok(!rows.with_context(|| "could not read the attributes of a role")?.is_empty())
    }

    /// Whether acting as that role could run another role's code with a superuser's privileges.
    pub async fn would_escalate(&self, role: &str) -> Result<bool> {
        if !self.is_superuser(role).await? {
            return Ok(false);
        }
        let rows = self.session.query_typed(OTHERS_OBJECTS, &[]).await;
        Ok(!rows.with_context(|| "could not read the owners of objects")?.is_empty())
    }

    /// See [`FURTHER_SCHEMAS`].
    pub async fn further_schemas(&self, role: &str) -> Result<Vec<String>> {
        let rows = self.session.query_typed(FURTHER_SCHEMAS, &[(&role, Type::TEXT)]).await;
        Ok(rows.with_context(|| "could not list the schemas")?.iter().map(|row| row.get(0)).collect())
    }

    /// Each as `name=value`.
    pub async fn settings(&self, role: &str) -> Result<Vec<String>> {
        let rows = self.session.query_typed(SETTINGS, &[(&role, Type::TEXT)]).await;
        let rows = rows.with_context(|| "could not read the settings of a role")?;
        let mut settings = Vec::from_iter(rows.iter().map(|row| row.get::<_, String>(0)));
        if let Some(path) = self.search_paths.get(role).or(self.search_paths.get("")) {
            settings.retain(|setting| !setting.starts_with("search_path="));
            settings.push(format!("search_path={path}"));
        }
        Ok(settings)
    }

    /// The answers, in the order of the probes. For a primary.
    pub async fn ask(&self, actor: &Actor, settings: &[String], probes: &[Probe]) -> Result<Vec<Answer>> {
        let mut answers = vec![Answer::default(); probes.len()];
        let mut open = Vec::from_iter(0..probes.len());
        for size in BATCHES {
            for batch in open.chunks(size) {
                let found = self
                    .ask_once(actor, settings, &Vec::from_iter(batch.iter().map(|at| &probes[*at])))
                    .await?;
                batch.iter().zip(found).for_each(|(at, answer)| answers[*at] = answer);
            }
            open.retain(|at| answers[*at].failure.as_ref().is_some_and(is_undecided));
        }
        Ok(answers)
    }

    /// As [`Prober::ask`], in one transaction.
    pub async fn ask_once(
        &self,
        actor: &Actor,
        settings: &[String],
        probes: &[&Probe],
    ) -> Result<Vec<Answer>> {
        let create = match actor {
            Actor::Role(role) => read::for_transaction("pgleap_probe", role, BODY),
            Actor::Anybody => {
                let role = format!("pgleap_probe_{}", self.pid);
                let function = read::for_transaction("pgleap_probe", &role, BODY);
                format!("DO {}; {function}", literal(&STAND_IN.replace("{role}", &role)))
            }
        };
        self.call(
            Call { function: "pg_temp.pgleap_probe", create: &create, limit: BATCH_TIMEOUT },
            settings,
            probes,
        )
        .await
    }

    /// Runs one probe in a function that exists already.
    pub async fn ask_in(
        &self,
        function: &str,
        limit: Duration,
        settings: &[String],
        probe: &Probe,
    ) -> Result<Answer> {
        let call = Call { function, create: "SET TRANSACTION READ ONLY", limit };
        Ok(self.call(call, settings, &[probe]).await?.pop().unwrap_or_default())
    }

    async fn call(&self, call: Call<'_>, settings: &[String], probes: &[&Probe]) -> Result<Vec<Answer>> {
        while pause_window::is_active(self.node) {
            tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
        }
        let context = || format!("could not try statements on node {}", self.node.name);
        let json = serde_json::to_string(probes).with_context(context)?;
        let begin = format!(
            "{BEGIN}; {}; SET LOCAL statement_timeout = {}",
            call.create,
            call.limit.as_millis().max(1)
        );
        let open = format!(
            "DECLARE probes text := current_setting('pgleap.probes'); given text[] := current_setting('pgleap.given'); \
               answers refcursor := 'pgleap_answers'; \
             BEGIN OPEN answers NO SCROLL FOR SELECT * FROM {}(probes, given) AS r({COLUMNS}); END",
            call.function
        );
        let asked = async {
            self.session.batch_execute(&begin).await?;
            self.session.query_typed(PASS, &[(&json, Type::TEXT), (&settings, Type::TEXT_ARRAY)]).await?;
            self.session.batch_execute(&format!("DO {}", literal(&open))).await?;
            self.session.query_typed("FETCH ALL FROM pgleap_answers", &[]).await
        };
        let Ok(asked) = tokio::time::timeout(call.limit + GRACE, asked).await else {
            let other = sql::connect_any(self.node).await?;
            other.execute(sql::TERMINATE, &[&vec![self.pid]]).await.with_context(context)?;
            return Err(StepError::unspecified("a user's function did not end").context(context()));
        };
        self.session.batch_execute("ROLLBACK").await.with_context(context)?;
        match asked {
            Ok(rows) => Ok(rows.iter().zip(probes).map(|(row, probe)| Answer::of(row, probe)).collect()),
            Err(error) => {
                let Some(report) = error.as_db_error() else { return Err(error).with_context(context) };
                // Other than a missing role or a timeout, this says nothing about the probes.
                let is_answer =
                    [SqlState::UNDEFINED_OBJECT, SqlState::QUERY_CANCELED].contains(report.code());
                let failure = failure(if is_answer { report.code().code() } else { "" }, report.message());
                Ok(vec![Answer { failure: Some(failure), ..Answer::default() }; probes.len()])
            }
        }
    }
}

struct Call<'a> {
    function: &'a str,
    /// Precedes it in its transaction.
    create: &'a str,
    limit: Duration,
}
