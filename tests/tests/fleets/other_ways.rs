//! Clients connect without a dedicated pooler host: through PgBouncer on the primary's host (over `localhost` with a
//! verified certificate, and over the Unix socket), through PgBouncer in session mode on a standby's host, through
//! HAProxy alone, and by a name that a hook changes.
//!
//! Verifies that:
//! - whatever would prevent a pooler from connecting to the new primary is reported before the copy, and again before
//!   clients are paused;
//! - the hints work as printed;
//! - each transaction that a client counts exists exactly once;
//! - no client of a transaction pool gets an error.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::Finding;
use pgleap_proto::fleet::finding::Severity;
use pgleap_tests::harness::os_user::OsUser;
use pgleap_tests::harness::postgres::connect;
use pgleap_tests::harness::{Server, eventually};
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, ACCEPT_WATCHED, SWITCHOVER_TIMEOUT, Side};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::programs::{make_table, pgbench, reconnecting, set_connection, switch_with_clients};

const LOOPBACK: &str = "127.0.0.1";

/// The CA of the servers' certificates.
struct Authority {
    file: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn make(scenario: &Scenario) -> Result<Authority> {
        let (key, mut params) = (KeyPair::generate()?, CertificateParams::default());
        params.distinguished_name.push(DnType::CommonName, "servers");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let file = scenario.fleet.base.join("servers.crt");
        scenario.fleet.base.user.write(&file, &params.self_signed(&key)?.pem(), 0o644)?;
        Ok(Authority { file, issuer: Issuer::new(params, key) })
    }

    /// Installs a certificate for this name on a server.
    async fn certify(&self, scenario: &Scenario, server: &Server, name: &str) -> Result<()> {
        let (key, user) = (KeyPair::generate()?, &scenario.fleet.base.user);
        let certificate = CertificateParams::new([name.to_owned()])?.signed_by(&key, &self.issuer)?;
        user.write(&server.data_dir.join("server.crt"), &certificate.pem(), 0o600)?;
        user.write(&server.data_dir.join("server.key"), &key.serialize_pem(), 0o600)?;
        append(&server.data_dir.join("postgresql.conf"), "ssl = on\n")?;
        server.execute("postgres", "SELECT pg_reload_conf()").await
    }
}

fn append(file: &Path, text: &str) -> Result<()> {
    Ok(std::fs::write(file, std::fs::read_to_string(file)? + text)?)
}

/// Declares a hook that points a service name to the primary, and applies the fleet file. Returns libpq's service file.
async fn hook_for_a_name(scenario: &mut Scenario) -> Result<PathBuf> {
    let (base, leader) = (&scenario.fleet.base, scenario.leader(Side::Old));
    let names = base.join("lb1/services");
    base.user.write(&names, &format!("[shop]\nhost={}\nport={}\n", leader.address, leader.port), 0o644)?;
    let script = format!(
        r#"#!/bin/sh
jq -r 'select(.event == "switch") | "[shop]\nhost=\(.to.host)\nport=\(.to.port)"' >"$0.new"
[ ! -s "$0.new" ] || mv "$0.new" {names:?}
"#
    );
    scenario.fleet.apply_with_hook("lb1", &script).await?;
    Ok(names)
}

async fn warnings(scenario: &Scenario, check: &str) -> Result<Vec<Finding>> {
    let (mut findings, ran) = scenario.fleet.check(&["--quick"]).await?;
    findings.retain(|finding| finding.check == check);
    ensure!(!findings.is_empty(), "{}", ran.text());
    Ok(findings.into_iter().filter(|finding| finding.severity() == Severity::Warning).collect())
}

/// The part of a message between two delimiters.
fn between<'t>(text: &'t str, start: &str, end: &str) -> Result<&'t str> {
    let part = text.split_once(start).and_then(|(_, rest)| rest.split_once(end));
    part.map(|(part, _)| part).with_context(|| format!("no {start:?} … {end:?} in: {text}"))
}

async fn hint_fixes_file_owned_by_root(scenario: &Scenario, config: &Path) -> Result<()> {
    for path in [config, config.parent().context("no directory")?] {
        std::os::unix::fs::chown(path, Some(0), None)?;
    }
    let found = warnings(scenario, "poolers").await?;
    let [finding] = &found[..] else { anyhow::bail!("{found:?}") };
    let command = format!("chown {}", between(&finding.message, "\"chown ", "\"")?);
    ensure!(std::process::Command::new("sh").args(["-c", &command]).status()?.success(), "{command}");
    let found = warnings(scenario, "poolers").await?;
    ensure!(found.is_empty(), "{found:?}");
    Ok(())
}

/// Verifies that the switchover and its dry run are refused. Returns the error.
async fn refused(scenario: &Scenario) -> Result<String> {
    let (dry, real) = (scenario.dry_run(Side::Old).await?, scenario.try_switch(Side::Old).await?);
    for ran in [&dry, &real] {
        ensure!(ran.code == 1 && ran.stderr.contains("PGL-4013"), "{}", ran.text());
    }
    Ok(real.stderr)
}

/// Overriding the blocker causes the predicted login failure, and a rollback still works.
async fn override_login_blocker(scenario: &Scenario) -> Result<()> {
    let accept = format!("{ACCEPT_WATCHED},pooler-logins");
    let ran = scenario
        .fleet
        .begin(&["switchover", &scenario.fleet.name, "--accept", &accept])
        .end(SWITCHOVER_TIMEOUT)
        .await?;
    ensure!(ran.code == 0, "{}", ran.text());
    let query =
        async { connect(&scenario.fleet.poolers[0].config("shop")).await?.simple_query("SELECT 1").await };
    let log = scenario.fleet.base.join("log/pgbouncer-o1a.log");
    let fails = eventually("PgBouncer to refuse the certificate", Duration::from_secs(60), || async {
        Ok(std::fs::read_to_string(&log)?.contains("not present in server certificate").then_some(()))
    });
    tokio::select! {
        Ok(_) = query => anyhow::bail!("the login works"),
        fails = fails => fails?,
    }
    scenario.switch().await?;
    scenario.poolers_admit_clients().await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_on_other_connection_paths_follow_switchover() -> Result<()> {
    let mut options = switching::options(&[("session_pools", "\"reconnect\"")]);
    options.fleet.traffic.as_mut().context("no traffic")?.pooler_hosts.clear();
    let mut scenario = Scenario::begin(options).await?;
    make_table(scenario.leader(Side::Old)).await?;
    let (old, authority) = (scenario.leader(Side::Old).clone(), Authority::make(&scenario)?);
    for server in &scenario.fleet.old.nodes {
        authority.certify(&scenario, server, "localhost").await?;
    }
    // No `host` line names this role.
    old.execute("postgres", "CREATE ROLE job LOGIN PASSWORD 'secret' IN ROLE app").await?;
    let more = format!(
        "server_login_retry = 1\nserver_tls_sslmode = verify-full\nserver_tls_ca_file = {}\n\
         [databases]\njob = host={} port={} dbname=shop user=job password=secret\n",
        authority.file.display(),
        old.socket_dir.display(),
        old.port
    );
    let beside_leader = (LOOPBACK, scenario.fleet.add_pooler("o1", "localhost", None, &more).await?);
    let sessions = scenario.fleet.add_pooler("o2", &old.address, None, "pool_mode = session\n").await?;
    let names = hook_for_a_name(&mut scenario).await?;
    for entry in ["shop", "job"] {
        connect(&scenario.fleet.poolers[0].config(entry)).await?.simple_query("SELECT 1").await?;
    }
    if OsUser::may("a pooler's file that root owns") {
        hint_fixes_file_owned_by_root(&scenario, &scenario.fleet.poolers[1].poolers[0].config).await?;
    }

    let certificate = |text: &str| text.contains("verify-full") && text.contains("localhost");
    let rule = |text: &str| ["\"job\"", LOOPBACK, "with TLS"].iter().all(|part| text.contains(part));
    let found = warnings(&scenario, "pooler-logins").await?;
    ensure!(
        found.len() == 2
            && found.iter().any(|one| certificate(&one.message))
            && found.iter().any(|one| rule(&one.message)),
        "{found:?}"
    );
    scenario.prepare_for_switchover().await?;
    eventually("status to report the logins", Duration::from_secs(60), || async {
        let status = scenario.fleet.status(&scenario.fleet.name).await?.context("no status")?;
        let reminder = status.reminders.into_iter().find(|reminder| reminder.accept == "pooler-logins");
        Ok(reminder.filter(|reminder| certificate(&reminder.message) && rule(&reminder.message)))
    })
    .await?;
    let error = refused(&scenario).await?;
    ensure!(certificate(&error) && rule(&error), "{error}");
    override_login_blocker(&scenario).await?;
    authority.certify(&scenario, scenario.leader(Side::New), LOOPBACK).await?;
    let error = refused(&scenario).await?;
    let (line, file) = (between(&error, "`", "`")?, between(&error, "` to ", " on host n1")?);
    for file in [Path::new(file), &scenario.leader(Side::Old).data_dir.join("pg_hba.conf")] {
        append(file, &format!("{line}\n"))?;
    }

    let haproxy =
        scenario.fleet.balancer.as_ref().context("no balancer")?.writing_config("shop").get_ports()[0];
    let clients = vec![
        pgbench(&scenario, "by-localhost", &["-M", "extended", "-R", "50"], beside_leader, "shop")?,
        pgbench(&scenario, "by-socket", &["-C", "-R", "20"], beside_leader, "job")?,
        reconnecting(&scenario, "in-session-mode", |command| {
            set_connection(command, LOOPBACK, sessions, "shop")
        })?,
        reconnecting(&scenario, "by-haproxy", |command| set_connection(command, LOOPBACK, haproxy, "shop"))?,
        reconnecting(&scenario, "by-name", |command| {
            set_connection(command, "", 0, "shop");
            command.env("PGSERVICEFILE", &names).env("PGSERVICE", "shop");
        })?,
    ];
    let summary = switch_with_clients(&mut scenario, clients, async |scenario| {
        let balancer = scenario.fleet.balancer.as_mut().context("no balancer")?;
        balancer.kill();
        balancer.start(&scenario.fleet.base).await
    })
    .await?;
    println!("{summary}");
    scenario.fleet.passed();
    Ok(())
}
