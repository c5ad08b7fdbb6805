//! UpdateExtensions: runs `ALTER EXTENSION … UPDATE` wherever the installed version differs from the default
//! version of the new binaries.
//!
//! Some extensions, such as pg_repack, have no update and are to be dropped and recreated. The step does that
//! where nothing can be lost by it: the extension has no rows and no privileges of users, and nothing depends
//! on it.
//!
//! The step reports and leaves two kinds of extensions:
//! - The new binaries still provide the installed version, so that pair is supported.
//! - It has tables and no library, such as `pg_partman`. Its rows replicate in both directions, and an update could
//!   change the tables on one cluster only. So does pg_cron unless it is preloaded, because its update would fail.
//!
//! Otherwise the step fails. With old SQL definitions and a new library, results can be wrong without an
//! error, and this is the last moment to fix that before anyone uses the new cluster.

use async_trait::async_trait;
use pgleap_common::extensions::{self, Decision};
use pgleap_common::units::count;
use pgleap_postgres::extensions::{content_of_extensions, keeping_privileges};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, UpdateExtensions};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use tokio_postgres::error::SqlState;

use crate::replication::copy::remote::instance::databases;
use crate::step::{Probe, Step};

/// See [`UpdateExtensions`].
pub struct UpdateExtensionsStep(pub UpdateExtensions);

/// An extension whose version is not the default.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Outdated {
    database: String,
    name: String,
    installed: String,
    default: Option<String>,
    facts: extensions::Outdated,
    schema: String,
    owner: String,
}

impl Outdated {
    fn decide(&self) -> Decision {
        self.facts.decide()
    }

    /// Recreates the extension as its owner. PostgreSQL refuses if anything depends on it.
    fn recreate(&self) -> String {
        let (name, schema) = (sql::ident(&self.name), sql::ident(&self.schema));
        let owner = sql::ident(&self.owner);
        format!("DROP EXTENSION {name}; SET LOCAL ROLE {owner}; CREATE EXTENSION {name} SCHEMA {schema}")
    }

    fn describe(&self) -> String {
        let default = self.default.as_deref().unwrap_or("none");
        format!(
            "extension {} {} in database \"{}\" (default of the new binaries: {default})",
            self.name, self.installed, self.database
        )
    }
}

const OUTDATED: &str = concat!(
    "
    SELECT e.extname::text AS name, e.extversion AS installed, a.default_version AS default,
           coalesce((SELECT p.path IS NOT NULL FROM pg_catalog.pg_extension_update_paths(e.extname) p
                     WHERE p.source = e.extversion AND p.target = a.default_version), false) AS has_path,
           EXISTS (SELECT FROM pg_catalog.pg_available_extension_versions v
                   WHERE v.name = e.extname AND v.version = e.extversion) AS provided,
           coalesce(m.has_rows, false) AS has_rows, coalesce(m.has_rights, false) AS has_rights,
           coalesce(m.has_library, false) AND (e.extname <> 'pg_cron'
             OR current_setting('shared_preload_libraries') LIKE '%pg_cron%') AS has_library,
           n.nspname::text AS schema, pg_catalog.pg_get_userbyid(e.extowner)::text AS owner
    FROM pg_catalog.pg_extension e JOIN pg_catalog.pg_namespace n ON n.oid = e.extnamespace
    LEFT JOIN pg_catalog.pg_available_extensions a ON a.name = e.extname
    ",
    content_of_extensions!(),
    "
    WHERE a.default_version IS DISTINCT FROM e.extversion AND NOT ",
    pgleap_postgres::is_providers_extension!(),
    " ORDER BY 1"
);

#[async_trait]
impl Step for UpdateExtensionsStep {
    async fn probe(&self, _cx: &Context) -> Result<Probe> {
        let outdated = self.outdated().await?;
        let settled = outdated.iter().all(|extension| extension.decide() == Decision::Leave);
        Ok(if settled { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        update(cx, node, &self.outdated().await?, |_| false).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        let left = self.outdated().await?;
        match left.iter().find(|extension| extension.decide() != Decision::Leave) {
            None => Ok(Output::default()),
            Some(extension) => Err(StepError::new(
                Code::ExtensionUpdateFailed,
                format!("{} is still not updated", extension.describe()),
            )
            .with_hint("Retry the operation.")),
        }
    }

    async fn undo(&self, _cx: &Context) -> Result<()> {
        // The extensions disappear with the new cluster.
        Ok(())
    }
}

impl UpdateExtensionsStep {
    /// Outdated extensions in all databases that accept connections, whatever the request names: templates
    /// have extensions, too.
    async fn outdated(&self) -> Result<Vec<Outdated>> {
        let node = required(&self.0.node, "node")?;
        let mut found = Vec::new();
        for database in databases(&sql::connect_any(node).await?).await? {
            found.extend(outdated_in(node, &database).await?);
        }
        Ok(found)
    }
}

/// A logical copy updates before it builds indexes. If users' objects prevent that, it keeps a version that the new
/// binaries provide.
pub(in crate::step) async fn before_copy(cx: &Context, node: &Node, database: &str) -> Result<()> {
    update(cx, node, &outdated_in(node, database).await?, |extension| extension.facts.provided).await
}

async fn update(
    cx: &Context,
    node: &Node,
    outdated: &[Outdated],
    may_stay: fn(&Outdated) -> bool,
) -> Result<()> {
    let total = outdated.len() as u64;
    let mut failed = Vec::new();
    for (number, extension) in outdated.iter().enumerate() {
        cx.report.progress(number as u64, total, "extensions", extension.describe());
        match extension.decide() {
            Decision::Leave => cx.report.log(
                "pgleap",
                format!("{} is not updated; update it after \"pgleap finish\"", extension.describe()),
            ),
            Decision::Refuse => failed.push(format!(
                "{}: the new binaries provide neither this version nor an update path, and \
                     recreating the extension would lose rows or privileges",
                extension.describe()
            )),
            decision => {
                let session = sql::connect(node, &extension.database).await?;
                let statement = match decision {
                    Decision::Recreate => extension.recreate(),
                    _ => format!("ALTER EXTENSION {} UPDATE", sql::ident(&extension.name)),
                };
                match keeping_privileges(&session, &extension.name, &statement)
                    .await
                    .with_context(|| extension.describe())
                {
                    Ok(()) => cx.report.log(
                        "pgleap",
                        format!("executed {statement} in database \"{}\"", extension.database),
                    ),
                    Err(error)
                        if may_stay(extension)
                            && error.has_sqlstate(&SqlState::DEPENDENT_OBJECTS_STILL_EXIST) =>
                    {
                        cx.report.log("pgleap", format!("did not update {}", error.message));
                    }
                    Err(error) => failed.push(error.to_string()),
                }
            }
        }
    }
    match failed.first() {
        None => Ok(()),
        Some(first) => Err(StepError::new(
            Code::ExtensionUpdateFailed,
            format!(
                "could not update {} on node {} on host {}",
                count(failed.len(), "extension", "extensions"),
                node.name,
                node.host
            ),
        )
        .with_detail(format!("First failure: {}.", first.trim_end_matches('.')))
        .with_hint(format!(
            "Install a package of the extension for PostgreSQL {} that is at least as recent \
                     as the old cluster's, or update or drop the extension manually, then retry.",
            node.major
        ))
        .with_evidence(failed)),
    }
}

async fn outdated_in(node: &Node, database: &str) -> Result<Vec<Outdated>> {
    let mut found = Vec::new();
    let context =
        || format!("could not read the extensions of database \"{database}\" of node {}", node.name);
    let session = sql::connect(node, database).await?;
    for row in session.query(OUTDATED, &[]).await.with_context(context)? {
        let default: Option<String> = row.try_get("default").with_context(context)?;
        let facts = extensions::Outdated {
            has_path: row.try_get("has_path").with_context(context)?,
            provided: row.try_get("provided").with_context(context)?,
            has_default: default.is_some(),
            has_rows: row.try_get("has_rows").with_context(context)?,
            has_rights: row.try_get("has_rights").with_context(context)?,
            has_library: row.try_get("has_library").with_context(context)?,
        };
        found.push(Outdated {
            database: database.to_owned(),
            name: row.try_get("name").with_context(context)?,
            installed: row.try_get("installed").with_context(context)?,
            default,
            facts,
            schema: row.try_get("schema").with_context(context)?,
            owner: row.try_get("owner").with_context(context)?,
        });
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_is_recreated_as_its_owner() {
        let outdated = Outdated {
            database: "d".into(),
            name: "postgis".into(),
            installed: "3.4".into(),
            default: Some("3.3".into()),
            facts: extensions::Outdated {
                has_path: false,
                provided: false,
                has_default: true,
                has_rows: false,
                has_rights: false,
                has_library: true,
            },
            schema: "public".into(),
            owner: "o\"wner".into(),
        };
        assert_eq!(
            outdated.recreate(),
            "DROP EXTENSION \"postgis\"; SET LOCAL ROLE \"o\"\"wner\"; CREATE EXTENSION \"postgis\" SCHEMA \"public\""
        );
    }
}
