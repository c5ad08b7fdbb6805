//! Where, as whom and with which settings the agent connects to one of its nodes.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::BytesMut;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError};
use postgres_protocol::message::frontend;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, NoTls};

use crate::sql::Session;
use crate::{LocalHost, Server};

/// The socket is local, so this limit matters only for a hung server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// These override the defaults of the role and of the database, whose owner may have chosen them.
fn settings(version: PgVersion) -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = [
        ("role", "none"),
        ("standard_conforming_strings", "on"),
        ("search_path", ""),
        // pgleap's own DDL is not replicated.
        ("pgleap.local", "on"),
        // Compiling a statement about the catalogs takes longer than running it.
        ("jit", "off"),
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
        .chain(version.has(Feature::IdleSessionTimeout).then_some(("idle_session_timeout", "0")))
        .chain(version.has(Feature::TransactionTimeout).then_some(("transaction_timeout", "0")))
}

/// One database, over the node's own socket and as its superuser, which needs no credentials.
pub(crate) struct Connector<'a> {
    node: &'a Node,
    database: &'a str,
    host: LocalHost<'a>,
    port: u32,
}

impl<'a> Connector<'a> {
    pub fn new(node: &'a Node, database: &'a str) -> Result<Self> {
        let host = node.local_host()?;
        Ok(Connector { node, database, host, port: host.port() })
    }

    pub async fn session(&self) -> Result<Session> {
        let mut config = Config::new();
        config
            .host_path(self.host.socket_dir())
            .port(self.port.try_into().map_err(|cause| self.error(&cause))?)
            .user(&self.node.superuser)
            .dbname(self.database)
            .application_name("pgleap")
            .connect_timeout(CONNECT_TIMEOUT);
        let session = Session::open(&config, NoTls).await.map_err(|cause| self.error(&cause))?;
        // Unlike parameters of the login, SET leaves the server's own values in pg_settings.reset_val.
        let set = String::from_iter(
            settings(session.version()).map(|(name, value)| format!("SET {name} = '{value}';")),
        );
        session.batch_execute(&set).await.map_err(|cause| self.error(&cause))?;
        Ok(session)
    }

    /// Logs in with further settings and sends the commands, without waiting for a response.
    pub async fn socket(&self, more: &[(&str, &str)], commands: &[&str]) -> Result<UnixStream> {
        let mut parameters = vec![
            ("user", self.node.superuser.as_str()),
            ("database", self.database),
            ("client_encoding", "UTF8"),
        ];
        for setting in settings(PgVersion(self.node.major)) {
            parameters.push(setting);
        }
        parameters.extend(more);
        let send = async {
            let mut messages = BytesMut::new();
            frontend::startup_message(parameters, &mut messages)?;
            commands.iter().try_for_each(|command| frontend::query(command, &mut messages))?;
            let mut socket =
                UnixStream::connect(self.host.socket_dir().join(format!(".s.PGSQL.{}", self.port))).await?;
            socket.write_all(&messages).await.map(|()| socket)
        };
        send.await.map_err(|cause| self.error(&cause))
    }

    fn error(&self, cause: &(impl Error + 'static)) -> StepError {
        let error = StepError::from_error(cause).context(format!(
            "could not connect to database \"{}\" of node {} (port {}, socket directory \"{}\")",
            self.database,
            self.node.name,
            self.port,
            self.host.socket_dir().display()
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
