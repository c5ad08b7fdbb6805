//! Consecutive operations on one cluster: a finished upgrade from 15 to 18, and then a move of the result.
//!
//! Verifies that:
//! - Prometheus accepts the metrics, and every documented metric exists;
//! - shell completion offers the fleet's names;
//! - `check` during an operation reports the operation, finds no problem, and does not suggest removing its objects;
//! - the first `status` after the upgrade steps shows no placeholders;
//! - `finish` before any switchover requires `--stay-on`;
//! - after `finish`, `status` shows the result and the remaining tasks;
//! - nothing of pgleap is left on the remaining nodes, and no standby was restarted for that;
//! - the next operation's check does not mention the first, and that operation becomes ready for switchover;
//! - the statements in the check's hint remove what an earlier release left behind.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_common::metrics::{AGENT, COORDINATOR};
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{Finding, Reminder};
use pgleap_tests::harness::Binaries;
use pgleap_tests::harness::{Server, TrafficOptions, connect, eventually};
use pgleap_tests::ledger::{self, Record};
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

#[tokio::test(flavor = "multi_thread")]
async fn finished_cluster_can_be_moved_by_a_second_operation() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.tablespaces.clear();
    options.fleet.traffic =
        Some(TrafficOptions { pooler_hosts: vec!["p1".into()], processes: 1, ..TrafficOptions::default() });
    let mut scenario = Scenario::begin(options).await?;
    has_no_operation_yet(&scenario).await?;
    scenario.prepare_for_switchover().await?;
    status_has_no_placeholders(&scenario).await?;
    completion_offers_names(&scenario).await?;
    status_reports_direct_clients(&scenario).await?;
    is_checked_in_operation(&scenario, "the old cluster accepts writes").await?;
    finish_requires_stay_on(&scenario).await?;
    scenario.switch().await?;
    is_checked_in_operation(&scenario, "the new cluster accepts writes").await?;
    promtool_accepts_metrics(&scenario).await?;

    let started = started(&scenario.fleet.new).await?;
    scenario.finish().await?;
    status_shows_result(&scenario).await?;
    scenario.nothing_is_left(Side::New).await?;
    ensure!(started == self::started(&scenario.fleet.new).await?, "a server was restarted by finish");

    scenario.fleet.describe_next("18")?;
    scenario.fleet.apply().await?;
    check_finds_no_leftovers(&scenario).await?;
    hint_removes_leftover_slot(&scenario).await?;
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Two upgrades and a move, each starting from the result of the previous one. No transaction of any of them is lost.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_is_upgraded_three_times_in_a_row() -> Result<()> {
    if !Binaries::find()?.has_optional_postgres(&["19"]) {
        return Ok(());
    }
    let mut options = switching::options(&[]);
    options.fleet.old.tablespaces.clear();
    (options.fleet.old.version, options.fleet.new_version) = ("13".into(), "18".into());
    let mut scenario = Scenario::begin(options).await?;
    let mut records = Vec::new();
    for (index, next) in [Some("19"), Some("19"), None].into_iter().enumerate() {
        let first_worker = 1 + 20 * i32::try_from(index)?;
        scenario.load(ledger::Options { first_worker, ..ledger::Options::light(40.0) }).await?;
        scenario.prepare_for_switchover().await?;
        scenario.switch().await?;
        scenario.write_more(50).await?;
        records.extend(scenario.stop_load().await?);
        records.iter().try_for_each(Record::none_failed)?;
        scenario.prove_both_sides(Side::New, &records).await?;
        scenario.finish().await?;
        scenario.nothing_is_left(Side::New).await?;
        if let Some(version) = next {
            scenario.fleet.describe_next(version)?;
            scenario.fleet.apply().await?;
            check_finds_no_leftovers(&scenario).await?;
        }
    }
    scenario.fleet.passed();
    Ok(())
}

/// A cluster that is in the fleet file only.
async fn has_no_operation_yet(scenario: &Scenario) -> Result<()> {
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    ensure!(screen.contains("pgleap check ledger"), "{screen}");
    let ran = scenario.fleet.pgleap(&["status", "ledger", "--json"]).await?;
    ensure!(ran.code == 1 && ran.stdout.contains("PGL-8002"), "{}: {}", ran.code, ran.text());
    Ok(())
}

/// Checks the first status after the operation becomes ready for switchover.
async fn status_has_no_placeholders(scenario: &Scenario) -> Result<()> {
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    for placeholder in ["not monitored", "not known yet", "have not found", "not polled yet", "unknown"] {
        ensure!(!screen.contains(placeholder), "{placeholder:?} in:\n{screen}");
    }
    Ok(())
}

/// Requests completions as the fish script does.
async fn completion_offers_names(scenario: &Scenario) -> Result<()> {
    for (line, expected) in [
        ("status l", "ledger"),
        ("abandon ledger o", "o1\no2"),
        ("reverse ledger --accept lar", "large-objects"),
        ("hold ledger --at c", "convert"),
    ] {
        let words: Vec<&str> = ["--", "pgleap"].into_iter().chain(line.split(' ')).collect();
        let mut command = scenario.fleet.operator(&words);
        command.env("PGLEAP_COMPLETE", "fish");
        let ran = scenario.fleet.run_command(command, &words, LIMIT).await?;
        ensure!(ran.stdout.trim() == expected, "{line}: {}", ran.text());
    }
    Ok(())
}

async fn scrape(address: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: pgleap\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, page) = response.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    Ok(page.to_owned())
}

/// Validates the metrics pages and the packaged rules with promtool.
async fn promtool_accepts_metrics(scenario: &Scenario) -> Result<()> {
    /// A healthy operation that is ready for switchover has none of these.
    const TRANSIENT: [&str; 7] = [
        "pgleap_operation_code",
        "pgleap_pooler_waiting_clients",
        "pgleap_operation_step",
        "pgleap_operation_problems",
        "pgleap_switchover_stage",
        "pgleap_task_last_error_timestamp_seconds",
        "pgleap_wal_disk_full_seconds",
    ];
    let (fleet, base) = (&scenario.fleet, &scenario.fleet.base);
    let agent =
        |host| format!("{}:{}", base.network.address(host), fleet.health_port(host).unwrap_or_default());
    let pages = eventually("every metric", Duration::from_secs(60), || async {
        let pages = [
            scrape(&fleet.metrics_address()).await?,
            scrape(&agent("o1")).await?,
            scrape(&agent("n1")).await?,
        ];
        let all = pages.concat();
        for (name, ..) in COORDINATOR.iter().chain(AGENT).filter(|(name, ..)| !TRANSIENT.contains(name)) {
            ensure!(["{", "_count{"].iter().any(|end| all.contains(&format!("\n{name}{end}"))), "no {name}");
        }
        Ok(Some(pages))
    })
    .await?;
    for series in [
        "pgleap_operation_state{cluster=\"ledger\",state=\"waiting\"} 1.0",
        "pgleap_switchover_pause_seconds_count{part=\"all\"} 1",
    ] {
        ensure!(pages[0].lines().any(|line| line == series), "no {series} in {}", pages[0]);
    }
    for page in pages {
        // promtool reads the older text format, in which the comments of a counter have its suffix too.
        base.user.write(&base.join("metrics"), &page.replace("_conflicts ", "_conflicts_total "), 0o644)?;
        base.run("sh", &["-c", "promtool check metrics <metrics"]).await?;
    }
    let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/coordinator/prometheus-rules.yml");
    base.user.write(&base.join("rules.yml"), &std::fs::read_to_string(rules)?, 0o644)?;
    // The dashboard's queries, as rules.
    let dashboard: serde_json::Value =
        serde_json::from_str(include_str!("../../../packaging/coordinator/grafana-dashboard.json"))?;
    let targets = dashboard["panels"]
        .as_array()
        .context("no panels")?
        .iter()
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let queries: Vec<_> = targets
        .enumerate()
        .map(|(at, target)| serde_json::json!({ "record": format!("q{at}"), "expr": target["expr"] }))
        .collect();
    let queries = serde_json::json!({ "groups": [{ "name": "dashboard", "rules": queries }] });
    base.user.write(&base.join("queries.yml"), &queries.to_string(), 0o644)?;
    base.run("promtool", &["check", "rules", "rules.yml", "queries.yml"]).await.map(drop)
}

/// `status` shows a blocker of the next switchover before one is attempted.
async fn status_reports_direct_clients(scenario: &Scenario) -> Result<()> {
    let config = scenario.leader(Side::Old).direct("shop");
    let client = connect(&config).await?;
    eventually("the direct client to be reported", Duration::from_secs(60), || async {
        let status = scenario.fleet.status("ledger").await?.context("no status")?;
        let reported = |reminder: &Reminder| {
            reminder.accept == "direct-clients" && reminder.message.contains("pgleap-tests-direct")
        };
        Ok(status.reminders.iter().any(reported).then_some(()))
    })
    .await?;
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    ensure!(screen.contains("--accept direct-clients"), "{screen}");
    drop(client);
    Ok(())
}

/// `check` reports no error, and does not suggest removing the operation's objects. It is retried, because the slots
/// may be inactive right after a switchover.
async fn is_checked_in_operation(scenario: &Scenario, writes: &str) -> Result<()> {
    eventually("the check to pass", Duration::from_secs(30), || async {
        check_passes_in_operation(scenario, writes).await.map(Some)
    })
    .await
}

async fn check_passes_in_operation(scenario: &Scenario, writes: &str) -> Result<()> {
    let (findings, ran) = scenario.fleet.check(&[]).await?;
    let first = findings.first().context("check found nothing")?;
    let names_operation = first.check == "operation" && first.message.contains("operation ledger-");
    ensure!(names_operation && first.message.contains(writes), "{first:?}");
    let bad: Vec<&Finding> =
        findings.iter().filter(|f| matches!(f.severity(), Severity::Error | Severity::Warning)).collect();
    ensure!(ran.code == 0 && bad.is_empty(), "exit code {}: {bad:#?}", ran.code);
    let harm = |finding: &&Finding| {
        ["drop", "stop ", "move ", "remove"].iter().any(|verb| finding.cure.to_lowercase().contains(verb))
    };
    let harmful: Vec<&Finding> = findings.iter().filter(harm).collect();
    ensure!(harmful.is_empty(), "{harmful:#?}");
    Ok(())
}

async fn finish_requires_stay_on(scenario: &Scenario) -> Result<()> {
    for more in [&[][..], &["--stay-on", "18"]] {
        let arguments = [&["finish", "ledger", "--yes"], more].concat();
        let ran = scenario.fleet.pgleap(&arguments).await?;
        let hints = ran.stderr.contains("PGL-8003") && ran.stderr.contains("--stay-on 15");
        ensure!(ran.code == 1 && hints, "{}: {}", ran.code, ran.text());
    }
    let status = scenario.fleet.status("ledger").await?.context("no status")?;
    ensure!(status.state == "waiting", "{}", status.state);
    Ok(())
}

async fn status_shows_result(scenario: &Scenario) -> Result<()> {
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    for missing in ["PostgreSQL 18", "archive", "at boot", "o1 and o2"] {
        ensure!(screen.contains(missing), "no {missing:?} in:\n{screen}");
    }
    for noise in ["steps done", "unknown", "not polled yet"] {
        ensure!(!screen.contains(noise), "{noise:?} in:\n{screen}");
    }
    Ok(())
}

/// When each server was started.
async fn started(servers: &[Server]) -> Result<Vec<Option<String>>> {
    let mut all = Vec::new();
    for server in servers {
        all.push(server.value("postgres", "SELECT pg_postmaster_start_time()").await?);
    }
    Ok(all)
}

async fn check_finds_no_leftovers(scenario: &Scenario) -> Result<()> {
    let (findings, ran) = scenario.fleet.check(&[]).await?;
    let of_pgleap = |finding: &&Finding| {
        finding.severity() == Severity::Error
            || finding.message.contains("pgleap_")
            || finding.check == "leftovers" && finding.severity() != Severity::Ok
    };
    let reported: Vec<&Finding> = findings.iter().filter(of_pgleap).collect();
    ensure!(ran.code == 0 && reported.is_empty(), "exit code {}: {reported:#?}", ran.code);
    Ok(())
}

/// Earlier releases left a standby streaming from a slot named after the operation.
async fn hint_removes_leftover_slot(scenario: &Scenario) -> Result<()> {
    let [leader, replica] = &scenario.fleet.old.nodes[..] else { anyhow::bail!("not two nodes") };
    let plain = replica.value("postgres", "SHOW primary_slot_name").await?.unwrap_or_default();
    let copy = format!("SELECT pg_copy_physical_replication_slot('{plain}', 'pgleap_aaaaaa_n2')");
    leader.execute("postgres", &copy).await?;
    replica.execute("postgres", "ALTER SYSTEM SET primary_slot_name = 'pgleap_aaaaaa_n2'").await?;
    replica.execute("postgres", "SELECT pg_reload_conf()").await?;
    drop_slot(leader, &plain).await?;

    let (findings, _) = scenario.fleet.check(&[]).await?;
    let left = findings.iter().find(|f| f.check == "leftovers" && f.severity() == Severity::Error);
    let hint = &left.context("the slot is not found")?.cure;
    // `on NODE: STATEMENT; STATEMENT`, in this order.
    let typed: Vec<(&str, &str)> =
        hint.lines().filter_map(|line| line.trim().strip_prefix("on ")?.split_once(": ")).collect();
    ensure!(typed.len() == 3, "{hint}");
    for (node, statements) in typed {
        let server = if node == leader.name { leader } else { replica };
        eventually(statements, Duration::from_secs(30), || async {
            for statement in statements.split("; ") {
                server.execute("postgres", statement).await?;
            }
            Ok(Some(()))
        })
        .await?;
    }
    check_finds_no_leftovers(scenario).await
}

async fn drop_slot(server: &Server, name: &str) -> Result<()> {
    let sql = format!("SELECT pg_drop_replication_slot('{name}')");
    // The slot is active until the standby has switched to the other one.
    eventually(&sql, Duration::from_secs(30), || async { Ok(Some(server.execute("postgres", &sql).await?)) })
        .await
}
