//! Under default settings, pgleap does the right thing, or refuses before the harm.
//!
//! Verifies that:
//! - `start` refuses harmful settings even with `--accept-warnings`, and prints the warnings that it accepts;
//! - a trigger that is `ENABLE ALWAYS` or `ENABLE REPLICA` before the start never fires for a replicated row;
//! - writes move neither onto a full disk nor to a server that accepts no connections, or the exit code says so;
//! - a backup role's dumps and a view on an extension's view survive the start;
//! - `validate` and `finish` do not pass over what differs, and `status` names a server that hangs.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use pgleap_proto::fleet::OperationStatus;
use pgleap_tests::harness::failpoints::COORDINATOR;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::pgleap::Running;
use pgleap_tests::harness::postgres::connect;
use pgleap_tests::harness::{Fleet, FleetOptions, eventually};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, ACCEPT_WATCHED, SWITCHOVER_TIMEOUT, Side};

use crate::copy::small_wal_disk;

#[tokio::test(flavor = "multi_thread")]
async fn harmful_settings_are_refused_and_accepted_warnings_are_printed() -> Result<()> {
    let mut fleet = Fleet::make(FleetOptions::default()).await?;
    fleet.apply().await?;
    let primary = fleet.old.primary();
    let hba = primary.data_dir.join("pg_hba.conf");
    let rules = std::fs::read_to_string(&hba)?;
    let restricted = "host all postgres 127.0.0.2/32 reject\n";
    let harmless = "host all all 127.0.0.3/32 trust\nhost all etl 2001:db8::/32 trust\n";
    let harmful =
        "host all all 127.0.0.2/32 trust\nhost all all 192.0.2.0/24 trust\nhost all all ::/0 trust\n";
    std::fs::write(&hba, format!("{restricted}{harmless}{harmful}{rules}"))?;
    for statement in [
        "CREATE ROLE etl LOGIN; ALTER ROLE etl SET session_preload_libraries = adminpack",
        "CREATE TABLE item (id int PRIMARY KEY); ALTER TABLE item OWNER TO etl",
        "CREATE FUNCTION fits(int) RETURNS boolean LANGUAGE sql AS 'SELECT true'; ALTER FUNCTION fits OWNER TO etl",
        "ALTER TABLE item ADD CHECK (fits(id)), ADD CONSTRAINT reads CHECK (query_to_xml('SELECT', true, true, '') IS NOT NULL)",
        "CREATE TABLE token (id int PRIMARY KEY, made timestamptz CHECK (made <= now()), ends date CHECK (ends > now()))",
        "ALTER SYSTEM SET synchronous_standby_names = '*'",
        "SELECT pg_reload_conf()",
    ] {
        primary.execute("postgres", statement).await?;
    }
    primary.until("postgres", "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'").await?;

    let start = ["start", "ledger", "--accept-warnings"];
    let refused = fleet.pgleap(&start).await?;
    let named = [
        "without a password: line 4, line 5, line 6.",
        "fits(integer) (owner etl)",
        "query_to_xml in constraint reads (owner etl)",
        "stop replication: constraint token_ends_check of public.token.",
        "not installed: adminpack",
        "that no standby has",
    ];
    for object in named {
        ensure!(refused.code == 1 && refused.stderr.contains(object), "{object}: {}", refused.text());
    }

    std::fs::write(&hba, format!("{restricted}{harmless}{rules}"))?;
    for statement in [
        "ALTER FUNCTION fits OWNER TO postgres; ALTER TABLE item DROP CONSTRAINT reads",
        &fleet
            .pgleap(&["check", "ledger", "--quick", "--fix-sql"])
            .await?
            .stdout
            .lines()
            .filter(|line| line.contains("token_ends_check") && line.starts_with("BEGIN"))
            .collect::<String>(),
        "ALTER ROLE etl RESET session_preload_libraries",
        "ALTER SYSTEM SET synchronous_standby_names = o2",
        "SELECT pg_reload_conf()",
        "SELECT pg_create_physical_replication_slot('pgautofailover_standby_2')",
    ] {
        primary.execute("postgres", statement).await?;
    }
    primary.until("postgres", "SELECT 1 WHERE current_setting('synchronous_standby_names') = 'o2'").await?;
    let started = fleet.pgleap(&start).await?;
    ensure!(started.code == 0 && started.stderr.contains("pg_auto_failover manages"), "{}", started.text());
    fleet.passed();
    Ok(())
}

const PAYOUTS: &str = "
CREATE TABLE public.refund (id serial PRIMARY KEY, amount int) PARTITION BY HASH (id);
CREATE TABLE public.all_refunds PARTITION OF public.refund FOR VALUES WITH (MODULUS 1, REMAINDER 0);
CREATE TABLE public.payout (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), amount int);
CREATE FUNCTION public.pay() RETURNS trigger LANGUAGE plpgsql AS
  'BEGIN INSERT INTO public.payout (amount) VALUES (NEW.amount); RETURN NULL; END';
CREATE TRIGGER always AFTER INSERT ON public.refund FOR EACH ROW EXECUTE FUNCTION public.pay();
CREATE TRIGGER replica AFTER INSERT ON public.refund FOR EACH ROW EXECUTE FUNCTION public.pay();
ALTER TABLE public.refund ENABLE ALWAYS TRIGGER always, ENABLE REPLICA TRIGGER replica";

#[tokio::test(flavor = "multi_thread")]
async fn triggers_from_before_the_start_fire_once() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let (fleet, database) = (&scenario.fleet, &scenario.databases[0]);
    let refund = "INSERT INTO public.refund (amount) SELECT 100 FROM generate_series(1, 10)";
    scenario.leader(Side::Old).execute(database, PAYOUTS).await?;
    let converted = fleet.hold_phase("upgrade").await?;
    scenario.start().await?;
    fleet.held(&converted.process, &converted.name, LIMIT).await?;
    // These rows are the first that the subscription applies.
    scenario.leader(Side::Old).execute(database, refund).await?;
    fleet.release(&converted.process, &converted.name)?;
    fleet.wait_done(LIMIT).await?;

    for (writer, paid) in [(Side::Old, "2000"), (Side::New, "3000"), (Side::Old, "4000")] {
        scenario.leader(writer).execute(database, refund).await?;
        scenario.drain(writer).await?;
        for side in [Side::Old, Side::New] {
            let sum = scenario.leader(side).until(database, "SELECT sum(amount) FROM public.payout").await?;
            ensure!(sum == paid, "the {side:?} cluster has paid {sum} instead of {paid}");
        }
        scenario.switch().await?;
    }
    fleet.pgleap_ok(&["finish", &fleet.name, "--yes"]).await?;
    let modes = "SELECT string_agg(tgenabled::text, '' ORDER BY tgname) FROM pg_trigger \
        WHERE tgfoid = 'public.pay'::regproc";
    for side in [Side::Old, Side::New] {
        let modes = scenario.leader(side).until(database, modes).await?;
        ensure!(modes == "AARR", "the {side:?} cluster is left with {modes}");
    }
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_waits_for_disk_space() -> Result<()> {
    if !OsUser::may("a small disk") {
        return Ok(());
    }
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let disk = small_wal_disk(&mut scenario, 0).await?;
    scenario.prepare_for_switchover().await?;
    scenario.switch().await?;
    let until_blocked = async |is_blocked: bool| {
        eventually("the status to follow the disk", SWITCHOVER_TIMEOUT, || async {
            let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
            let mut errors = status.blockers.iter().flat_map(|blocker| &blocker.diagnostic);
            Ok((errors.any(|error| error.message.contains("WAL disk of o1")) == is_blocked).then_some(()))
        })
        .await
    };

    disk.leave_free(280)?;
    until_blocked(true).await?;
    let refused = scenario.try_switch(Side::New).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("WAL disk of o1"), "{}", refused.text());
    disk.leave_free(1024)?;
    until_blocked(false).await?;
    scenario.switch().await?;
    scenario.fleet.passed();
    Ok(())
}

/// Begins a switchover, and stops the new postmaster at a failpoint.
async fn switch_to_frozen_target(scenario: &Scenario, failpoint: &str) -> Result<Running> {
    let fleet = &scenario.fleet;
    fleet.hold(COORDINATOR, failpoint)?;
    let command = fleet.begin(&["switchover", &fleet.name, "--accept", ACCEPT_WATCHED]);
    fleet.held(COORDINATOR, failpoint, LIMIT).await?;
    scenario.leader(Side::New).signal(Signal::SIGSTOP)?;
    fleet.release(COORDINATOR, failpoint)?;
    Ok(command)
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_accepts_no_connection_is_no_success() -> Result<()> {
    let mut scenario = Scenario::ready(&[("tries", "1")]).await?;
    let target = scenario.leader(Side::New).clone();
    let command = switch_to_frozen_target(&scenario, "switchover.fenced").await?;
    // Clients continue on the source, while the abort waits for the target.
    scenario.poolers_point_to(Side::Old).await?;
    scenario.poolers_admit_clients().await?;
    target.signal(Signal::SIGCONT)?;
    let aborted = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(
        aborted.code == 6 && aborted.text().contains("not accept a new connection"),
        "{}",
        aborted.text()
    );
    ensure!(scenario.writer(LIMIT).await? == Side::Old, "the writes have moved");

    let command = switch_to_frozen_target(&scenario, "switchover.decided").await?;
    let moved = command.end(SWITCHOVER_TIMEOUT).await?;
    target.signal(Signal::SIGCONT)?;
    let says_all = ["writes have moved", "not accept a new connection", "pgleap reverse"];
    ensure!(moved.code == 7 && says_all.iter().all(|part| moved.stderr.contains(part)), "{}", moved.text());
    ensure!(scenario.writer(LIMIT).await? == Side::New, "the writes have not moved");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn target_that_stops_after_the_switchover_is_no_success() -> Result<()> {
    let mut scenario = Scenario::ready(&[("tries", "1")]).await?;
    let fleet = &scenario.fleet;
    fleet.hold(COORDINATOR, "switchover.followed")?;
    let command = fleet.begin(&["switchover", &fleet.name, "--accept", ACCEPT_WATCHED]);
    fleet.held(COORDINATOR, "switchover.followed", LIMIT).await?;
    fleet.signal_agent(&scenario.leader(Side::New).name, Signal::SIGKILL)?;
    scenario.leader(Side::New).kill().await?;
    fleet.release(COORDINATOR, "switchover.followed")?;
    let moved = command.end(SWITCHOVER_TIMEOUT).await?;
    ensure!(
        moved.code == 7 && moved.stderr.contains("writes have moved"),
        "{}: {}",
        moved.code,
        moved.text()
    );
    scenario.fleet.passed();
    Ok(())
}

const BEFORE_THE_START: &str = "
CREATE EXTENSION pg_stat_statements;
CREATE VIEW public.slowest AS SELECT query, mean_exec_time FROM pg_stat_statements;
CREATE TABLE public.price (id int PRIMARY KEY, cents int); INSERT INTO public.price VALUES (1, 100);
CREATE ROLE backup; CREATE ROLE nightly IN ROLE backup; CREATE ROLE stranger;
GRANT SELECT ON public.price TO backup;
CREATE ROLE installer; GRANT CREATE ON DATABASE postgres TO installer; SET ROLE installer; CREATE EXTENSION ltree SCHEMA public";

#[tokio::test(flavor = "multi_thread")]
async fn what_worked_keeps_working_and_differences_need_consent() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let (old, new) = (scenario.leader(Side::Old).clone(), scenario.leader(Side::New).clone());
    old.execute("postgres", BEFORE_THE_START).await?;
    scenario.prepare_for_switchover().await?;
    let (fleet, name) = (&scenario.fleet, scenario.fleet.name.as_str());
    let version = "SELECT extversion FROM pg_extension WHERE extname = 'pg_stat_statements'";
    ensure!(new.until("postgres", version).await? == old.until("postgres", version).await?, "it was updated");

    let owner = "SELECT extowner::regrole::text FROM pg_extension e \
        JOIN pg_shdepend ON (objid, refobjid) = (e.oid, extowner) WHERE extname = 'ltree'";
    ensure!(
        new.value("postgres", owner).await?.as_deref() == Some("installer"),
        "the extension has lost its owner"
    );
    let status = fleet.pgleap_ok(&["status", name]).await?;
    ensure!(status.contains("clone a database: pgleap database suspend ledger"), "{status}");

    let dump = |role: &str| {
        let mut command = fleet.base.command(old.bin_dir.join("pg_dump"));
        let target =
            format!("host={} port={} user=postgres dbname=postgres", old.socket_dir.display(), old.port);
        command.args(["--role", role, "--dbname", &target]).output()
    };
    let dumped = dump("nightly")?;
    ensure!(dumped.status.success(), "{}", String::from_utf8_lossy(&dumped.stderr));
    let readable = "SELECT count(*) FROM pg_class WHERE relnamespace::regnamespace::text ~ '^pgleap_' AND relkind = 'r' \
        AND has_table_privilege('stranger', oid, 'SELECT')";
    ensure!(old.until("postgres", readable).await? == "0", "any role can read pgleap's tables");
    old.execute("postgres", "DROP ROLE nightly").await?;

    old.execute("postgres", "CREATE DATABASE blueprint IS_TEMPLATE true").await?;
    old.execute("blueprint", "CREATE TABLE t AS SELECT 1 AS n").await?;
    let validated = fleet.pgleap(&["validate", name]).await?;
    ensure!(validated.code == 7 && validated.stdout.contains("DIFFERENT  blueprint"), "{}", validated.text());
    old.execute("postgres", "ALTER DATABASE blueprint IS_TEMPLATE false").await?;
    old.execute("postgres", "DROP DATABASE blueprint").await?;

    scenario.switch().await?;
    switching::repair(&old, "postgres", "UPDATE public.price SET cents = 99").await?;
    ensure!(fleet.pgleap(&["validate", name]).await?.code == 7, "the difference was not found");
    let refused = fleet.pgleap(&["finish", name, "--yes"]).await?;
    ensure!(refused.code == 1 && refused.stderr.contains("loss:differing-rows"), "{}", refused.text());
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_subscriber_is_named_and_blocks_the_rollback() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    scenario.switch().await?;
    let (fleet, old) = (&scenario.fleet, scenario.leader(Side::Old));
    old.signal_all(Signal::SIGSTOP)?;
    let status = eventually("the status to name the server", SWITCHOVER_TIMEOUT, || async {
        let status = fleet.status(&fleet.name).await?.context("no status")?;
        let is_named = status
            .problems
            .iter()
            .any(|one| one.message.starts_with("PostgreSQL on node o1 does not respond"));
        Ok(is_named.then_some(status))
    })
    .await;
    let refused = scenario.try_switch(Side::New).await;
    old.signal_all(Signal::SIGCONT)?;
    let (status, refused) = (format!("{:#?}", status?), refused?);
    ensure!(status.contains("writes are not affected, but no rollback is possible"), "{status}");
    let text = refused.text();
    ensure!(refused.code == 1 && text.contains("could not inspect o1") && !text.contains("ddl"), "{text}");
    scenario.fleet.passed();
    Ok(())
}

const DURING_THE_OPERATION: &str = "
CREATE TABLE public.theirs (id int PRIMARY KEY); GRANT CREATE ON SCHEMA public TO app;
CREATE TABLE public.terms (length interval); INSERT INTO public.terms VALUES ('1 mon'), ('30 days');
DELETE FROM public.terms WHERE length::text = '30 days';
SET ROLE app; CREATE FUNCTION public.fits(int) RETURNS boolean LANGUAGE sql AS 'SELECT true';
CREATE TABLE public.own (id int PRIMARY KEY CHECK (public.fits(id)))";

#[tokio::test(flavor = "multi_thread")]
async fn later_harms_need_consent_and_later_failures_are_shown() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let (fleet, old, new) = (&scenario.fleet, scenario.leader(Side::Old), scenario.leader(Side::New));
    old.execute("postgres", DURING_THE_OPERATION).await?;
    new.until("postgres", "SELECT 1 FROM pg_tables WHERE tablename = 'terms'").await?;
    new.until("postgres", "SELECT 1 FROM public.terms HAVING array_agg(length)::text = '{\"1 mon\"}'")
        .await?;
    let refused = fleet.pgleap(&["switchover", &fleet.name, "--accept", ACCEPT_WATCHED]).await?;
    let named =
        ["public.fits(integer) (owner app) can reach the tables of app, postgres", "apply-privileges:app"];
    ensure!(refused.code == 1 && named.iter().all(|one| refused.stderr.contains(one)), "{}", refused.text());

    // The pooler has the application's password, and only the new cluster refuses it.
    let _client = connect(&fleet.pooled("shop").remove(0)).await?;
    switching::repair(new, "postgres", "ALTER ROLE app CONNECTION LIMIT 0").await?;
    let accept = format!("{ACCEPT_WATCHED},apply-privileges:app,ddl");
    let moved =
        fleet.begin(&["switchover", &fleet.name, "--accept", &accept]).end(SWITCHOVER_TIMEOUT).await?;
    ensure!(moved.code == 7 && moved.stderr.contains("user \"app\" cannot log in"), "{}", moved.text());
    new.execute("postgres", "ALTER ROLE app CONNECTION LIMIT -1").await?;

    // A template is not copied, so the code is there first.
    new.execute("postgres", "CREATE DATABASE late IS_TEMPLATE true").await?;
    new.execute("late", DURING_THE_OPERATION).await?;
    new.execute("postgres", "ALTER DATABASE late IS_TEMPLATE false").await?;
    let is_left = |status: &OperationStatus| {
        status
            .databases
            .iter()
            .any(|one| one.name == "late" && one.description.contains("run public.fits(integer)"))
    };
    fleet.wait_for("the database to be left", SWITCHOVER_TIMEOUT, is_left).await?;

    // The upkeep needs this lock to set the privileges of the apply workers.
    let holder = old.connect("postgres").await?;
    let table = "SELECT schemaname || '.by_hand' FROM pg_tables WHERE tablename = 'by_hand'";
    let table = old.until("postgres", table).await?;
    holder.batch_execute(&format!("BEGIN READ WRITE; LOCK {table} IN SHARE UPDATE EXCLUSIVE MODE")).await?;
    let is_shown = |status: &OperationStatus| {
        status
            .problems
            .iter()
            .any(|one| one.needs_attention && one.message.contains("privileges of the apply workers"))
    };
    fleet.wait_for("the failure to be shown", SWITCHOVER_TIMEOUT, is_shown).await?;
    scenario.fleet.passed();
    Ok(())
}
