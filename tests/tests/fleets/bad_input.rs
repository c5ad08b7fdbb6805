//! Operator mistakes and host problems.
//!
//! For each one, `fleet apply` or `check` reports what is wrong, where, and what to do, and `start` refuses too.
//! Afterwards the old cluster is unchanged and the new hosts are untouched.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::fleet_file::FleetFile;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::postgres::{REPLICATOR, SUPERUSER, Server};
use pgleap_tests::harness::small_disk::SmallDisk;
use pgleap_tests::harness::{ClusterOptions, Fleet, FleetOptions};
use pgleap_tests::schema;
use pgleap_tests::snapshot::Snapshot;

/// Applies the fleet file with one change. Returns the error if `fleet apply` refuses it.
async fn apply_changed(fleet: &mut Fleet, change: impl FnOnce(&mut FleetFile)) -> Result<Option<String>> {
    let valid = fleet.file.clone();
    change(&mut fleet.file);
    let path = fleet.write_file()?.to_string_lossy().into_owned();
    fleet.file = valid;
    let ran = fleet.pgleap(&["fleet", "apply", &path]).await?;
    ensure!(matches!(ran.code, 0 | 1), "fleet apply exited with {}: {}", ran.code, ran.text());
    Ok((ran.code == 1).then_some(ran.stderr))
}

/// Returns the errors of `check`, one string each, and verifies that `start` is refused too.
async fn errors(fleet: &Fleet, quick: bool) -> Result<Vec<String>> {
    let (findings, ran) = fleet.check(if quick { &["--quick"] } else { &[] }).await?;
    ensure!(ran.code == 3, "check exited with {}: {} {findings:#?}", ran.code, ran.stderr);
    let start = fleet.pgleap(&["start", &fleet.name, "--accept-warnings"]).await?;
    if start.code == 0 {
        fleet.pgleap(&["cancel", &fleet.name, "--yes", "--wait"]).await?;
    }
    ensure!(start.code == 1, "start was not refused: {}", start.text());
    let errors = findings.iter().filter(|finding| finding.severity() == Severity::Error);
    let errors = errors.map(|f| {
        ensure!(!f.cure.is_empty() && !f.why.is_empty(), "without a hint or a reason: {f:?}");
        Ok(format!("{} [{}] {}; {}", f.check, f.subject, f.message, f.cure))
    });
    errors.collect()
}

/// One of the errors must contain all these words.
fn require(errors: &[String], words: &[&str]) -> Result<()> {
    let found = errors.iter().any(|error| words.iter().all(|word| error.contains(word)));
    ensure!(found, "no error contains {words:?}: {errors:#?}");
    Ok(())
}

/// Applies a changed file, which either `apply` or `check` must reject.
async fn refused(fleet: &mut Fleet, words: &[&str], change: impl FnOnce(&mut FleetFile)) -> Result<()> {
    let errors = match apply_changed(fleet, change).await? {
        Some(text) => vec![text],
        None => errors(fleet, true).await?,
    };
    require(&errors, words)
}

fn small() -> FleetOptions {
    FleetOptions {
        old: ClusterOptions {
            nodes: vec!["o1".into()],
            settings: vec![("max_prepared_transactions".into(), "5".into())],
            ..ClusterOptions::default()
        },
        ..FleetOptions::default()
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn apply_and_check_refuse_faulty_fleet_without_changes() -> Result<()> {
    let mut fleet = Fleet::make(small()).await?;
    let primary = fleet.old.primary().clone();
    schema::make(&primary, None, 100).await?;
    fleet.apply().await?;
    let (findings, ran) = fleet.check(&["--quick"]).await?;
    ensure!(ran.code == 0, "the valid fleet: {findings:#?}");
    let before = Snapshot::take(&fleet.base, &primary).await?;

    files(&mut fleet).await.context("fleet file")?;
    binaries(&mut fleet).await.context("binaries")?;
    directories(&mut fleet).await.context("directories")?;
    full_disk(&mut fleet).await.context("full disk")?;
    lost_agent(&mut fleet).await.context("lost agent")?;
    slot_names(&mut fleet, &primary).await.context("slot names")?;
    before.require_same(&Snapshot::take(&fleet.base, &primary).await?)?;
    databases(&mut fleet, &primary).await.context("databases")?;
    access_rules(&fleet, &primary).await.context("access rules")?;
    foreign_name(&fleet, &primary).await.context("a name in LATIN1")?;

    // With everything fixed, the check passes again, and nothing was left on the new hosts.
    fleet.apply().await?;
    let (findings, ran) = fleet.check(&["--quick"]).await?;
    ensure!(ran.code == 0, "after the fixes: {findings:#?}");
    before.require_same(&Snapshot::take(&fleet.base, &primary).await?)?;
    for node in &fleet.new {
        let parent = node.data_dir.parent().context("parent")?;
        ensure!(std::fs::read_dir(parent)?.count() == 0, "something was left in {}", parent.display());
    }
    ensure!(fleet.status(&fleet.name).await?.is_none_or(|s| s.state == "cancelled"), "an operation was left");
    fleet.passed();
    Ok(())
}

async fn files(fleet: &mut Fleet) -> Result<()> {
    let ran = fleet.pgleap(&["fleet", "import", "partoni.yml"]).await?;
    ensure!(ran.code == 1 && ran.stderr.contains("file \"partoni.yml\" does not exist"), "{}", ran.text());
    // One data directory twice, on one host.
    let again = fleet.file.old[0].clone();
    refused(fleet, &["data_dir", again.data_dir.as_str(), "fleet.toml:"], |file| {
        file.old.push(pgleap_tests::harness::fleet_file::NodeEntry {
            name: "o9".into(),
            port: 1,
            ..again.clone()
        })
    })
    .await?;
    // An unknown key is reported with its line and a suggestion.
    refused(fleet, &["slot_timout", "slot_timeout", "fleet.toml:"], |file| {
        file.options.push(("slot_timout".into(), "\"5s\"".into()));
    })
    .await?;
    refused(fleet, &["no-such-host"], |file| file.new[0].host = "no-such-host".into()).await
}

async fn binaries(fleet: &mut Fleet) -> Result<()> {
    let missing = text(&fleet.base.join("nowhere/18/bin"));
    refused(fleet, &["binaries", &missing], |file| file.new_bin_dir = missing.clone()).await?;
    // A directory that is declared as 18 but contains the binaries of 15.
    let mislabeled = fleet.base.join("18-bin");
    std::os::unix::fs::symlink(&fleet.old.primary().bin_dir, &mislabeled)?;
    refused(fleet, &["versions", "18-bin", "PostgreSQL 15.", " 18"], |file| {
        file.new_bin_dir = text(&mislabeled)
    })
    .await?;
    let mislabeled = fleet.base.join("15-bin");
    std::os::unix::fs::symlink(&fleet.new_leader().bin_dir, &mislabeled)?;
    refused(fleet, &["versions", "15-bin", "PostgreSQL 18.", " 15"], |file| {
        file.seed_bin_dir = text(&mislabeled)
    })
    .await?;
    // One directory for both major versions is detected without contacting any host.
    let new = text(&fleet.new_leader().bin_dir);
    refused(fleet, &["fleet.toml:", &new], |file| file.seed_bin_dir = new.clone()).await
}

async fn directories(fleet: &mut Fleet) -> Result<()> {
    fleet.apply().await?;
    // A data directory that contains a foreign file.
    let data_dir = fleet.new_leader().data_dir.clone();
    fleet.base.user.make_dir(&data_dir, 0o700)?;
    fleet.base.user.write(&data_dir.join("precious.txt"), "mine\n", 0o600)?;
    require(&errors(fleet, true).await?, &["directories [data_dir ", &text(&data_dir), "empty"])?;
    ensure!(data_dir.join("precious.txt").exists(), "the foreign file is gone");
    std::fs::remove_dir_all(&data_dir)?;

    // A seed of another cluster.
    let seed: Server = fleet.seed(fleet.new_leader());
    let directory = text(&seed.data_dir);
    let initdb = ["-D", &directory, "-U", SUPERUSER, "--auth=trust", "--no-sync"];
    fleet.base.run(seed.bin_dir.join("initdb"), &initdb).await?;
    let identifier = "SELECT system_identifier FROM pg_control_system()";
    let identifier =
        fleet.old.primary().value("postgres", identifier).await?.context("no system identifier")?;
    require(&errors(fleet, true).await?, &["adoption", &directory, &identifier])?;
    std::fs::remove_dir_all(&seed.data_dir)?;

    // A copy of the old cluster that runs as a primary instead of a standby.
    let upstream = format!(
        "host=127.0.0.1 port={} user={REPLICATOR} passfile={}",
        fleet.old.primary().port,
        fleet.old.passfile.display()
    );
    let backup = ["-d", &upstream, "-D", &directory, "--checkpoint=fast", "--no-sync"];
    fleet.base.run(seed.bin_dir.join("pg_basebackup"), &backup).await?;
    let conf = format!("port = {}\nunix_socket_directories = '{}'\n", seed.port, seed.socket_dir.display());
    fleet.base.user.write(&seed.data_dir.join("postgresql.auto.conf"), &conf, 0o600)?;
    seed.start(&fleet.base).await?;
    let found = errors(fleet, true).await;
    seed.stop(&fleet.base).await?;
    std::fs::remove_dir_all(&seed.data_dir)?;
    require(&found?, &["adoption", "n1", "in production"])?;

    // Outside the agent's roots.
    let outside = text(&fleet.base.join("elsewhere/18"));
    let outside_seed = text(&fleet.base.join("elsewhere/15"));
    refused(fleet, &["elsewhere", "roots"], |file| {
        for node in file.new.iter_mut() {
            node.data_dir = outside.clone();
            node.seed_dir = outside_seed.clone();
        }
    })
    .await
}

/// Needs root, to mount a small file system.
async fn full_disk(fleet: &mut Fleet) -> Result<()> {
    if !OsUser::may("a full disk") {
        return Ok(());
    }
    fleet.apply().await?;
    let directory = fleet.new_leader().data_dir.parent().context("parent")?.to_owned();
    let mount = SmallDisk::mount(&directory, 24)?;
    fleet.base.user.own(&directory)?;
    let found = errors(fleet, true).await;
    drop(mount);
    require(&found?, &["disk-space", "n1"])
}

async fn lost_agent(fleet: &mut Fleet) -> Result<()> {
    fleet.apply().await?;
    fleet.kill_agent("n2");
    require(&errors(fleet, true).await?, &["agents", "n2"])?;
    fleet.start_agent("n2").await
}

/// Slots with pgleap's names, as an earlier operation would leave them.
async fn slot_names(fleet: &mut Fleet, primary: &Server) -> Result<()> {
    fleet.apply().await?;
    let slots = [
        ("pgleap_0123ab_n1", "pg_create_physical_replication_slot('pgleap_0123ab_n1')"),
        ("pgleap_0123ab_5", "pg_create_logical_replication_slot('pgleap_0123ab_5', 'pgoutput')"),
    ];
    for (name, create) in slots {
        primary.execute("shop", &format!("SELECT {create}")).await?;
        let found = errors(fleet, true).await;
        let there = format!("SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{name}'");
        let there = primary.value("shop", &there).await?;
        primary.execute("shop", &format!("SELECT pg_drop_replication_slot('{name}')")).await?;
        let found = found?;
        ensure!(found.len() == 1, "expected exactly one error: {found:#?}");
        require(&found, &["leftovers", "o1", name, "pg_drop_replication_slot"])?;
        ensure!(there.as_deref() == Some("1"), "the leftover slot is gone");
    }
    Ok(())
}

async fn databases(fleet: &mut Fleet, primary: &Server) -> Result<()> {
    fleet.apply().await?;
    let weird = schema::WEIRD;
    let cases: [(&str, &str, &str, &[&str]); 6] = [
        (
            "shop",
            "CREATE TABLE shop.coded (code bpchar PRIMARY KEY, fine char(3) UNIQUE)",
            "DROP TABLE shop.coded",
            &["minor-faults", "bpchar", "15.20): shop.coded_pkey;"],
        ),
        (
            weird,
            "CREATE TABLE shop.keyless (x int)",
            "DROP TABLE shop.keyless",
            &["replica-identity", weird, "keyless"],
        ),
        (
            "shop",
            "CREATE UNLOGGED TABLE shop.fleeting (x int PRIMARY KEY)",
            "DROP TABLE shop.fleeting",
            &["unlogged-tables", "shop", "fleeting"],
        ),
        // The type is found even as an array in a row type in a domain.
        (
            "shop",
            "CREATE TYPE shop.grants AS (acl aclitem[]); CREATE DOMAIN shop.given AS shop.grants; \
             CREATE TABLE shop.granted (id int PRIMARY KEY, given shop.given, of regclass)",
            "DROP TABLE shop.granted; DROP DOMAIN shop.given; DROP TYPE shop.grants",
            &["column-types", "shop.granted.given (shop.given)"],
        ),
        ("shop", "SELECT lo_create(4711)", "SELECT lo_unlink(4711)", &["large-objects", "shop"]),
        (
            weird,
            "BEGIN; INSERT INTO shop.empty VALUES (1); PREPARE TRANSACTION 'for''gotten'",
            "ROLLBACK PREPARED 'for''gotten'",
            &["prepared-transactions", "for'gotten"],
        ),
    ];
    for (database, setup, fix, words) in cases {
        primary.execute(database, setup).await?;
        let found = fleet.check(&["--quick"]).await;
        primary.execute(database, fix).await?;
        let findings = found?.0;
        let reported = findings.iter().filter(|finding| finding.severity() != Severity::Ok);
        let reported: Vec<String> =
            reported.map(|f| format!("{} [{}] {}; {}", f.check, f.subject, f.message, f.cure)).collect();
        require(&reported, words)?;
    }
    Ok(())
}

/// A pg_hba.conf that cannot be converted into a fence.
async fn access_rules(fleet: &Fleet, primary: &Server) -> Result<()> {
    let file = primary.data_dir.join("pg_hba.conf");
    let rules = std::fs::read_to_string(&file)?;
    std::fs::write(&file, format!("host all @absent all md5\n{rules}"))?;
    let (findings, _) = fleet.check(&["--quick"]).await?;
    std::fs::write(&file, rules)?;
    let found = findings.iter().find(|finding| finding.check == "fence").context("no such check")?;
    ensure!(found.severity() == Severity::Warning && found.message.contains("line 1: "), "{found:?}");
    Ok(())
}

/// A database that was named in a LATIN1 session. The hint is to rename it.
async fn foreign_name(fleet: &Fleet, primary: &Server) -> Result<()> {
    primary
        .execute("postgres", "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
        .await?;
    primary.execute("latin", "CREATE DATABASE \"café\"").await?;
    require(&errors(fleet, true).await?, &["databases", "caf", "UTF-8"])?;
    primary.execute("latin", "DROP DATABASE \"café\"").await?;
    primary.execute("postgres", "DROP DATABASE latin").await
}

/// The old cluster's minor is newer than the new binaries' release set: pg_upgrade would fail in the middle.
#[tokio::test(flavor = "multi_thread")]
async fn check_refuses_old_minor_newer_than_new_binaries() -> Result<()> {
    let mut options = small();
    options.old.version = "15-security".into();
    options.new_nodes.truncate(1);
    let mut fleet = Fleet::make(options).await?;
    let primary = fleet.old.primary().clone();
    schema::make(&primary, None, 100).await?;
    let before = Snapshot::take(&fleet.base, &primary).await?;
    fleet.apply().await?;
    let errors = errors(&fleet, false).await?;
    let version = primary.value("postgres", "SHOW server_version").await?.unwrap_or_default();
    let number = version.split(' ').next().unwrap_or_default();
    require(&errors, &["release-sets", number])?;
    // The schema restore finds it independently.
    require(&errors, &["rehearsal"])?;
    before.require_same(&Snapshot::take(&fleet.base, &primary).await?)?;
    fleet.passed();
    Ok(())
}

/// wal_level = replica, too few slots and senders.
#[tokio::test(flavor = "multi_thread")]
async fn check_refuses_old_cluster_without_logical_decoding() -> Result<()> {
    let mut options = small();
    options.new_nodes.truncate(1);
    options.old.settings =
        [("wal_level", "replica"), ("max_replication_slots", "1"), ("max_wal_senders", "1")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
    let mut fleet = Fleet::make(options).await?;
    schema::make(fleet.old.primary(), None, 100).await?;
    fleet.apply().await?;
    let errors = errors(&fleet, true).await?;
    require(&errors, &["wal-level", "logical"])?;
    require(&errors, &["slots"])?;
    require(&errors, &["senders"])?;
    fleet.passed();
    Ok(())
}

/// Hundreds of tables without a key are fixed with one SQL file.
#[tokio::test(flavor = "multi_thread")]
async fn check_lists_every_table_and_one_script_fixes_them() -> Result<()> {
    let mut fleet = Fleet::make(small()).await?;
    let primary = fleet.old.primary().clone();
    let tables = "DO $$ BEGIN FOR i IN 1..110 LOOP EXECUTE format('CREATE TABLE public.%I (a int, b json)', 'log ' || i); \
                  EXECUTE format('CREATE TABLE public.%I (a int)', 'line ' || i); END LOOP; END $$";
    for database in ["\"we\"\"ird ☃' \\\"", "plain"] {
        primary.execute("postgres", &format!("CREATE DATABASE {database}")).await?;
    }
    let databases = ["we\"ird ☃' \\", "plain"];
    for database in databases {
        primary.execute(database, tables).await?;
    }
    fleet.apply().await?;
    // In UTF-16, as Windows editors save it, and with the trailing slash that shell completion adds.
    let (valid, saved) = (std::fs::read_to_string(fleet.write_file()?)?, fleet.base.join("saved.toml"));
    let data_dir = text(&primary.data_dir);
    let typed = valid.replace(&format!("\"{data_dir}\""), &format!("\"{data_dir}/\""));
    ensure!(typed != valid, "the file does not name {data_dir}");
    let utf16 = format!("\u{feff}{typed}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    std::fs::write(&saved, utf16)?;
    fleet.pgleap_ok(&["fleet", "apply", &text(&saved)]).await?;
    let lacking = async |fleet: &Fleet| {
        let (findings, _) = fleet.check(&["--quick"]).await?;
        let found = findings.into_iter().filter(|finding| finding.check == "replica-identity");
        anyhow::Ok(found.map(|finding| (finding.database, finding.items.len())).collect::<Vec<_>>())
    };
    let mut found = lacking(&fleet).await?;
    found.sort();
    ensure!(
        found == databases.iter().rev().map(|name| ((*name).to_owned(), 220)).collect::<Vec<_>>(),
        "{found:?}"
    );
    let output = fleet.pgleap(&["check", &fleet.name, "--quick"]).await?;
    ensure!(
        output.stdout.lines().filter(|line| line.trim().starts_with("public.\"log 110\": ")).count() == 2,
        "{}",
        output.text()
    );

    fleet.apply_fix_sql(&[]).await?;
    // Half of them have a column that cannot be compared. Adding a key rewrites them, which needs consent.
    let left = lacking(&fleet).await?;
    ensure!(left.iter().all(|(_, tables)| *tables == 110), "{left:?}");
    fleet.apply_fix_sql(&["-v", "rewrite=on"]).await?;
    let left = lacking(&fleet).await?;
    ensure!(left == [(String::new(), 0)], "{left:?}");
    fleet.passed();
    Ok(())
}
