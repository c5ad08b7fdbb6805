//! Brings the SQL that an earlier release has installed to this agent's version. No other code knows an earlier one.
//! `docs/design/ddl.md` explains the design.
//!
//! | version | release | migration |
//! | --- | --- | --- |
//! | 1 | 0.2 | by the publisher, through replication: `first.rs` |
//! | 2 and later | 0.3 and later | by each primary on its own: [`run`] |

mod first;

use std::collections::HashMap;
use std::sync::Arc;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::ddl::{self as statements, VERSION};
use pgleap_common::statements::identity;
use pgleap_common::tls::TlsIdentity;
use pgleap_postgres::sql::{self, Session};
use pgleap_postgres::{ddl, shared};
use pgleap_proto::node::Node;
use pgleap_proto::side::Side;
use pgleap_proto::traffic::Cluster;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext, required};

use crate::replication::copy::target::Target;

/// The application's DDL waits behind the locks of a migration.
const TIMEOUTS: &str = "SET lock_timeout = '200ms'; SET statement_timeout = '30s'";

/// A step and a task may want to migrate the same database.
static MIGRATING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// The version of the SQL in the operation's schema, unless that is the current one or there is none. The first two
/// declare no number.
async fn other_version(session: &Session, schema: &str) -> Result<Option<i32>> {
    Ok(match ddl::declared_version(session, schema).await? {
        Some(VERSION) => None,
        Some(version) => Some(version),
        None if ddl::has_functions(session, schema).await? => Some(2),
        None => ddl::is_recorded(session, schema).await?.then_some(1),
    })
}

/// Whether the session's database has SQL of another version than this agent's.
pub async fn is_pending(session: &Session, schema: &str) -> Result<bool> {
    Ok(other_version(session, schema).await?.is_some())
}

/// The function that records a gap where the SQL has no `record_span` yet.
pub(crate) async fn gap_function(
    session: &Session,
    schema: &str,
    is_skip: bool,
) -> Result<Option<&'static str>> {
    Ok(match ddl::declared_version(session, schema).await? {
        Some(12..) => None,
        Some(5..) if is_skip => Some("record_skip"),
        _ => Some("record_gap"),
    })
}

/// The message for a node with a database whose migration [is pending](is_pending).
pub(crate) fn not_migrated(node: &Node) -> String {
    format!("pgleap's SQL functions on node {} have not been migrated", node.name)
}

/// Fails while the migration of the session's database [is pending](is_pending).
pub(crate) async fn refuse_pending(
    session: &Session,
    node: &Node,
    database: &str,
    schema: &str,
) -> Result<()> {
    if !is_pending(session, schema).await? {
        return Ok(());
    }
    Err(StepError::new(Code::MigrationDelayed, format!("database \"{database}\": {}", not_migrated(node)))
        .with_hint("The agent migrates them automatically. Run \"pgleap status\" to see what delays that."))
}

/// The result of an attempt to migrate a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// It needs no migration, or cannot be inspected now.
    NothingToDo,
    /// This attempt has migrated it.
    Migrated,
    /// It will be migrated. The text says when.
    Waiting(&'static str),
}

/// The migration of one primary, from any version.
pub struct Migration {
    config: Arc<AgentConfig>,
    tls: TlsIdentity,
    cluster: Cluster,
    side: Side,
    node: Node,
    /// Whether the operation has reached the phase `route`.
    is_routed: bool,
    /// For each database of version 1, a transaction ID from after its tables were listed.
    listed: HashMap<String, String>,
}

impl Migration {
    /// For the primary `node` of `side`. `is_routed`: the operation has reached the phase `route`.
    pub fn new(
        config: &Arc<AgentConfig>,
        tls: &TlsIdentity,
        cluster: &Cluster,
        side: Side,
        node: &Node,
        is_routed: bool,
    ) -> Migration {
        Migration {
            config: config.clone(),
            tls: tls.clone(),
            cluster: cluster.clone(),
            side,
            node: node.clone(),
            is_routed,
            listed: HashMap::new(),
        }
    }

    /// Does what is possible now in one database.
    pub async fn advance(&mut self, database: &str) -> Result<Progress> {
        let schema = &self.cluster.tag;
        let version = async { other_version(&*shared::session(&self.node, database).await?, schema).await };
        // The monitor reports a database that does not respond.
        let Ok(Some(version)) = version.await else { return Ok(Progress::NothingToDo) };
        if version > VERSION {
            let message =
                format!("a later release has installed version {version}, so the agent needs an update");
            return Err(StepError::new(Code::MigrationDelayed, message));
        }
        let session = sql::connect(&self.node, database).await?;
        if sql::in_recovery(&session).await? {
            return Ok(Progress::NothingToDo);
        }
        let old = required(&required(&self.cluster.old_leader, "old_leader")?.node, "node")?.major;
        if version == 1 {
            return self.replace_first(&session, database, PgVersion(old)).await;
        }
        run(&self.node, database, schema, old).await.map(|()| Progress::Migrated)
    }
}

/// Migrates one database of a primary from version 2 or later. Version 1 and newer versions are left as they are.
pub async fn run(node: &Node, database: &str, schema: &str, old_major: u32) -> Result<()> {
    let session = sql::connect(node, database).await?;
    let _alone = MIGRATING.lock().await;
    replace_functions(node, &session, database, schema, old_major).await?;
    if session.version().has(Feature::Jit) && !PgVersion(old_major).has(Feature::Jit) {
        let altered = session.batch_execute(&statements::disable_jit(schema)).await;
        altered.with_context(|| format!("could not alter pgleap's functions in database \"{database}\""))?;
    }
    Ok(())
}

async fn replace_functions(
    node: &Node,
    session: &Session,
    database: &str,
    schema: &str,
    old_major: u32,
) -> Result<()> {
    let context = || format!("could not migrate pgleap's functions in database \"{database}\"");
    let Some(from @ 2..VERSION) = other_version(session, schema).await? else { return Ok(()) };
    if !ddl::is_trusted(session, schema).await? {
        let message = format!("schema \"{schema}\" does not belong to a superuser");
        return Err(StepError::new(Code::MigrationDelayed, message).context(context()));
    }
    let schemas = "SELECT ARRAY(SELECT nspname::text FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner \
                   WHERE (rolsuper OR rolname = session_user) AND strpos(nspname, $1) = 1)";
    let schemas: Vec<String> = session.query_one(schemas, &[&schema]).await.with_context(context)?.get(0);
    let reverse = format!("{schema}_r");
    let publications = [schema, reverse.as_str()];
    let published = publications.into_iter().filter(|name| schemas.contains(&identity::schema(name)));
    let mut others: String = published
        .flat_map(|name| identity::functions(session.version(), name))
        .map(|function| function + ";\n")
        .collect();
    if schemas.contains(&statements::copy_schema(schema)) {
        others += &Target::new(node, database, schema).functions();
    }
    let access = ddl::access(session, schema).await?;
    let script = statements::migrate::update(access, PgVersion(old_major), schema, publications, &others);
    session.batch_execute(TIMEOUTS).await.with_context(context)?;
    session.batch_execute(&script).await.with_context(context).with_code(Code::MigrationDelayed)?;
    tracing::info!(database, from, to = VERSION, "migrated the SQL functions");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::copy::target;

    /// The digest of each version from 3 on. Only append to this list.
    const DIGESTS: &str = include_str!("digests.txt");

    #[test]
    fn changed_sql_has_a_new_version() {
        let mut sql = [target::TABLES, &target::FUNCTIONS.concat()].concat();
        for version in [PgVersion(10), PgVersion(11), PgVersion(18)] {
            sql +=
                &statements::create(version, "s", ["s", "s_r"], &["login"], statements::Policy::Carry, true);
            sql += &statements::create_with(
                statements::Access::Restricted,
                version,
                "s",
                ["s", "s_r"],
                &["login"],
                statements::Policy::Carry,
                true,
            );
            sql += &identity::create(version, "s").concat();
        }
        let code: String = sql.lines().map(str::trim).filter(|line| !line.starts_with("--")).collect();
        let digest = blake3::hash(code.as_bytes()).to_hex();
        assert_eq!(
            DIGESTS.lines().nth(usize::try_from(VERSION - 3).unwrap()),
            Some(&digest[..16]),
            "the installed SQL has changed: increase VERSION, append to migrate/digests.txt, and see docs/design/ddl.md"
        );
    }
}
