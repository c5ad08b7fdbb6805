//! Brings the SQL functions that an earlier release has installed to this agent's version. `docs/design/ddl.md`
//! explains why each primary does that on its own.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::statements::{ddl as statements, identity};
use pgleap_host::fence;
use pgleap_postgres::ddl;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::node::Node;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};

use crate::replication::copy::target::Target;

/// A switchover that starts meanwhile waits for the migration of one database.
const TIMEOUTS: &str = "SET lock_timeout = '200ms'; SET statement_timeout = '30s'";

/// Migrates one database of a primary from version 2 or later. A newer version is left as it is.
pub async fn run(node: &Node, database: &str, schema: &str, old_major: u32) -> Result<()> {
    let session = sql::connect(node, database).await?;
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
    let from = ddl::version(session, schema).await?;
    if !(2..statements::VERSION).contains(&from) {
        return Ok(());
    }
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
    let script = statements::update(access, PgVersion(old_major), schema, publications, &others);
    session.batch_execute(TIMEOUTS).await.with_context(context)?;
    let _exclusive = fence::exclude_switchovers(node)?;
    session.batch_execute(&script).await.with_context(context).with_code(Code::MigrationDelayed)?;
    tracing::info!(database, from, to = statements::VERSION, "migrated the SQL functions");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::copy::target;

    /// The digest of each version from 3 on. Only append to this list.
    const DIGESTS: &str = include_str!("migration_digests.txt");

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
            DIGESTS.lines().nth(usize::try_from(statements::VERSION - 3).unwrap()),
            Some(&digest[..16]),
            "the installed SQL has changed: increase VERSION, append to migration_digests.txt, and see docs/releases.md"
        );
    }
}
