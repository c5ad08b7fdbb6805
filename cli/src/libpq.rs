//! Read-only connections that follow libpq's conventions, without libpq.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use nix::unistd::{User, geteuid};
use pgleap_common::quote::conninfo_value;
use pgleap_postgres::libpq::{Parameters, tls};
use pgleap_postgres::sql::Session;
use pgleap_postgres::{Server, ServerId};
use pgleap_system::error::{Result, StepError, WithContext};
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;

/// Sent with the login. `SET` through a pooler would change the sessions of other clients.
const OPTIONS: &str = "-c default_transaction_read_only=on -c search_path= -c standard_conforming_strings=on -c lock_timeout=10s -c statement_timeout=0 -c role=none";
const SOCKET_DIRS: [&str; 2] = ["/var/run/postgresql", "/tmp"];
const CONNECT_TIMEOUT_SECONDS: u64 = 15;

/// The login to one server.
pub(crate) struct Login {
    parameters: Parameters,
    modes: &'static [SslMode],
    tls: MakeRustlsConnect,
    user: String,
    /// The server's position in the lists `host`, `hostaddr` and `port`.
    index: usize,
}

impl Login {
    /// Connects to the first of the hosts that is a primary.
    pub async fn to_primary(connection_string: &str) -> Result<(Login, Session)> {
        Login::with(Parameters::resolve(connection_string).map_err(StepError::unspecified)?).await
    }

    /// As [`Login::to_primary`].
    pub async fn with(parameters: Parameters) -> Result<(Login, Session)> {
        let (modes, tls) = tls::of(&parameters).map_err(|error| StepError::unspecified(error.to_string()))?;
        let user = parameters
            .get("user")
            .map(str::to_owned)
            .or_else(|| Some(User::from_uid(geteuid()).ok()??.name))
            .unwrap_or_default();
        let database = parameters.get("dbname").unwrap_or(&user).to_owned();
        let hosts =
            parameters.get("host").or(parameters.get("hostaddr")).unwrap_or_default().split(',').count();
        let (mut login, mut errors) =
            (Login { parameters, modes, tls: MakeRustlsConnect::new(tls), user, index: 0 }, Vec::new());
        for index in 0..hosts {
            login.index = index;
            let mut connected = login.connect(&database).await;
            // The library has no code for this error.
            if connected.as_ref().is_err_and(|error| error.message.ends_with("password missing")) {
                login.prompt().map_err(StepError::unspecified)?;
                connected = login.connect(&database).await;
            }
            errors.push(match connected {
                Ok(session) if !pgleap_postgres::sql::in_recovery(&session).await? => {
                    return Ok((login, session));
                }
                Ok(_) => format!("the server at {} is a standby; connect to the primary", login.host()),
                Err(error) => error.to_string(),
            });
        }
        Err(StepError::unspecified(errors.join("; ")))
    }

    /// Asks for the password on a terminal. Otherwise the error says how to supply it.
    fn prompt(&mut self) -> Result<(), String> {
        let user = &self.user;
        let file = self.parameters.path("passfile", ".pgpass");
        let cause = if file.metadata().is_ok_and(|found| found.permissions().mode() & 0o077 != 0) {
            format!("password file \"{}\" is ignored, because it has group or world access", file.display())
        } else {
            format!("neither PGPASSWORD nor \"{}\" has it", file.display())
        };
        let (terminal, error) =
            (console::Term::stderr(), format!("the server requires a password, but {cause}"));
        if !std::io::IsTerminal::is_terminal(&std::io::stdin()) || !terminal.is_term() {
            return Err(error);
        }
        let typed = terminal
            .write_str(&format!("{error}\nPassword for user {user}: "))
            .and_then(|()| terminal.read_secure_line());
        self.parameters.set("password", typed.map_err(|_| error)?);
        Ok(())
    }

    fn listed(&self, name: &str) -> Option<&str> {
        self.parameters.get(name)?.split(',').cycle().nth(self.index).filter(|value| !value.is_empty())
    }

    /// An entry for the database of the connection string also serves the server's other databases.
    pub fn password(&self, database: &str) -> Option<String> {
        let host = if SOCKET_DIRS.contains(&self.host()) { "localhost" } else { self.host() };
        [database, self.parameters.get("dbname").unwrap_or(&self.user)]
            .iter()
            .find_map(|database| self.parameters.password([host, self.port(), database, &self.user]))
    }

    pub fn port(&self) -> &str {
        self.listed("port").unwrap_or("5432")
    }

    /// The host's name or address, or a socket directory.
    pub fn host(&self) -> &str {
        let socket = || {
            SOCKET_DIRS
                .into_iter()
                .find(|directory| Path::new(&format!("{directory}/.s.PGSQL.{}", self.port())).exists())
        };
        self.listed("host").or(self.listed("hostaddr")).or_else(socket).unwrap_or(SOCKET_DIRS[0])
    }

    async fn attempt(&self, database: &str, mode: SslMode) -> Result<Session> {
        let (host, port, get) = (self.host(), self.port(), |name| self.parameters.get(name));
        let context = || format!("could not connect to database \"{database}\" at {host}");
        let given = [
            ("port", Some(port)),
            ("hostaddr", self.listed("hostaddr")),
            ("channel_binding", get("channel_binding")),
            ("sslnegotiation", get("sslnegotiation")),
        ];
        let given: String = given
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}={} ", conninfo_value(value?))))
            .collect();
        let mut config: Config = given.parse().with_context(context)?;
        config
            .host(host)
            .user(&self.user)
            .dbname(database)
            .ssl_mode(mode)
            .application_name(get("application_name").unwrap_or("pgleap"))
            .options(format!("{} {OPTIONS}", get("options").unwrap_or_default()));
        if let Some(password) = self.password(database) {
            config.password(password);
        }
        let seconds = get("connect_timeout")
            .and_then(|text| text.parse().ok())
            .filter(|seconds| *seconds > 0)
            .unwrap_or(CONNECT_TIMEOUT_SECONDS);
        let session =
            tokio::time::timeout(Duration::from_secs(seconds), Session::open(&config, self.tls.clone()))
                .await
                .with_context(context)?
                .with_context(context)?;
        let sql = "SELECT pg_catalog.current_setting('transaction_read_only'), \
            pg_catalog.current_setting('search_path')";
        if !session
            .query_typed(sql, &[])
            .await
            .with_context(context)?
            .iter()
            .any(|row| (row.get(0), row.get(1)) == ("on", ""))
        {
            return Err(StepError::unspecified(
                "a pooler has ignored the session's settings; connect to PostgreSQL directly",
            )
            .context(context()));
        }
        // Compiling the catalog queries takes longer than running them.
        session
            .batch_execute("SELECT set_config(name, 'off', false) FROM pg_settings WHERE name = 'jit'")
            .await
            .with_context(context)?;
        Ok(session)
    }
}

#[async_trait::async_trait]
impl Server for Login {
    fn id(&self) -> ServerId {
        ServerId(format!("{}:{}", self.host(), self.port()))
    }

    async fn connect(&self, database: &str) -> Result<Session> {
        let modes = if self.host().starts_with('/') && self.listed("hostaddr").is_none() {
            &[SslMode::Disable]
        } else {
            self.modes
        };
        match (self.attempt(database, modes[0]).await, modes.get(1)) {
            // Not after a wrong password, which would be sent again without TLS.
            (Err(first), Some(mode)) if first.sqlstate != "28P01" => {
                self.attempt(database, *mode).await.map_err(|_| first)
            }
            (result, _) => result,
        }
    }
}
