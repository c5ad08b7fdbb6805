//! Moves a trailing slot without reading WAL: a temporary copy of the subscription's slot replaces it as soon as the
//! copy's position is safe. Advancing it instead reads each byte twice, because `restart_lsn` follows one call late.

use std::process::Stdio;
use std::time::Duration;

use pgleap_common::slot::SlotName;
use pgleap_common::statements::SPARE_SLOTS;
use pgleap_postgres::sql::literal;
use pgleap_postgres::upstream::{self, Kind};
use pgleap_proto::Lsn;
use pgleap_proto::step::{DatabaseSlot, Subscribe};
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, StepError, WithContext, required};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

use super::publisher::usable;
use crate::replication::wal_guard::trailing_slots::successor_name;

const STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);

/// The copy, which exists for as long as this value does.
#[derive(Debug)]
pub struct Successor {
    /// It exits at the end of its input.
    psql: Child,
    slot: String,
    /// Its position.
    pub confirmed: Lsn,
}

impl Successor {
    /// `None`: there is no trailing slot, or streams and prefetching may need the free slots.
    pub async fn create(request: &Subscribe, slot: &DatabaseSlot) -> Result<Option<Successor>> {
        let (node, login) = (required(&request.node, "node")?, required(&request.publisher, "publisher")?);
        let program = upstream::psql(node, login, Kind::Sql(&slot.database), &[""; 0])?;
        program.check()?;
        let mut command = Command::from(program.command());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut psql = command.spawn().with_context(|| "could not run psql")?;
        let reserved =
            SPARE_SLOTS + 1 + request.streams.as_ref().map_or(0, |streams| i64::from(streams.count));
        // Separately, because PostgreSQL 11 does not know the function.
        let is_possible = format!(
            "SELECT EXISTS (SELECT FROM {}) AND current_setting('max_replication_slots')::int - count(*) > {reserved} \
               AND current_setting('server_version_num')::int >= 120000 \
             FROM pg_replication_slots",
            usable(&SlotName::Trailing(&slot.slot).to_string())
        );
        if query(&mut psql, &is_possible).await?.trim() != "t" {
            return Ok(None);
        }
        let sql = format!(
            "SELECT lsn FROM pg_copy_logical_replication_slot({}, {}, true)",
            literal(&slot.slot),
            literal(&successor_name(&slot.slot))
        );
        let confirmed = query(&mut psql, &sql).await?.trim().parse().ok();
        Ok(confirmed.map(|confirmed| Successor { psql, slot: slot.slot.clone(), confirmed }))
    }

    /// Replaces the trailing slot in one statement, unless that is gone or further ahead.
    pub async fn replace(mut self) -> Result<()> {
        let drop = Statement::DropSlot.sql(Evidence::Replicated);
        let copy = literal(&successor_name(&self.slot));
        let replace = format!(
            "SELECT count(CASE WHEN {drop}(slot_name)::text = '' \
               THEN pg_copy_logical_replication_slot({copy}, slot_name, false) END) \
             FROM {} AND NOT active AND confirmed_flush_lsn < '{}'",
            usable(&SlotName::Trailing(&self.slot).to_string()),
            self.confirmed
        );
        query(&mut self.psql, &replace).await?;
        // The next copy needs the name.
        query(&mut self.psql, &format!("SELECT {drop}({copy})")).await.map(|_| ())
    }
}

/// For a statement that returns one row.
async fn query(psql: &mut Child, sql: &str) -> Result<String> {
    let context = || "could not replace a trailing slot";
    let Child { stdin: Some(input), stdout: Some(output), stderr: Some(errors), .. } = psql else {
        return Err(StepError::unspecified(context()));
    };
    let row = async {
        input.write_all(format!("{sql};\n").as_bytes()).await?;
        let mut line = String::new();
        if BufReader::new(output).read_line(&mut line).await? > 0 {
            return Ok(line);
        }
        BufReader::new(errors).read_line(&mut line).await?;
        Err(std::io::Error::other(line.trim()))
    };
    tokio::time::timeout(STATEMENT_TIMEOUT, row).await.with_context(context)?.with_context(context)
}
