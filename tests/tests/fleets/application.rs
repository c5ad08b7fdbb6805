//! Whether the application works on the new version.
//!
//! Verifies that:
//! - `check` and `statements` name each statement, function and name that breaks, and nothing else;
//! - those block a switchover until they are accepted by name, and no constant reaches the coordinator;
//! - a function that is fixed for the new version blocks the rollback, and a new setting does not;
//! - a waiver can be added during the operation, and a rehearsal fails if its SQL does;
//! - planted regressions are found in clients' traffic and in sampled reads, which never act.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::Code;
use pgleap_proto::fleet::CompareStatementsReply;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::workload::concern::Kind;
use pgleap_proto::workload::{Concern, Review};
use pgleap_tests::harness::browser::Browser;
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::postgres::{APP, Server, connect};
use pgleap_tests::scenario::{LIMIT, Scenario, TABLESPACE};
use pgleap_tests::switching::{self, ACCEPT_WATCHED, Side, repair};
use tokio_postgres::Config;

/// Statements that work on both versions, in the forms that normalization makes hard to prepare.
const FINE: [&str; 15] = [
    "SELECT date_trunc('day', at), count(*) FROM fine.item WHERE id = ANY (ARRAY[1, 2]) GROUP BY date_trunc('day', at)",
    "SET search_path = fine; SELECT id FROM item WHERE id = 1; RESET search_path",
    "DO $$ BEGIN PERFORM FROM fine.item WHERE kind = 'canary'; END $$",
    "/* canary */ SELECT kind FROM fine.item WHERE id IN (1, 2, 3)",
    "SELECT pg_catalog.count(*) FROM fine.item WHERE kind = 'canary'AND at > now() - interval '1 day'",
    "SELECT k FROM fine.part WHERE k = 5",
    "SELECT id FROM fine.item WHERE at > now() - '1 day'::interval AND at < date '2026-01-01' + 1 LIMIT 1",
    "SELECT 1 + 2, generate_series(1, 2), jsonb_build_object('canary', id) FROM fine.item WHERE id = 1",
    "SELECT kind, count(*) FROM fine.item WHERE id < 3 GROUP BY 1 ORDER BY 2",
    "UPDATE fine.item SET kind = 'canary' WHERE id = 0 RETURNING length(kind)",
    "SELECT table_name FROM information_schema.tables WHERE table_name = 'canary'",
    "SELECT * FROM pg_stat_database",
    "SELECT c.system_user, public.array_sort('{1}'::int[]), fine.array_reverse('a') FROM breaks.change c",
    "COMMENT ON TABLE fine.item IS 'canary'",
    "SET application_name = canary",
];
/// Each with the kind of its finding.
const BREAKING: [(&str, Kind); 4] = [
    ("DELETE FROM breaks.change WHERE system_user <> 'canary'", Kind::OtherMeaning),
    ("SELECT id FROM fine.item WHERE array_sort(tags) = '{5,6}'::int[]", Kind::OtherMeaning),
    ("SELECT max(json_value(kind)) FROM fine.item", Kind::Fails),
    ("SELECT checkpoints_timed FROM pg_stat_bgwriter", Kind::Fails),
];
const BREAKING_FROM_11: [(&str, Kind); 5] = [
    ("SELECT count(*) FROM fine.item WHERE id = 1AND kind IS NULL", Kind::Fails),
    ("SELECT adsrc FROM pg_catalog.pg_attrdef WHERE adrelid = 1", Kind::Fails),
    ("SELECT max(extract(epoch FROM at)) FROM fine.item", Kind::OtherTypes),
    ("SELECT consrc FROM pg_constraint", Kind::Fails),
    ("SET operator_precedence_warning = off", Kind::Fails),
];
const OBJECTS: [&str; 11] = [
    "shop.breaks.change.system_user",
    "shop.breaks.checkpoints",
    "shop.breaks.describe",
    "shop.breaks.for_exporter",
    "shop.breaks.of_superuser",
    "shop.breaks.percent",
    "shop.breaks.shards",
    "shop.breaks.sorted",
    "shop.breaks.stage",
    "shop.public.array_sort",
    "shop.public.json_value",
];
const OBJECTS_FROM_11: [&str; 5] = [
    "shop.breaks.ages",
    "shop.breaks.branching",
    "shop.breaks.classify",
    "shop.breaks.kept_wal",
    "shop.breaks.polymorphic",
];
const INLINED: &str =
    "WITH due AS (SELECT id, filler FROM fine.job WHERE state = 49) SELECT id FROM due ORDER BY id LIMIT 1";
const NEEDS_ATTENTION: i32 = 7;

async fn begin(version: &str, schema: &str) -> Result<Scenario> {
    let mut options = switching::options(&[]);
    options.fleet.old.version = version.to_owned();
    for (name, value) in [("shared_preload_libraries", "pg_stat_statements"), ("log_statement", "none")] {
        options.fleet.old.settings.push((name.into(), value.into()));
    }
    let scenario = Scenario::begin(options).await?;
    scenario.fleet.old.primary().execute("shop", schema).await?;
    scenario.fleet.old.nodes[1].catch_up(scenario.fleet.old.primary()).await?;
    // The statements that created the objects are not the application's.
    scenario.fleet.old.primary().execute("shop", "SELECT pg_stat_statements_reset()").await?;
    Ok(scenario)
}

async fn run(way: &Config, statements: &[&str], times: usize) -> Result<()> {
    let client = connect(way).await?;
    for statement in statements.iter().cycle().take(statements.len() * times) {
        client.batch_execute(statement).await.with_context(|| (*statement).to_owned())?;
    }
    Ok(())
}

async fn run_on(server: &Server, statements: &[&str]) -> Result<()> {
    run(&server.config_as(APP, "shop"), statements, 1).await
}

/// The reply of `statements`, which has to report findings, and no constant.
async fn statements(scenario: &Scenario, more: &[&str]) -> Result<(CompareStatementsReply, Review)> {
    let ran =
        scenario.fleet.pgleap(&[&["statements", &scenario.fleet.name, "--json"], more].concat()).await?;
    ensure!(ran.code == NEEDS_ATTENTION && !ran.text().contains("canary"), "{}: {}", ran.code, ran.text());
    let reply: CompareStatementsReply = serde_json::from_str(&ran.stdout)?;
    let review = reply.review.clone().context("no review")?;
    Ok((reply, review))
}

fn about<'r>(review: &'r Review, start: &str, kind: Kind) -> Result<&'r Concern> {
    let found = review.findings.iter().find(|one| one.text.starts_with(start) && one.kind() == kind);
    found.with_context(|| format!("no {kind:?} for {start}: {review:#?}"))
}

/// The findings are exactly those of these statements and objects.
fn expect(review: &Review, statements: &[(&str, Kind)], objects: &[&str]) -> Result<()> {
    let mut expected = BTreeSet::from_iter(objects.iter().copied());
    for (text, kind) in statements {
        expected.insert(&about(review, &text[..19], *kind)?.id);
    }
    let found =
        BTreeSet::from_iter(review.findings.iter().filter(|one| !one.is_tools).map(|one| one.id.as_str()));
    ensure!(found == expected, "{:?}: {review:#?}", found.symmetric_difference(&expected));
    Ok(())
}

async fn switch(scenario: &Scenario, verb: &str, accepted: &str) -> Result<(i32, String)> {
    let accept = format!("{ACCEPT_WATCHED},types,apply-privileges,{accepted}");
    let ran = scenario.fleet.pgleap(&[verb, &scenario.fleet.name, "--accept", &accept]).await?;
    Ok((ran.code, ran.text()))
}

#[tokio::test(flavor = "multi_thread")]
async fn what_breaks_is_named_and_blocks_in_both_directions() -> Result<()> {
    let mut scenario = begin("15", include_str!("application.sql")).await?;
    let (old, new) = (scenario.leader(Side::Old).clone(), scenario.leader(Side::New).clone());
    let name = scenario.fleet.name.clone();
    run_on(&old, &[&FINE[..], &BREAKING.map(|(text, _)| text)[..3], &["SELECT breaks.stage()"]].concat())
        .await?;
    run_on(&scenario.fleet.old.nodes[1], &[BREAKING[3].0]).await?;

    let (findings, ran) = scenario.fleet.check(&[]).await?;
    let warned = |check: &str| {
        let found = findings.iter().filter(|one| one.check == check && one.severity() == Severity::Warning);
        Vec::from_iter(found.map(|one| format!("{} {} {}", one.subject, one.message, one.cure)))
    };
    ensure!(warned("statements").len() == OBJECTS.len() + BREAKING.len(), "{:#?}", warned("statements"));
    ensure!(warned("search-path").concat().contains("breaks.shards"), "{:?}", warned("search-path"));
    ensure!(warned("role-administration").concat().contains("TO provisioner WITH ADMIN"), "{}", ran.text());
    ensure!(!ran.text().contains("canary"), "{}", ran.text());
    let uri = format!("postgresql://postgres@:{}/postgres?host={}", old.port, old.socket_dir.display());
    let alone = scenario.fleet.pgleap(&["check", &uri, "--to", "18"]).await?.text();
    for part in ["breaks.shards", "provisioner", "need a server of the new version"] {
        ensure!(alone.contains(part), "no {part}: {alone}");
    }

    scenario.prepare_for_switchover().await?;
    let (reply, review) = statements(&scenario, &[]).await?;
    expect(&review, &BREAKING, &OBJECTS)?;
    let coverage = review.coverage.unwrap_or_default();
    ensure!(
        coverage.evaluated == coverage.statements && coverage.evaluated > 16,
        "{:#?}",
        Vec::from_iter(reply.statements.iter().filter(|one| !one.problem.is_empty()))
    );

    let browser = Browser::start(&scenario.fleet.base).await?;
    browser.open(&scenario.fleet.web_link("operator", 1).await?).await?;
    browser.press("Log in as operator alice").await?;
    browser.open(&format!("https://{}/clusters/{name}", scenario.fleet.web_address(1))).await?;
    browser.shows(&format!("tried on 18: {} findings", OBJECTS.len() + BREAKING.len())).await?;
    browser
        .find("//details[contains(summary, 'breaks.checkpoints') and contains(., 'SQLSTATE 42703')]")
        .await?;
    drop(browser);

    // What was collected outlasts a reset, until the operator discards it.
    scenario.fleet.old.nodes[1].execute("shop", "SELECT pg_stat_statements_reset()").await?;
    expect(&statements(&scenario, &[]).await?.1, &BREAKING, &OBJECTS)?;
    expect(&statements(&scenario, &["--forget"]).await?.1, &BREAKING[..3], &OBJECTS)?;
    let file = scenario.fleet.base.join("nightly.sql");
    scenario.fleet.base.user.write(&file, &format!("{} WHERE 'canary' <> '';", BREAKING[3].0), 0o644)?;
    statements(&scenario, &["--from", &file.to_string_lossy(), "--database", "shop", "--role", APP]).await?;

    // A fix removes the findings of the object, and of all that use it.
    let fixes = "ALTER TABLE breaks.change RENAME \"system_user\" TO author; ALTER FUNCTION public.array_sort RENAME TO distinct_sort; \
        DROP MATERIALIZED VIEW breaks.shards; ALTER FUNCTION breaks.percent SET search_path = public; \
        DROP FUNCTION \"json_value\", breaks.describe, breaks.for_exporter, breaks.of_superuser";
    old.execute("shop", fixes).await?;
    scenario.drain(Side::Old).await?;
    let (_, review) = statements(&scenario, &[]).await?;
    expect(&review, &BREAKING[3..], &["shop.breaks.checkpoints", "shop.breaks.stage"])?;
    let values = Vec::from_iter(review.findings.iter().map(|one| format!("statements:{}", one.id)));
    let (code, text) = switch(&scenario, "switchover", &values[1..].join(",")).await?;
    ensure!(
        code != 0 && text.contains(&Code::ApplicationFails.to_string()) && text.contains(&values[0]),
        "{text}"
    );
    let (code, text) = switch(&scenario, "switchover", &values.join(",")).await?;
    ensure!(code == 0, "{text}");

    ensure!(run_on(&new, &["SELECT breaks.stage()"]).await.is_err());
    let status =
        scenario.fleet.wait_for("the client's error", LIMIT, |status| status.needs_attention).await?;
    ensure!(
        status.evidence.concat().contains("breaks.stage") && !status.next.contains("finish"),
        "{status:#?}"
    );

    let fix = "CREATE OR REPLACE FUNCTION breaks.checkpoints() RETURNS bigint LANGUAGE sql \
        AS 'SELECT num_timed FROM pg_stat_checkpointer'; ALTER ROLE app SET debug_parallel_query = off; \
        CREATE TABLE fine.visit (id int PRIMARY KEY, page_views int); \
        CREATE FUNCTION fine.clear() RETURNS void LANGUAGE sql BEGIN ATOMIC UPDATE fine.visit SET page_views = 0; END";
    new.execute("shop", fix).await?;
    let names_it = |status: &pgleap_proto::fleet::OperationStatus| {
        format!("{:?}", status.blockers).contains("breaks.checkpoints")
    };
    scenario.fleet.wait_for("the function that fails on the old version", LIMIT, names_it).await?;
    let (code, text) = switch(&scenario, "reverse", "reads").await?;
    ensure!(code != 0 && text.contains("breaks.checkpoints() in database \"shop\" fails on 15"), "{text}");
    let (code, text) = switch(&scenario, "reverse", "statements:shop.breaks.checkpoints").await?;
    ensure!(code == 0, "{text}");

    let report = scenario.fleet.pgleap_ok(&["report", &name]).await?;
    ensure!(
        report.contains("fails on 15") && report.contains("fails for clients") && !report.contains("canary"),
        "{report}"
    );
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn version_11_has_true_plans_and_more_that_breaks() -> Result<()> {
    let mut scenario =
        begin("11", concat!(include_str!("application.sql"), include_str!("application_11.sql"))).await?;
    let breaking = [&BREAKING[..], &BREAKING_FROM_11].concat();
    let old = scenario.leader(Side::Old).clone();
    let sent = breaking.iter().map(|(text, _)| match text.contains("consrc") {
        true => "DO $$ BEGIN PERFORM consrc FROM pg_constraint; END $$",
        false => text,
    });
    run_on(&old, &[&FINE[..], &Vec::from_iter(sent), &[INLINED]].concat()).await?;
    let (findings, _) = scenario.fleet.check(&[]).await?;
    ensure!(findings.iter().any(|one| one.message.contains("jit: off -> on")), "{findings:#?}");
    scenario.prepare_for_switchover().await?;

    let (reply, review) = statements(&scenario, &[]).await?;
    expect(&review, &breaking, &[&OBJECTS[..], &OBJECTS_FROM_11].concat())?;
    ensure!(review.findings.iter().any(|one| one.id == "shop.fine.adapting" && one.is_tools), "{review:#?}");
    let others = Vec::from_iter(reply.statements.iter().filter(|one| one.text.contains("relhasoids")));
    ensure!(others.is_empty(), "pgleap's own statements: {others:#?}");
    let changed = |start: &str| {
        reply
            .statements
            .iter()
            .find(|one| one.text.starts_with(start))
            .map(|one| (one.changed, one.cost_before > 1.0))
    };
    ensure!(
        changed("WITH due") == Some((true, true)) && changed("SELECT kind FROM") == Some((false, true)),
        "{reply:#?}"
    );

    let idle = connect(&old.config_as(APP, "shop")).await?;
    idle.batch_execute(INLINED).await?;
    let (_, review) = statements(&scenario, &["--sample", "20s"]).await?;
    about(&review, "WITH due", Kind::Slower)?;
    drop(idle);

    scenario.fleet.file.waivers.push("statements".to_owned());
    scenario.fleet.apply().await?;
    let listed = scenario.fleet.pgleap_ok(&["statements", &scenario.fleet.name]).await?;
    ensure!(listed.contains(": 0 findings") && listed.contains("waived: a test"), "{listed}");
    let (code, text) = switch(&scenario, "switchover", "reads").await?;
    ensure!(code == 0, "{text}");
    scenario.fleet.file.waivers.pop();
    scenario.fleet.apply().await?;
    let new = scenario.leader(Side::New).clone();
    let first_aid = "ALTER FUNCTION fine.backends() SET enable_memoize = off; \
        CREATE FUNCTION fine.one() RETURNS int SET enable_async_append TO 'off' SET work_mem = '1MB' LANGUAGE sql AS 'SELECT 1'";
    run_on(&new, &Vec::from_iter(first_aid.split(';'))).await?;
    let (code, text) = switch(&scenario, "reverse", "reads").await?;
    ensure!(code == 0, "{text}");
    let settings = old.value("shop", "SELECT proconfig::text FROM pg_proc WHERE proname = 'one'").await?;
    ensure!(settings.as_deref() == Some("{work_mem=1MB}"), "{settings:?}");
    scenario.fleet.passed();
    Ok(())
}

/// Each has a regression planted on the new cluster, except the last.
const READS: [&str; 6] = [
    "SELECT sum(n) FROM s.unindexed WHERE n = 7",
    "SELECT sum(n) FROM s.misjudged WHERE n = 7",
    "SELECT sum(n) FROM s.far WHERE n = 7",
    "SELECT sum(n) FROM s.bloated",
    "SELECT sum(n) FROM s.hidden WHERE array_sort(ARRAY[n]) = '{7}'",
    "SELECT sum(n) FROM s.unchanged WHERE n = 7 AND 'canary' <> ''",
];
const FUNCTIONS: &str = "SELECT 1 FROM pg_proc WHERE proname ~ '^run_as_[0-9a-f]{10}$'";
const ACTING: &str = "SELECT * FROM s.locking";
const OTHER_ANSWER: &str = "SELECT array_sort('{2,2}'::int[])";

#[tokio::test(flavor = "multi_thread")]
async fn regressions_are_found_in_traffic_and_with_real_values() -> Result<()> {
    let table = |name: &str| {
        format!(
            "CREATE TABLE s.{name} WITH (autovacuum_enabled = off) AS SELECT id, id AS n FROM generate_series(1, 30000) AS id; \
             ALTER TABLE s.{name} ADD PRIMARY KEY (id); CREATE INDEX {name}_n ON s.{name} (n);"
        )
    };
    let schema = format!(
        "CREATE EXTENSION pg_stat_statements; CREATE SCHEMA s; {} \
         CREATE TABLE s.bloated (n int PRIMARY KEY) WITH (autovacuum_enabled = off); INSERT INTO s.bloated VALUES (1); \
         CREATE FUNCTION array_sort(anyarray) RETURNS anyarray LANGUAGE sql IMMUTABLE AS 'SELECT ARRAY(SELECT DISTINCT unnest($1) ORDER BY 1)'; \
         CREATE INDEX ON s.hidden (array_sort(ARRAY[n])); ALTER INDEX s.far_n SET TABLESPACE \"{TABLESPACE}\"; \
         CREATE FUNCTION s.shout() RETURNS int STABLE LANGUAGE plpgsql AS \
           'BEGIN RAISE LOG ''acted for %'', current_setting(''application_name''); PERFORM pg_try_advisory_lock(1); RETURN 1; END'; \
         CREATE VIEW s.locking AS SELECT s.shout(); \
         GRANT USAGE ON SCHEMA s TO app; GRANT SELECT ON ALL TABLES IN SCHEMA s TO app; ANALYZE",
        ["unindexed", "misjudged", "far", "hidden", "unchanged"].map(table).concat()
    );
    let mut scenario = begin("15", &schema).await?;
    scenario.prepare_for_switchover().await?;
    let name = scenario.fleet.name.clone();
    let new = scenario.leader(Side::New).clone();
    for plant in [
        "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 's.unindexed_n'::regclass; ALTER TABLE s.unindexed SET (fillfactor = 100)",
        "UPDATE pg_statistic SET stadistinct = 1, stakind1 = 0, stakind2 = 0 WHERE starelid = 's.misjudged'::regclass",
        &format!("ALTER TABLESPACE \"{TABLESPACE}\" SET (random_page_cost = 1000000)"),
        "BEGIN; INSERT INTO s.bloated SELECT generate_series(2, 30000); ROLLBACK",
    ] {
        repair(&new, "shop", &format!("SET pgleap.local = on; {plant}")).await?;
    }
    scenario.drain(Side::Old).await?;
    let standby = scenario.fleet.old.nodes[1].config_as(APP, "shop");
    run(&standby, &READS, 40).await?;

    scenario.fleet.pgleap_ok(&["switch-reads", &name, "100"]).await?;
    let balanced = scenario.fleet.balancer.as_ref().context("no balancer")?.config("shop");
    let reader = eventually("a reader of the new cluster", Duration::from_secs(60), || async {
        let client = connect(&balanced).await?;
        let version: String = client.query_one("SHOW server_version", &[]).await?.get(0);
        Ok(version.starts_with("18").then_some(client))
    })
    .await?;
    reader.batch_execute(&(READS.join(";") + ";").repeat(40)).await?;
    let is_undone = |status: &pgleap_proto::fleet::OperationStatus| {
        status.needs_attention && status.reason.contains("moved the reads back")
    };
    scenario.fleet.wait_for("the reads to return", LIMIT, is_undone).await?;
    let (_, review) = statements(&scenario, &[]).await?;
    for read in &READS[..5] {
        ensure!(about(&review, &read[..24], Kind::Slower)?.after.concat().contains(" Scan "), "{review:#?}");
    }
    ensure!(review.findings.iter().all(|one| !one.text.contains("unchanged")), "{review:#?}");

    // The log has some values, and idle sessions have the others.
    let logging = scenario.fleet.old.nodes[1].connect("shop").await?;
    logging.batch_execute("SET log_statement = 'all'; SET ROLE app").await?;
    logging.query("SELECT sum(n) FROM s.unindexed WHERE n = $1", &[&7]).await?;
    drop(logging);
    let mut idle = Vec::new();
    for read in READS[1..].iter().chain(&[ACTING, OTHER_ANSWER]) {
        idle.push(connect(&standby).await?);
        idle[idle.len() - 1].batch_execute(read).await?;
    }
    statements(&scenario, &["--sample", "40s"]).await?;
    // The result outlasts a coordinator, and the next one removes what that has left.
    let interrupted = scenario.fleet.begin(&["statements", &name, "--sample", "40s"]);
    let primary = scenario.leader(Side::Old).clone();
    primary.until("shop", FUNCTIONS).await?;
    scenario.fleet.kill_coordinator();
    drop(interrupted);
    scenario.fleet.start_coordinator().await?;
    primary.until("shop", &format!("SELECT 1 WHERE NOT EXISTS ({FUNCTIONS})")).await?;
    let (_, review) = statements(&scenario, &[]).await?;
    let sampled = Review {
        findings: review
            .findings
            .iter()
            .filter(|one| one.after.concat().contains("with sampled values"))
            .cloned()
            .collect(),
        ..review.clone()
    };
    for (read, remedy) in READS.iter().zip(["", "ANALYZE", "enable_seqscan", "", ""]) {
        ensure!(
            about(&sampled, &read[..24], Kind::Slower)?.remedies.concat().contains(remedy),
            "{review:#?}"
        );
    }
    about(&review, "SELECT array_sort", Kind::OtherAnswer)?;
    ensure!(review.findings.iter().all(|one| !one.text.contains("unchanged")), "{review:#?}");
    ensure!(review.gaps.concat().contains("1 read that may write or act"), "{:?}", review.gaps);
    new.until("shop", &format!("SELECT 1 WHERE NOT EXISTS ({FUNCTIONS})")).await?;
    let log = std::fs::read_to_string(
        scenario.fleet.base.join("log").join(format!("postgres-{}.log", scenario.fleet.old.nodes[1].name)),
    )?;
    ensure!(log.matches("acted for").count() == 1, "{log}");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rehearsal_fails_with_its_sql() -> Result<()> {
    let mut scenario = begin("15", "CREATE EXTENSION pg_stat_statements").await?;
    let file = scenario.fleet.base.join("exporter.sql");
    scenario.fleet.base.user.write(&file, BREAKING[3].0, 0o644)?;
    let (name, file) = (&scenario.fleet.name, file.to_string_lossy());
    let options =
        ["--yes", "--accept-warnings", "--accept", switching::ACCEPT, "--database", "shop", "--sql", &file];
    let ran = scenario.fleet.pgleap(&[&["rehearse", name], &options[..]].concat()).await?;
    ensure!(
        ran.code == NEEDS_ATTENTION && ran.text().contains("checkpoints_timed"),
        "{}: {}",
        ran.code,
        ran.text()
    );
    scenario.fleet.passed();
    Ok(())
}
