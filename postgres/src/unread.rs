//! Finds out whether another tool's slot has changes that its consumer has not confirmed. pgleap's own rows and messages
//! do not count. The slot itself is never moved.

use std::time::Duration;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::slot::{Purpose, SlotName};
use pgleap_common::statements::CLOSED_FOR;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::Consumer;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Code, Result, StepError, WithContext};

use crate::slots;
use crate::sql::{self, Session, literal};

/// The most WAL that an inspection decodes for one slot. It is repeated while `status` is polled.
const INSPECTED_BYTES: u64 = 32 << 20;
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// A slot does not record which of them its consumer uses.
const PUBLICATIONS: &str = "SELECT string_agg(quote_ident(pubname), ',') FROM pg_publication \
    WHERE pubname !~ '^pgleap_[0-9a-f]{6}'";

/// Counts the users' publications, and before and after that the index entries that the session has read. The entry of a
/// dropped or renamed publication stays for as long as a slot can decode changes from its time.
const NAMES: &str = "SELECT pg_stat_get_xact_tuples_returned(index), \
      (SELECT count(*) FROM pg_publication WHERE pubname < 'pgleap_0') \
        + (SELECT count(*) FROM pg_publication WHERE pubname >= 'pgleap_g'), \
      pg_stat_get_xact_tuples_returned(index) \
    FROM CAST('pg_publication_pubname_index' AS regclass) AS index";

/// Relation has the table's OID and schema, and a change of a row has that OID. Message has a flag, a position and the
/// prefix. Begin, Commit, Origin and Type are no changes.
const IN_PGOUTPUT: &str = r"WITH found AS (
  SELECT chr(get_byte(data, 0)) AS kind, substring(data FROM 2 FOR 4) AS relation, substring(data FOR 20) AS head
  FROM pg_logical_slot_peek_binary_changes({slot}, $1::text::pg_lsn, NULL,
    VARIADIC ARRAY['proto_version', '1', 'publication_names', ({publications})]
      || CASE WHEN current_setting('server_version_num')::int >= 140000 THEN ARRAY['messages', 'true'] END)
  WHERE data <> '')
SELECT EXISTS (SELECT FROM found WHERE CASE
  WHEN kind IN ('I', 'U', 'D') THEN relation NOT IN (SELECT relation FROM found WHERE kind = 'R' GROUP BY 1
    HAVING bool_and(encode(substring(head FROM 6), 'escape') ~ '^pgleap_[0-9a-f]{6}'))
  WHEN kind = 'M' THEN substring(head FROM 11 FOR 7) <> 'pgleap\000'::bytea
  ELSE kind NOT IN ('B', 'C', 'O', 'R', 'Y') END)";

/// A line of `TRUNCATE` has commas if it names several tables.
const IN_TEST_DECODING: &str = r"SELECT EXISTS (SELECT
  FROM pg_logical_slot_peek_binary_changes({slot}, $1::text::pg_lsn, NULL, 'skip-empty-xacts', 'on')
  WHERE encode(substring(data FOR 200), 'escape')
    !~ '^(BEGIN |COMMIT |message: transactional: . prefix: pgleap, sz: |table pgleap_[0-9a-f]{6}\w*\.\w+: )')";

/// Reads a temporary copy of a slot, which leaves the slot free for its consumer. Before PostgreSQL 12, it reads the slot itself.
pub struct Probe {
    session: Session,
    slot: String,
    plugin: String,
}

impl Probe {
    /// Each statement of the probe ends within `timeout`. Its copy disappears with it.
    pub async fn open(node: &Node, consumer: &Consumer, timeout: Duration) -> Result<Probe> {
        let (session, slot) = (sql::connect(node, &consumer.database).await?, consumer.slot.clone());
        if consumer.two_phase {
            let detail = "It decodes prepared transactions, and a copy would not show ROLLBACK PREPARED.";
            return Err(StepError::new(Code::HandoverFailed, context(&slot)).with_detail(detail));
        }
        // No value fails to convert to SQL_ASCII. `NAMES` needs plain index scans, and their statistics.
        let settings = format!(
            "SET client_encoding = SQL_ASCII; SET statement_timeout = {}; SET track_counts = on; \
             SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_indexscan = on",
            timeout.as_millis().max(1)
        );
        session.batch_execute(&settings).await.with_context(|| context(&slot))?;
        Ok(Probe { session, slot, plugin: consumer.plugin.clone() })
    }

    /// Whether there are publications, and none has been dropped or renamed since the position of any slot. Other
    /// changes do not matter, because `pgoutput` applies each publication as it was at the time of a row's change.
    async fn knows_publications(&self) -> Result<bool> {
        // The first scan hides the entries that no slot or transaction needs any more.
        for _ in 0..2 {
            let row = self.session.query_one(NAMES, &[]).await.with_context(|| context(&self.slot))?;
            let [before, visible, after]: [i64; 3] = [0, 1, 2].map(|column| row.get(column));
            if after - before == visible {
                return Ok(visible > 0);
            }
        }
        Ok(false)
    }

    /// Whether a user's change has committed between the slot's confirmed position and `end`.
    pub async fn has_unread(&self, end: Lsn) -> Result<bool> {
        if self.plugin == "pgoutput" && self.knows_publications().await? {
            let found = self.decode("pgoutput", IN_PGOUTPUT, end).await?;
            if found || self.knows_publications().await? {
                return Ok(found);
            }
        }
        // This plugin shows every change that another one could send.
        self.decode("test_decoding", IN_TEST_DECODING, end).await
    }

    async fn decode(&self, plugin: &str, sql: &str, end: Lsn) -> Result<bool> {
        let slot = if self.session.version().has(Feature::SlotCopies) {
            self.copy(plugin).await?
        } else if plugin == self.plugin {
            literal(&self.slot)
        } else {
            return Err(StepError::new(Code::HandoverFailed, context(&self.slot))
                .with_detail("Before PostgreSQL 12, a slot cannot be read with another plugin."));
        };
        let sql = sql.replace("{slot}", &slot).replace("{publications}", PUBLICATIONS);
        let found = self.session.query_one(&sql, &[&end.to_string()]).await;
        Ok(found.with_context(|| context(&self.slot))?.get(0))
    }

    /// Makes sure that there is a copy with this plugin which is not behind the slot. Returns its name, as SQL.
    async fn copy(&self, plugin: &str) -> Result<String> {
        let (copy, slot) = (SlotName::Session(Purpose::Check).sql(), literal(&self.slot));
        let drop = Statement::DropSlot.sql(Evidence::Scratch);
        let sql = format!(
            "SELECT {drop}(c.slot_name) FROM pg_replication_slots c, pg_replication_slots s \
             WHERE (c.slot_name, s.slot_name) = ({copy}, {slot}) \
               AND (c.confirmed_flush_lsn < s.confirmed_flush_lsn OR c.plugin <> '{plugin}'); \
             SELECT pg_copy_logical_replication_slot({slot}, {copy}, true, '{plugin}') \
             WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {copy})"
        );
        self.session.batch_execute(&sql).await.with_context(|| context(&self.slot))?;
        Ok(copy)
    }

    /// Keeps later calls from reading the WAL again in which [`Probe::has_unread`] has found nothing.
    pub async fn skip_to(&self, end: Lsn) -> Result<()> {
        if !self.session.version().has(Feature::SlotCopies) {
            return Ok(());
        }
        let (copy, advance) =
            (SlotName::Session(Purpose::Check).sql(), Statement::AdvanceSlot.sql(Evidence::Scratch));
        let sql = format!(
            "SELECT {advance}(slot_name, '{end}') FROM pg_replication_slots \
             WHERE slot_name = {copy} AND confirmed_flush_lsn <= '{end}'"
        );
        // `restart_lsn` catches up only within WAL that is confirmed already.
        for _ in 0..2 {
            self.session.batch_execute(&sql).await.with_context(|| context(&self.slot))?;
        }
        Ok(())
    }
}

fn context(slot: &str) -> String {
    format!("could not check replication slot \"{slot}\" for unread changes")
}

/// Sets [`Consumer::may_drain`] on the primary that accepts writes.
pub async fn inspect(node: &Node, session: &Session, consumers: &mut [Consumer]) {
    for consumer in consumers.iter_mut().filter(|consumer| consumer.pid == 0) {
        let result = may_drain(node, session, consumer).await;
        consumer.may_drain = result
            .inspect_err(|error| tracing::info!(reason = %error, "a slot cannot move"))
            .unwrap_or(false);
    }
}

async fn may_drain(node: &Node, session: &Session, consumer: &Consumer) -> Result<bool> {
    if node.pglogical {
        return Ok(false);
    }
    if !consumer.sessions.is_empty() || !PgVersion(node.major).has(Feature::SlotCopies) {
        return Ok(true);
    }
    let fenced = session.fetch("SELECT WHERE current_setting($1, true) <> ''", &[&CLOSED_FOR]).await;
    let is_open = fenced.with_context(|| context(&consumer.slot))?.is_empty();
    let Some(slot) = slots::find(session, &consumer.slot).await?.filter(|_| is_open) else {
        return Ok(false);
    };
    let probe = Probe::open(node, consumer, INSPECTION_TIMEOUT).await?;
    Ok(!probe.has_unread(Lsn(slot.restart.0 + INSPECTED_BYTES)).await?)
}
