//! Gets an idle slot past a backlog before PostgreSQL 16, where pgoutput decodes every applied row. `test_decoding` can
//! leave out changes with an origin, so a temporary copy of the slot with that plugin rules local writes out much faster.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::{Purpose, SlotName};
use pgleap_proto::Lsn;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, WithContext};
use tokio::time::Instant;

use super::local_writes::other_origins;
use super::sessions::Database;
use crate::replication::view::View;

/// A reader gets through less WAL than this within seconds.
const MIN_BYTES: u64 = 32 << 20;
/// While a transaction stays open, each step reads all of it again. So the next one waits this multiple of its time.
const REST_FACTOR: u32 = 10;

/// Statements replace the reader until the slot's `restart_lsn` has reached `until`.
pub(super) struct Bypass {
    pub until: Lsn,
    /// A check up to here has failed, so pgoutput has to decide.
    pub suspect_until: Lsn,
    /// The oldest open transaction at the last step.
    oldest_xid: i64,
    next_step: Instant,
}

pub(super) fn is_worthwhile(version: PgVersion, bytes: u64) -> bool {
    bytes > MIN_BYTES && version.has(Feature::SlotCopies) && !version.has(Feature::OriginFilter)
}

impl Bypass {
    /// `None`: the server lacks the plugin or a free slot, or another tool has an origin.
    pub async fn begin(view: &View, database: &Database, until: Lsn) -> Option<Bypass> {
        let is_possible = has_no_local_writes(view, database, Lsn(1)).await;
        is_possible.then(|| Bypass {
            until,
            suspect_until: Lsn::INVALID,
            oldest_xid: 0,
            next_step: Instant::now(),
        })
    }

    pub async fn is_due(&mut self, database: &Database) -> Result<bool> {
        let oldest =
            database.session.fetch_one("SELECT txid_snapshot_xmin(txid_current_snapshot())", &[]).await;
        let oldest: i64 = oldest.with_context(|| "could not find the oldest transaction")?.get(0);
        Ok(std::mem::replace(&mut self.oldest_xid, oldest) != oldest || Instant::now() >= self.next_step)
    }

    pub fn rest_after(&mut self, started: Instant) {
        self.next_step = started + started.elapsed() * REST_FACTOR;
    }
}

/// Whether the slot certainly has no local write up to this position.
pub(super) async fn has_no_local_writes(view: &View, database: &Database, position: Lsn) -> bool {
    let copy = SlotName::Session(Purpose::Check).sql();
    let drop = Statement::DropSlot.sql(Evidence::Scratch);
    // An error drops the copy too. A line of TRUNCATE has commas if it names several tables.
    let sql = format!(
        "SELECT NOT EXISTS (SELECT FROM {}) AND count(*) = 0, {drop}({copy})::text \
         FROM pg_copy_logical_replication_slot($1::text::name, {copy}, true, 'test_decoding') AS c, \
           pg_logical_slot_peek_binary_changes(c.slot_name, $2::text::pg_lsn, NULL, \
             'only-local', 'on', 'skip-empty-xacts', 'on') \
         WHERE encode(substring(data FOR 200), 'escape') \
           !~ ('^(BEGIN|COMMIT|message:|table ' || $3::text || '[.][a-z_]+:) ')",
        other_origins!()
    );
    let slot = view.own_slot(&database.facts);
    let found = database.session.query_one(&sql, &[&slot, &position.to_string(), &view.cluster.tag]).await;
    found
        .with_context(|| "could not use test_decoding")
        .inspect_err(|error| tracing::info!(slot, reason = %error, "decoding every applied row"))
        .is_ok_and(|row| row.get(0))
}
