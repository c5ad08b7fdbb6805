//! Writes data to a private file. Neither `COPY` nor `pg_dump` runs a function of its owner.

use std::path::PathBuf;
use std::pin::pin;
use std::process::Stdio;

use futures::TryStreamExt;
use pgleap_proto::node::Node;
use tempfile::TempPath;
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio_util::io::ReaderStream;

use super::{Data, refusal};
use crate::error::{Result, StepError, WithContext};
use crate::pg::pg_dump;
use crate::pg::sql::{PRINTED_ALIKE, Session, literal};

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

    pub fn digest(&self) -> String {
        self.hasher.finalize().to_hex().chars().take(16).collect()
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
            Data::LargeObjects(oids) => {
                let query = format!(
                    "(SELECT * FROM pg_largeobject WHERE loid = ANY (ARRAY{oids:?}::oid[]) ORDER BY 1, 2)"
                );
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
        session.batch_execute(PRINTED_ALIKE).await.with_context(context)?;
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

    async fn dump(&mut self, node: &Node, database: &str) -> Result<()> {
        let (program, context) = (pg_dump(node, database), || "could not run pg_dump");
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
