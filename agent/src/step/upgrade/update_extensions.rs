//! UpdateExtensions: runs `ALTER EXTENSION … UPDATE` wherever the installed version differs from the default
//! version of the new binaries.
//!
//! Some extensions, such as pg_repack, have no update and are to be dropped and recreated. The step does that
//! where nothing can be lost by it: the extension has no rows and no privileges of users, and nothing depends
//! on it.
//!
//! An update is rolled back if it fails, or if it changes the columns of a table or how their values are stored. Such a
//! script may leave values that read differently, and the other cluster could not replicate the table.
//!
//! The step reports and leaves two kinds of extensions:
//! - It cannot be updated, and the new binaries still provide the installed version, so that pair is supported.
//! - It has tables and no library, such as `pg_partman`. Its rows replicate in both directions, and an update could
//!   change the tables on one cluster only. So does pg_cron unless it is preloaded, because its update would fail.
//!
//! Otherwise the step fails. With old SQL definitions and a new library, results can be wrong without an
//! error, and this is the last moment to fix that before anyone uses the new cluster. The
//! rehearsal runs the same updates, so `check` finds it first.

use async_trait::async_trait;
use pgleap_common::extensions::{self, Decision};
use pgleap_common::units::count;
use pgleap_host::upgrade::scratch::Scratch;
use pgleap_postgres::extensions::{begin_update, content_of_extensions};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, UpdateExtensions};
use pgleap_system::context::Context;
use pgleap_system::error::required;
use pgleap_system::error::{Code, Result, StepError, WithContext, retry};

use crate::replication::copy::remote::instance::databases;
use crate::step::{Probe, Step};

/// See [`UpdateExtensions`].
pub struct UpdateExtensionsStep(pub UpdateExtensions);

/// Whether the tables have their rows when the extensions are updated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rows {
    Stored,
    /// They arrive later as text, so a type may change.
    ToBeCopied,
}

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

    /// Updates or recreates the extension, and then runs `end`. Returns why it has rolled back instead.
    async fn attempt(&self, node: &Node, rows: Rows, end: &str) -> Result<Option<String>> {
        let statement = match self.decide() {
            Decision::Recreate => self.recreate(),
            _ => format!("ALTER EXTENSION {} UPDATE", sql::ident(&self.name)),
        };
        let session = sql::connect(node, &self.database).await?;
        let obstacle = match begin_update(&session, &self.name, &statement).await {
            Ok(columns) if columns.is_empty() || rows == Rows::ToBeCopied => None,
            Ok(columns) => Some(format!("the update would change these columns: {}", columns.join(", "))),
            Err(error) => match error.as_db_error().filter(|refusal| !retry::may_pass(refusal.code().code()))
            {
                Some(refusal) => Some(format!(
                    "the update fails: {}{}",
                    refusal.message(),
                    refusal
                        .detail()
                        .map(|detail| format!(" ({})", detail.replace('\n', "; ")))
                        .unwrap_or_default()
                )),
                None => return Err(error).with_context(|| self.describe()),
            },
        };
        let end = if obstacle.is_some() { "ROLLBACK" } else { end };
        session.batch_execute(end).await.with_context(|| self.describe())?;
        Ok(obstacle)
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
        Ok(if self.unsettled().await?.is_none() { Probe::Done(Output::default()) } else { Probe::Ready })
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let node = required(&self.0.node, "node")?;
        update(cx, node, &outdated(node).await?, Rows::Stored).await
    }

    async fn verify(&self, _cx: &Context) -> Result<Output> {
        match self.unsettled().await? {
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
    /// An extension that the step would not leave as it is.
    async fn unsettled(&self) -> Result<Option<Outdated>> {
        let node = required(&self.0.node, "node")?;
        for extension in outdated(node).await? {
            let stays = extension.decide() == Decision::Leave
                || extension.facts.provided
                    && extension.attempt(node, Rows::Stored, "ROLLBACK").await?.is_some();
            if !stays {
                return Ok(Some(extension));
            }
        }
        Ok(None)
    }
}

/// Outdated extensions in all databases that accept connections, whatever the request names: templates have
/// extensions, too.
async fn outdated(node: &Node) -> Result<Vec<Outdated>> {
    let mut found = Vec::new();
    for database in databases(&sql::connect_any(node).await?).await? {
        found.extend(outdated_in(node, &database).await?);
    }
    Ok(found)
}

/// A logical copy updates before it loads the rows and builds indexes.
pub(in crate::step) async fn before_copy(cx: &Context, node: &Node, database: &str) -> Result<()> {
    update(cx, node, &outdated_in(node, database).await?, Rows::ToBeCopied).await
}

/// Runs the step's updates in the scratch cluster, which has the restored schema.
pub(in crate::step) async fn rehearse(cx: &Context, scratch: &Scratch, libraries: &str) -> Result<()> {
    let outdated = outdated(&scratch.node).await?;
    if outdated.iter().all(|extension| extension.decide() == Decision::Leave) {
        return Ok(());
    }
    scratch.restart_normally(libraries).await?;
    update(cx, &scratch.node, &outdated, Rows::Stored).await
}

async fn update(cx: &Context, node: &Node, outdated: &[Outdated], rows: Rows) -> Result<()> {
    let mut failed = Vec::new();
    for (number, extension) in (0..).zip(outdated) {
        let described = extension.describe();
        cx.report.progress(number, outdated.len() as u64, "extensions", &described);
        let stays = |why: &str| {
            cx.report
                .log("pgleap", format!("{described} is not updated{why}; update it after \"pgleap finish\""));
        };
        match extension.decide() {
            Decision::Leave => stays(""),
            Decision::Refuse => failed.push(format!(
                "{described}: the new binaries provide neither this version nor an update path, and \
                 recreating the extension would lose rows or privileges"
            )),
            Decision::Update | Decision::Recreate => match extension.attempt(node, rows, "COMMIT").await? {
                None => cx.report.log("pgleap", format!("updated {described}")),
                Some(obstacle) if extension.facts.provided => stays(&format!(", because {obstacle}")),
                Some(obstacle) => failed.push(format!("{described}: {obstacle}")),
            },
        }
    }
    let Some(first) = failed.first() else { return Ok(()) };
    let message = format!(
        "could not update {} for PostgreSQL {}",
        count(failed.len(), "extension", "extensions"),
        node.major
    );
    Err(StepError::new(Code::ExtensionUpdateFailed, format!("{message}: {}", first.trim_end_matches('.')))
        .with_detail(format!("The binaries in \"{}\" on host {} lack the installed version.", node.bin_dir, node.host))
        .with_hint(
            "Install the same version of the extension for both major versions. If that is a later one, update the \
             extension on the old cluster first, as its manual describes. Drop it if it is unused.",
        )
        .with_evidence(failed))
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
