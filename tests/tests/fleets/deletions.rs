//! No command deletes or abandons what only the subscriber has, unless the operator names that loss.

use anyhow::{Result, ensure};
use pgleap_proto::fleet::ListDeletionsReply;
use pgleap_tests::scenario::{LIMIT, Scenario};
use pgleap_tests::switching::Side;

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

    new.execute("postgres", "CREATE DATABASE closed ALLOW_CONNECTIONS false").await?;
    refused(s, "reverse ledger", "database \"closed\"").await?;
    new.execute("shop", "SELECT pg_create_logical_replication_slot('feed', 'pgoutput')").await?;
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
    let names = |server: &pgleap_tests::harness::Server| {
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
