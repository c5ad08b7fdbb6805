//! One operation after another on the same cluster: an upgrade from 15 to 18 that is finished, then a move of what it has made.
//!
//! Claims: Prometheus takes the metrics, and every documented one is there; completion knows the fleet; `check` of a cluster in operation says so, finds nothing wrong and advises against nothing of it; the first `status` at the gate tells what is
//! known and no more; `finish` before any switchover wants the major said that stays; after the end one line says that it is over and what is left to do;
//! nothing of pgleap is left on any node that stays, and no replica was stopped for that; the next operation begins with a check without a word of
//! the first one and comes to its gate; and what a release before left behind is taken away by the very words of the check's cure.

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
    tells_what_is_known(&scenario).await?;
    shell_is_told_names(&scenario).await?;
    is_reminded_of_clients_that_nobody_leads(&scenario).await?;
    is_checked_in_operation(&scenario, "the old cluster accepts writes").await?;
    stays_on_the_old_major_only_when_told(&scenario).await?;
    scenario.switch().await?;
    is_checked_in_operation(&scenario, "the new cluster accepts writes").await?;
    metrics_are_taken_by_prometheus(&scenario).await?;

    let started = started(&scenario.fleet.new).await?;
    scenario.finish().await?;
    tells_that_it_is_over(&scenario).await?;
    scenario.nothing_is_left(Side::New).await?;
    ensure!(started == self::started(&scenario.fleet.new).await?, "a server was restarted by finish");

    scenario.fleet.describe_next("18")?;
    scenario.fleet.apply().await?;
    says_nothing_of_earlier_operations(&scenario).await?;
    the_cure_for_an_old_slot_works(&scenario).await?;
    scenario.start().await?;
    scenario.fleet.wait_done(LIMIT).await?;
    scenario.fleet.passed();
    Ok(())
}

/// Two upgrades and a move, one after another, each on the hosts that the one before has left. Every transaction of every time is there in the end.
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
            says_nothing_of_earlier_operations(&scenario).await?;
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

/// The very first screen at the gate.
async fn tells_what_is_known(scenario: &Scenario) -> Result<()> {
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    for inside in ["not monitored", "not known yet", "have not found", "not polled yet", "unknown"] {
        ensure!(!screen.contains(inside), "{inside:?} in:\n{screen}");
    }
    Ok(())
}

/// Asks as the script for fish does.
async fn shell_is_told_names(scenario: &Scenario) -> Result<()> {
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
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let (head, page) = answer.split_once("\r\n\r\n").context("no answer")?;
    ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
    Ok(page.to_owned())
}

/// The pages and the rules that come with the package, by Prometheus' own tool.
async fn metrics_are_taken_by_prometheus(scenario: &Scenario) -> Result<()> {
    /// A sound operation at its gate has none of these.
    const PASSING: [&str; 6] = [
        "pgleap_operation_code",
        "pgleap_pooler_waiting_clients",
        "pgleap_operation_step",
        "pgleap_operation_problems",
        "pgleap_switchover_stage",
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
        for (name, ..) in COORDINATOR.iter().chain(AGENT).filter(|(name, ..)| !PASSING.contains(name)) {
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

/// What the next switchover will ask stands in `status` long before anybody types it.
async fn is_reminded_of_clients_that_nobody_leads(scenario: &Scenario) -> Result<()> {
    let way = scenario.leader(Side::Old).direct("shop");
    let client = connect(&way).await?;
    eventually("the direct client to be told of", Duration::from_secs(60), || async {
        let status = scenario.fleet.status("ledger").await?.context("no status")?;
        let told = |reminder: &Reminder| {
            reminder.accept == "direct-clients" && reminder.message.contains("pgleap-tests-direct")
        };
        Ok(status.reminders.iter().any(told).then_some(()))
    })
    .await?;
    let screen = scenario.fleet.pgleap_ok(&["status", "ledger"]).await?;
    ensure!(screen.contains("--accept direct-clients"), "{screen}");
    drop(client);
    Ok(())
}

/// `check` at the gate: no error, and no advice against what the operation has made. Right after a switchover the other side may not have taken up its slots.
async fn is_checked_in_operation(scenario: &Scenario, writes: &str) -> Result<()> {
    eventually("a check without complaint", Duration::from_secs(30), || async {
        looks_well_in_operation(scenario, writes).await.map(Some)
    })
    .await
}

async fn looks_well_in_operation(scenario: &Scenario, writes: &str) -> Result<()> {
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

async fn stays_on_the_old_major_only_when_told(scenario: &Scenario) -> Result<()> {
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

async fn tells_that_it_is_over(scenario: &Scenario) -> Result<()> {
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

async fn says_nothing_of_earlier_operations(scenario: &Scenario) -> Result<()> {
    let (findings, ran) = scenario.fleet.check(&[]).await?;
    let of_pgleap = |finding: &&Finding| {
        finding.severity() == Severity::Error
            || finding.message.contains("pgleap_")
            || finding.check == "leftovers" && finding.severity() != Severity::Ok
    };
    let told: Vec<&Finding> = findings.iter().filter(of_pgleap).collect();
    ensure!(ran.code == 0 && told.is_empty(), "exit code {}: {told:#?}", ran.code);
    Ok(())
}

/// Releases before this one left a replica with a slot of the operation's name.
async fn the_cure_for_an_old_slot_works(scenario: &Scenario) -> Result<()> {
    let [leader, replica] = &scenario.fleet.old.nodes[..] else { anyhow::bail!("not two nodes") };
    let plain = replica.value("postgres", "SHOW primary_slot_name").await?.unwrap_or_default();
    let copy = format!("SELECT pg_copy_physical_replication_slot('{plain}', 'pgleap_aaaaaa_n2')");
    leader.execute("postgres", &copy).await?;
    replica.execute("postgres", "ALTER SYSTEM SET primary_slot_name = 'pgleap_aaaaaa_n2'").await?;
    replica.execute("postgres", "SELECT pg_reload_conf()").await?;
    drop_slot(leader, &plain).await?;

    let (findings, _) = scenario.fleet.check(&[]).await?;
    let left = findings.iter().find(|f| f.check == "leftovers" && f.severity() == Severity::Error);
    let cure = &left.context("the slot is not found")?.cure;
    // `on NODE: STATEMENT; STATEMENT`, in this order.
    let typed: Vec<(&str, &str)> =
        cure.lines().filter_map(|line| line.trim().strip_prefix("on ")?.split_once(": ")).collect();
    ensure!(typed.len() == 3, "{cure}");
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
    says_nothing_of_earlier_operations(scenario).await
}

async fn drop_slot(server: &Server, name: &str) -> Result<()> {
    let sql = format!("SELECT pg_drop_replication_slot('{name}')");
    // In use until the replica has taken up the other one.
    eventually(&sql, Duration::from_secs(30), || async { Ok(Some(server.execute("postgres", &sql).await?)) })
        .await
}
