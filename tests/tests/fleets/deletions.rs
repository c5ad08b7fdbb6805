//! No command deletes or abandons what only the subscriber has, unless the operator names that loss.

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::ListDeletionsReply;
use pgleap_proto::states::DatabaseState;
use pgleap_tests::harness::Server;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::{self, Side};

async fn run(scenario: &Scenario, line: &str) -> Result<String> {
    scenario.fleet.pgleap_ok(&Vec::from_iter(line.split(' '))).await
}

async fn refused(scenario: &Scenario, line: &str, expected: &str) -> Result<()> {
    let ran = scenario.fleet.pgleap(&Vec::from_iter(line.split(' '))).await?;
    ensure!(
        ran.code == 1 && ran.text().contains(expected),
        "{line} exited with {}: {}",
        ran.code,
        ran.text()
    );
    Ok(())
}

async fn disconnect(standby: &Server, primary: &Server) -> Result<()> {
    standby.catch_up(primary).await?;
    standby.execute("postgres", "ALTER SYSTEM SET primary_conninfo = ''").await?;
    standby.execute("postgres", "SELECT pg_reload_conf()").await?;
    standby.until("postgres", "SELECT 1 WHERE NOT EXISTS (TABLE pg_stat_wal_receiver)").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_copies_need_consent() -> Result<()> {
    let mut scenario = Scenario::ready(&[]).await?;
    let s = &scenario;
    let (old, new) = (s.leader(Side::Old).clone(), s.leader(Side::New).clone());
    s.switch().await?;
    refused(s, "convert ledger", "PGL-5015").await?;

    old.execute("shop", "SET transaction_read_only = off; INSERT INTO shop.empty VALUES (7)").await?;
    // The monitor may or may not have stopped the operation yet.
    refused(s, "finish ledger --yes", "cannot finish").await?;
    let next = s.fleet.wait_stopped("the row to be reported", LIMIT).await?.next;
    refused(s, "retry ledger", "loss:local-writes:shop").await?;
    refused(s, "resync ledger --tables shop.empty", "loss:local-writes:shop").await?;
    run(s, next.trim_start_matches("pgleap ")).await?;
    ensure!(new.value("shop", "TABLE shop.empty").await?.as_deref() == Some("7"));
    s.fleet.wait_done(LIMIT).await?;
    // The advice also works before the monitor has noticed the row.
    old.execute("shop", "SET transaction_read_only = off; INSERT INTO shop.empty VALUES (8)").await?;
    run(s, "retry ledger --carry").await?;
    ensure!(new.value("shop", "SELECT count(*) FROM shop.empty").await?.as_deref() == Some("2"));
    s.fleet.wait_done(LIMIT).await?;

    new.execute("postgres", "CREATE DATABASE closed ALLOW_CONNECTIONS false").await?;
    refused(s, "reverse ledger", "database \"closed\"").await?;
    new.execute("shop", "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')").await?;
    new.execute("shop", "SELECT pg_logical_emit_message(true, 'app', 'unread')").await?;
    new.execute("shop", "CREATE UNLOGGED TABLE shop.left_behind AS SELECT lo_create(0)").await?;
    run(s, "reverse ledger --accept new-databases,consumers,large-objects,unlogged-tables").await?;
    new.execute("shop", "SET transaction_read_only = off; CREATE TABLE shop.own AS SELECT 1 AS id").await?;
    scenario.fleet.restart_agent("n1").await?;

    let s = &scenario;
    let listed =
        s.fleet.wait_for("the status to list them", LIMIT, |status| !status.only_copies.is_empty()).await?;
    ensure!(listed.only_copies.iter().any(|one| one.name == "closed"), "{:?}", listed.only_copies);
    println!("{}\n{}", run(s, "status ledger").await?, run(s, "cancel ledger --dry-run").await?);
    let reply: ListDeletionsReply = serde_json::from_str(&run(s, "cancel ledger --dry-run --json").await?)?;
    let names = |server: &Server| {
        reply.deletions.iter().any(|line| line.contains(&format!("\"{}\"", server.data_dir.display())))
    };
    ensure!(s.fleet.new.iter().all(names) && !s.fleet.old.nodes.iter().any(names), "{:?}", reply.deletions);
    let all = Vec::from_iter(reply.losses.iter().map(|loss| loss.accept.as_str()));
    for loss in
        ["database:closed", "large-objects:shop", "unlogged-tables:shop", "slot:feed", "table:shop.shop.own"]
    {
        let others = Vec::from_iter(all.iter().copied().filter(|other| !other.ends_with(loss)));
        refused(s, &format!("cancel ledger --wait --accept {}", others.join(",")), &format!("loss:{loss}"))
            .await?;
    }
    let cancel = format!("cancel ledger --wait --accept {}", all.join(","));
    scenario.fleet.kill_agent("n1");
    refused(&scenario, &cancel, "loss:uninspected:n1").await?;
    scenario.fleet.start_agent("n1").await?;
    run(&scenario, &cancel).await?;
    scenario.nothing_of_the_new_cluster()?;
    ensure!(run(&scenario, "audit").await?.contains("cancel --accept loss:database:closed"));
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_failover_loses_is_saved() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    let s = &scenario;
    let (old, standby, new) =
        (s.leader(Side::Old), &s.fleet.old.nodes[1].clone(), &s.leader(Side::New).clone());
    // Without an applied commit from before the fork, whole databases would be saved instead of rows.
    s.drain(Side::Old).await?;
    disconnect(standby, old).await?;
    old.execute("shop", "INSERT INTO shop.empty VALUES (7); SELECT lo_from_bytea(7, 'a')").await?;
    old.execute("shop", "CREATE TABLE shop.注文 (id int PRIMARY KEY); INSERT INTO shop.注文 VALUES (8)")
        .await?;
    old.execute("postgres", "CREATE DATABASE tenant").await?;
    old.execute("tenant", "CREATE TABLE t (v text PRIMARY KEY); INSERT INTO t VALUES ('acknowledged')")
        .await?;
    crate::databases::settled(s, "tenant", DatabaseState::Replicated).await?;
    new.until("shop", "SELECT 1 FROM shop.empty, pg_largeobject WHERE loid = 7").await?;
    old.kill().await?;
    refused(s, "cancel ledger", "loss:uninspected:o1").await?;
    standby.execute("postgres", "SELECT pg_promote()").await?;
    refused(s, "cancel ledger", "loss:lost-commits").await?;
    scenario.until_redirected(Side::Old).await?;
    scenario.fleet.wait_stopped("the missing database", LIMIT).await?;
    ensure!(scenario.fleet.pgleap(&["status", "ledger"]).await?.text().contains("pgleap database exclude"));
    refused(&scenario, "cancel ledger", "loss:database:tenant").await?;
    run(&scenario, "database exclude ledger tenant --yes").await?;
    run(&scenario, "retry ledger").await?;
    scenario.fleet.wait_done(LIMIT).await?;

    let replaced = "SELECT 1 WHERE NOT EXISTS (SELECT FROM shop.empty UNION ALL SELECT FROM pg_largeobject WHERE loid = 7 \
        UNION ALL SELECT FROM pg_database WHERE datname ~ '^(tenant|pgleap)')";
    new.until("shop", replaced).await?;
    let status =
        scenario.fleet.wait_for("the saved data", LIMIT, |status| !status.only_copies.is_empty()).await?;
    let directory = status.only_copies[0].description.split('"').nth(1).context("no directory")?;
    let file = |prefix: &str| {
        let mut all = std::fs::read_dir(directory)?.flatten();
        all.find(|one| one.file_name().to_string_lossy().starts_with(prefix))
            .map(|one| one.path())
            .context(prefix.to_owned())
    };
    ensure!(std::fs::read_to_string(file("shop.shop.empty.")?)?.ends_with("\n7\n"));
    ensure!(std::fs::read_to_string(file("lost.shop.shop.empty.")?)?.ends_with("\n7\n"));
    ensure!(std::fs::read_to_string(file("shop.large-objects.")?)?.contains("\n7,0,\\x61\n"));
    ensure!(std::fs::read_to_string(file("lost.shop.shop.注文.")?)? == "id\n8\n");
    let tag = scenario.tag(Side::New).await?;
    new.until("shop", &format!("SELECT 1 FROM {tag}.tasks() HAVING NOT bool_or(is_pending)")).await?;
    new.execute("shop", "SET transaction_read_only = off; DROP TABLE shop.注文").await?;
    new.until("shop", &format!("SELECT 1 WHERE {tag}.gap() IS NULL")).await?;
    let programs = new.until("postgres", "SELECT setting FROM pg_config WHERE name = 'BINDIR'").await?;
    let script = std::process::Command::new(format!("{programs}/pg_restore"))
        .arg("-f-")
        .arg(file("tenant.")?)
        .output()?;
    ensure!(String::from_utf8(script.stdout)?.contains("\nacknowledged\n"));
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn database_with_a_local_write_stays_until_it_is_saved() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    let old = scenario.leader(Side::Old).clone();
    for name in ["tenant", "unchanged"] {
        old.execute("postgres", &format!("CREATE DATABASE {name}")).await?;
        old.execute(name, "CREATE TABLE t (id int PRIMARY KEY)").await?;
    }
    scenario.prepare_for_switchover().await?;
    let (s, new) = (&scenario, scenario.leader(Side::New));
    // A file in place of the directory makes saving fail.
    let obstacle = s.fleet.base.join("n1/agent/saved");
    std::fs::write(&obstacle, "")?;
    run(s, "database exclude ledger unchanged --yes").await?;

    run(s, "database suspend ledger tenant").await?;
    new.execute("tenant", "SET transaction_read_only = off; INSERT INTO t VALUES (7)").await?;
    refused(s, "cancel ledger", "loss:local-writes:tenant").await?;
    // As the WAL guard would.
    new.execute(
        "tenant",
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE database = 'tenant'",
    )
    .await?;
    refused(s, "cancel ledger", "has lost its replication slot").await?;
    refused(s, "database exclude ledger tenant --yes", "PGL-8025").await?;
    let kept = new.until("postgres", "SELECT datname FROM pg_database WHERE datconnlimit = 0").await?;
    ensure!(new.value(&kept, "TABLE t").await?.as_deref() == Some("7"));
    ensure!(
        old.value("postgres", "SELECT slot_name FROM pg_replication_slots WHERE database = 'tenant'")
            .await?
            .is_none()
    );
    refused(s, "switchover ledger --accept new-databases", "could not save").await?;
    refused(s, "cancel ledger", "the former \"tenant\"").await?;

    std::fs::remove_file(&obstacle)?;
    run(s, "database exclude ledger tenant --yes").await?;
    run(s, "cancel ledger --wait").await?;
    let status = run(s, "status ledger").await?;
    ensure!(status.contains("1 file: tenant.") && obstacle.is_dir(), "{status}");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unreported_local_write_survives_a_failover_of_the_subscriber() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    scenario.prepare_for_switchover().await?;
    let [primary, standby] = [0, 1].map(|at| scenario.fleet.new[at].clone());
    scenario.fleet.kill_agent("n1");
    primary.execute("shop", "SET transaction_read_only = off; INSERT INTO shop.empty VALUES (7)").await?;
    standby.catch_up(&primary).await?;
    primary.kill().await?;
    scenario.fleet.start_agent("n1").await?;
    refused(&scenario, "cancel ledger", "loss:uninspected:n1").await?;
    refused(&scenario, "finish ledger --yes --stay-on 15 --accept dependents", "loss:uninspected:n1").await?;
    standby.execute("postgres", "SELECT pg_promote()").await?;
    scenario.until_adopted(Side::New).await?;
    scenario.until_repaired(Side::Old).await?;

    refused(&scenario, "cancel ledger", "loss:unvalidated").await?;
    scenario.fleet.pgleap(&["validate", "ledger"]).await?;
    run(&scenario, "resync ledger --database shop --tables shop.empty").await?;
    scenario.cancel().await?;
    let status = run(&scenario, "status ledger").await?;
    ensure!(status.contains("1 file: shop.shop.empty."), "{status}");
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_is_kept_while_the_old_one_is_down() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.omit_balancer().await?;
    let (s, old) = (&scenario, scenario.leader(Side::Old));
    let held = s.fleet.hold_phase("seed").await?;
    s.start().await?;
    s.fleet.held(&held.process, &held.name, LIMIT).await?;
    old.stop(&s.fleet.base).await?;
    refused(s, "cancel ledger", "loss:uninspected:o1").await?;
    old.start(&s.fleet.base).await?;
    old.until("postgres", "SELECT 1 FROM pg_stat_replication WHERE state = 'streaming'").await?;
    s.fleet.release(&held.process, &held.name)?;
    s.fleet.wait_done(LIMIT).await?;

    // The consent to a cancel may be days old when it is resumed.
    old.stop(&s.fleet.base).await?;
    run(s, "cancel ledger --accept loss:uninspected:o1").await?;
    s.fleet.wait_stopped("the cancel to stop", LIMIT).await?;
    for line in ["retry ledger", "abandon ledger o1 --yes"] {
        refused(s, line, "loss:uninspected:o1").await?;
    }
    let new = s.leader(Side::New);
    new.execute("shop", "SET transaction_read_only = off; INSERT INTO shop.empty VALUES (7)").await?;
    // A database that cannot be searched hides nothing.
    new.drop_idle_slot("postgres").await?;
    old.start(&s.fleet.base).await?;
    refused(s, "retry ledger", "1 row of table shop.empty").await?;
    run(s, "retry ledger --accept loss:database:shop").await?;
    s.fleet.wait_for("the end", LIMIT, |status| status.state == "cancelled").await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn seed_with_lost_commits_needs_consent() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.nodes.push("o3".into());
    let mut scenario = Scenario::begin(options).await?;
    let (s, old) = (&scenario, scenario.leader(Side::Old));
    let held = s.fleet.hold_phase("seed").await?;
    s.start().await?;
    s.fleet.held(&held.process, &held.name, LIMIT).await?;
    let is_upstream =
        s.fleet.old.nodes[1].value("postgres", "SELECT pid FROM pg_stat_replication").await?.is_some();
    let standby = &s.fleet.old.nodes[1 + usize::from(is_upstream)];
    disconnect(standby, old).await?;
    old.execute("shop", "INSERT INTO shop.empty VALUES (7)").await?;
    s.leader(Side::New).until("shop", "TABLE shop.empty").await?;
    old.kill().await?;
    standby.execute("postgres", "SELECT pg_promote()").await?;
    refused(s, "cancel ledger", "loss:lost-commits").await?;
    run(s, "cancel ledger --accept loss:lost-commits").await?;
    scenario.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn seed_that_is_only_cloned_needs_consent_after_a_failover() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let s = &scenario;
    let seed = &s.leader(Side::New).name;
    let failpoint = format!("{}@seed.clone_node:{seed}", pgleap_common::failpoint::STEP_FAILPOINTS[3]);
    s.fleet.hold(seed, &failpoint)?;
    s.start().await?;
    s.fleet.held(seed, &failpoint, LIMIT).await?;
    let before = s.fleet.pgleap_ok(&["cancel", "ledger", "--dry-run"]).await?;
    ensure!(!before.contains("loss:"), "{before}");
    s.leader(Side::Old).kill().await?;
    s.fleet.old.nodes[1].execute("postgres", "SELECT pg_promote()").await?;
    refused(s, "cancel ledger", "loss:lost-commits").await?;
    scenario.fleet.passed();
    Ok(())
}
