//! What a copy inherits besides its rows.

use anyhow::{Result, ensure};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_tests::harness::managed::ROLE_PASSWORDS;
use pgleap_tests::harness::rds::{Order, RdsOptions, Service};
use pgleap_tests::harness::{connect, eventually};
use pgleap_tests::managed::from_snapshot;
use pgleap_tests::scenario::{LIMIT, Options, Scenario};
use pgleap_tests::switching::Side;

use super::journeys::HOST;
use crate::managed::journeys::run;
use crate::managed::schema::supply;

const JOB: &str = "CREATE EXTENSION pg_cron; SELECT cron.schedule('1 seconds', 'INSERT INTO runs DEFAULT VALUES'); \
    SET ROLE app; CREATE TABLE runs (id serial PRIMARY KEY, port text DEFAULT current_setting('port'))";

/// The collation claims another version than any server has.
const BEFORE: &str = "SET ROLE postgres; CREATE ROLE team; CREATE ROLE clerk LOGIN PASSWORD 'first'; SET ROLE app; \
    CREATE COLLATION aged (provider = icu, locale = 'de', version = '1'); \
    CREATE TABLE words (word text COLLATE aged PRIMARY KEY); INSERT INTO words VALUES ('before')";
const PREPARE: &str = "SET ROLE app; BEGIN; INSERT INTO words VALUES ('prepared'); PREPARE TRANSACTION 'p'";
const DURING: &str = "SET ROLE postgres; ALTER ROLE clerk PASSWORD 'second'; ALTER ROLE clerk SET work_mem = '9MB'; \
    ALTER ROLE team CONNECTION LIMIT 3";
const OUTCOME: &str = "SELECT concat_ws(' ', (SELECT array_agg(word ORDER BY word) FROM words), \
    (SELECT collversion <> '1' FROM pg_collation WHERE collname = 'aged'), pg_relation_filenode('words_pkey') <> 'words_pkey'::regclass, \
    (SELECT rolconfig FROM pg_roles WHERE rolname = 'clerk'), (SELECT rolconnlimit FROM pg_roles WHERE rolname = 'team'))";

fn with_settings(mut options: Options, settings: &[(&str, &str)]) -> Options {
    options.fleet.old.settings.extend(settings.iter().map(|&(name, value)| (name.into(), value.into())));
    options
}

/// Starts the operation, and does something just before one of its steps.
pub async fn start_and_interrupt(
    scenario: &Scenario,
    step: &str,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (fleet, name) = (&scenario.fleet, format!("{}@{step}", STEP_FAILPOINTS[0]));
    fleet.hold(HOST, &name)?;
    scenario.start().await?;
    fleet.held(HOST, &name, LIMIT).await?;
    work.await?;
    fleet.release(HOST, &name)
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_cron_is_paused_on_the_copy() -> Result<()> {
    jobs_do_not_run(Service::Aurora).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pg_cron_is_unloaded_if_it_cannot_be_paused() -> Result<()> {
    jobs_do_not_run(Service::Rds).await
}

async fn jobs_do_not_run(service: Service) -> Result<()> {
    let settings = [
        ("shared_preload_libraries", "pg_cron"),
        ("cron.use_background_workers", "on"),
        ("cron.database_name", "shop"),
    ];
    let mut options = with_settings(from_snapshot(RdsOptions::of(service), "18", 1), &settings);
    options.fleet.old.version = "18".into();
    run(options, async |scenario| {
        let [old, new] = [Side::Old, Side::New].map(|side| scenario.leader(side));
        old.execute("shop", JOB).await?;
        scenario.prepare_for_switchover().await?;
        let last = old.value("shop", "SELECT max(id) FROM runs").await?.unwrap_or_default();
        let later = format!("SELECT 1 FROM runs WHERE id > {last} + 2 LIMIT 1");
        eventually("further runs to be replicated", LIMIT, || new.value("shop", &later)).await?;

        old.execute("postgres", "ALTER SYSTEM SET cron.launch_active_jobs = off").await?;
        old.execute("postgres", "SELECT pg_reload_conf()").await?;
        scenario.switch().await?;
        let ports = new.value("shop", "SELECT string_agg(DISTINCT port, ' ') FROM runs").await?;
        ensure!(ports == Some(old.port.to_string()), "jobs have run on ports {ports:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_transactions_roles_and_collations_are_brought_up_to_date() -> Result<()> {
    let options = from_snapshot(RdsOptions::of(Service::Rds), "18", 1);
    run(with_settings(options, &[("max_prepared_transactions", "5")]), async |scenario| {
        scenario.leader(Side::Old).execute("shop", BEFORE).await?;
        supply(&scenario.fleet, Some("first"))?;
        scenario.fleet.file.role_passwords =
            Some(scenario.fleet.base.join(ROLE_PASSWORDS).display().to_string());
        scenario.fleet.apply().await?;

        let (rds, [old, new]) =
            (scenario.fleet.rds()?, [Side::Old, Side::New].map(|side| scenario.leader(side)));
        rds.order(Order::Holds(&["upgrading"]))?;
        start_and_interrupt(scenario, "convert.take_snapshot", old.execute("shop", PREPARE)).await?;
        let is_held = || async { Ok(rds.account()?.held.pop()) };
        eventually("the upgrade", LIMIT, is_held).await?;
        old.execute("shop", "COMMIT PREPARED 'p'").await?;
        old.execute("postgres", DURING).await?;
        supply(&scenario.fleet, Some("second"))?;
        rds.order(Order::Holds(&[]))?;
        scenario.fleet.wait_done(LIMIT).await?;

        scenario.switch().await?;
        connect(new.direct("postgres").user("clerk").password("second")).await?;
        let outcome = new.value("shop", OUTCOME).await?;
        ensure!(outcome.as_deref() == Some("{before,prepared} t t {work_mem=9MB} 3"), "{outcome:?}");
        scenario.finish().await?;
        scenario.nothing_is_left(Side::New).await
    })
    .await
}

/// Role `deputy` is a member of the master user.
const ROLES: &str = "SET ROLE postgres; CREATE ROLE team; CREATE ROLE \"Lead's\" NOINHERIT; CREATE ROLE leaver IN ROLE team; \
    CREATE ROLE stayer IN ROLE team; CREATE ROLE deputy IN ROLE postgres, team; CREATE ROLE intern IN ROLE deputy; \
    GRANT team TO \"Lead's\", postgres WITH ADMIN OPTION; CREATE ROLE early; \
    ALTER DATABASE postgres SET default_transaction_isolation = serializable";
const MEMBERSHIPS: &str = "SELECT string_agg(concat_ws(' ', m.rolname, r.rolname, pg_has_role(m.oid, r.oid, 'USAGE')), ', ' \
    ORDER BY m.rolname, r.rolname) FROM pg_roles r, pg_roles m \
    WHERE r.rolname IN ('team', 'deputy', 'postgres') AND m.rolname !~ '^(pg|rds)' AND pg_has_role(m.oid, r.oid, 'MEMBER')";

#[tokio::test(flavor = "multi_thread")]
async fn roles_stay_manageable_and_dropped_databases_stay_away() -> Result<()> {
    let mut options = from_snapshot(RdsOptions::of(Service::Rds), "18", 1);
    options.fleet.old.version = "14".into();
    run(options, async |scenario| {
        let (rds, [old, new]) = (scenario.fleet.rds()?, [Side::Old, Side::New].map(|side| scenario.leader(side)));
        old.execute("postgres", ROLES).await?;
        old.execute("postgres", "CREATE DATABASE archive OWNER app").await?;
        old.execute("postgres", "ALTER DATABASE archive SET default_transaction_read_only = on").await?;
        rds.order(Order::Holds(&["upgrading"]))?;
        let create = old.execute("postgres", "CREATE DATABASE brief OWNER app");
        start_and_interrupt(scenario, "convert.take_snapshot", create).await?;
        eventually("the upgrade", LIMIT, || async { Ok(rds.account()?.held.pop()) }).await?;
        old.execute("postgres", "DROP DATABASE brief").await?;
        old.execute("postgres", "SET ROLE postgres; DROP ROLE early").await?;
        rds.order(Order::Holds(&[]))?;
        scenario.fleet.wait_done(LIMIT).await?;

        old.execute("postgres", "REVOKE team FROM leaver, postgres; REVOKE deputy FROM intern").await?;
        for _ in 0..3 {
            scenario.switch().await?;
        }
        let kept = "SELECT bool_or(admin_option) FROM pg_auth_members WHERE member = '\"Lead''s\"'::regrole";
        ensure!(new.value("postgres", kept).await?.as_deref() == Some("t"), "ADMIN OPTION is lost");
        let brief = new.value("postgres", "SELECT 1 FROM pg_database WHERE datname = 'brief'").await?;
        ensure!(brief.is_none(), "the dropped database is back");
        scenario.finish().await?;

        new.execute("postgres", "SET ROLE postgres; ALTER ROLE app CONNECTION LIMIT 90; DROP ROLE leaver").await?;
        new.execute("postgres", "SET ROLE postgres; REVOKE team FROM stayer").await?;
        let found = new.value("postgres", MEMBERSHIPS).await?.unwrap_or_default();
        // The master user keeps a membership without privileges.
        let expected = "Lead's team f, deputy deputy t, deputy postgres t, deputy team t, postgres postgres t, \
            postgres team f, team team t";
        ensure!(found == expected, "{found}");
        new.execute("postgres", "ALTER DATABASE archive RESET ALL").await?;
        scenario.nothing_is_left(Side::New).await
    })
    .await
}
