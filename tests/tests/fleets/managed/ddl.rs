//! Every statement is replicated or refused, in both directions.

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::{Binaries, Server};
use pgleap_tests::managed;
use pgleap_tests::scenario::{Options, Scenario};
use pgleap_tests::switching::Side;

const OWN_CASES: &str = include_str!("ddl_cases.sql");
/// Written for a superuser of version 15 or later, so PostgreSQL itself may reject some of their statements here.
const COMMON_CASES: &str = include_str!("../../../../agent/tests/side/replay_cases.sql");

/// A remote node's roles have other OIDs, so a replay cannot recognize one that was renamed a moment ago.
const UNSUPPORTED_CASE: &str = "role_renamed_just_before";

const ROWS: &str = "SELECT string_agg(oid::regclass || query_to_xml( \
      format('SELECT count(*), sum(hashtext(t::text)) FROM %s t', oid::regclass), true, true, '')::text, \
      '' ORDER BY oid::regclass::text) \
    FROM pg_class, set_config('extra_float_digits', '0', true) \
    WHERE relkind IN ('r', 'm') AND relispopulated AND relpersistence = 'p' \
      AND relnamespace::regnamespace::text ~ '_(old|new)$'";

fn cases(file: &str) -> impl Iterator<Item = (&str, &str)> {
    file.split("-- case: ").skip(1).filter_map(|case| case.split_once('\n'))
}

/// Runs a script as the master user, also after an error. Returns the messages.
async fn run_script(scenario: &Scenario, server: &Server, schema: &str, script: &str) -> Result<String> {
    let base = &scenario.fleet.base;
    let script = Vec::from_iter(script.lines().filter(|line| !line.starts_with("CREATE ROLE"))).join("\n");
    let text = format!(
        "\\set VERBOSITY verbose\n\\set schema {schema}\nSET SESSION AUTHORIZATION postgres; \
         CREATE SCHEMA {schema}; SET search_path = {schema};\n{script}"
    );
    base.user.write(&base.join("case.sql"), &text, 0o600)?;
    let mut psql = base.command(scenario.leader(Side::New).bin_dir.join("psql"));
    psql.args(["-Xq", "-d", "postgres", "-U", server.superuser, "-p", &server.port.to_string()]);
    psql.arg("-h").arg(&server.socket_dir).arg("-f").arg(base.join("case.sql"));
    let output = tokio::process::Command::from(psql).output().await?;
    let messages = String::from_utf8(output.stderr)?;
    ensure!(output.status.success(), "{messages}");
    Ok(messages)
}

async fn both_directions(scenario: &Scenario, common: &str) -> Result<()> {
    let roles = common.lines().filter_map(|line| line.strip_prefix("CREATE ROLE ")?.strip_suffix(';'));
    for role in roles.chain(["client"]) {
        scenario.leader(Side::Old).execute("postgres", &format!("CREATE ROLE {role} ADMIN postgres")).await?;
    }
    // From PostgreSQL 14 on, it has a second view.
    scenario
        .leader(Side::Old)
        .execute("postgres", "CREATE EXTENSION pg_stat_statements SCHEMA public")
        .await?;
    scenario.prepare_for_switchover().await?;
    for (writer, suffix) in [(Side::Old, "old"), (Side::New, "new")] {
        let [publisher, subscriber] = [writer, writer.other()].map(|side| scenario.leader(side));
        for (name, script) in cases(OWN_CASES) {
            let messages = run_script(scenario, publisher, &format!("{name}_{suffix}"), script).await?;
            let is_expected = if name.starts_with("refused") {
                messages.contains("ERROR:  PGLEA")
            } else {
                !messages.contains("ERROR")
            };
            ensure!(is_expected, "{name}: {messages}");
        }
        for (name, script) in cases(common).filter(|(name, _)| *name != UNSUPPORTED_CASE) {
            run_script(scenario, publisher, &format!("{name}_{suffix}"), script).await?;
        }
        let tag = scenario.tag(writer).await?;
        let unlisted = format!("SELECT 1 WHERE {tag}.unlisted(ARRAY(SELECT oid FROM pg_class)) = '{{}}'");
        publisher.until("postgres", &unlisted).await?;
        scenario.until_repaired(writer).await?;
        // This compares the schemas too.
        scenario.switch().await?;
        let expected = publisher.value("postgres", ROWS).await?.context("no tables")?;
        let actual = subscriber.value("postgres", ROWS).await?.context("no tables")?;
        let differing =
            expected.split("</row>").zip(actual.split("</row>")).find(|(one, other)| one != other);
        ensure!(expected == actual, "{differing:?}");
    }
    Ok(())
}

async fn run(options: Options, common: &str) -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&[&options.fleet.old.version]) {
        return Ok(());
    }
    let mut scenario = Scenario::begin(options).await?;
    let result = Box::pin(both_directions(&scenario, common)).await;
    scenario.explain(result).await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn migrations_are_replicated_between_11_and_15() -> Result<()> {
    run(managed::between_instances("11", "15"), "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_case_is_replicated_or_refused_beside_patroni() -> Result<()> {
    run(managed::onto_patroni(), COMMON_CASES).await
}
