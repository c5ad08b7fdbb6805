//! A connection for SQL.

use std::collections::HashMap;
use std::ops::Deref;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_common::pg_version::PgVersion;

use crate::Server;
use crate::dialect::{Dialect, Sql};
use crate::encoding::Charset;
use crate::encoding::stream::Converting;
use crate::orphans::Label;
use crate::socket::{self, Endpoint};
pub use pgleap_common::quote::{ident, literal};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_postgres::error::SqlState;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Connection, NoTls, Row, Socket, Statement};
use tokio_util::sync::{CancellationToken, DropGuard};

use pgleap_system::error::{Code, Result, StepError, WithContext};

/// How long a dropped connection may take to close properly. After that it is aborted, for example if it
/// still waits for a result.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Terminates these processes. Prepare the statement first: see [`Session::fetch`].
pub const TERMINATE: &str = "SELECT pg_terminate_backend(pid) FROM unnest($1::int[]) AS t(pid)";

/// All settings that change how values are printed and read.
pub const PRINTED_ALIKE: &str = "SET DateStyle = 'ISO, YMD'; SET IntervalStyle = 'postgres'; SET TimeZone = 'UTC'; \
    SET extra_float_digits = 3; SET bytea_output = 'hex'; SET lc_monetary = 'C'; SET xmloption = 'content'";

/// A connection. When it is dropped, it closes properly, so that the server does not log a lost client.
pub struct Session {
    // Rust drops the fields in this order. Without its client the driver terminates, and only then does
    // its time limit begin.
    client: Client,
    _closed: DropGuard,
    prepared: Mutex<HashMap<String, Statement>>,
    dialect: Dialect,
    /// The database's.
    encoding: String,
    /// `None`: the server converts to UTF-8.
    charset: Option<Charset>,
    /// Of a node.
    endpoint: Option<Endpoint>,
    /// Of a step.
    pub(crate) label: Option<Label>,
}

impl Session {
    /// Opens a connection. The caller has to make its `search_path` safe.
    pub async fn open(
        config: &Config,
        tls: impl MakeTlsConnect<Socket, Stream: Send + 'static>,
    ) -> Result<Session, tokio_postgres::Error> {
        Ok(Session::new(config.connect(tls).await?, None))
    }

    /// Logs in over a socket that is connected to this endpoint.
    pub(crate) async fn open_at(
        config: &Config,
        socket: socket::Socket,
        endpoint: Endpoint,
    ) -> Result<Session, tokio_postgres::Error> {
        Ok(Session::new(config.connect_raw(Converting::new(socket), NoTls).await?, Some(endpoint)))
    }

    fn new<S, T>((client, connection): (Client, Connection<S, T>), endpoint: Option<Endpoint>) -> Session
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let encoding = connection.parameter("server_encoding").unwrap_or("UTF8").to_owned();
        let version =
            connection.parameter("server_version").and_then(PgVersion::parse).unwrap_or(PgVersion(0));
        let closed = CancellationToken::new();
        tokio::spawn(drive(connection, closed.clone()));
        Session {
            client,
            _closed: closed.drop_guard(),
            prepared: Mutex::default(),
            dialect: Dialect::new(version, false),
            encoding,
            charset: None,
            endpoint,
            label: None,
        }
    }

    /// For a node's session: stops the server from converting text. See [`crate::encoding`].
    pub(crate) async fn use_database_encoding(&mut self) -> Result<(), tokio_postgres::Error> {
        if self.encoding == "UTF8" {
            return Ok(());
        }
        self.charset = match Charset::load(&self.client, &self.encoding).await {
            // A database without PL/pgSQL cannot be replicated, but has to be inspected.
            Err(error) if error.code() == Some(&tokio_postgres::error::SqlState::UNDEFINED_OBJECT) => None,
            charset => Some(charset?),
        };
        self.batch_execute(&format!("SET client_encoding = {}", literal(self.client_encoding()))).await
    }

    /// The encoding with which the session has begun.
    pub fn client_encoding(&self) -> &str {
        if self.charset.is_some() { &self.encoding } else { "UTF8" }
    }

    /// For the text in the data of `COPY` and of logical decoding. Other text is converted automatically.
    pub fn charset(&self) -> Charset {
        self.charset.clone().unwrap_or_default()
    }

    /// As `batch_execute`, for statements about roles and databases. Their text may have been written in a database with
    /// another encoding, and the server would refuse it as a query. Such statements run in a function, as superuser.
    pub async fn execute_shared(&self, sql: &str) -> Result<(), tokio_postgres::Error> {
        let Some(bytes) = self.charset().encode(sql).ok().filter(|_| crate::encoding::has_escapes(sql))
        else {
            return self.batch_execute(sql).await;
        };
        let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        self.batch_execute(&format!(
            "CREATE FUNCTION pg_temp.unchecked(bytea) RETURNS text STRICT LANGUAGE internal AS 'byteasend'; \
             DO $$ BEGIN EXECUTE pg_temp.unchecked(decode('{hex}', 'hex')); END $$; DROP FUNCTION pg_temp.unchecked(bytea)"
        ))
        .await
    }

    /// Cancels the running statement of a node's session, if possible.
    pub async fn cancel(&self) {
        if let Some(endpoint) = &self.endpoint
            && let Ok(socket) = endpoint.connect().await
        {
            let _ = self.cancel_token().cancel_query_raw(socket, NoTls).await;
        }
    }

    /// See [`Node::is_remote`].
    pub fn is_remote(&self) -> bool {
        matches!(self.endpoint, Some(Endpoint::Remote(_)))
    }

    /// The server's major version.
    pub fn version(&self) -> PgVersion {
        self.dialect.version
    }

    /// Whether the server replicates through [pglogical](crate::pglogical).
    pub fn uses_pglogical(&self) -> bool {
        self.dialect.pglogical
    }

    /// For a node's session. See [`Node::pglogical`].
    pub(crate) fn set_pglogical(&mut self, pglogical: bool) {
        self.dialect = Dialect::new(self.version(), pglogical);
    }

    /// See [`PgVersion::sql`].
    pub fn expand(&self, template: &'static str) -> String {
        self.version().sql(template)
    }

    /// Prepares a statement, once in this session.
    pub async fn ready(&self, sql: &str) -> std::result::Result<Statement, tokio_postgres::Error> {
        let known = self.prepared.lock().unwrap_or_else(PoisonError::into_inner).get(sql).cloned();
        if let Some(statement) = known {
            return Ok(statement);
        }
        let statement = self.prepare(sql).await?;
        self.prepared
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }

    /// Call this when a user's code has run in the session. It can replace prepared statements with its own.
    pub fn forget_prepared(&self) {
        self.prepared.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }

    /// As `query`, but prepares the statement only once in this session. Use it for statements that run
    /// often, or while clients wait. Use it for catalogs only, since a plan may be outdated after a change of
    /// a user's table.
    pub fn fetch<'a>(
        &'a self,
        sql: &'a str,
        parameters: &'a [&'a (dyn ToSql + Sync)],
    ) -> BoxFuture<'a, std::result::Result<Vec<Row>, tokio_postgres::Error>> {
        Box::pin(async move { self.client.query(&self.ready(sql).await?, parameters).await })
    }

    /// As [`Session::fetch`], for exactly one row.
    pub fn fetch_one<'a>(
        &'a self,
        sql: &'a str,
        parameters: &'a [&'a (dyn ToSql + Sync)],
    ) -> BoxFuture<'a, std::result::Result<Row, tokio_postgres::Error>> {
        Box::pin(async move { self.client.query_one(&self.ready(sql).await?, parameters).await })
    }
}

macro_rules! adapted {
    ($($name:ident($sql:ty $(, $parameters:ident: $of:ty)?) -> $result:ty;)*) => {
        /// The driver's methods, which first [adapt](Dialect::adapt) the statement. Their futures are boxed, or the
        /// compiler would prove them `Send` and generate them again for every caller.
        impl Session {
            $(
                #[doc = concat!("See [`Client::", stringify!($name), "`].")]
                pub fn $name<'a>(&'a self, sql: &'a $sql $(, $parameters: &'a $of)?) -> BoxFuture<'a, Result<$result, tokio_postgres::Error>> {
                    Box::pin(async move { self.client.$name(&*sql.adapted(self.dialect) $(, $parameters)?).await })
                }
            )*
        }
    };
}

adapted! {
    batch_execute(str) -> ();
    execute((impl Sql + ?Sized), parameters: [&'a (dyn ToSql + Sync)]) -> u64;
    prepare(str) -> Statement;
    query((impl Sql + ?Sized), parameters: [&'a (dyn ToSql + Sync)]) -> Vec<Row>;
    query_one((impl Sql + ?Sized), parameters: [&'a (dyn ToSql + Sync)]) -> Row;
    query_opt((impl Sql + ?Sized), parameters: [&'a (dyn ToSql + Sync)]) -> Option<Row>;
    query_typed(str, parameters: [(&'a (dyn ToSql + Sync), Type)]) -> Vec<Row>;
}

impl Deref for Session {
    type Target = Client;
    fn deref(&self) -> &Client {
        &self.client
    }
}

/// After this statement, the session reads only ordinary tables of users. Otherwise a user could replace a
/// table by a view after the check and before the read, and the superuser would call the view's functions (as
/// with pg_dump, CVE-2024-7348). Minor versions from before August 2024 do not have this setting.
pub const NO_VIEWS: &str = "SELECT set_config(name, 'view, foreign-table', false) FROM pg_catalog.pg_settings \
    WHERE name = 'restrict_nonsystem_relation_kind'";

/// Connects to one database of the node. Empties `search_path`, so that nothing in a user's schema can
/// replace a catalog function. Names in statements must be qualified or come from `pg_catalog`.
pub async fn connect(node: &Node, database: &str) -> Result<Session> {
    node.connect(database).await
}

/// As [`connect`], within a time limit. Sessions that are open keep working while the postmaster hangs, so only a new
/// one shows that a server accepts clients.
pub async fn connect_within(node: &Node, database: &str, limit: Duration) -> Result<Session> {
    tokio::time::timeout(limit, connect(node, database)).await.unwrap_or_else(|_| {
        let message = format!(
            "PostgreSQL on node {} did not accept a new connection within {} ms",
            node.name,
            limit.as_millis()
        );
        Err(StepError::timeout(Code::AttemptPrimaryUnavailable, message)
            .with_sqlstate(&SqlState::SQLCLIENT_UNABLE_TO_ESTABLISH_SQLCONNECTION))
    })
}

/// Drives the connection until it ends. After the session was dropped, only for a limited time.
async fn drive<C: Future<Output = std::result::Result<(), tokio_postgres::Error>>>(
    connection: C,
    closed: CancellationToken,
) {
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = &mut connection => ended,
        () = closed.cancelled() => tokio::time::timeout(CLOSE_TIMEOUT, connection).await.unwrap_or(Ok(())),
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection closed");
    }
}

/// Connects to a database that nearly every server has: `postgres`, or else `template1`.
pub async fn connect_any(node: &Node) -> Result<Session> {
    match connect(node, "postgres").await {
        Ok(session) => Ok(session),
        Err(error) => connect(node, "template1").await.map_err(|_| error),
    }
}

/// Whether the server is in recovery: a standby, or not promoted yet.
pub async fn in_recovery(session: &Session) -> Result<bool> {
    let row = session.fetch_one("SELECT pg_is_in_recovery()", &[]).await;
    Ok(row.with_context(|| "could not check whether the server is in recovery")?.get(0))
}

/// Returns those of the databases that exist and accept connections, in the given order.
pub async fn existing(node: &Node, databases: &[String]) -> Result<Vec<String>> {
    let session = connect_any(node).await?;
    let sql = "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 \
        AND datname::text = ANY ($1)";
    let rows = session.query(sql, &[&databases]).await.with_context(|| "could not list databases")?;
    let existing: std::collections::HashSet<String> = rows.iter().map(|row| row.get(0)).collect();
    Ok(databases.iter().filter(|name| existing.contains(*name)).cloned().collect())
}

/// As [`existing`], and the other databases that have a schema with this prefix: pending ones, copies and restored dumps.
pub async fn with_copies(node: &Node, databases: &[String], prefix: &str) -> Result<Vec<String>> {
    let (mut found, context) = (existing(node, databases).await?, || "could not list databases");
    let others = concat!(
        "SELECT datname::text FROM pg_database WHERE datallowconn AND datconnlimit <> -2 \
        AND datname::text <> ALL ($1) AND NOT ",
        crate::is_providers_database!()
    );
    for row in connect_any(node).await?.query(others, &[&databases]).await.with_context(context)? {
        let session = match connect(node, row.get(0)).await {
            Err(_) if existing(node, &[row.get(0)]).await?.is_empty() => continue,
            // pg_hba.conf rejects the agent, and the operation could not end because of a database that it does not replicate.
            Err(error) if error.sqlstate.starts_with("28") => {
                tracing::warn!(reason = %error, "a database may still contain pgleap's objects");
                continue;
            }
            session => session?,
        };
        let schemas =
            session.execute("SELECT FROM pg_namespace WHERE strpos(nspname, $1) = 1", &[&prefix]).await;
        found.extend((schemas.with_context(context)? > 0).then(|| row.get(0)));
    }
    Ok(found)
}

/// The first characters of `pg_stat_activity.query`. The server cannot count them if they are in another database's
/// encoding.
pub fn query_start(query: &str, length: usize) -> String {
    query.chars().take(length).collect()
}

/// Reads a `pg_lsn` column, which the query must select as text (`lsn::text`). NULL becomes [`Lsn::INVALID`].
pub fn lsn(row: &Row, column: &str) -> Result<Lsn> {
    let context = || format!("could not read column \"{column}\"");
    let text: Option<&str> = row.try_get(column).with_context(context)?;
    text.map_or(Ok(Lsn::INVALID), |t| {
        t.parse().map_err(|error| StepError::unspecified(format!("{}: {error}", context())))
    })
}
