//! Rehearses a logical copy: the scratch cluster gets the schemas as the new primary will in `copy_schema`.

use futures::{StreamExt, TryStreamExt, stream};
use pgleap_host::upgrade::scratch::Scratch;
use pgleap_postgres::sql::{self, ident};
use pgleap_postgres::upstream;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::traffic::Locale;
use pgleap_system::context::Context;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, WithCode, WithContext, retry};

use super::OldServer;
use crate::replication::copy::{configuration, schema};
use crate::step::copy::archive::{self, Archive};

/// The database from which the others are replaced.
const HOME: &str = "pgleap_rehearsal";

pub(super) async fn rehearse(
    cx: &Context,
    source: &Conninfo,
    old: &OldServer,
    scratch: &Scratch,
    locale: Option<&Locale>,
) -> Result<()> {
    let node = &scratch.node;
    scratch.prepare(cx).await?;
    super::create_scratch(cx, source, old, scratch).await?;
    let globals = super::dump_globals(cx, node, source, old, scratch).await?;
    let (failures, place) = super::restore_dumps(cx, old, vec![globals], false).await?;
    super::check_restore(node, source, old, &failures, &place)?;
    let prepare =
        [format!("CREATE DATABASE {HOME}"), "ALTER DATABASE template1 IS_TEMPLATE false".to_owned()];
    execute(node, "postgres", &prepare).await?;

    let restores = old.databases.iter().cloned().enumerate().map(|(number, name)| async move {
        cx.report.progress(number as u64, old.databases.len() as u64, "databases restored", &name);
        let archive = Archive::new(cx, node, &scratch.directory, (number, &name));
        // Concurrent DDL can make a dump fail.
        let mut failures = retry::Failures::default();
        while let Err(error) = archive.dump(source, locale.map(|one| one.encoding.as_str()), None).await {
            if error.is_transient() || !failures.allow_retry(&error) {
                return Err(error);
            }
        }
        let options = options(node, source, &name, locale).await?;
        let replace = [
            format!("{} {} WITH (FORCE)", Statement::DropDatabase.sql(Evidence::Scratch), ident(&name)),
            format!("CREATE DATABASE {} TEMPLATE template0 {options}", ident(&name)),
        ];
        archive.restore(|| execute(node, HOME, &replace), &["--no-tablespaces"]).await
    });
    stream::iter(restores).buffered(super::parallel_jobs()).try_collect::<()>().await?;

    scratch.restart_normally(old.libraries.as_deref().unwrap_or_default()).await?;
    for name in &old.databases {
        archive::complete(cx, node, name).await?;
    }
    super::write_sample_rows(cx, node, source, old, scratch).await
}

pub(super) async fn execute(node: &Node, database: &str, statements: &[String]) -> Result<()> {
    let session = sql::connect(node, database).await?;
    for statement in statements {
        let ran = session.batch_execute(statement).await;
        ran.with_context(|| format!("could not run {statement}")).with_code(Code::SchemaRestoreFailed)?;
    }
    Ok(())
}

/// The options of `CREATE DATABASE` for the chosen locale, or else for that of the old database.
async fn options(node: &Node, source: &Conninfo, database: &str, locale: Option<&Locale>) -> Result<String> {
    let Some(locale) = locale else {
        let query = schema::LOCALE.replace("$1", &node.major.to_string());
        return upstream::query(
            node,
            source,
            database,
            &format!("SELECT to_json(options) FROM ({query}) AS own"),
        )
        .await;
    };
    Ok(configuration::database_options(locale))
}
