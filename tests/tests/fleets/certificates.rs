//! Servers have self-signed certificates, as on Debian, and the fleet file names no CA.

use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

const LIMIT: Duration = Duration::from_secs(90);

/// A certificate and its key.
fn self_signed() -> Result<[String; 2]> {
    let made = rcgen::generate_simple_self_signed(["db".to_owned()])?;
    Ok([made.cert.pem(), made.signing_key.serialize_pem()])
}

fn install(scenario: &Scenario, server: &Server, [certificate, key]: &[String; 2]) -> Result<()> {
    let user = &scenario.fleet.base.user;
    user.write(&server.data_dir.join("server.crt"), certificate, 0o600)?;
    user.write(&server.data_dir.join("server.key"), key, 0o600)
}

async fn reload(server: &Server) -> Result<()> {
    let loaded = || server.value("postgres", "SELECT pg_conf_load_time()::text");
    let before = loaded().await?;
    server.execute("postgres", "SELECT pg_reload_conf()").await?;
    eventually("the reload", LIMIT, || async { Ok((loaded().await? != before).then_some(())) }).await
}

/// The publisher presents a certificate that its agent does not know, until it becomes that of its files.
async fn impostor_is_rejected_and_renewal_accepted(scenario: &Scenario, writer: Side) -> Result<()> {
    let (publisher, subscriber) = (scenario.leader(writer), scenario.leader(writer.other()));
    let [certificate, key] =
        ["server.crt", "server.key"].map(|file| std::fs::read_to_string(publisher.data_dir.join(file)));
    let (own, foreign) = ([certificate?, key?], self_signed()?);
    scenario.fleet.signal_agent(&publisher.name, Signal::SIGSTOP)?;
    install(scenario, publisher, &foreign)?;
    reload(publisher).await?;
    install(scenario, publisher, &own)?;
    scenario.fleet.signal_agent(&publisher.name, Signal::SIGCONT)?;

    let senders = "FROM pg_stat_replication WHERE application_name ~ '^pgleap_'";
    publisher.execute("postgres", &format!("SELECT pg_terminate_backend(pid) {senders}")).await?;
    let log = subscriber.value("postgres", "SELECT pg_current_logfile()").await?.map_or_else(
        || scenario.fleet.base.join(format!("log/postgres-{}.log", subscriber.name)),
        |file| subscriber.data_dir.join(file),
    );
    eventually("the subscriber to reject the certificate", LIMIT, || async {
        Ok(std::fs::read_to_string(&log)?.contains("certificate verify failed").then_some(()))
    })
    .await?;
    install(scenario, publisher, &foreign)?;
    reload(publisher).await?;
    scenario.drain(writer).await
}

#[tokio::test(flavor = "multi_thread")]
async fn replication_verifies_the_publisher_in_both_directions() -> Result<()> {
    let mut scenario = Scenario::begin(switching::options(&[])).await?;
    scenario.fleet.file.allows_tls = true;
    for server in &scenario.fleet.old.nodes {
        install(&scenario, server, &self_signed()?)?;
        server.execute("postgres", "ALTER SYSTEM SET ssl = on").await?;
        reload(server).await?;
    }
    scenario.fleet.apply().await?;
    scenario.prepare_for_switchover().await?;
    scenario.load(ledger::Options::light(20.0)).await?;
    for writer in [Side::Old, Side::New] {
        let verified = impostor_is_rejected_and_renewal_accepted(&scenario, writer).await;
        scenario.explain(verified).await?;
        scenario.switch().await?;
    }
    let records = scenario.stop_load().await?;
    scenario.prove_both_sides(Side::Old, &records).await?;
    let standby = scenario.fleet.new[1].value("postgres", "SHOW primary_conninfo").await?.unwrap_or_default();
    ensure!(!standby.contains("sslrootcert"), "a standby depends on the agent's file: {standby}");
    scenario.fleet.passed();
    Ok(())
}
