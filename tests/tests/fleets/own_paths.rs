//! Old nodes configure certificates, authentication files and logs with absolute paths inside their data directory,
//! which differs for every node.
//!
//! Verifies that each seed and new node reads its own copies, and that TLS still works. An unlogged table, whose rows a
//! standby lacks, arrives empty and does not prevent relinking.
//!
//! In the second test, old nodes use Debian's layout, with their configuration in `/etc/postgresql/15/main`.
//!
//! Verifies that:
//! - the configuration is copied automatically to where Debian expects it for the new major version;
//! - no copy remains in the old data directories;
//! - `cancel` removes the written files;
//! - after `finish`, Debian's tools find a cluster that starts at boot.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::Server;
use pgleap_tests::scenario::{LIMIT, Options, Scenario, relinked};

const FILES: [(&str, &str); 4] = [
    ("hba_file", "pg_hba.conf"),
    ("ident_file", "rules/ident.conf"),
    ("ssl_cert_file", "certs/tls.crt"),
    ("ssl_key_file", "certs/tls.key"),
];

/// Gives an old node settings with absolute paths of its own.
async fn name_absolute_paths(scenario: &Scenario, node: &Server) -> Result<()> {
    let base = &scenario.fleet.base;
    let data_dir = &node.data_dir;
    for directory in ["certs", "rules"] {
        base.user.make_dir(&data_dir.join(directory), 0o700)?;
    }
    for file in ["tls.crt", "tls.key"] {
        let text = std::fs::read_to_string(base.join(format!("pki/agent-{}/{file}", node.name)))?;
        base.user.write(&data_dir.join("certs").join(file), &text, 0o600)?;
    }
    base.user.write(&data_dir.join("rules/ident.conf"), "", 0o600)?;
    let mut conf = std::fs::read_to_string(data_dir.join("postgresql.conf"))?;
    for (name, file) in FILES.into_iter().chain([("log_directory", "log")]) {
        conf.push_str(&format!("{name} = '{}'\n", data_dir.join(file).display()));
    }
    conf.push_str("ssl = on\n");
    base.user.write(&data_dir.join("postgresql.conf"), &conf, 0o600)?;
    node.stop(base).await?;
    node.start(base).await
}

/// Resolves a path setting of a node as its server would.
async fn resolve_path(scenario: &Scenario, node: &Server, name: &str) -> Result<std::path::PathBuf> {
    let data_dir = node.data_dir.to_string_lossy();
    let arguments = ["-C", name, "-D", data_dir.as_ref()];
    let printed = scenario.fleet.base.run(node.bin_dir.join("postgres"), &arguments).await?;
    Ok(node.data_dir.join(Path::new(printed.trim_end_matches('\n'))))
}

#[tokio::test(flavor = "multi_thread")]
async fn absolute_paths_are_rewritten_per_node() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rate: 0.0, ..Options::default() }).await?;
    for node in scenario.fleet.old.nodes.clone() {
        name_absolute_paths(&scenario, &node).await?;
    }
    let unlogged = "CREATE UNLOGGED TABLE shop.fleeting AS SELECT generate_series(1, 1000) AS x";
    scenario.fleet.old.primary().execute("shop", unlogged).await?;
    scenario.start().await?;
    relinked(&scenario.fleet.wait_done(LIMIT).await?)?;
    for node in &scenario.fleet.new {
        // A standby would refuse to read it.
        let kept = "SELECT relpersistence::text FROM pg_class WHERE oid = 'shop.fleeting'::regclass";
        ensure!(node.value("shop", kept).await?.as_deref() == Some("u"), "{}: it was unlogged", node.name);
    }
    let rows = scenario.fleet.new_leader().value("shop", "SELECT count(*) FROM shop.fleeting").await?;
    ensure!(rows.as_deref() == Some("0"), "{rows:?} rows of an unlogged table");

    for node in &scenario.fleet.new {
        for server in [scenario.fleet.seed(node), node.clone()] {
            let own = |file: &str| server.data_dir.join(file);
            for (name, file) in FILES {
                // The new cluster has its authentication files in the default location.
                let upgraded = server.data_dir == node.data_dir;
                let file = if name == "ident_file" && upgraded { "pg_ident.conf" } else { file };
                let found = resolve_path(&scenario, &server, name).await?;
                ensure!(found == own(file), "{name} of {}: {}", server.data_dir.display(), found.display());
                ensure!(own(file).exists(), "{} is missing", own(file).display());
            }
            let log = resolve_path(&scenario, &server, "log_directory").await?;
            ensure!(log == own("log"), "log_directory of {}: {}", server.data_dir.display(), log.display());
        }
        let ssl = node.value("postgres", "SHOW ssl").await?;
        ensure!(ssl.as_deref() == Some("on"), "ssl of {}: {ssl:?}", node.name);
        let hba = node.value("postgres", "SHOW hba_file").await?.unwrap_or_default();
        ensure!(Path::new(&hba) == node.data_dir.join("pg_hba.conf"), "hba_file of {}: {hba}", node.name);
    }
    scenario.prove().await?;
    scenario.fleet.passed();
    Ok(())
}

/// Returns a node's configuration directory in Debian's layout, below the directory of its host.
fn configuration(scenario: &Scenario, major: &str, node: &Server) -> PathBuf {
    scenario.fleet.base.join(format!("{}/etc/postgresql/{major}/main", node.name))
}

/// Moves the configuration of an old node out of its data directory, part of it into a file of its own.
async fn move_configuration(scenario: &Scenario, node: &Server) -> Result<PathBuf> {
    let base = &scenario.fleet.base;
    let directory = configuration(scenario, "15", node);
    base.user.make_dir(&directory.join("conf.d"), 0o755)?;
    node.stop(base).await?;
    let (data_dir, place) = (node.data_dir.display(), directory.display());
    let mut conf = std::fs::read_to_string(node.data_dir.join("postgresql.conf"))?;
    conf.push_str(&format!(
        "data_directory = '{data_dir}'\nhba_file = '{place}/pg_hba.conf'\nident_file = '{place}/pg_ident.conf'\n\
         external_pid_file = '{place}/15-main.pid'\ninclude_dir 'conf.d'\n"
    ));
    base.user.write(&directory.join("postgresql.conf"), &conf, 0o644)?;
    base.user.write(&directory.join("conf.d/ours.conf"), "work_mem = '7MB'\n", 0o644)?;
    std::fs::remove_file(node.data_dir.join("postgresql.conf"))?;
    for file in ["pg_hba.conf", "pg_ident.conf"] {
        let text = std::fs::read_to_string(node.data_dir.join(file))?;
        base.user.write(&directory.join(file), &text, 0o640)?;
        std::fs::remove_file(node.data_dir.join(file))?;
    }
    let file = directory.join("postgresql.conf");
    node.start_with(base, &format!("-c config_file={}", file.display())).await?;
    Ok(file)
}

#[tokio::test(flavor = "multi_thread")]
async fn configuration_outside_data_directory_is_copied() -> Result<()> {
    let mut scenario = Scenario::begin(Options { rate: 0.0, ..Options::default() }).await?;
    let text = |path: &Path| path.to_string_lossy().into_owned();
    for (index, node) in scenario.fleet.old.nodes.clone().iter().enumerate() {
        let file = move_configuration(&scenario, node).await?;
        scenario.fleet.file.old[index].config_file = text(&file);
    }
    let declared: Vec<PathBuf> = scenario
        .fleet
        .new
        .iter()
        .map(|node| configuration(&scenario, "18", node).join("postgresql.conf"))
        .collect();
    for (entry, file) in scenario.fleet.file.new.iter_mut().zip(&declared) {
        entry.config_file = text(file);
    }
    scenario.fleet.apply().await?;
    scenario.start().await?;
    relinked(&scenario.fleet.wait_done(LIMIT).await?)?;

    for (node, file) in scenario.fleet.new.iter().zip(&declared) {
        let directory = file.parent().context("a file in a directory")?;
        let wanted = [
            ("config_file", text(file)),
            ("hba_file", text(&directory.join("pg_hba.conf"))),
            ("ident_file", text(&directory.join("pg_ident.conf"))),
            ("data_directory", text(&node.data_dir)),
            ("work_mem", "7MB".to_owned()),
            ("external_pid_file", String::new()),
        ];
        for (name, wanted) in wanted {
            let found = node.value("postgres", &format!("SHOW {name}")).await?;
            ensure!(found.as_deref() == Some(wanted.as_str()), "{name} of {}: {found:?}", node.name);
        }
        ensure!(std::fs::read_to_string(file)?.matches("\nshared_buffers").count() == 1);
        let start = std::fs::read_to_string(directory.join("start.conf"))?;
        ensure!(start.lines().last() == Some("manual"), "it would start at boot: {start}");
    }
    for node in &scenario.fleet.old.nodes {
        ensure!(!node.data_dir.join("pgleap_configuration").exists(), "{} keeps the copy", node.name);
    }
    scenario.prove().await?;
    scenario.cancel().await?;
    for file in &declared {
        ensure!(
            !file.exists() && file.parent().is_some_and(|parent| !parent.exists()),
            "{} is left",
            file.display()
        );
    }

    scenario.prepare_for_switchover().await?;
    scenario.switch().await?;
    pgleap_tests::harness::eventually(
        "the new primary to start at boot",
        pgleap_tests::failovers::TIMEOUT,
        || async {
            Ok(std::fs::read_to_string(declared[0].with_file_name("start.conf"))?
                .ends_with("\nauto\n")
                .then_some(()))
        },
    )
    .await?;
    scenario.finish().await?;
    for node in &scenario.fleet.new {
        let root = scenario.fleet.base.join(format!("{}/etc/postgresql", node.name));
        let mut list = scenario.fleet.base.command("pg_lsclusters");
        let listed = list.env("PG_CLUSTER_CONF_ROOT", root).args(["--json", "18"]).output()?;
        let clusters: serde_json::Value =
            serde_json::from_slice(&listed.stdout).with_context(|| format!("{listed:?}"))?;
        let found = ["start", "pgdata", "port"].map(|key| clusters[0][key].as_str().unwrap_or_default());
        ensure!(found == ["auto", &text(&node.data_dir), &node.port.to_string()], "{found:?}");
    }
    scenario.fleet.passed();
    Ok(())
}
