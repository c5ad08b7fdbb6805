//! Poolers and balancers join and leave an operation that is ready for switchover.

use anyhow::{Context, Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::eventually;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

#[tokio::test(flavor = "multi_thread")]
async fn are_moved_from_then_on() -> Result<()> {
    let mut s = Scenario::begin(switching::options(&[])).await?;
    let all = s.fleet.file.clone();
    (s.fleet.file.poolers, s.fleet.file.balancers) = (Vec::new(), Vec::new());
    s.fleet.apply().await?;
    s.prepare_for_switchover().await?;
    s.load(ledger::Options::light(20.0)).await?;

    s.fleet.file = all.clone();
    s.fleet.file.poolers[0].socket_dir += "/wrong";
    let refusal = s.fleet.apply().await.err().context("a wrong pooler was added")?;
    ensure!(format!("{refusal:#}").contains("admin console"), "{refusal:#}");
    s.fleet.file = all.clone();
    s.fleet.apply().await?;
    s.switch().await?;
    s.poolers_point_to(Side::New).await?;

    // They stay where they are, and can join again.
    (s.fleet.file.poolers, s.fleet.file.balancers) = (Vec::new(), Vec::new());
    s.fleet.apply().await?;
    s.poolers_point_to(Side::New).await?;
    let refusal = s.dry_run(Side::New).await?.text();
    ensure!(refusal.contains("no pooler is declared"), "{refusal}");
    s.fleet.file = all;
    s.fleet.apply().await?;
    eventually("all reads on the new cluster", TIMEOUT, async || {
        let traffic =
            s.fleet.status(&s.fleet.name).await?.and_then(|status| status.traffic).context("the traffic")?;
        Ok(traffic.balancers.first().filter(|one| one.effective == 100).map(drop))
    })
    .await?;
    s.switch().await?;
    s.poolers_point_to(Side::Old).await?;

    let records = s.stop_load().await?;
    records.iter().try_for_each(ledger::Record::none_failed)?;
    s.prove_both_sides(Side::Old, &records).await?;
    s.cancel().await?;
    s.fleet.passed();
    Ok(())
}
