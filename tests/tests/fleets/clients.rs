//! Clients that others wrote write through poolers while the writes move there, back and there again: pgbench in each of its ways to
//! send a statement and with a list of hosts, and psycopg2 with its pool of connections; through PgBouncer, old and new, and HAProxy. With `PGLEAP_PGCAT`,
//! through that PgCat, too.
//!
//! Claims: none of them gets an error, and each transaction that they count is there exactly once. The newest PgBouncer closes
//! connections on the way back to PostgreSQL 15, which `check` tells; so its clients come for the ways there only.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::harness::process::Process;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};

use crate::programs::{Client, Switchovers, go_on, make_table, pgbench, psycopg, way};

/// A real PgCat on the host p1, declared beside the other poolers.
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

/// libpq gives up at a closed leader, so nobody is paused before a person knows of such a client.
async fn list_of_leaders_is_refused(scenario: &Scenario) -> Result<()> {
    let ports = [Side::Old, Side::New].map(|side| scenario.leader(side).port);
    let mut psql = scenario.fleet.base.command(scenario.leader(Side::Old).bin_dir.join("psql"));
    way(&mut psql, "127.0.0.1", ports[0], "shop");
    psql.args(["-X", &host_list(ports)]).env("PGAPPNAME", "listing").stdin(Stdio::piped());
    let mut psql = tokio::process::Command::from(psql).kill_on_drop(true).spawn()?;
    let sessions = async |count: &str| {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'listing'";
        Ok(scenario.leader(Side::Old).value("shop", sql).await?.filter(|found| found == count))
    };
    eventually("psql to come", Duration::from_secs(60), || sessions("1")).await?;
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
    eventually("psql to leave", Duration::from_secs(60), || sessions("0")).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_that_others_wrote_notice_only_a_wait() -> Result<()> {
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
    list_of_leaders_is_refused(&scenario).await?;
    let nobody = Port::reserve()?;
    let mut clients = vec![
        pgbench(&scenario, "simple", &["-M", "simple", "-R", "100"], plain, "shop")?,
        pgbench(&scenario, "connecting", &["-C", "-R", "20"], plain, "shop")?,
        psycopg(&scenario, plain)?,
        pgbench(&scenario, "host-list", &["-R", "20", &host_list([nobody.number, plain.1])], plain, "shop")?,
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
        go_on(scenario.leader(from), &all).await?;
        switchovers.time(scenario.switch()).await.context(round)?;
        go_on(scenario.leader(to), &all).await?;
        for client in one_way {
            println!("{}", client.end(scenario.leader(Side::New), &switchovers).await?);
        }
    }
    for client in clients {
        println!("{}", client.end(scenario.leader(Side::New), &switchovers).await?);
    }
    for event in scenario.fleet.events().await?.iter().filter(|event| event.kind == "try-failed") {
        println!("a try was taken back: {}", event.message);
    }
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.fleet.passed();
    Ok(())
}
