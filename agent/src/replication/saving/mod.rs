//! Saves data that the subscriber may have alone before it is deleted. The files are below `state_dir`, where they outlast
//! the operation and both clusters.

mod export;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use pgleap_common::units::{bytes, count};
use pgleap_host::pg::data_dir::entries;
use pgleap_postgres::sql::{self, Session};
use pgleap_proto::agent::OnlyCopy;
use pgleap_proto::node::Node;
use pgleap_proto::states::LossKind;
use pgleap_system::config::AgentConfig;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::{durable, mounts};
use tokio::sync::Mutex;

/// Below `state_dir`. `pgleap local remove` and the Ansible role keep it.
const DIRECTORY: &str = "saved";
const DEFAULT_MAX_BYTES: u64 = 10 << 30;
/// Leaves room for the digest and the extension.
const MAX_NAME_BYTES: usize = 220;
/// The most files that the status names.
const MAX_NAMED: usize = 5;

/// Concurrent exports would count on the same free space, and use the same temporary file.
static EXPORT: Mutex<()> = Mutex::const_new(());

/// What is about to be deleted in a database.
#[derive(Debug, Clone, Copy)]
pub enum Data<'a> {
    /// The rows of the table with this quoted name.
    Table(&'a str),
    /// The rows of lost commits in one table.
    Rows(Rows<'a>),
    /// These large objects.
    LargeObjects(&'a [u32]),
    /// All of it. The operator knows it by this name.
    Database(&'a str),
}

/// The rows that recent transactions have written in a table.
#[derive(Debug, Clone, Copy)]
pub struct Rows<'a> {
    /// Not quoted.
    pub schema: &'a str,
    /// Not quoted.
    pub table: &'a str,
    /// The blocks that contain them.
    pub blocks: &'a [u32],
    /// The oldest of the transactions.
    pub first_xid: u32,
}

/// Saves the data of one operation on one host.
#[derive(Debug, Clone)]
pub struct Saver {
    host: String,
    state_dir: PathBuf,
    directory: PathBuf,
    max_bytes: u64,
}

impl Saver {
    /// Creates no file.
    pub fn new(config: &AgentConfig, operation: &str) -> Saver {
        Saver {
            host: config.host.clone(),
            state_dir: config.state_dir.clone(),
            directory: config.state_dir.join(DIRECTORY).join(file_name(operation)),
            max_bytes: config.max_saved_size.unwrap_or(DEFAULT_MAX_BYTES),
        }
    }

    /// Saves the data unless there is evidence. Returns the evidence for its deletion, and the file, if any. An error with
    /// [`Code::OnlyCopy`] needs the operator.
    pub async fn pass(
        &self,
        (node, database): (&Node, &str),
        data: Data<'_>,
        evidence: Option<Evidence>,
    ) -> Result<(Evidence, Option<PathBuf>)> {
        if let Some(evidence) = evidence {
            return Ok((evidence, None));
        }
        let _only = EXPORT.lock().await;
        let (session, partial) = (sql::connect(node, database).await?, self.state_dir.join("saving.tmp"));
        self.check_size(&session, data).await?;
        let file = export::File::create(partial.clone(), self.free_space().await?).await?;
        let (name, extension) = match data {
            Data::Table(table) => (format!("{database}.{}", table.replace('"', "")), "csv"),
            Data::Rows(Rows { schema, table, .. }) => (format!("lost.{database}.{schema}.{table}"), "csv"),
            Data::LargeObjects(_) => (format!("{database}.large-objects"), "csv"),
            Data::Database(name) => (name.to_owned(), "dump"),
        };
        let Some(file) = file.fill(node, &session, database, data).await? else {
            return Ok((Evidence::Saved, None));
        };
        // A repetition replaces its own file, and different tables or contents never share a name.
        let path = self.directory.join(format!("{}.{}.{extension}", file_name(&name), file.digest(&name)));
        durable::private_directory(&self.directory)
            .and_then(|()| durable::rename(&partial, &path))
            .map_err(|error| refusal(&format!("could not write file \"{}\": {error}", path.display())))?;
        tracing::warn!(database, path = %path.display(), "saved data that the publisher may lack");
        Ok((Evidence::Saved, Some(path)))
    }

    /// Fails if the data is too large to save.
    pub async fn check_size(&self, session: &Session, data: Data<'_>) -> Result<()> {
        let row = match data {
            // The size of a table that is being dropped is NULL.
            Data::Table(name) => {
                session.query_one("SELECT coalesce(pg_table_size($1::text::regclass), 0)", &[&name]).await
            }
            Data::Rows(rows) => {
                session
                    .query_one(
                        &format!("SELECT {} * current_setting('block_size')::bigint", rows.blocks.len()),
                        &[],
                    )
                    .await
            }
            Data::LargeObjects(oids) => {
                let sql = format!("SELECT count(*) * 2048 FROM ({}) AS pages", pages(session, oids));
                session.query_one(&sql, &[]).await
            }
            Data::Database(_) => session.query_one("SELECT pg_database_size(current_database())", &[]).await,
        };
        let size = row.with_context(|| "could not measure the data to save")?.get::<_, i64>(0).unsigned_abs();
        let limits = [
            (self.max_bytes, "max_saved_size"),
            (self.free_space().await?, "half of the free space in state_dir"),
        ];
        limits.into_iter().find(|(limit, _)| size > *limit).map_or(Ok(()), |(limit, name)| {
            Err(refusal(&format!("{} exceed {name} ({}) on host {}", bytes(size), bytes(limit), self.host)))
        })
    }

    /// The journal needs the other half.
    async fn free_space(&self) -> Result<u64> {
        mounts::space(&self.state_dir).await.map(|space| space.free / 2).map_err(|reason| refusal(&reason))
    }

    /// Describes the files that were written since this time and still exist, the newest first.
    pub fn saved(&self, since: SystemTime) -> Result<Option<OnlyCopy>> {
        let directory = self.directory.display();
        let mut files =
            entries(&self.directory).with_context(|| format!("could not list \"{directory}\""))?;
        let written = |path: &PathBuf| path.metadata().and_then(|file| file.modified()).ok();
        files.retain(|path| written(path) >= Some(since));
        files.sort_by_cached_key(|path| Reverse(written(path)));
        let names = files.iter().take(MAX_NAMED).filter_map(|path| Path::file_name(path)?.to_str());
        let text = format!(
            "replaced data is saved in \"{directory}\" on host {} ({}: {}{})",
            self.host,
            count(files.len(), "file", "files"),
            Vec::from_iter(names).join(", "),
            if files.len() > MAX_NAMED { ", …" } else { "" }
        );
        Ok((!files.is_empty()).then(|| LossKind::Saved.of(&self.host, text)))
    }
}

/// A query for the rows of `pg_largeobject`, which the login of a remote node cannot read.
fn pages(session: &Session, oids: &[u32]) -> String {
    if !session.is_remote() {
        return format!("SELECT * FROM pg_largeobject WHERE loid = ANY (ARRAY{oids:?}::oid[])");
    }
    format!(
        "SELECT oid AS loid, pageno, lo_get(oid, pageno * 2048, 2048) AS data FROM ( \
           SELECT oid, lo_lseek64(lo_open(oid, x'40000'::int), 0, 2) AS size FROM pg_largeobject_metadata \
           WHERE oid = ANY (ARRAY{oids:?}::oid[])) AS object, generate_series(0, (size + 2047) / 2048 - 1) AS pageno"
    )
}

fn refusal(reason: &str) -> StepError {
    StepError::new(Code::OnlyCopy, format!("could not save data that the publisher may lack: {reason}"))
}

/// Users choose the names, and the operator types them into a shell.
fn file_name(name: &str) -> String {
    let is_plain = |at, c: char| c.is_alphanumeric() || at > 0 && "-.".contains(c);
    name.char_indices()
        .take_while(|(at, _)| *at < MAX_NAME_BYTES)
        .map(|(at, c)| if is_plain(at, c) { c } else { '_' })
        .collect()
}
