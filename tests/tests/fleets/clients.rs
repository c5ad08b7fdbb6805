//! Third-party clients write during a switchover, a rollback and a second switchover: pgbench in each query mode and
//! with a host list, and psycopg2 with its connection pool. They connect through HAProxy and an old and a new
//! PgBouncer. If `PGLEAP_PGCAT` is set, they also connect through that PgCat.
//!
//! Verifies that no client gets an error, and that each transaction they count exists exactly once. The newest
//! PgBouncer closes connections in a rollback to PostgreSQL 15, which `check` reports, so its clients run only during
//! the forward switchovers.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::harness::process::Process;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

use crate::programs::{Client, Switchovers, make_table, pgbench, psycopg, set_connection, wait_for_writes};

/// Starts a real PgCat on host p1, and declares it as an additional pooler.
async fn pgcat(scenario: &Scenario, program: &str) -> Result<(Process, Port)> {
    let (base, server, port) = (&scenario.fleet.base, scenario.leader(Side::Old), Port::reserve()?);
    let config = base.make_dir("p1/pgcat")?.join("pgcat.toml");
    let text = format!(
        "[general]\nhost = \"127.0.0.1\"\nport = {}\nadmin_username = \"adm\"\nadmin_password = \"secret\"\n\n\
         [pools.shop]\npool_mode = \"transaction\"\n[pools.shop.users.0]\nusername = \"{APP}\"\npassword = {PASSWORD:?}\npool_size = 8\n\n\
         [pools.shop.shards.0]\nservers = [[\"{}\", {}, \"primary\"]]\ndatabase = \"shop\"\n",
        port.number, server.address, server.port
    );
    base.user.write(&config, &text, 0o640)?;
    let mut command = base.command(program);
    command.arg(&config);
    let process = Process::start("PgCat", command, base.join("log").join("pgcat.log"))?;
    scenario.fleet.apply_with_pooler("cat", "p1", &format!("pgcat = {{ config = {config:?} }}")).await?;
    Ok((process, port))
}

fn host_list([first, second]: [u16; 2]) -> String {
    format!("host=127.0.0.1,127.0.0.1 port={first},{second} target_session_attrs=read-write")
}

/// libpq does not try the next host when a fenced primary rejects it. Such a client therefore blocks the switchover
/// before any client is paused.
async fn client_with_host_list_blocks_switchover(scenario: &Scenario) -> Result<()> {
    let ports = [Side::Old, Side::New].map(|side| scenario.leader(side).port);
    let mut psql = scenario.fleet.base.command(scenario.leader(Side::Old).bin_dir.join("psql"));
    set_connection(&mut psql, "127.0.0.1", ports[0], "shop");
    psql.args(["-X", &host_list(ports)]).env("PGAPPNAME", "listing").stdin(Stdio::piped());
    let mut psql = tokio::process::Command::from(psql).kill_on_drop(true).spawn()?;
    let sessions = async |count: &str| {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'listing'";
        Ok(scenario.leader(Side::Old).value("shop", sql).await?.filter(|found| found == count))
    };
    eventually("psql to connect", Duration::from_secs(60), || sessions("1")).await?;
    let arguments = ["switchover", &scenario.fleet.name, "--accept", switching::ACCEPT, "--json"];
    let ran = scenario.fleet.pgleap(&arguments).await?;
    ensure!(
        ran.code == 1 && ran.stderr.contains("listing") && ran.stderr.contains("pgleap explain PGL-4003"),
        "{}",
        ran.text()
    );
    ensure!(
        serde_json::from_str::<serde_json::Value>(&ran.stdout)?["error"]["code"] == "PGL-4003",
        "{}",
        ran.stdout
    );
    psql.wait().await?;
    eventually("psql to disconnect", Duration::from_secs(60), || sessions("0")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn third_party_clients_see_only_a_pause() -> Result<()> {
    let mut options = switching::options(&[]);
    if let Some(traffic) = &mut options.fleet.traffic {
        traffic.newest.push("p2".into());
        traffic.behind_haproxy.push("p2".into());
    }
    let mut scenario = Scenario::begin(options).await?;
    make_table(scenario.leader(Side::Old)).await?;
    let cat = match std::env::var("PGLEAP_PGCAT") {
        Ok(program) => Some(pgcat(&scenario, &program).await?),
        Err(_) => None,
    };
    let report = scenario.fleet.pgleap(&["check", &scenario.fleet.name]).await?.text();
    ensure!(report.contains("scram_iterations"), "{report}");
    scenario.prepare_for_switchover().await?;

    let ports: Vec<u16> = scenario.fleet.pooler_processes().map(|pooler| pooler.port).collect();
    let (plain, newest) = (("127.0.0.1", ports[0]), ("127.0.0.1", ports[ports.len() - 1]));
    client_with_host_list_blocks_switchover(&scenario).await?;
    let unused = Port::reserve()?;
    let mut clients = vec![
        pgbench(&scenario, "simple", &["-M", "simple", "-R", "100"], plain, "shop")?,
        pgbench(&scenario, "connecting", &["-C", "-R", "20"], plain, "shop")?,
        psycopg(&scenario, plain)?,
        pgbench(&scenario, "host-list", &["-R", "20", &host_list([unused.number, plain.1])], plain, "shop")?,
    ];
    if let Some((_, port)) = &cat {
        clients.push(pgbench(
            &scenario,
            "pgcat",
            &["-M", "extended", "-R", "100"],
            ("127.0.0.1", port.number),
            "shop",
        )?);
    }
    let mut switchovers = Switchovers::default();
    for round in ["there", "back", "there-again"] {
        let mut one_way = Vec::new();
        if round != "back" {
            for mode in ["extended", "prepared"] {
                one_way.push(pgbench(
                    &scenario,
                    &format!("{mode}-{round}"),
                    &["-M", mode, "-R", "100"],
                    newest,
                    "shop",
                )?);
            }
        }
        let all: Vec<&Client> = one_way.iter().chain(&clients).collect();
        let (from, to) = if round == "back" { (Side::New, Side::Old) } else { (Side::Old, Side::New) };
        wait_for_writes(scenario.leader(from), &all).await?;
        switchovers.time(scenario.switch()).await.context(round)?;
        wait_for_writes(scenario.leader(to), &all).await?;
        for client in one_way {
            println!("{}", client.end(scenario.leader(Side::New), &switchovers).await?);
        }
    }
    for client in clients {
        println!("{}", client.end(scenario.leader(Side::New), &switchovers).await?);
    }
    for event in scenario.fleet.events().await?.iter().filter(|event| event.kind == "try-failed") {
        println!("an attempt was aborted: {}", event.message);
    }
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.fleet.passed();
    Ok(())
}
