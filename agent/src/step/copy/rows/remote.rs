//! Copies the rows into a remote node, with PostgreSQL's table synchronization. `tablesync.sql` has the decisions, and
//! all state is in the databases.

use std::convert::Infallible;
use std::time::Duration;

use pgleap_postgres::sql::{self, literal};
use pgleap_postgres::subscriptions::{self, Add, Refresh};
use pgleap_postgres::upstream;
use pgleap_proto::agent::Progress;
use pgleap_proto::node::Conninfo;
use pgleap_proto::side::Side;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext, required};
use pgleap_system::report::Reporter;
use serde_json::Value;
use tokio::time::sleep;

use crate::replication::copy::meter::{Amount, Meter};
use crate::replication::copy::source::Source;
use crate::replication::copy::target::Target;
use crate::replication::copy::wave::Wave;
use crate::replication::link::Link;
use crate::replication::migrate;
use crate::replication::resync::Resync;
use crate::replication::resync::influx::{self, Influx};
use crate::replication::view::View;
use crate::step::copy::Request;
use crate::step::replicate::catch_up::{CatchUpStep, resync};

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const MARK_INTERVAL: Duration = Duration::from_secs(2);

/// Tables that were created later are left to the next steps, since there may always be one.
const LEFT: &str = "SELECT count(*), coalesce(sum((facts ->> 'bytes')::bigint), 0)::bigint FROM {schema}.tasks() \
    WHERE facts ? 'bytes' AND step <> 'comparing'";

const IN_PROGRESS: &str = "SELECT ARRAY(SELECT relid::regclass || ': copying rows' || {schema}.copy_progress(relid) \
    FROM pg_stat_subscription WHERE subid = {schema}.subscription() AND relid IS NOT NULL ORDER BY 1)";

const RETRY: &str =
    "SELECT {schema}.set_task(relation, tag, step) FROM {schema}.tasks() WHERE NOT is_pending";

const POPULATED_VIEWS: &str = "SELECT coalesce(json_agg(json_build_array(schemaname, matviewname)), '[]') \
    FROM pg_matviews WHERE ispopulated";

async fn left(target: &Target<'_>) -> Result<Amount> {
    let amount = |row: &tokio_postgres::Row| Amount {
        tables: row.get::<_, i64>(0).unsigned_abs(),
        bytes: row.get::<_, i64>(1).unsigned_abs(),
    };
    Ok(target.query(LEFT, &[]).await?.iter().map(amount).sum())
}

/// The copy of one database.
struct Database<'a> {
    request: &'a Request<'a>,
    publisher: &'a Conninfo,
    target: Target<'a>,
    catch_up: CatchUpStep,
    /// The size of all databases, and what the later ones have left.
    total: u64,
    later: Amount,
}

pub(super) async fn is_done(request: &Request<'_>) -> Result<bool> {
    for slot in request.slots() {
        if Target::new(request.node, &slot.database, &request.cluster.tag).is_seeding().await? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(super) async fn copy_all(request: &Request<'_>) -> Result<()> {
    let (node, tag, slots) = (request.node, &request.cluster.tag, request.slots());
    let (mut amounts, mut total) = (Vec::new(), 0);
    // No slot may retain WAL while its database waits.
    for slot in &slots {
        migrate::run(node, &slot.database, tag, required(&request.primary.node, "node")?.major).await?;
        let database = Database::new(request, slot)?;
        Box::pin(database.start()).await?;
        amounts.push(left(&database.target).await?);
        if database.target.is_seeding().await? {
            total +=
                database.target.value::<i64>("SELECT total_bytes FROM {copy}.state").await?.unsigned_abs();
        }
    }
    for (at, slot) in slots.iter().enumerate() {
        let later = amounts.iter().skip(at + 1).copied().sum();
        let database = Database { total, later, ..Database::new(request, slot)? };
        Box::pin(database.copy())
            .await
            .with_context(|| format!("could not copy database \"{}\"", slot.database))?;
    }
    Ok(())
}

impl<'a> Database<'a> {
    fn new(request: &'a Request<'a>, slot: &'a DatabaseSlot) -> Result<Database<'a>> {
        Ok(Database {
            request,
            publisher: required(&request.params.publisher, "publisher")?,
            target: Target::new(request.node, &slot.database, &request.cluster.tag),
            catch_up: request.catch_up_step(slot),
            total: 0,
            later: Amount::default(),
        })
    }

    /// Enables the subscription without the tables that wait.
    async fn start(&self) -> Result<()> {
        let (Database { publisher, target, .. }, &Target { node, database, tag, .. }) = (self, &self.target);
        let session = sql::connect(node, database).await?;
        subscriptions::remote::check_reaches(&session, publisher, database, tag).await?;
        self.check_readable().await?;
        let publisher = (publisher.host.as_str(), publisher.port);
        Refresh { node, publisher, name: tag, add: Add::ToCopy }.run(&session).await?;
        target.query(RETRY, &[]).await?;
        target.resume().await.map(drop)
    }

    /// A worker would silently copy only the rows that its role can see.
    async fn check_readable(&self) -> Result<()> {
        let &Target { node, database, tag, .. } = &self.target;
        let sql = format!(
            "SELECT to_json(ARRAY(SELECT prrelid::regclass FROM pg_publication_rel JOIN pg_class c ON c.oid = prrelid \
             WHERE prpubid = (SELECT oid FROM pg_publication WHERE pubname = {0}) \
               AND strpos(relnamespace::regnamespace::text, {0}) <> 1 \
               AND (row_security_active(prrelid) OR NOT has_table_privilege(prrelid, 'SELECT') \
                 OR NOT has_schema_privilege(relnamespace, 'USAGE')) LIMIT 20))",
            literal(tag)
        );
        let tables: Vec<String> = upstream::query(node, self.publisher, database, &sql).await?;
        let Some(first) = tables.first() else { return Ok(()) };
        let role = &self.publisher.user;
        let message =
            format!("role \"{role}\" cannot read all rows of table {first} in database \"{database}\"");
        Err(StepError::new(Code::CopyFailed, message)
            .with_hint(
                "On the old cluster, grant it SELECT and, for row-level security, BYPASSRLS. Then retry.",
            )
            .with_evidence(&tables))
    }

    async fn copy(&self) -> Result<()> {
        let (&Request { cx, params, cluster, primary, .. }, target) = (self.request, &self.target);
        if !target.is_seeding().await? {
            return Ok(());
        }
        self.report("copying the large objects").await?;
        let link = Link::connect(&View::new(cluster.clone(), Side::New.message())?, &cx.tls).await?;
        let meter = &Meter::new(Amount::default(), required(&params.options, "options")?.max_rate);
        let primary = &Source::connect(primary, target.database, &cx.tls).await?;
        Wave { cx, params, target, meter, primary }.copy_large_objects(&link).await?;

        let (quiet, replication) =
            (Context { report: Reporter::default(), ..cx.clone() }, self.catch_up.replication());
        let resync = resync(&quiet, &replication);
        resync.announce_slots().await?;
        tokio::select! {
            copied = Box::pin(self.copy_tables(&resync)) => copied?,
            Err(error) = Box::pin(self.watch_apply(&quiet)) => return Err(error),
        }
        self.refresh_views().await?;
        // Not asynchronously, because the next database would not notice a crash.
        target
            .query("SELECT set_config('synchronous_commit', 'local', true), {copy}.finish()", &[])
            .await
            .map(drop)
    }

    async fn copy_tables(&self, resync: &Resync<'_>) -> Result<()> {
        let mut influx = Influx::default();
        loop {
            self.target.query("SELECT {copy}.advance()", &[]).await?;
            let obstacle = resync.advance_initial_copy().await?;
            let activity = obstacle.as_ref().map_or("copying the tables", |error| &error.message);
            if self.report(&influx.describe(activity)).await? == 0 {
                return Ok(());
            }
            influx.note(&self.target.value::<Vec<_>>(influx::ALL_COPIES).await?);
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// No table becomes ready without the apply worker.
    async fn watch_apply(&self, quiet: &Context) -> Result<Infallible> {
        loop {
            if let Err(error) = self.catch_up.pass_mark(quiet).await {
                let &Target { node, database, tag, .. } = &self.target;
                if !error.is(Code::SubscriptionFailing) {
                    return Err(error);
                }
                let session = sql::connect(node, database).await?;
                subscriptions::remote::check_reaches(&session, self.publisher, database, tag).await?;
                if !self.target.value::<bool>("SELECT {copy}.release_foreign_keys()").await? {
                    return Err(error);
                }
            }
            sleep(MARK_INTERVAL).await;
        }
    }

    /// PostgreSQL runs their queries as their owners.
    async fn refresh_views(&self) -> Result<()> {
        let &Target { node, database, .. } = &self.target;
        let names: Value = upstream::query(node, self.publisher, database, POPULATED_VIEWS).await?;
        for row in self.target.query("SELECT {copy}.materialized_views($1)", &[&names]).await? {
            let view: &str = row.get(0);
            self.report(&format!("refreshing materialized view {view}")).await?;
            let sql = format!("RESET search_path; REFRESH MATERIALIZED VIEW {view}");
            let refreshed = sql::connect(node, database).await?.batch_execute(&sql).await;
            refreshed.with_context(|| format!("could not refresh materialized view {view}"))?;
        }
        Ok(())
    }

    /// Returns how many tables the database has left.
    async fn report(&self, activity: &str) -> Result<u64> {
        let own = left(&self.target).await?;
        let all: Amount = [own, self.later].into_iter().sum();
        let tables = pgleap_common::units::count(all.tables, "table", "tables");
        // Users choose the names, and terminals show them.
        let printable = |text: String| text.replace(char::is_control, "?");
        let details = self.target.value::<Vec<String>>(IN_PROGRESS).await?;
        self.request.cx.report.publish(Progress {
            done: self.total.saturating_sub(all.bytes),
            total: self.total,
            unit: "bytes".to_owned(),
            message: printable(format!("{tables} left, database \"{}\": {activity}", self.target.database)),
            details: details.into_iter().map(printable).collect(),
            diagnostic: None,
        });
        Ok(own.tables)
    }
}
