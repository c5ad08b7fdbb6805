//! The `pgleap` commands of the walkthrough for a fleet, under load. `hosts.rs` runs its playbook.

use anyhow::{Result, ensure};
use pgleap_tests::harness::postgres::SUPERUSER;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

#[tokio::test(flavor = "multi_thread")]
async fn commands_of_the_fleet_walkthrough_finish_an_upgrade() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    let primary = scenario.fleet.old.primary().clone();
    let source = format!(
        "host={} port={} user={SUPERUSER} dbname=postgres",
        primary.socket_dir.display(),
        primary.port
    );
    let file = scenario.fleet.write_file()?.display().to_string();
    scenario.load(ledger::Options::light(20.0)).await?;

    let blocks = include_str!("../../../docs/upgrade-guide.md").split("```").skip(1).step_by(2);
    for line in blocks.flat_map(str::lines).filter_map(|line| line.strip_prefix("pgleap ")) {
        let words = line.split_whitespace().take_while(|word| !["#", ">"].contains(word));
        let mut arguments = Vec::from_iter(words.map(|word| match word {
            "postgresql://postgres@db1" => source.as_str(),
            "fleet.toml" => file.as_str(),
            word => word,
        }));
        // On a terminal, these ask for confirmation.
        if ["rehearse", "finish"].contains(&arguments[0]) {
            arguments.push("--yes");
        }
        let output = scenario.fleet.pgleap_ok(&arguments).await?;
        let is_imported = output.contains(&*primary.data_dir.to_string_lossy());
        ensure!(is_imported || !line.starts_with("fleet import"), "{output}");
    }

    scenario.write_more(20).await?;
    let records = scenario.stop_load().await?;
    records.iter().try_for_each(ledger::Record::none_failed)?;
    scenario.prove_on(&[scenario.leader(Side::New)], &records).await?;
    let subscription = scenario
        .leader(Side::New)
        .value("postgres", "SELECT min(subname::text) FROM pg_subscription")
        .await?;
    ensure!(subscription.is_none(), "the operation is not finished");
    scenario.fleet.passed();
    Ok(())
}
