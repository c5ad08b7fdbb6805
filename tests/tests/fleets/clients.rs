//! Clients that others wrote write through poolers while the writes move there, back and there again: pgbench in each of its ways to
//! send a statement and with a list of hosts, and psycopg2 with its pool of connections; through PgBouncer, old and new, and HAProxy. With `PGLEAP_PGCAT`,
//! through that PgCat, too.
//!
//! Claims: none of them gets an error, and each transaction that they count is there exactly once. The newest PgBouncer closes
//! connections on the way back to PostgreSQL 15, which `check` tells; so its clients come for the ways there only.

use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use pgleap_tests::harness::eventually;
use pgleap_tests::harness::ports::Port;
use pgleap_tests::harness::postgres::{APP, PASSWORD};
use pgleap_tests::harness::process::Process;
use pgleap_tests::scenario::Scenario;
use pgleap_tests::switching::{self, Side};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// A pool of connections from which four threads take one for each row, until the standard input ends.
const PSYCOPG: &str = r#"
import sys, threading, time
from psycopg2.pool import ThreadedConnectionPool
pool, over, counted, errors = ThreadedConnectionPool(1, 4, ""), threading.Event(), [], []
def work():
    count = longest = 0
    try:
        while not over.is_set():
            began = time.monotonic()
            connection = pool.getconn()
            with connection, connection.cursor() as cursor:
                cursor.execute("INSERT INTO shop.written (who) VALUES (%s) RETURNING id", (sys.argv[1],))
                cursor.fetchone()
            pool.putconn(connection)
            count, longest = count + 1, max(longest, time.monotonic() - began)
            time.sleep(0.01)
    except Exception as error:
        errors.append(error)
    counted.append((count, longest))
threads = [threading.Thread(target=work) for _ in range(4)]
for thread in threads: thread.start()
sys.stdin.read(); over.set()
for thread in threads: thread.join()
if errors: raise errors[0]
print(sum(count for count, _ in counted), int(max(longest for _, longest in counted) * 1e6))
"#;

/// What a program says of its run.
#[derive(Debug, Default)]
struct Ran {
    transactions: u64,
    longest: Duration,
}

/// A program that writes rows in its name until it is ended.
struct Client {
    name: String,
    over: watch::Sender<bool>,
    run: JoinHandle<Result<Ran>>,
}

impl Client {
    /// Ends it, looks for its rows on the new side, and says how it went.
    async fn end(self, scenario: &Scenario) -> Result<String> {
        self.over.send_replace(true);
        let ran = self.run.await?.with_context(|| self.name.clone())?;
        let rows = format!("SELECT count(*)::text FROM shop.written WHERE who = '{}'", self.name);
        let rows = scenario.leader(Side::New).value("shop", &rows).await?;
        ensure!(rows == Some(ran.transactions.to_string()), "{}: {rows:?} rows of {ran:?}", self.name);
        Ok(format!("{}: {} transactions, the longest {:?}", self.name, ran.transactions, ran.longest))
    }
}

/// How a client reaches its pooler.
fn way(command: &mut std::process::Command, address: &str, port: u16, database: &str) {
    command.env("PGHOST", address).env("PGPORT", port.to_string()).env("PGDATABASE", database);
    command.env("PGUSER", APP).env("PGPASSWORD", PASSWORD);
}

/// Runs pgbench for a few seconds, again and again.
fn pgbench(scenario: &Scenario, name: &str, arguments: &[&str], to: (&str, u16)) -> Result<Client> {
    let directory = scenario.fleet.base.make_dir(format!("pgbench-{name}"))?;
    let script = directory.join("script.sql");
    let text = format!(
        "BEGIN;\nINSERT INTO shop.written (who) VALUES ('{name}');\nSELECT count(*) FROM shop.written WHERE id = 1;\nCOMMIT;\n"
    );
    scenario.fleet.base.user.write(&script, &text, 0o644)?;
    let program = scenario.leader(Side::Old).bin_dir.join("pgbench");
    let run = |seed: u32| {
        let mut command = scenario.fleet.base.command(&program);
        way(&mut command, to.0, to.1, "shop");
        let log = format!("--log-prefix={}/{seed}", directory.display());
        // A thread for each client: one that waits to prepare a statement would leave the transactions of its others open.
        command.args(["-n", "-c", "4", "-j", "4", "-T", "5", "-l", &log, "-f"]).arg(&script).args(arguments);
        command.stdin(Stdio::null());
        command
    };
    // Enough for a slow machine.
    let mut commands: Vec<_> = (0..200).rev().map(run).collect();
    let (over, ended) = watch::channel(false);
    let run = tokio::spawn(async move {
        let mut ran = Ran::default();
        while !*ended.borrow() {
            let command = commands.pop().context("the test takes too long")?;
            let output = tokio::process::Command::from(command).kill_on_drop(true).output().await?;
            let (said, errors) =
                (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            ensure!(output.status.success(), "pgbench: {}\n{said}{errors}", output.status);
            let figure = |name: &str| {
                let line = said.lines().find_map(|line| line.strip_prefix(name)).context("no such figure")?;
                line.split([' ', '/']).find_map(|word| word.parse::<u64>().ok()).context("no number")
            };
            ensure!(figure("number of failed transactions:")? == 0, "{said}{errors}");
            ran.transactions += figure("number of transactions actually processed:")?;
        }
        ran.longest = longest(&directory)?;
        Ok(ran)
    });
    Ok(Client { name: name.to_owned(), over, run })
}

/// The longest transaction in pgbench's logs, of which each line has its microseconds in the third column.
fn longest(directory: &std::path::Path) -> Result<Duration> {
    let mut longest = 0;
    for log in std::fs::read_dir(directory)? {
        let path = log?.path();
        if path.extension().is_some_and(|extension| extension != "sql") {
            let text = std::fs::read_to_string(path)?;
            let times = text.lines().filter_map(|line| line.split(' ').nth(2)?.parse::<u64>().ok());
            longest = times.max().unwrap_or_default().max(longest);
        }
    }
    ensure!(longest > 0, "pgbench has written no log");
    Ok(Duration::from_micros(longest))
}

fn psycopg(scenario: &Scenario, to: (&str, u16)) -> Result<Client> {
    let base = &scenario.fleet.base;
    let patroni = base.binaries.setting("PGLEAP_PATRONI_BIN").context("no Patroni: run `make setup`")?;
    let mut command = base.command(PathBuf::from(patroni).join("python"));
    way(&mut command, to.0, to.1, "shop");
    command
        .args(["-c", PSYCOPG, "psycopg"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = tokio::process::Command::from(command).kill_on_drop(true).spawn()?;
    let (over, mut ended) = watch::channel(false);
    let run = tokio::spawn(async move {
        let input = child.stdin.take();
        tokio::select! {
            _ = ended.wait_for(|over| *over) => {}
            _ = child.wait() => {}
        }
        drop(input);
        let output = child.wait_with_output().await?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "psycopg2: {}", String::from_utf8_lossy(&output.stderr));
        let (count, longest) = said.trim().split_once(' ').context("no figures")?;
        Ok(Ran { transactions: count.parse()?, longest: Duration::from_micros(longest.parse()?) })
    });
    Ok(Client { name: "psycopg".into(), over, run })
}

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
    let more = format!(
        "\n[[cluster.pooler]]\nname = \"cat\"\nhost = \"p1\"\npgcat = {{ config = \"{}\" }}\n",
        config.display()
    );
    let file = scenario.fleet.write_file()?;
    base.user.write(&file, &(scenario.fleet.file.text() + &more), 0o644)?;
    scenario.fleet.pgleap_ok(&["fleet", "apply", &file.display().to_string()]).await?;
    Ok((process, port))
}

/// Waits until each client has written more rows on a side.
async fn go_on(scenario: &Scenario, side: Side, names: &[String]) -> Result<()> {
    for name in names {
        let rows = format!("SELECT count(*)::text FROM shop.written WHERE who = '{name}'");
        let count = async || -> Result<u64> {
            Ok(scenario.leader(side).value("shop", &rows).await?.unwrap_or_default().parse()?)
        };
        let wanted = count().await? + 50;
        eventually(&format!("{name} to go on"), Duration::from_secs(60), || async {
            Ok((count().await? >= wanted).then_some(()))
        })
        .await?;
    }
    Ok(())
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
    let ran = scenario.fleet.pgleap(&["switchover", &scenario.fleet.name, "--json"]).await?;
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
    let table = "SET ROLE app; CREATE TABLE shop.written (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, who text NOT NULL)";
    scenario.leader(Side::Old).execute("shop", table).await?;
    let cat = match std::env::var("PGLEAP_PGCAT") {
        Ok(program) => Some(pgcat(&scenario, &program).await?),
        Err(_) => None,
    };
    let told = scenario.fleet.pgleap(&["check", &scenario.fleet.name]).await?.text();
    ensure!(told.contains("closes the connection of every client"), "{told}");
    scenario.to_the_gate().await?;

    let ports: Vec<u16> = scenario.fleet.pooler_processes().map(|pooler| pooler.port).collect();
    let (plain, newest) = (("127.0.0.1", ports[0]), ("127.0.0.1", ports[ports.len() - 1]));
    list_of_leaders_is_refused(&scenario).await?;
    let nobody = Port::reserve()?;
    let mut clients = vec![
        pgbench(&scenario, "simple", &["-M", "simple", "-R", "100"], plain)?,
        pgbench(&scenario, "connecting", &["-C", "-R", "20"], plain)?,
        psycopg(&scenario, plain)?,
        pgbench(&scenario, "host-list", &["-R", "20", &host_list([nobody.number, plain.1])], plain)?,
    ];
    if let Some((_, port)) = &cat {
        clients.push(pgbench(
            &scenario,
            "pgcat",
            &["-M", "extended", "-R", "100"],
            ("127.0.0.1", port.number),
        )?);
    }
    for round in ["there", "back", "there-again"] {
        let mut one_way = Vec::new();
        if round != "back" {
            for mode in ["extended", "prepared"] {
                one_way.push(pgbench(
                    &scenario,
                    &format!("{mode}-{round}"),
                    &["-M", mode, "-R", "100"],
                    newest,
                )?);
            }
        }
        let all = one_way.iter().chain(&clients);
        let names: Vec<String> = all.map(|client| client.name.clone()).collect();
        let (from, to) = if round == "back" { (Side::New, Side::Old) } else { (Side::Old, Side::New) };
        go_on(&scenario, from, &names).await?;
        scenario.switch().await.context(round)?;
        go_on(&scenario, to, &names).await?;
        for client in one_way {
            println!("{}", client.end(&scenario).await?);
        }
    }
    for client in clients {
        println!("{}", client.end(&scenario).await?);
    }
    for event in scenario.fleet.events().await?.iter().filter(|event| event.kind == "try-failed") {
        println!("a try was taken back: {}", event.message);
    }
    scenario.finish().await?;
    scenario.nothing_is_left(Side::New).await?;
    scenario.fleet.passed();
    Ok(())
}
