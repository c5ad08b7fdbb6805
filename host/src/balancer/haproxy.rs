//! Talks to HAProxy's runtime socket: one command for each connection. Reads the tables by the names of their
//! columns.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

/// Timeout of a command. The socket is local.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
/// Longest response, in bytes.
const MAX_RESPONSE_BYTES: u64 = 16 * 1024 * 1024;

/// Bits of `srv_admin_state` that keep reads away, whoever set them: maintenance (0x01, 0x02, 0x04, 0x20) and
/// drain (0x08, 0x10) (HAProxy's server-t.h, `SRV_ADMF_*`). 0x40 only says that the server's DNS name was
/// changed.
const OUT_OF_SERVICE: u32 = 0x3f;
/// Values of `srv_op_state` for a server that serves: running, and starting (slowstart). 0 is stopped, and 3
/// is stopping (soft-stop, takes no new sessions).
const RUNNING: [u32; 2] = [1, 2];
/// A value of `srv_check_result`.
const CHECK_FAILED: u32 = 2;

/// The result of a server's latest health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LastCheck {
    /// The server has no check of its own, or none has completed.
    Absent,
    /// The check succeeded.
    Passed,
    /// The response had an error status. Its reason phrase is unknown while the next check runs.
    Rejected(Option<String>),
    /// There was no valid response.
    Unanswered,
}

impl LastCheck {
    fn of(figures: &Row) -> LastCheck {
        let status = figures.get("check_status").map_or("", String::as_str);
        let running = status.strip_prefix("* ");
        match running.unwrap_or(status) {
            "L4OK" | "L6OK" | "L7OK" => LastCheck::Passed,
            "L7STS" => LastCheck::Rejected(figures.get("last_chk").filter(|_| running.is_none()).cloned()),
            "SOCKERR" | "L4TOUT" | "L4CON" | "L7TOUT" | "L7RSP" => LastCheck::Unanswered,
            _ => LastCheck::Absent,
        }
    }
}

/// One server of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerStatus {
    /// Name of the server.
    pub name: String,
    /// The user's weight: as configured or set, not scaled by slowstart or agent checks.
    pub weight: u32,
    /// The weight in HAProxy's configuration.
    pub configured: u32,
    /// Whether HAProxy sends new sessions to the server, if its weight allows.
    pub up: bool,
    /// In HAProxy's words: "UP", "DOWN 1/2", "MAINT", …
    pub check: String,
    /// Present sessions.
    pub sessions: u64,
    /// Sessions since HAProxy was started or reloaded, or since its counters were cleared.
    pub sessions_total: u64,
    /// Whether the server is neither in maintenance nor drained.
    pub in_service: bool,
    /// Where HAProxy sends clients, if that is a TCP address.
    pub address: Option<SocketAddr>,
    /// The result of the latest health check.
    pub last_check: LastCheck,
}

impl ServerStatus {
    /// Whether the server is up, and has not failed its latest check.
    pub fn is_healthy(&self) -> bool {
        self.up && matches!(self.last_check, LastCheck::Absent | LastCheck::Passed)
    }
}

/// Where a server sends its clients and its checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    /// Name of the backend.
    pub backend: String,
    /// Name of the server.
    pub server: String,
    /// Where clients go.
    pub address: SocketAddr,
    /// 0: the same port, or HAProxy is older than 2.4.
    pub check_port: u16,
    /// Whether its checks have it running.
    pub is_up: bool,
    /// Whether it is neither in maintenance nor drained.
    pub is_in_service: bool,
    /// It is up, and has not failed its latest check.
    pub passes: bool,
}

impl Route {
    fn of(row: &Row) -> Option<Route> {
        let number = |column: &str| row.get(column)?.parse::<u32>().ok();
        let is_up = RUNNING.contains(&number("srv_op_state")?);
        Some(Route {
            backend: row.get("be_name")?.clone(),
            server: row.get("srv_name")?.clone(),
            address: address(row)?,
            check_port: row.get("srv_check_port").and_then(|port| port.parse().ok()).unwrap_or(0),
            is_up,
            is_in_service: number("srv_admin_state")? & OUT_OF_SERVICE == 0,
            passes: is_up && number("srv_check_result")? != CHECK_FAILED,
        })
    }
}

/// A runtime socket.
#[derive(Debug, Clone, Copy)]
pub struct Runtime<'a>(pub &'a str);

impl Runtime<'_> {
    /// Sends one command and returns the whole response.
    pub async fn run(&self, command: &str) -> Result<String> {
        let path = self.0;
        let exchange = async {
            let mut stream = UnixStream::connect(path).await?;
            stream.write_all(format!("{command}\n").as_bytes()).await?;
            let mut response = Vec::new();
            stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
            Ok::<_, std::io::Error>(response)
        };
        let response = tokio::time::timeout(COMMAND_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("could not query HAProxy on runtime socket \"{path}\""))
            .with_code(Code::BalancerUnusable)
            .map_err(|error| {
                error.with_hint(
                    "Check that HAProxy is running, and that \"stats socket\" in its configuration names this \
                     path and is accessible to the agent's user.",
                )
            })?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    }

    /// Whether nothing listens on the socket.
    pub async fn is_gone(&self) -> bool {
        use std::io::ErrorKind::{ConnectionRefused, NotFound};
        UnixStream::connect(self.0)
            .await
            .is_err_and(|error| matches!(error.kind(), ConnectionRefused | NotFound))
    }

    /// Refuses a socket on which the agent cannot set weights.
    pub async fn require_admin(&self) -> Result<()> {
        let level = self.run("show cli level").await?;
        if level.trim() == "admin" {
            return Ok(());
        }
        Err(StepError::new(
            Code::BalancerUnusable,
            format!(
                "HAProxy's runtime socket \"{}\" has level \"{}\", which cannot set weights",
                self.0,
                level.trim()
            ),
        )
        .with_hint("Add \"level admin\" to the \"stats socket\" line, and reload HAProxy."))
    }

    /// The servers of a backend, in the backend's order.
    pub async fn servers(&self, backend: &str) -> Result<Vec<ServerStatus>> {
        validate_name("backend", backend)?;
        let states = self.run(&format!("show servers state {backend}")).await?;
        let states = table(states.lines().skip_while(|line| !line.starts_with('#')), ' ')
            .ok_or_else(|| self.unexpected_response("show servers state", backend, &states))?;
        // Type 4 selects servers only. By its name, HAProxy would find a frontend of the same name first.
        let id = states.iter().find_map(|row| row.get("be_id")).map_or(backend, String::as_str);
        let figures = self.run(&format!("show stat {id} 4 -1")).await?;
        let figures = table(figures.lines(), ',')
            .ok_or_else(|| self.unexpected_response("show stat", backend, &figures))?;
        let status = |row: &Row| status(row, &figures);
        states.iter().map(status).collect::<Option<Vec<_>>>().ok_or_else(|| {
            StepError::new(Code::BalancerTooOld, format!("HAProxy on \"{}\" lacks required columns", self.0))
                .with_detail(
                    "The agent reads srv_name, srv_op_state, srv_admin_state, srv_uweight, srv_iweight, status, \
                     scur and stot. This version of HAProxy is not known to work.",
                )
        })
    }

    /// The command with which [`Runtime::routes`] reads one backend.
    pub fn routes_command(backend: &str) -> String {
        format!("show servers state {backend}")
    }

    /// The servers of these backends that have a TCP address.
    pub async fn routes(&self, backends: impl Iterator<Item = &str>) -> Result<Vec<Route>> {
        let commands =
            backends.map(|name| validate_name("backend", name).map(|()| Runtime::routes_command(name)));
        let states = self.run(&commands.collect::<Result<Vec<_>>>()?.join("; ")).await?;
        let rows = table(states.lines().skip_while(|line| !line.starts_with('#')), ' ')
            .ok_or_else(|| self.unexpected_response("show servers", "state", &states))?;
        Ok(rows.iter().filter_map(Route::of).collect())
    }

    /// The ID of the process that serves the socket. A reload starts a new one.
    pub async fn pid(&self) -> Result<Option<u32>> {
        let info = self.run("show info").await?;
        Ok(info.lines().find_map(|line| line.strip_prefix("Pid:")?.trim().parse().ok()))
    }

    /// Sets a server's weight. `false`: the backend's algorithm (`balance source`, `static-rr` and others
    /// without
    /// `hash-type consistent`) takes only 0 and the configured weight.
    pub async fn set_weight(&self, backend: &str, server: &str, weight: u32) -> Result<bool> {
        validate_name("backend", backend)?;
        validate_name("server", server)?;
        let response = self.run(&format!("set server {backend}/{server} weight {weight}")).await?;
        let response = response.trim();
        if response.is_empty() {
            return Ok(true);
        }
        // The runtime API has no error codes.
        if response.contains("static LB algorithm") {
            return Ok(false);
        }
        Err(StepError::new(
            Code::BalancerUnusable,
            format!(
                "HAProxy on \"{}\" refused to set the weight of {backend}/{server} to {weight}: {response}",
                self.0
            ),
        ))
    }

    /// Marks a server as up, until it has failed `fall` more checks. `false`: HAProxy refused.
    pub async fn mark_up(&self, backend: &str, server: &str) -> Result<bool> {
        validate_name("backend", backend)?;
        validate_name("server", server)?;
        let response = self.run(&format!("set server {backend}/{server} health up")).await?;
        Ok(response.trim().is_empty())
    }

    fn unexpected_response(&self, command: &str, backend: &str, response: &str) -> StepError {
        StepError::new(
            Code::BalancerUnusable,
            format!(
                "unexpected response from HAProxy on \"{}\" to \"{command} {backend}\": \"{}\"",
                self.0,
                response.trim()
            ),
        )
        .with_hint("Check that HAProxy has this backend.")
    }
}

/// Checks that a name cannot end a command or begin another one. HAProxy allows no other names (cfgparse.c,
/// `invalid_char`).
fn validate_name(what: &str, name: &str) -> Result<()> {
    let known = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    if !name.is_empty() && name.chars().all(known) {
        return Ok(());
    }
    Err(StepError::new(Code::BalancerUnusable, format!("invalid HAProxy {what} name \"{name}\""))
        .with_hint("Cancel the operation, correct the fleet file and apply it, and start again."))
}

type Row = HashMap<String, String>;

/// Reads a table whose first line names the columns after "# ".
fn table<'t>(mut lines: impl Iterator<Item = &'t str>, separator: char) -> Option<Vec<Row>> {
    let header = lines.next()?.strip_prefix('#')?.trim();
    let names: Vec<&str> = header.split(separator).collect();
    let row = |line: &str| {
        let fields = line.split(separator).map(str::to_owned);
        names.iter().map(|name| (*name).to_owned()).zip(fields).collect()
    };
    Some(lines.filter(|line| !line.trim().is_empty()).map(row).collect())
}

fn address(row: &Row) -> Option<SocketAddr> {
    Some(SocketAddr::new(row.get("srv_addr")?.parse().ok()?, row.get("srv_port")?.parse().ok()?))
}

fn status(row: &Row, figures: &[Row]) -> Option<ServerStatus> {
    let name = row.get("srv_name")?;
    let number = |column: &str| row.get(column)?.parse::<u32>().ok();
    let figures = figures.iter().find(|figures| figures.get("svname") == Some(name))?;
    let count = |column: &str| figures.get(column)?.parse().ok();
    let (op, admin) = (number("srv_op_state")?, number("srv_admin_state")?);
    Some(ServerStatus {
        name: name.clone(),
        weight: number("srv_uweight")?,
        configured: number("srv_iweight")?,
        up: RUNNING.contains(&op) && admin & OUT_OF_SERVICE == 0,
        check: figures.get("status")?.clone(),
        sessions: count("scur")?,
        sessions_total: count("stot")?,
        in_service: admin & OUT_OF_SERVICE == 0,
        address: address(row),
        last_check: LastCheck::of(figures),
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STATES: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight\n\
        3 reads 1 o2 127.0.0.1 2 0 90 1\n3 reads 2 n2 127.0.0.1 0 0 10 1\n3 reads 3 n3 127.0.0.1 2 8 10 1\n\n";
    const FIGURES: &str = "# pxname,svname,scur,stot,status,\nreads,o2,3,40,UP,\nreads,n2,0,2,DOWN 1/2,\nreads,n3,0,0,DRAIN,\n\n";

    #[test]
    fn tables_are_read_by_the_names_of_their_columns() {
        let states = table(STATES.lines().skip_while(|line| !line.starts_with('#')), ' ').unwrap();
        let figures = table(FIGURES.lines(), ',').unwrap();
        let read: Vec<ServerStatus> = states.iter().map(|row| status(row, &figures).unwrap()).collect();
        assert_eq!(
            read[0],
            ServerStatus {
                name: "o2".into(),
                weight: 90,
                configured: 1,
                up: true,
                check: "UP".into(),
                sessions: 3,
                sessions_total: 40,
                in_service: true,
                address: None,
                last_check: LastCheck::Absent,
            }
        );
        assert_eq!((read[1].up, read[1].check.as_str()), (false, "DOWN 1/2"));
        assert!(!read[2].up, "drained by an administrator");
        let renamed = STATES.replace("127.0.0.1 2 0 90", "127.0.0.1 2 64 90");
        let renamed = table(renamed.lines().skip(1), ' ').unwrap();
        assert!(status(&renamed[0], &figures).unwrap().up, "only its DNS name was changed");
        assert!(table("Can't find backend.\n".lines(), ' ').is_none());
        assert!(table("".lines(), ' ').is_none());
        let short = STATES.replace("srv_uweight", "other");
        let short = table(short.lines().skip(1), ' ').unwrap();
        assert_eq!(status(&short[0], &figures), None);
    }

    #[test]
    fn names_cannot_inject_commands() {
        for name in ["", "a b", "a;shutdown", "a\nb", "a/b"] {
            assert!(validate_name("server", name).is_err(), "{name:?}");
        }
        validate_name("server", "pg-1.a_b:5432").unwrap();
    }

    proptest! {
        #[test]
        fn any_response_is_a_table_or_none(
            lines in prop::collection::vec("(# |srv_name|srv_uweight|svname|status|scur|[0-9]{1,20}| |,|\\PC){0,12}", 0..6),
        ) {
            let text = lines.join("\n");
            for separator in [' ', ','] {
                for row in table(text.lines(), separator).unwrap_or_default() {
                    prop_assert_eq!(status(&row, &[]), None, "nothing is known of it");
                }
            }
        }

        #[test]
        fn columns_may_come_in_any_order(order in Just((0..9).collect::<Vec<usize>>()).prop_shuffle()) {
            let shuffled = STATES.lines().skip(1).filter(|line| !line.is_empty()).map(|line| {
                let (mark, rest) = if let Some(rest) = line.strip_prefix("# ") { ("# ", rest) } else { ("", line) };
                let fields: Vec<&str> = rest.split(' ').collect();
                format!("{mark}{}", order.iter().map(|at| fields[*at]).collect::<Vec<_>>().join(" "))
            });
            let text = shuffled.collect::<Vec<_>>().join("\n");
            let figures = table(FIGURES.lines(), ',').unwrap();
            let read = |text: &str| -> Vec<Option<ServerStatus>> {
                table(text.lines().skip_while(|line| !line.starts_with('#')), ' ').unwrap().iter().map(|row| status(row, &figures)).collect()
            };
            prop_assert_eq!(read(&text), read(STATES));
        }
    }
}
