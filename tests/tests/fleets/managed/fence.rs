//! The fence of a remote node, called as an agent calls it, and what a switchover hands over.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_host::fence::remote::{around, readers};
use pgleap_host::fence::{self, Fence};
use pgleap_postgres::remote::role_passwords;
use pgleap_postgres::sql;
use pgleap_proto::node::{Node, Remote};
use pgleap_system::config::AgentConfig;
use pgleap_system::error::Code;
use pgleap_system::wait::Wait;
use pgleap_tests::harness::managed::LOGIN;
use pgleap_tests::harness::{Base, Binaries, Cluster, ClusterOptions, Server, connect};
use pgleap_tests::managed;
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::Side;
use tokio::task::JoinSet;
use tokio_postgres::{Client, Config};

const OPERATION: &str = "shop-1";
const LIMIT: Duration = Duration::from_secs(60);
const DATABASES: [&str; 2] = ["busy", "slow"];
const WRITE: &str = "BEGIN READ WRITE; INSERT INTO public.written DEFAULT VALUES; COMMIT";

/// Database `slow` keeps the default privileges. `lead` also has its grant option through the owner.
const SETUP: &str = r#"CREATE ROLE lead IN ROLE app ROLE pgleap; CREATE ROLE "de""puty" ROLE pgleap; CREATE ROLE guest LOGIN;
    REVOKE CONNECT ON DATABASE busy FROM PUBLIC; GRANT CONNECT ON DATABASE busy TO lead WITH GRANT OPTION;
    ALTER DATABASE busy SET default_transaction_read_only = false;
    SET ROLE lead; GRANT CONNECT ON DATABASE busy TO "de""puty" WITH GRANT OPTION;
    SET ROLE "de""puty"; GRANT CONNECT ON DATABASE busy TO guest, pgleap"#;

const CATALOGS: &str = "SELECT concat(ARRAY(SELECT datname || ' ' || a::text \
      FROM pg_database, unnest(coalesce(datacl, acldefault('d', datdba))) AS a ORDER BY 1), \
    ARRAY(SELECT s::text FROM pg_db_role_setting s ORDER BY 1), ARRAY(SELECT rolname FROM pg_roles ORDER BY 1))";

struct Instance {
    cluster: Cluster,
    node: Node,
    base: Base,
}

impl Instance {
    async fn create(major: u32, serves_reads: bool) -> Result<Instance> {
        let base = Base::new()?;
        let mut options =
            ClusterOptions { version: major.to_string(), is_managed: true, ..ClusterOptions::default() };
        options.nodes.truncate(1 + usize::from(serves_reads));
        // SCRAM would take most of the time.
        options.settings.push(("password_encryption".into(), "md5".into()));
        let cluster = Cluster::make(&base, options).await?;
        let server = cluster.primary();
        for name in DATABASES {
            server.execute("postgres", &format!("CREATE DATABASE {name} OWNER app")).await?;
            server.execute(name, "SET ROLE app; CREATE TABLE public.written ()").await?;
        }
        server.execute("postgres", &format!("ALTER ROLE app PASSWORD 'app'; {SETUP}")).await?;
        let remote = Remote {
            passfile: cluster.passfile.display().to_string(),
            sslrootcert: base.join("provider/ca.crt").display().to_string(),
            serves_reads,
            ..Remote::default()
        };
        let (address, port) = (server.address.clone(), server.port.into());
        let node = Node {
            address,
            port,
            major,
            superuser: LOGIN.into(),
            remote: Some(Box::new(remote)),
            ..Node::default()
        };
        readers::maintain(&node, || Ok(DATABASES.map(str::to_owned).into())).await?;
        Ok(Instance { cluster, node, base })
    }

    async fn fence(&self) -> pgleap_system::error::Result<Fence> {
        fence::prepare(&AgentConfig::of_host("o1"), &self.node, OPERATION, &[]).await
    }
}

fn client(server: &Server, database: &str) -> Config {
    server.direct(database).password("app").clone()
}

async fn run(way: Config, sql: &str) -> Result<()> {
    Ok(connect(&way).await?.batch_execute(sql).await?)
}

async fn text(session: &Client, sql: &str) -> Result<String> {
    Ok(session.query_typed(sql, &[]).await?.first().context("no row")?.get(0))
}

async fn until(what: &str, mut holds: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let wait = Wait::quick(LIMIT);
    while !holds().await? {
        ensure!(wait.again().await, "timed out waiting for {what}");
    }
    Ok(())
}

async fn thousand_fences(serves_reads: bool) -> Result<()> {
    let mut instance = Instance::create(if serves_reads { 18 } else { 15 }, serves_reads).await?;
    let server = instance.cluster.primary();
    let (busy, slow) = (server.connect("busy").await?, server.connect("slow").await?);
    let count = "SELECT count(*)::text FROM public.written";
    let rows = async || anyhow::Ok((text(&busy, count).await?, text(&slow, count).await?));
    let catalogs = text(&busy, CATALOGS).await?;
    let (attempts, mut writers) = ([(); 3].map(|()| Arc::new(AtomicU64::new(0))), JoinSet::<()>::new());
    for attempts in attempts.clone() {
        let way = client(server, "busy");
        writers.spawn(async move {
            loop {
                let _ = run(way.clone(), WRITE).await;
                attempts.fetch_add(1, Ordering::SeqCst);
            }
        });
    }
    let attempts = || attempts.each_ref().map(|count| count.load(Ordering::SeqCst));
    let (session, mut fence) = (sql::connect_any(&instance.node).await?, instance.fence().await?);
    fence.ready(&session).await?;
    for round in 0..1000 {
        let mut late = None;
        if round % 40 == 0 {
            let way = client(server, "slow").options("-c post_auth_delay=1").clone();
            let late = late.insert(tokio::spawn(run(way, WRITE)));
            let lock = "SELECT FROM pg_locks JOIN pg_database d ON d.oid = objid WHERE datname = 'slow'";
            until("the slow login", async || Ok(busy.execute(lock, &[]).await? > 0 || late.is_finished()))
                .await?;
        }
        fence.apply(&session, LIMIT).await?;
        let (fenced, before) = (rows().await?, attempts());
        until("the writers", async || Ok(attempts().iter().zip(before).all(|(now, then)| *now > then)))
            .await?;
        if let Some(late) = late {
            let _ = late.await?;
        }
        ensure!(rows().await? == fenced, "fence {round} let a write through");
        fence.lift(&session).await?;
        ensure!(text(&busy, CATALOGS).await? == catalogs, "fence {round} has changed the catalogs");
        until("a write", async || Ok(rows().await? != fenced)).await?;
    }
    instance.base.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_fences_by_privileges_let_nothing_through() -> Result<()> {
    thousand_fences(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_fences_by_triggers_let_nothing_through() -> Result<()> {
    thousand_fences(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_outlasts_a_crash_and_a_dead_agents_transaction() -> Result<()> {
    let major = if Binaries::find()?.has_optional_postgres(&["11"]) { 11 } else { 15 };
    let mut instance = Instance::create(major, false).await?;
    let (server, node) = (instance.cluster.primary(), &instance.node);
    let catalogs = server.value("busy", CATALOGS).await?;
    server.execute("busy", "GRANT pgleap TO guest").await?;
    ensure!(
        instance.fence().await.is_err_and(|error| error.is(Code::CannotFence)),
        "a member of the login passes"
    );
    server.execute("busy", "REVOKE pgleap FROM guest").await?;
    let fence = instance.fence().await?;
    fence.ensure(LIMIT).await?;
    ensure!(fence::lift(node, "another").await.is_err_and(|error| error.is(Code::OtherOperationsFence)));

    // An agent has lifted the fence, and its COMMIT is still on the way.
    let dead = sql::connect_any(node).await?;
    dead.batch_execute(&format!("BEGIN; {}", around(&dead, "SET LOCAL pgleap.fence = ''"))).await?;
    let commit = async {
        let waiting = "SELECT pid FROM pg_locks WHERE NOT granted";
        until("the newer fence", async || Ok(server.value("busy", waiting).await?.is_some())).await?;
        anyhow::Ok(dead.batch_execute("COMMIT").await?)
    };
    tokio::try_join!(commit, async { anyhow::Ok(fence.ensure(LIMIT).await?) })?;
    ensure!(fence::is_fenced(node).await?, "a late statement has lifted the fence");

    server.kill().await?;
    ensure!(fence::state(node).await.is_err() && fence::content(node).await.is_err(), "its state is unknown");
    ensure!(fence.ensure(LIMIT).await.is_err() && fence::lift(node, OPERATION).await.is_err());
    server.start(&instance.base).await?;
    ensure!(fence::is_fenced(node).await? && run(client(server, "busy"), "").await.is_err());
    server.execute("busy", "GRANT CONNECT ON DATABASE busy TO app").await?;
    ensure!(!fence::is_fenced(node).await?, "a grant is not noticed");
    fence::lift(node, OPERATION).await?;
    ensure!(server.value("busy", CATALOGS).await? == catalogs);

    fence.ensure(LIMIT).await?;
    let manual = include_str!("../../../../docs/switchover-reference.md");
    let query = manual.split("```sql").find_map(|block| block.split_once("\\gexec")).context("no query")?.0;
    let session = sql::connect_any(node).await?;
    session.batch_execute(&text(&session, query).await?).await?;
    ensure!(server.value("busy", CATALOGS).await? == catalogs, "the documented query differs");
    instance.base.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_serves_reads_behind_the_fence() -> Result<()> {
    let mut instance = Instance::create(15, true).await?;
    let (server, replica, node) = (instance.cluster.primary(), &instance.cluster.nodes[1], &instance.node);
    let (session, mut fence) = (sql::connect_any(node).await?, instance.fence().await?);
    fence.ready(&session).await?;
    run(
        client(server, "busy"),
        "CREATE TABLE public.late (); ALTER TABLE public.written DISABLE TRIGGER USER; \
         CREATE TRIGGER pgleap_fence BEFORE UPDATE ON public.late \
           FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    )
    .await?;
    fence.apply(&session, LIMIT).await?;
    replica.catch_up(server).await?;
    run(client(replica, "busy"), "TABLE public.written").await?;
    let reader = connect(&client(server, "busy")).await?;
    for sql in [
        "DELETE FROM public.late",
        "TRUNCATE public.written",
        "DROP TABLE public.late",
        "END; ALTER ROLE app SET work_mem = 100",
    ] {
        let error =
            reader.batch_execute(&format!("ROLLBACK; BEGIN READ WRITE; {sql}")).await.err().context(sql)?;
        ensure!(error.code().is_some_and(|code| code.code() == "25006"), "{sql}: {error:?}");
    }
    fence.lift(&session).await?;
    ensure!(reader.batch_execute("SELECT").await.is_err(), "a read-only session is left");

    fence.apply(&session, LIMIT).await?;
    readers::remove(node).await?;
    ensure!(fence::is_fenced(node).await? && run(client(server, "busy"), "").await.is_err());
    ensure!(server.value("busy", "SELECT to_regnamespace('pgleap_fence')").await?.is_none());
    let triggers = server
        .value("busy", "SELECT string_agg(tgfoid::regproc::text, ' ') FROM pg_trigger WHERE oid >= 16384");
    ensure!(triggers.await?.as_deref() == Some("suppress_redundant_updates_trigger"));
    instance.base.passed();
    Ok(())
}

async fn hand_over(scenario: &Scenario) -> Result<()> {
    const CONTENTS: &str = "SELECT concat(ARRAY(SELECT (oid, md5(lo_get(oid)), lomowner::regrole) \
        FROM pg_largeobject_metadata ORDER BY oid), ARRAY(TABLE shop.cache ORDER BY 1))";
    let old = scenario.leader(Side::Old);
    let create = "SET ROLE app; CREATE UNLOGGED TABLE shop.cache (n float8); \
        SELECT lo_from_bytea(7, repeat('abc', 400000)::bytea), lo_create(8)";
    old.execute("shop", create).await?;
    scenario.prepare_for_switchover().await?;
    old.execute("shop", "SELECT pg_create_logical_replication_slot('other', 'pgoutput')").await?;
    let ran = scenario.try_switch(Side::Old).await?;
    ensure!(ran.code != 0 && ran.text().contains(pgleap_proto::handover::CONSUMERS), "{}", ran.text());
    old.execute("shop", "SELECT pg_drop_replication_slot('other')").await?;
    for from in [Side::Old, Side::New] {
        let [source, target] = [from, from.other()].map(|side| scenario.leader(side));
        let change = "SET ROLE app; INSERT INTO shop.cache VALUES (floor(random() * 1000)); \
            SELECT lo_put(7, 2040, random()::text::bytea), lo_from_bytea(0, 'new')";
        source.execute("shop", change).await?;
        scenario.switch().await?;
        let (expected, actual) =
            (source.value("shop", CONTENTS).await?, target.value("shop", CONTENTS).await?);
        ensure!(expected == actual, "from {from:?}: {expected:?} became {actual:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unreplicated_data_moves_and_a_slot_blocks() -> Result<()> {
    let mut scenario = Scenario::begin(managed::between_instances("15", "18")).await?;
    scenario.explain(Box::pin(hand_over(&scenario)).await).await?;
    scenario.fleet.passed();
    Ok(())
}

async fn write_behind_the_fence(scenario: &Scenario) -> Result<()> {
    const OBJECTS: &str = "SELECT string_agg(oid || encode(lo_get(oid), 'escape'), ' ' ORDER BY oid) \
        FROM pg_largeobject_metadata";
    let (fleet, [old, new]) = (&scenario.fleet, [Side::Old, Side::New].map(|side| scenario.leader(side)));
    old.execute("shop", "SET ROLE app; SELECT lo_from_bytea(7, 'first'), lo_from_bytea(8, 'first')").await?;
    scenario.prepare_for_switchover().await?;
    let copy = async || {
        let ran = scenario.dry_run(Side::Old).await?;
        ensure!(ran.code == 0, "{}", ran.text());
        Ok(())
    };
    copy().await?;

    old.execute("shop", "SELECT lo_put(8, 0, 'later')").await?;
    let write = "BEGIN READ WRITE; SELECT lo_put(7, 0, 'local'), lo_from_bytea(9, 'added'); COMMIT";
    run(new.direct("shop"), write).await?;
    let ran = fleet.pgleap(&["cancel", &fleet.name, "--dry-run"]).await?;
    // The background copy may have come first.
    let is_named = ["loss:large-objects:shop", "shop.large-objects"].map(|text| ran.text().contains(text));
    ensure!(is_named.contains(&true), "{}", ran.text());
    copy().await?;
    ensure!(new.value("shop", OBJECTS).await?.as_deref() == Some("7first 8later"));

    let mut find = std::process::Command::new("find");
    find.arg(fleet.base.join("n1")).args(["-name", "shop.large-objects.*", "-exec", "cat", "{}", "+"]);
    let saved = String::from_utf8(find.output()?.stdout)?;
    ensure!(saved == "loid,pageno,data\n7,0,\\x6c6f63616c\n9,0,\\x6164646564\n", "{saved}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn large_objects_that_a_reader_writes_are_saved() -> Result<()> {
    let mut options = Options { rows: 10, ..managed::between_instances("15", "18") };
    options.fleet.old.nodes.push("o2".into());
    options.fleet.new_nodes.push("n2".into());
    let mut scenario = Scenario::begin(options).await?;
    scenario.explain(Box::pin(write_behind_the_fence(&scenario)).await).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_passwords_that_the_server_confirms_pass() -> Result<()> {
    const ROLES: &str = "CREATE ROLE hashed LOGIN PASSWORD 'one'; SET password_encryption = 'scram-sha-256'; \
        CREATE ROLE salted LOGIN PASSWORD 'one' CONNECTION LIMIT 0; CREATE ROLE barred LOGIN PASSWORD 'one'";
    let mut instance = Instance::create(15, false).await?;
    let (server, path) = (instance.cluster.primary(), instance.base.join("roles"));
    server.execute("postgres", ROLES).await?;
    let rules = server.data_dir.join("pg_hba.conf");
    std::fs::write(&rules, format!("host all barred all reject\n{}", std::fs::read_to_string(&rules)?))?;
    server.execute("postgres", "SELECT pg_reload_conf()").await?;
    let barred = server.direct("postgres").user("barred").password("one").clone();
    until("the reload", async || Ok(connect(&barred).await.is_err())).await?;

    let mut node = instance.node.clone();
    node.remote.as_mut().context("not remote")?.role_passwords = path.display().to_string();
    let session = sql::connect_any(&node).await?;
    let passes = async |line: &str| {
        instance.base.user.write(&path, line, 0o600)?;
        anyhow::Ok(role_passwords::verify(&node, &session).await.is_ok())
    };
    for role in ["hashed", "salted"] {
        let query = format!("SELECT rolname || ':' || rolpassword FROM pg_authid WHERE rolname = '{role}'");
        let verifier = server.value("postgres", &query).await?.context("no verifier")?;
        ensure!(passes(&verifier).await? && passes(&format!("{role}:one")).await?, "{role} is refused");
        let method = if role == "hashed" { "md5" } else { "scram-sha-256" };
        let change = format!("SET password_encryption = '{method}'; ALTER ROLE {role} PASSWORD 'two'");
        server.execute("postgres", &change).await?;
        ensure!(!passes(&verifier).await? && !passes(&format!("{role}:one")).await?, "stale {role} passes");
    }
    ensure!(!passes("barred:one").await? && passes("!barred:one").await?);
    instance.base.passed();
    Ok(())
}
