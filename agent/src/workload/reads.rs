//! Runs sampled reads on a server that accepts no writes, and measures them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use pgleap_common::tls::TlsIdentity;
use pgleap_postgres::run_as::read;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_proto::workload::sample_source_client::SampleSourceClient;
use pgleap_proto::workload::{Analyze, Measurement, Provide, Run, SampledRead, SamplesRequest, Source};
use pgleap_proto::{Lsn, MAX_MESSAGE_BYTES};
use pgleap_system::blocking::off_runtime;
use pgleap_system::error::{Result, StepError, WithContext};
use pgleap_system::peer_client;
use pgleap_workload::effects::{Comparable, Effects, Object};
use pgleap_workload::statement::digest;
use pgleap_workload::{plan, tokens};

use super::probe::{BODY, Probe, Prober};

const REPLAY_TIMEOUT: Duration = Duration::from_secs(30);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Users' event triggers must not see pgleap's functions, and the commit must be flushed for the standbys.
const BEGIN: &str = "BEGIN; SET LOCAL session_replication_role = replica; SET LOCAL lock_timeout = '5s'";
const FUNCTIONS: &str = "SELECT oid::regprocedure::text FROM pg_proc \
    WHERE pronamespace = to_regnamespace($1) AND proname ~ '^run_as_[0-9a-f]{10}$'";
const IS_REPLAYED: &str = "SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= $1::text::pg_lsn";
const IS_APPLIED: &str = "SELECT NOT EXISTS (SELECT FROM pg_replication_slots \
    JOIN pg_stat_replication ON pid = active_pid \
    WHERE slot_type = 'logical' AND slot_name ~ '^pgleap_' AND replay_lsn < $1::text::pg_lsn)";
const PLANNER_SETTINGS: &str =
    "SELECT name FROM pg_settings WHERE name ~ '^enable_' AND setting = 'on' ORDER BY 1";

fn function(schema: &str, role: &str) -> String {
    format!("{}.run_as_{}", ident(schema), digest(&[role]))
}

/// Returns the position up to which a standby has to replay.
pub async fn provide(node: &Node, schema: &str, request: &Provide) -> Result<Lsn> {
    let context = || "could not provide the functions for sampled reads";
    for database in sql::existing(node, &request.databases).await? {
        let session = sql::connect(node, &database).await?;
        let statements = request.reads.iter().filter_map(|read| read.statement.as_ref());
        let roles =
            BTreeSet::from_iter(statements.filter(|one| one.database == database).map(|one| &one.role));
        let existing = "SELECT rolname::text FROM pg_roles WHERE rolname::text = ANY ($1)";
        let roles = session.query(existing, &[&Vec::from_iter(roles)]).await.with_context(context)?;
        let former = session.query(FUNCTIONS, &[&ident(schema)]).await.with_context(context)?;
        let drops = former.iter().map(|row| format!("DROP FUNCTION {};", row.get::<_, &str>(0)));
        let creates =
            roles.iter().map(|row| read::for_standbys(&function(schema, row.get(0)), row.get(0), BODY) + ";");
        let changes = String::from_iter(drops.chain(creates));
        if !changes.is_empty() {
            session.batch_execute(&format!("{BEGIN}; {changes} COMMIT")).await.with_context(context)?;
        }
    }
    let reached = position(&sql::connect_any(node).await?).await?;
    if request.waits_for_subscriber {
        wait_for(node, IS_APPLIED, reached).await?;
    }
    Ok(reached)
}

/// Collects the statistics of tables again. Returns the position after that.
pub async fn analyze(node: &Node, request: &Analyze) -> Result<Lsn> {
    let session = sql::connect(node, &request.database).await?;
    let names =
        "SELECT to_regclass(name)::text FROM unnest($1::text[]) AS name WHERE to_regclass(name) IS NOT NULL";
    for row in
        session.query(names, &[&request.tables]).await.with_context(|| "could not look up the tables")?
    {
        let table: &str = row.get(0);
        let analyzed = session.batch_execute(&format!("SET lock_timeout = '5s'; ANALYZE {table}")).await;
        analyzed.with_context(|| format!("could not analyze {table}"))?;
    }
    position(&session).await
}

async fn position(session: &Session) -> Result<Lsn> {
    let row = session.query_one("SELECT pg_current_wal_flush_lsn()::text AS lsn", &[]).await;
    sql::lsn(&row.with_context(|| "could not read the WAL position")?, "lsn")
}

async fn wait_for(node: &Node, condition: &str, position: Lsn) -> Result<()> {
    let session = sql::connect_any(node).await?;
    let began = Instant::now();
    loop {
        let row = session.fetch_one(condition, &[&position.to_string()]).await;
        if row.with_context(|| "could not read the WAL position")?.get(0) {
            return Ok(());
        }
        if began.elapsed() > REPLAY_TIMEOUT {
            return Err(StepError::unspecified("replication is too far behind to compare answers"));
        }
        tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
    }
}

async fn fetch(source: &Source, operation: &str, tls: &TlsIdentity) -> Result<Vec<SampledRead>> {
    let channel = peer_client::channel(&source.agent, &source.host, tls).await?;
    let mut client = SampleSourceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let reply =
        client.samples(SamplesRequest { operation: operation.to_owned(), node: source.node.clone() }).await;
    Ok(reply
        .map_err(|status| peer_client::refused(&source.host, "could not get the sampled reads", &status))?
        .into_inner()
        .reads)
}

/// Where the reads run.
pub struct Place<'a> {
    /// A standby, or the subscriber's primary.
    pub node: &'a Node,
    /// The operation's id.
    pub operation: &'a str,
    /// Has the functions of [`provide`].
    pub schema: &'a str,
}

/// Runs the reads one after the other, until the budget is used up.
pub async fn run(
    place: Place<'_>,
    request: &Run,
    tls: &TlsIdentity,
) -> Result<BTreeMap<String, Measurement>> {
    let mut samples = HashMap::new();
    for source in &request.sources {
        samples.extend(
            fetch(source, place.operation, tls).await?.into_iter().map(|read| (read.id.clone(), read)),
        );
    }
    wait_for(place.node, IS_REPLAYED, Lsn(request.after_lsn)).await?;
    let deadline = Instant::now() + Duration::from_millis(request.budget_ms.into());
    let mut databases: HashMap<&str, (Prober<'_>, Effects)> = HashMap::new();
    let mut measurements = BTreeMap::new();
    for read in request.ids.iter().filter_map(|id| samples.get(id)) {
        let Some(statement) = read.statement.as_ref().filter(|_| Instant::now() < deadline) else { break };
        if !databases.contains_key(statement.database.as_str()) {
            let prober = Prober::connect(place.node, &statement.database).await?;
            let effects = effects(&prober.session).await?;
            databases.insert(&statement.database, (prober, effects));
        }
        let Some((prober, effects)) = databases.get(statement.database.as_str()) else { continue };
        let runner = Runner {
            prober,
            function: function(place.schema, &statement.role),
            settings: prober.settings(&statement.role).await?,
            request,
            deadline,
        };
        let is_safe = !prober.would_escalate(&statement.role).await?;
        let measurement = match effects.comparable(&tokens::read(&read.sql)).filter(|_| is_safe) {
            Some(comparable) => Box::pin(runner.measure(read, comparable)).await?,
            None => Measurement { is_refused: true, ..Measurement::default() },
        };
        measurements.insert(read.id.clone(), measurement);
    }
    Ok(measurements)
}

async fn effects(session: &Session) -> Result<Effects> {
    let context = || "could not read what statements can call";
    session.batch_execute("SET lock_timeout = '5s'").await.with_context(context)?;
    let rows = session.query(include_str!("objects.sql"), &[]).await.with_context(context)?;
    let objects = rows.iter().map(|row| Object {
        name: row.get(0),
        is_built_in: row.get(1),
        acts: row.get(2),
        varies: row.get(3),
        text: row.get(4),
    });
    let objects = Vec::from_iter(objects);
    off_runtime(move || Ok(Effects::of(&objects))).await
}

struct Runner<'a> {
    prober: &'a Prober<'a>,
    function: String,
    settings: Vec<String>,
    request: &'a Run,
    deadline: Instant,
}

impl Runner<'_> {
    async fn measure(&self, read: &SampledRead, comparable: Comparable) -> Result<Measurement> {
        let limit = Duration::from_millis(self.request.timeout_ms.into());
        let ask =
            async |probe: Probe| self.prober.ask_in(&self.function, limit, &self.settings, &probe).await;
        let explain = |options| Probe::run(format!("EXPLAIN (FORMAT JSON, VERBOSE{options}) {}", read.sql));
        let analyzed = || explain(", ANALYZE, BUFFERS, TIMING OFF");
        let planned = ask(explain("")).await?;
        let mut found = Measurement {
            plan: planned.failure.is_none().then(|| plan::read(&planned.json())),
            ..Measurement::default()
        };
        // This also fills the caches. Sums of floating-point numbers depend on their order, so those are rounded.
        let summary = format!(
            "SELECT count(*) || ' ' || coalesce(sum(('x' || left(md5({} || ROW(q.*)::text), 15))::bit(60)::bigint), 0) \
             FROM ({}) AS q",
            literal(&read.salt),
            read.sql
        );
        let answer = ask(Probe::run(summary).with_setting("extra_float_digits", "-5")).await?;
        let (rows, digest) = answer.output.split_once(' ').unwrap_or_default();
        found.rows = rows.parse().ok().filter(|_| comparable != Comparable::Nothing);
        let is_whole =
            matches!((comparable, found.rows), (Comparable::RowsBelow(limit), Some(rows)) if rows < limit);
        found.digest = is_whole.then(|| digest.to_owned());
        found.failure = answer.failure;
        if found.failure.is_none() {
            found.text = read.statement.as_ref().map(|one| one.text.clone()).unwrap_or_default();
            let measured = ask(analyzed()).await?;
            found.buffers = plan::buffers(&measured.json());
            found.ms = measured.json()[0]["Execution Time"].as_f64().unwrap_or_default();
            found.failure = measured.failure;
        }
        if self.request.tries_settings {
            let names = self.prober.session.query(PLANNER_SETTINGS, &[]).await;
            for name in
                names.with_context(|| "could not list the settings")?.iter().map(|row| row.get::<_, &str>(0))
            {
                let other = plan::read(&ask(explain("").with_setting(name, "off")).await?.json());
                if Instant::now() < self.deadline
                    && found.plan.as_ref().is_some_and(|plan| plan.lines != other.lines)
                {
                    let measured = ask(analyzed().with_setting(name, "off")).await?;
                    found.without.extend(
                        measured
                            .failure
                            .is_none()
                            .then(|| (name.to_owned(), plan::buffers(&measured.json()))),
                    );
                }
            }
        }
        Ok(found)
    }
}
