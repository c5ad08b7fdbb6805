//! Has the exporters on this host follow the cluster that accepts writes, and gives each a twin for the other one.
//!
//! Their units start them through [`Exporter::exec`], which changes the port in their connection strings. So the
//! operator's files stay as they are, and no password leaves the host.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::Path;

use clap::Args;
use pgleap_common::conninfo;
use pgleap_host::installation::exporters::Ports;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};
use serde::{Deserialize, Serialize};

use super::service::{Process, systemctl};
use super::{UNITS, refusal, word};

/// The programs, with the port on which they listen by default.
const PROGRAMS: [(&str, u16); 3] =
    [("pg_exporter", 9630), ("postgres_exporter", 9187), ("prometheus-postgres-exporter", 9187)];
/// The variables and options with a connection string.
const SOURCES: [&str; 5] = ["--url", "PG_EXPORTER_URL", "PGURL", "DATA_SOURCE_NAME", "DATA_SOURCE_URI"];
const LISTEN: &str = "--web.listen-address";
/// The agent writes it, and every user can read it.
pub(super) const PORTS_FILE: &str = "/etc/pgleap/exporters/ports.json";
/// Begins the name of a twin's unit.
const TWIN: &str = "pgleap-subscriber-";

/// A running exporter.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Found {
    pub unit: String,
    /// Absent if its connection string is unknown, or its unit unusual.
    pub login: Option<Login>,
    pub listen: u16,
    /// Where its twin listens.
    pub spare: u16,
}

/// A connection string without its password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Login {
    /// Empty: the default socket.
    pub host: String,
    pub port: u16,
    pub role: String,
}

impl Found {
    pub fn twin(&self) -> String {
        format!("{TWIN}{}", self.unit.replace('@', "-"))
    }
}

/// Each variable and each option of a process, by name.
fn settings(process: &Process) -> BTreeMap<String, String> {
    let environment = std::fs::read(process.path("environ")).unwrap_or_default();
    let environment = String::from_utf8_lossy(&environment);
    let pairs = environment
        .split('\0')
        .chain(process.arguments.iter().map(String::as_str))
        .filter_map(|one| one.split_once('='));
    let separate = process.arguments.windows(2).map(|pair| (pair[0].as_str(), pair[1].as_str()));
    pairs.chain(separate).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn login(settings: &BTreeMap<String, String>) -> Option<Login> {
    let (name, source) = SOURCES
        .iter()
        .find_map(|name| Some((*name, settings.get(*name).filter(|text| !text.is_empty())?)))?;
    let source = if name == "DATA_SOURCE_URI" { format!("postgresql://{source}") } else { source.clone() };
    let values = conninfo::parse(&source).filter(|_| source.matches("://").count() < 2)?;
    let value = |name: &str, variables: &[&str]| {
        let inherited = variables.iter().find_map(|variable| settings.get(*variable));
        values.get(name).filter(|text| !text.is_empty()).or(inherited).cloned().unwrap_or_default()
    };
    let port = Some(value("port", &["PGPORT"]))
        .filter(|port| !port.is_empty())
        .map_or(Ok(5432), |port| port.parse())
        .ok()?;
    let moved = conninfo::parse(&with_port(&source, port, 1))?;
    let login = Login {
        host: value("host", &["PGHOST"]),
        port,
        role: value("user", &["DATA_SOURCE_USER", "PGUSER", "USER"]),
    };
    moved.get("port").is_none_or(|port| ["", "1"].contains(&port.as_str())).then_some(login)
}

/// A password in a URI comes before the last `@`.
fn with_port(source: &str, from: u16, to: u16) -> String {
    let (login, rest) =
        source.split_at(source.rfind('@').filter(|at| !source[..*at].contains(' ')).unwrap_or(0));
    let change = |text: String, key| text.replace(&format!("{key}{from}"), &format!("{key}{to}"));
    let keys: &[&str] = if source.contains(' ') { &["port="] } else { &["port=", ":"] };
    login.to_owned() + &keys.iter().fold(rest.to_owned(), change)
}

/// The text of a unit without pgleap's drop-in, and its command.
async fn unit_of(unit: &str) -> Result<(String, String)> {
    let instance = unit.trim_end_matches(".service").split_once('@').unwrap_or_default().1;
    let text = systemctl(&["cat"], unit).await?.replace("\\\n", " ").replace("%i", instance);
    let is_start = |line: &&str| line.split('=').next().is_some_and(|key| key.trim() == "ExecStart");
    let commands = text.lines().filter(is_start).filter_map(|line| Some(line.split_once('=')?.1.trim()));
    let command = commands
        .filter(|command| !command.starts_with("/usr/bin/pgleap "))
        .rfind(|command| !command.is_empty());
    let is_exporter = |command: &&str| {
        let program = Path::new(command.split(' ').next().unwrap_or_default());
        program.is_absolute() && PROGRAMS.iter().any(|(name, _)| program.ends_with(name))
    };
    let command = command
        .filter(is_exporter)
        .ok_or_else(|| refusal(format!("unit {unit} does not start an exporter"), ""))?;
    let is_shared = |line: &&str| {
        !is_start(line) && !["Alias", "Also", "PIDFile"].iter().any(|key| line.starts_with(key))
    };
    Ok((Vec::from_iter(text.lines().filter(is_shared)).join("\n"), command.to_owned()))
}

/// It needs root.
pub(super) async fn find() -> Result<Vec<Found>> {
    let mut all = Vec::<Found>::new();
    for (name, default) in PROGRAMS {
        for process in Process::named(name) {
            let Some(unit) = process.own_unit().await?.filter(|unit| !unit.starts_with(TWIN)) else {
                continue;
            };
            let settings = settings(&process);
            let listen = listen_address(|name| settings.get(name).cloned());
            let listen =
                listen.and_then(|address| address.rsplit_once(':')?.1.parse().ok()).unwrap_or(default);
            let is_free = |port: &u16| {
                all.iter().all(|one| one.spare != *port)
                    && std::net::TcpListener::bind(("0.0.0.0", *port)).is_ok()
            };
            let spare = (listen.saturating_add(100)..u16::MAX).find(is_free).unwrap_or_default();
            let is_usual = word(&unit).is_ok() && unit_of(&unit).await.is_ok();
            all.push(Found { login: login(&settings).filter(|_| is_usual), unit, listen, spare });
        }
    }
    Ok(all)
}

fn listen_address(setting: impl Fn(&str) -> Option<String>) -> Option<String> {
    [LISTEN, "PG_EXPORTER_WEB_LISTEN_ADDRESS", "PG_EXPORTER_LISTEN_ADDRESS"].into_iter().find_map(setting)
}

/// Writes the drop-ins and the twins' units, as root. They may contain a password.
pub(super) async fn install(exporters: &[Found]) -> Result<()> {
    for found @ Found { unit, login, spare, .. } in exporters {
        let (text, command) = unit_of(word(unit)?).await?;
        let port = login.as_ref().map_or(0, |login| login.port);
        let start = |options: &str| {
            format!(
                "[Service]\nExecStart=\nExecStart=/usr/bin/pgleap prepare exporter --port {port} {options}-- {command}\n"
            )
        };
        let twin = format!("{text}\n\n{}Restart=on-failure\n", start(&format!("--twin {spare} ")));
        let written = std::fs::create_dir_all(format!("{UNITS}/{unit}.d"))
            .and_then(|()| {
                durable::write(format!("{UNITS}/{unit}.d/zz-pgleap.conf").as_ref(), start("").as_bytes())
            })
            .and_then(|()| durable::write(format!("{UNITS}/{}", found.twin()).as_ref(), twin.as_bytes()));
        written.with_context(|| format!("could not change unit {unit}"))?;
    }
    Ok(())
}

#[derive(Debug, Args)]
pub struct Exporter {
    /// The port in its connection string
    #[arg(long)]
    port: u16,
    /// Watch the cluster that accepts no writes, and listen on this port
    #[arg(long, value_name = "PORT")]
    twin: Option<u16>,
    /// The exporter and its arguments
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

impl Exporter {
    /// Replaces this process. A twin without a server just ends.
    pub(super) fn exec(self) -> Result<()> {
        let ports = Ports::read(PORTS_FILE.as_ref());
        let port = match self.twin {
            None => ports.map_or(self.port, |ports| ports.writer),
            Some(_) => match ports.and_then(|ports| ports.subscriber) {
                Some(port) => port,
                None => return Ok(()),
            },
        };
        let mut command = std::process::Command::new(&self.command[0]);
        command.args(self.arguments(port)).env("PGPORT", port.to_string());
        command.envs(
            SOURCES
                .iter()
                .filter_map(|name| Some((name, with_port(&std::env::var(name).ok()?, self.port, port)))),
        );
        Err(command.exec()).with_context(|| format!("could not run \"{}\"", self.command[0]))
    }

    fn arguments(&self, port: u16) -> Vec<String> {
        let (mut all, mut listen, mut given) = (Vec::new(), None, self.command[1..].iter());
        while let Some(argument) = given.next() {
            let (name, value) = argument
                .split_once('=')
                .map_or((argument.as_str(), None), |(name, value)| (name, Some(value)));
            let mut value = || value.or_else(|| given.next().map(String::as_str)).unwrap_or_default();
            match name {
                "--url" => all.push(format!("{name}={}", with_port(value(), self.port, port))),
                LISTEN if self.twin.is_some() => listen = Some(value().to_owned()),
                _ => all.push(argument.clone()),
            }
        }
        // The twin is no more exposed than the original.
        let listen = listen.or_else(|| listen_address(|name| std::env::var(name).ok())).unwrap_or_default();
        all.extend(
            self.twin
                .map(|spare| format!("{LISTEN}={}:{spare}", listen.rsplit_once(':').unwrap_or_default().0)),
        );
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_port_of_a_connection_string_changes() {
        for text in [
            "postgres://m:5432@:PORT/postgres?host=/run/postgresql",
            "postgresql://m@db/postgres?port=PORT",
            "user=m password=a@:5432 port=PORT",
        ] {
            let source = text.replace("PORT", "5432");
            assert_eq!(with_port(&source, 5432, 5433), text.replace("PORT", "5433"));
            let found = login(&[("PG_EXPORTER_URL".to_owned(), source)].into()).unwrap();
            assert_eq!((found.port, found.role.as_str()), (5432, "m"), "{text}");
        }
        for (name, text) in
            [("DATA_SOURCE_NAME", "user=m port = '5432'"), ("DATA_SOURCE_URI_FILE", "/secret")]
        {
            assert_eq!(login(&[(name.to_owned(), text.to_owned())].into()), None, "{text}");
        }
    }

    #[test]
    fn twin_listens_on_the_same_address() {
        let command =
            ["e", LISTEN, "127.0.0.1:9630", "--url=postgres://h:5432/d", "-v"].map(String::from).into();
        assert_eq!(
            Exporter { port: 5432, twin: Some(9730), command }.arguments(5433),
            ["--url=postgres://h:5433/d", "-v", "--web.listen-address=127.0.0.1:9730"]
        );
    }
}
