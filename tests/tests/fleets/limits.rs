//! The forecast, the limits of clones and of the validation, and lag limits that change during an operation.

use anyhow::{Context, Result, ensure};
use pgleap_tests::failovers::TIMEOUT;
use pgleap_tests::harness::eventually;
use pgleap_tests::ledger;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

/// Waits until the check for reads on n2 has this status while the node is more than 64 MB behind.
async fn lags_with_status(s: &Scenario, status: u16) -> Result<()> {
    eventually(&format!("status {status} on n2"), TIMEOUT, async || {
        let (found, body) = s.fleet.replica_health("n2").await?;
        Ok((found == status && body["lag_bytes"].as_u64() > Some(64 << 20)).then_some(()))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_from_the_check_to_the_switchover() -> Result<()> {
    let mut options = switching::options(&[("read_max_age", "'1h'")]);
    options.fleet.new_nodes = ["n1", "n2", "n3"].map(String::from).into();
    options.fleet.options.push(("clone_rate".into(), "'20MB'".into()));
    options.fleet.options.push(("parallel_clones".into(), "1".into()));
    options.fleet.options.push(("validate".into(), "{ sample_percent = 0 }".into()));
    let mut s = Scenario::begin(options).await?;
    s.load(ledger::Options::light(20.0)).await?;
    let (findings, _) = s.fleet.check(&["--quick"]).await?;
    let forecast = findings.iter().find(|one| one.check == "forecast").context("a forecast")?;
    println!("{}\n{}", forecast.message, forecast.cure);
    let xids = forecast.cure.split(" transaction IDs").next().and_then(|text| text.rsplit(' ').next());
    ensure!(xids.context("a rate")?.parse::<u64>()? > 0, "{forecast:?}");

    let started = s.elapsed();
    s.prepare_for_switchover().await?;
    println!("ready after {:?}", s.elapsed() - started);
    for command in ["status", "report"] {
        eventually(&format!("the extent of the validation in {command}"), TIMEOUT, async || {
            let text = s.fleet.pgleap_ok(&[command, &s.fleet.name]).await?;
            Ok(text.lines().find(|line| line.contains("no rows")).map(|line| println!("{line}")))
        })
        .await?;
    }
    let events = s.fleet.events().await?;
    let position = |step: &str, kind: &str| {
        events.iter().position(|one| one.step == step && one.kind == kind).context("an event")
    };
    ensure!(position("seed.clone_node/n2", "done")? < position("seed.create_physical_slot/n3", "started")?);

    // The standby needs a heartbeat of each database before it stops.
    eventually("the lag of n2", TIMEOUT, async || {
        let traffic =
            s.fleet.status(&s.fleet.name).await?.and_then(|status| status.traffic).context("the traffic")?;
        Ok(traffic.nodes.iter().find(|node| node.name == "n2" && node.lag_bytes >= 0).map(drop))
    })
    .await?;
    s.fleet.new[1].value("postgres", "SELECT pg_wal_replay_pause()::text").await?;
    for _ in 0..6 {
        s.leader(Side::Old).value("postgres", "SELECT txid_current() || pg_switch_wal()::text").await?;
        s.write_more(1).await?;
    }
    lags_with_status(&s, 200).await?;
    s.fleet.file.traffic.push(("read_max_lag_bytes".into(), "'64MB'".into()));
    s.fleet.apply().await?;
    lags_with_status(&s, 503).await?;
    s.fleet.file.traffic.pop();
    s.fleet.apply().await?;
    lags_with_status(&s, 200).await?;
    s.fleet.new[1].value("postgres", "SELECT pg_wal_replay_resume()::text").await?;

    s.switch().await?;
    let records = s.stop_load().await?;
    s.prove_both_sides(Side::New, &records).await?;
    s.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn validation_reads_standbys_in_both_directions() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.old.settings.push(("hot_standby_feedback".into(), "on".into()));
    let mut s = Scenario::begin(options).await?;
    let database = s.databases[0].clone();
    let create = "CREATE TABLE wide (id uuid PRIMARY KEY, note char(750)); ALTER TABLE wide OWNER TO app; \
        INSERT INTO wide SELECT gen_random_uuid(), '' FROM generate_series(1, 12000)";
    s.leader(Side::Old).execute(&database, create).await?;
    let was_read = "SELECT 1 FROM pg_statio_user_tables WHERE relname = 'wide' AND heap_blks_read + heap_blks_hit >= 2400";
    s.prepare_for_switchover().await?;
    s.fleet.old.nodes[1].until(&database, was_read).await?;

    s.switch().await?;
    let name = s.fleet.name.clone();
    s.fleet.pgleap_ok(&["validate", &name]).await?;
    s.fleet.new[1].until(&database, was_read).await?;
    s.fleet.kill_agent("n2");
    let text = s.fleet.pgleap_ok(&["validate", &name]).await?;
    ensure!(text.contains("because standby n2 failed"), "{text}");
    s.fleet.start_agent("n2").await?;
    s.finish().await?;
    s.nothing_is_left(Side::New).await?;
    s.fleet.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn checksums_precede_the_slots_and_a_standby_serves_a_clone() -> Result<()> {
    let mut options = switching::options(&[]);
    options.fleet.new_nodes = ["n1", "n2", "n3"].map(String::from).into();
    options.fleet.options.push(("parallel_clones".into(), "1".into()));
    options.fleet.old.checksums = false;
    options.fleet.old.settings.push(("wal_log_hints".into(), "on".into()));
    let mut s = Scenario::begin(options).await?;
    s.fleet.file.new_settings.push(("enable_checksums".into(), "true".into()));
    s.fleet.apply().await?;
    s.load(ledger::Options::light(20.0)).await?;
    s.start().await?;
    let seed = eventually("the last seed", TIMEOUT, async || {
        let sql = "SELECT concat_ws(' ', current_setting('server_version_num')::int / 10000, \
            current_setting('data_checksums'))";
        Ok(s.fleet.new[2].value("postgres", sql).await.ok().flatten())
    });
    ensure!(seed.await? == "15 on");
    s.fleet.wait_done(TIMEOUT).await?;
    s.switch().await?;
    let records = s.stop_load().await?;
    s.prove_both_sides(Side::New, &records).await?;
    s.finish().await?;
    for node in s.fleet.new.iter().rev() {
        node.stop(&s.fleet.base).await?;
        let check = ["--check", "-D", &node.data_dir.to_string_lossy()];
        s.fleet.base.run(node.bin_dir.join("pg_checksums"), &check).await?;
    }
    s.fleet.passed();
    Ok(())
}
