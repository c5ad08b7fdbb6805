//! Looks up changed rows in one table and its indexes. Like a [reader](read::Reader), it does so as the table's
//! owner, in a read-only transaction that is rolled back.

use std::collections::{HashMap, HashSet};

use pgleap_postgres::encoding::Charset;
use pgleap_postgres::pgoutput::{Cell, Relation};
use pgleap_postgres::run_as::read;
use pgleap_postgres::sql::{self, Session, ident, literal};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio_postgres::types::Json;

/// Longer values are not looked up.
const MAX_VALUE_BYTES: usize = 8 << 10;

/// The statements contain users' rows, so they stay out of the log and the statistics views. A function can ignore
/// the timeout, but not the loss of the agent.
const SETTINGS: &str = "SET lock_timeout = '10ms'; SET statement_timeout = '5s'; SET enable_seqscan = off; \
    SET row_security = off; \
    SET max_parallel_workers_per_gather = 0; SET track_activities = off; SET log_min_messages = panic; \
    SET pg_stat_statements.track = 'none'; \
    SELECT set_config('client_connection_check_interval', '200ms', false) \
    WHERE current_setting('server_version_num')::int >= 140000";

#[derive(Deserialize)]
struct Column {
    attnum: i16,
    is_key: bool,
    is_indexed: bool,
    is_toastable: bool,
}

/// The result of `lookup.sql`.
pub(super) struct Lookup {
    pub table: String,
    owner: u32,
    role: u32,
    /// In the publisher's order. DDL may not have arrived yet.
    columns: Vec<Option<Column>>,
    query: String,
}

impl Lookup {
    /// `None`: the table is missing, or has no index.
    pub async fn of(session: &Session, relation: &Relation) -> Result<Option<Lookup>> {
        let table = format!("{}.{}", ident(&relation.schema), ident(&relation.name));
        let rows = session
            .fetch(&session.expand(include_str!("lookup.sql")), &[&table])
            .await
            .with_context(|| format!("could not read the indexes of table {table}"))?;
        let Some(row) = rows.first() else { return Ok(None) };
        let Json::<HashMap<String, Column>>(mut by_name) = row.get(2);
        let columns = relation.columns.iter().map(|column| by_name.remove(&column.name)).collect();
        Ok(Some(Lookup {
            table,
            owner: row.get(0),
            role: row.get(1),
            columns,
            query: literal(row.get::<_, &str>(3)),
        }))
    }

    /// One element of a batch. `key` is the row that identifies the existing one.
    pub fn change(&self, key: Option<&[Cell<'_>]>, new: Option<&[Cell<'_>]>, charset: &Charset) -> Value {
        let mut fields = Map::from_iter([("is_new".to_owned(), new.is_some().into())]);
        for (at, column) in self.columns.iter().enumerate() {
            let Some(Column { attnum, is_key, is_indexed, is_toastable }) = column else { continue };
            for (prefix, row, is_wanted) in [('o', key, is_key), ('n', new, is_indexed)] {
                if let Some(Cell::Text(text)) = row.and_then(|row| row.get(at))
                    && *is_wanted
                    && text.len() <= MAX_VALUE_BYTES
                {
                    fields.insert(format!("{prefix}{attnum}"), charset.decode(text).into());
                }
            }
            if *is_toastable && key.is_some() && new.and_then(|row| row.get(at)) != Some(&Cell::Unchanged) {
                fields.insert(format!("t{attnum}"), true.into());
            }
        }
        fields.into()
    }
}

pub(super) struct Connection {
    pub session: Session,
    pub pid: i32,
    /// Those for which the session has a function.
    roles: HashSet<u32>,
}

impl Connection {
    pub async fn open(node: &Node, database: &str) -> Result<Connection> {
        let (session, context) = (sql::connect(node, database).await?, || "could not prepare a session");
        session.batch_execute(&format!("{}; {SETTINGS}", sql::PRINTED_ALIKE)).await.with_context(context)?;
        let pid = session.query_one("SELECT pg_backend_pid()", &[]).await.with_context(context)?.get(0);
        Ok(Connection { session, pid, roles: HashSet::new() })
    }

    pub async fn run(&mut self, lookup: &Lookup, changes: Vec<Value>) -> Result<(), tokio_postgres::Error> {
        let Lookup { table, owner, role, query, .. } = lookup;
        let function = format!("pgleap_read_{role}");
        let create = if self.roles.contains(role) {
            String::new()
        } else {
            read::create_function(&function, &role.to_string())
        };
        // One message, so that no lock is held while the server waits for the agent.
        let statements = format!(
            "{create}; BEGIN READ ONLY; LOCK ONLY {table} IN ACCESS SHARE MODE NOWAIT; \
             SELECT (SELECT n FROM pg_temp.{function}({query}, ARRAY[{}]) AS r(n bigint)) FROM pg_class \
             WHERE oid = {}::regclass AND relowner = {owner} AND relkind = 'r'; ROLLBACK",
            literal(&Value::from(changes).to_string()),
            literal(table)
        );
        let result = self.session.batch_execute(&statements).await;
        match result {
            Ok(()) => drop(self.roles.insert(*role)),
            Err(_) => self.session.batch_execute("ROLLBACK").await?,
        }
        result
    }
}
