//! Failures between the check and the switchover, on a cluster with pgaudit and a read-only database.
//!
//! Verifies that:
//! - the trial schema restore accepts both;
//! - a full disk on the new primary stops the operation within seconds, with the server's error, even while the current
//!   step runs on another host;
//! - `retry` starts a server that has exited;
//! - an object that is created during the copy, and that `pg_upgrade` would reject, stops the operation before anything
//!   is published, and can be fixed without a second copy.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_common::failpoint::STEP_FAILPOINTS;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::small_disk::SmallDisk;
use pgleap_tests::harness::{Fleet, FleetOptions};
use pgleap_tests::scenario::LIMIT;

/// Much shorter than a step's timeout for a stalled standby.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(45);

#[tokio::test(flavor = "multi_thread")]
async fn operation_continues_after_full_disk_dead_server_and_failed_recheck() -> Result<()> {
    if !OsUser::may("a full disk") {
        return Ok(());
    }
    let mut options = FleetOptions::default();
    options.old.nodes.truncate(1);
    options.old.settings.push(("shared_preload_libraries".into(), "pgaudit".into()));
    let mut fleet = Fleet::make(options).await?;
    let (name, old, new) = (fleet.name.clone(), fleet.old.primary().clone(), fleet.new_leader().clone());
    old.execute("postgres", "CREATE DATABASE archive").await?;
    let archive = "CREATE EXTENSION pgaudit; CREATE TABLE public.kept (id int PRIMARY KEY); \
                   ALTER DATABASE archive SET default_transaction_read_only = on";
    old.execute("archive", archive).await?;
    let directory = new.data_dir.parent().context("parent")?;
    let disk = SmallDisk::mount(directory, 4096)?;
    fleet.base.user.own(directory)?;
    fleet.apply().await?;

    let [catching_up, analyzing] =
        ["seed.start_standby:n2", "upgrade.analyze"].map(|step| format!("{}@{step}", STEP_FAILPOINTS[3]));
    fleet.hold("n2", &catching_up)?;
    fleet.hold("n1", &analyzing)?;
    fleet.pgleap_ok(&["start", &name, "--accept-warnings"]).await?;
    fleet.wait_step("seed.check_upgrade", LIMIT).await?;
    fleet.held("n2", &catching_up, LIMIT).await?;
    // Leave space for one more WAL segment, so that the server itself fills the disk.
    disk.leave_free(17)?;
    let rows = "CREATE TABLE public.late (id int PRIMARY KEY, handler regproc, filler text); \
                INSERT INTO public.late SELECT generate_series(1, 40000), NULL, repeat('x', 1000)";
    old.execute("postgres", rows).await?;
    let stopped = fleet.wait_stopped("the full disk to be reported", DETECTION_TIMEOUT).await?;
    let words = ["node n1", "host n1", "No space left on device"];
    ensure!(words.iter().all(|word| stopped.reason.contains(word)), "{}", stopped.reason);
    ensure!(stopped.code == "PGL-2120", "{stopped:?}");
    // Whether the server survives depends on which of its processes hits the full disk.
    let _ = fleet.seed(&new).stop(&fleet.base).await;
    disk.leave_free(4096)?;
    fleet.release("n2", &catching_up)?;
    fleet.pgleap_ok(&["retry", &name]).await?;

    let stopped = fleet.wait_stopped("the check before the conversion", LIMIT).await?;
    let named = stopped
        .evidence
        .iter()
        .any(|line| line.starts_with("column-types: ") && line.contains("public.late.handler"));
    ensure!(
        named && stopped.code == "PGL-2119" && stopped.reason.contains("phase convert"),
        "{}: {:#?}",
        stopped.reason,
        stopped.evidence
    );
    ensure!(old.value("postgres", "SELECT pubname FROM pg_publication").await?.is_none(), "it has published");
    old.execute("postgres", "ALTER TABLE public.late DROP handler").await?;
    fleet.pgleap_ok(&["retry", &name]).await?;

    fleet.wait_step("upgrade.start_replica/n2", LIMIT).await?;
    fleet.wait_step("upgrade.refresh_collations", LIMIT).await?;
    fleet.held("n1", &analyzing, LIMIT).await?;
    new.kill().await?;
    let stopped = fleet.wait_stopped("the dead server to be reported", DETECTION_TIMEOUT).await?;
    let names_node = stopped.reason.contains("node n1") && stopped.reason.contains("host n1");
    let blames_disk = stopped.diagnostic().message.contains("No space left on device");
    ensure!(names_node && !blames_disk, "{}", stopped.reason);
    ensure!(stopped.code == "PGL-2120", "{stopped:?}");
    ensure!(fleet.events().await?.iter().any(|event| event.code == stopped.code), "no event has the code");
    fleet.release("n1", &analyzing)?;
    fleet.pgleap_ok(&["retry", &name]).await?;
    fleet.wait_done(LIMIT).await?;
    let count = new.value("postgres", "SELECT count(*) FROM public.late").await?;
    ensure!(count.as_deref() == Some("40000"), "{count:?} rows");
    let moved = fleet.pgleap_ok(&["switchover", &name, "--accept", "direct-clients"]).await?;
    ensure!(moved.contains(&format!("host={} port={}", new.address, new.port)), "{moved}");
    let read_only = new.value("archive", "SHOW default_transaction_read_only").await?;
    ensure!(read_only.as_deref() == Some("on"), "the archive has become writable");
    fleet.passed();
    Ok(())
}
