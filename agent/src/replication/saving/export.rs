//! Writes data to a private file. Neither `COPY` nor `pg_dump` runs a function of its owner; queries run as the owner.

use std::path::PathBuf;
use std::pin::pin;
use std::process::Stdio;

use futures::TryStreamExt;
use pgleap_postgres::run_as::read::Reader;
use pgleap_postgres::sql::{PRINTED_ALIKE, Session, literal};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};
use tempfile::TempPath;
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio_util::io::ReaderStream;

use super::{Data, Rows, refusal};

/// Limits the memory for wide rows.
const BLOCKS_PER_QUERY: usize = 16;

/// The columns that `COPY` would write, as identifiers and as literals.
const COLUMNS: &str = "SELECT coalesce(string_agg(quote_ident(attname), ',' ORDER BY attnum), ''), \
    coalesce(string_agg(quote_literal(attname) || '::text', ',' ORDER BY attnum), '') FROM pg_attribute a \
    WHERE attrelid = format('%I.%I', $1::text, $2::text)::regclass AND attnum > 0 AND NOT attisdropped \
      AND coalesce(to_jsonb(a) ->> 'attgenerated', '') = ''";

/// The text of a row is a line of CSV, but for its parentheses and doubled backslashes.
fn csv_line(values: &str) -> String {
    format!(
        "SELECT convert_to(replace(left(substr(ROW({values})::text, 2), -1), chr(92) || chr(92), chr(92)) || chr(10), \
           getdatabaseencoding())"
    )
}

/// It is removed when it is dropped, unless it has been renamed.
pub(super) struct File {
    path: TempPath,
    writer: BufWriter<tokio::fs::File>,
    hasher: blake3::Hasher,
    max_bytes: u64,
}

impl File {
    pub async fn create(path: PathBuf, max_bytes: u64) -> Result<Box<File>> {
        let file =
            tokio::fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&path).await;
        let file =
            file.map_err(|error| refusal(&format!("could not create \"{}\": {error}", path.display())))?;
        let path = TempPath::try_from_path(path).with_context(|| "could not resolve state_dir")?;
        let writer = BufWriter::with_capacity(1 << 20, file);
        Ok(Box::new(File { path, writer, hasher: blake3::Hasher::new(), max_bytes }))
    }

    pub fn digest(&self, name: &str) -> String {
        self.hasher.clone().update(name.as_bytes()).finalize().to_hex().chars().take(16).collect()
    }

    /// `None`: there are no rows.
    pub async fn fill(
        mut self: Box<File>,
        node: &Node,
        session: &Session,
        database: &str,
        data: Data<'_>,
    ) -> Result<Option<Box<File>>> {
        let has_data = match data {
            Data::Table(name) => self.copy(session, name).await?,
            Data::Rows(rows) => self.select(session, rows).await?,
            Data::LargeObjects(oids) => {
                let query = format!("({} ORDER BY 1, 2)", super::pages(session, oids));
                self.copy(session, &query).await?
            }
            Data::Database(_) => self.dump(node, database).await.map(|()| true)?,
        };
        self.writer.flush().await.map_err(|error| self.failure(error))?;
        self.writer.get_ref().sync_all().await.map_err(|error| self.failure(error))?;
        Ok(has_data.then_some(self))
    }

    /// Returns whether there is a row.
    async fn copy(&mut self, session: &Session, source: &str) -> Result<bool> {
        let context = || "could not read the data to save";
        // A policy could hide rows from the login of a remote node.
        session
            .batch_execute(&format!("{PRINTED_ALIKE}; SET row_security = off"))
            .await
            .with_context(context)?;
        // Not every value can be converted.
        let encoding = session.query_one("SHOW server_encoding", &[]).await.with_context(context)?;
        let sql =
            format!("COPY {source} TO STDOUT (FORMAT csv, HEADER, ENCODING {})", literal(encoding.get(0)));
        let (mut lines, mut total) = (pin!(session.copy_out(&sql).await.with_context(context)?), 0_u64);
        while let Some(line) = lines.try_next().await.with_context(context)? {
            self.write(&line).await?;
            total += 1;
        }
        Ok(total > 1)
    }

    /// Returns whether there is a row.
    async fn select(&mut self, session: &Session, rows: Rows<'_>) -> Result<bool> {
        let context = || "could not read the data to save";
        let settings = format!("{PRINTED_ALIKE}; SET enable_seqscan = off");
        let columns = session.query_one(COLUMNS, &[&rows.schema, &rows.table]).await.with_context(context)?;
        self.write(session.query_one(&csv_line(columns.get(1)), &[]).await.with_context(context)?.get(0))
            .await?;
        let (reader, header) = (
            Reader::begin(session, rows.schema, rows.table, &settings).await.with_context(context)?,
            self.hasher.count(),
        );
        // A tuple and its line pointer take at least 28 bytes.
        let query = format!(
            "{} FROM {} WHERE age(xmin) BETWEEN 0 AND age('{}'::xid) \
             AND ctid = ANY (ARRAY(SELECT format('(%s,%s)', block, item)::tid \
             FROM unnest($1) AS block, generate_series(1, current_setting('block_size')::int / 28) AS item))",
            csv_line(columns.get(0)),
            reader.relation,
            rows.first_xid
        );
        for blocks in rows.blocks.chunks(BLOCKS_PER_QUERY) {
            let blocks = Vec::from_iter(blocks.iter().map(u32::to_string));
            let blocks = Vec::from_iter(blocks.iter().map(String::as_str));
            for line in reader.query(&query, "line bytea", &blocks).await.with_context(context)? {
                self.write(line.try_get(0).with_context(context)?).await?;
            }
        }
        reader.end().await.with_context(context)?;
        Ok(self.hasher.count() > header)
    }

    async fn dump(&mut self, node: &Node, database: &str) -> Result<()> {
        let (program, context) = (pgleap_postgres::pg_dump(node, database), || "could not run pg_dump");
        program.check()?;
        let mut command = tokio::process::Command::from(program.command());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().with_context(context)?;
        let mut output = ReaderStream::new(child.stdout.take().ok_or_else(|| refusal(context()))?);
        let written = async {
            while let Some(part) = output.try_next().await.with_context(context)? {
                self.write(&part).await?;
            }
            Ok(())
        };
        let ((), ended) =
            tokio::try_join!(written, async { child.wait_with_output().await.with_context(context) })?;
        if ended.status.success() {
            return Ok(());
        }
        Err(refusal("pg_dump failed").with_evidence(String::from_utf8_lossy(&ended.stderr).lines().take(3)))
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<()> {
        // Text can be much larger than compressed values.
        if self.hasher.update(bytes).count() > self.max_bytes {
            return Err(self.failure("it exceeds half of the free space"));
        }
        self.writer.write_all(bytes).await.map_err(|error| self.failure(error))
    }

    fn failure(&self, reason: impl std::fmt::Display) -> StepError {
        refusal(&format!("could not write file \"{}\": {reason}", self.path.display()))
    }
}
