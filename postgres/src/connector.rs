//! Where, as whom and with which settings the agent connects to one of its nodes.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::event_triggers::quiet_login;
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};
use postgres_protocol::message::frontend;
use tokio::time::timeout;
use tokio_postgres::Config;
use tokio_postgres::error::SqlState;

use crate::authentication::Secret;
use crate::dialect::Dialect;
use crate::socket::{Endpoint, Socket, send};
use crate::sql::Session;
use crate::{Server, authentication, encoding, orphans, remote};

/// pgleap's own event triggers fire again after the login. Those of users are kept from firing by replica mode; see
/// [`pgleap_common::statements::event_triggers`].
const EVENT_TRIGGERS: &str = "SELECT CASE current_setting('event_triggers', true) \
      WHEN 'off' THEN set_config('event_triggers', 'on', false) END, \
    CASE WHEN EXISTS (SELECT FROM pg_event_trigger WHERE evtname !~ '^!?pgleap_' AND evtevent <> 'login') \
      THEN set_config('session_replication_role', 'replica', false) END";

/// The server has to notice a lost agent, whose sessions may hold locks, snapshots and slots.
const REMOTE_OPTIONS: &str =
    "-c tcp_keepalives_idle=10 -c tcp_keepalives_interval=5 -c tcp_keepalives_count=3";

const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// These override the defaults of the role and of the database, whose owner may have chosen them.
fn settings(version: PgVersion) -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = [
        ("role", "none"),
        ("standard_conforming_strings", "on"),
        ("search_path", ""),
        // pgleap's own DDL is not replicated.
        ("pgleap.local", "on"),
        ("statement_timeout", "0"),
        ("lock_timeout", "0"),
        ("idle_in_transaction_session_timeout", "0"),
        ("client_min_messages", "warning"),
        ("default_transaction_read_only", "off"),
        ("default_transaction_isolation", "read committed"),
        // Synchronous standbys may not exist yet, or no longer, while a step runs or is undone.
        ("synchronous_commit", "local"),
    ];
    all.into_iter()
        // Compiling a statement about the catalogs takes longer than running it.
        .chain(version.has(Feature::Jit).then_some(("jit", "off")))
        .chain(version.has(Feature::IdleSessionTimeout).then_some(("idle_session_timeout", "0")))
        .chain(version.has(Feature::TransactionTimeout).then_some(("transaction_timeout", "0")))
}

/// One database of a node. A local node is reached over its socket and as its superuser, which needs no credentials.
pub(crate) struct Connector<'a> {
    node: &'a Node,
    database: &'a str,
    endpoint: Endpoint,
    /// The endpoint in words.
    place: String,
    password: Option<String>,
}

impl<'a> Connector<'a> {
    pub fn new(node: &'a Node, database: &'a str) -> Result<Self> {
        if let Some(login) = node.remote_login() {
            let password = Some(remote::password(&login, database)?);
            let place = format!("host {}, port {}", login.host, login.port);
            return Ok(Connector {
                node,
                database,
                endpoint: Endpoint::Remote(Box::new(login)),
                place,
                password,
            });
        }
        let host = node.local_host()?;
        let port = host.port();
        let endpoint = Endpoint::Local(host.socket_dir().join(format!(".s.PGSQL.{port}")));
        let place = format!("port {port}, socket directory \"{}\"", host.socket_dir().display());
        Ok(Connector { node, database, endpoint, place, password: None })
    }

    async fn connect(&self) -> Result<Socket> {
        self.endpoint.connect().await.map_err(|cause| self.error(&cause))
    }

    fn options(&self) -> &'static str {
        if self.node.is_remote() { REMOTE_OPTIONS } else { quiet_login(self.node.major) }
    }

    async fn log_in(&self, options: &str) -> Result<Session> {
        let mut config = Config::new();
        config.user(&self.node.superuser).dbname(self.database).application_name("pgleap").options(options);
        if let Some(password) = &self.password {
            config.password(password);
        }
        Session::open_at(&config, self.connect().await?, self.endpoint.clone())
            .await
            .map_err(|cause| self.error(&cause))
    }

    /// Fails unless the server confirms this secret of another role. It checks privileges and the role's connection limit
    /// only afterwards.
    pub async fn confirm(&self, role: &str, secret: Secret<'_>) -> io::Result<()> {
        let (mut socket, mut messages) = (self.endpoint.connect().await?, BytesMut::new());
        let parameters = [("user", role), ("database", self.database), ("application_name", "pgleap")];
        frontend::startup_message(parameters, &mut messages)?;
        send(&mut socket, &messages.split()).await?;
        let was_asked = timeout(LOGIN_TIMEOUT, authentication::log_in(&mut socket, role, secret)).await??;
        if !matches!(secret, Secret::Scram(_)) {
            // Otherwise the server logs a lost connection.
            frontend::terminate(&mut messages);
            let _ = send(&mut socket, &messages).await;
            let _ = timeout(LOGIN_TIMEOUT, tokio::io::copy(&mut socket, &mut tokio::io::sink())).await;
        }
        was_asked.then_some(()).ok_or_else(|| io::Error::other("the server asks for no password"))
    }

    pub async fn session(&self) -> Result<Session> {
        // `check` explains a role that is not a superuser, and a server of another version.
        let refusals = [SqlState::INSUFFICIENT_PRIVILEGE, SqlState::UNDEFINED_OBJECT];
        let mut session = match self.log_in(self.options()).await {
            Err(error) if refusals.iter().any(|code| error.has_sqlstate(code)) => self.log_in("").await?,
            session => session?,
        };
        session.set_pglogical(self.node.pglogical);
        // Unlike parameters of the login, SET leaves the server's own values in pg_settings.reset_val.
        let set = String::from_iter(
            settings(session.version()).map(|(name, value)| format!("SET {name} = '{value}';")),
        );
        // A standby refuses a query in a transaction that is serializable by default.
        let all = format!("SET TRANSACTION ISOLATION LEVEL READ COMMITTED;{set}{EVENT_TRIGGERS}");
        let prepared = match session.batch_execute(&all).await {
            // `check` names the missing privilege.
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => {
                session.batch_execute(&set).await
            }
            prepared => prepared,
        };
        prepared.map_err(|cause| self.error(&cause))?;
        session.use_database_encoding().await.map_err(|cause| self.error(&cause))?;
        let label = Box::pin(orphans::label(&session, self.node.id())).await;
        session.label = label.map_err(|error| error.with_code(Code::ConnectionFailed))?;
        Ok(session)
    }

    /// Logs in with further settings and sends the commands, without waiting for a response.
    pub async fn socket(&self, more: &[(&str, &str)], commands: &[&str]) -> Result<Socket> {
        // A name that is not Unicode can be written only in the database's encoding.
        let session = match commands.iter().any(|command| encoding::has_escapes(command)) {
            true => Some(Box::pin(self.session()).await?),
            false => None,
        };
        let charset = session.as_ref().map(Session::charset).unwrap_or_default();
        let mut parameters = vec![
            ("user", self.node.superuser.as_str()),
            ("database", self.database),
            ("options", self.options()),
            ("client_encoding", session.as_ref().map_or("UTF8", Session::client_encoding)),
        ];
        for setting in settings(PgVersion(self.node.major)) {
            parameters.push(setting);
        }
        parameters.extend(more);
        let mut socket = self.connect().await?;
        let start = async {
            let mut messages = BytesMut::new();
            frontend::startup_message(parameters, &mut messages)?;
            if let Some(password) = &self.password {
                send(&mut socket, &messages.split()).await?;
                Box::pin(authentication::log_in(&mut socket, &self.node.superuser, Secret::Plain(password)))
                    .await?;
            }
            for command in commands {
                let command = Dialect::new(PgVersion(self.node.major), self.node.pglogical).adapt(command);
                let command = charset.encode(&command).map_err(|_| ErrorKind::InvalidInput)?;
                messages.put_u8(b'Q');
                messages.put_i32(i32::try_from(command.len() + 5).map_err(io::Error::other)?);
                messages.put_slice(std::ffi::CString::new(command)?.as_bytes_with_nul());
            }
            send(&mut socket, &messages).await.map(|()| socket)
        };
        start.await.map_err(|cause| self.error(&cause))
    }

    fn error(&self, cause: &(impl Error + 'static)) -> StepError {
        let error = StepError::from_error(cause).context(format!(
            "could not connect to database \"{}\" of node {} ({})",
            self.database, self.node.name, self.place
        ));
        let kind = cause.source().unwrap_or(cause).downcast_ref().map(io::Error::kind);
        if matches!(kind, Some(ErrorKind::ConnectionRefused | ErrorKind::NotFound)) {
            error
                .with_code(Code::ServerDown)
                .with_detail("The server is not running.")
                .with_hint("Start the server, then retry.")
        } else if error.has_sqlstate(&SqlState::UNDEFINED_DATABASE) {
            error.with_code(Code::ConnectionFailed).with_hint(
                "If it was dropped, or lost in a failover, run \"pgleap database exclude\" for it, then retry.",
            )
        } else {
            error.with_code(Code::ConnectionFailed)
        }
    }
}
