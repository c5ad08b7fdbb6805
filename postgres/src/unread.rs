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

/// The operation's table of statements. Only a superuser can create an event trigger.
const DDL_TABLE: &str = "SELECT pronamespace::regnamespace || '.ddl' FROM pg_event_trigger \
    JOIN pg_proc p ON p.oid = evtfoid WHERE evtname ~ '^!pgleap_' LIMIT 1";

/// The slot may then have changes that only a former publication covers.
const LOST_PUBLICATION: &str = "SELECT FROM {ddl}, pg_replication_slots \
    WHERE slot_name::text = $1 AND outcome IS NULL AND (facts ->> 'lsn')::pg_lsn >= restart_lsn \
      AND (tag = 'DROP PUBLICATION' OR tag = 'ALTER PUBLICATION' AND statement ~* 'RENAME') LIMIT 1";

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

/// Reads a temporary copy of a slot, which leaves the slot free for its consumer. PostgreSQL 11 has no copies.
pub struct Probe {
    session: Session,
    slot: String,
    has_publications: bool,
}

impl Probe {
    /// Each statement of the probe ends within `timeout`. Its copy disappears with it.
    pub async fn open(node: &Node, consumer: &Consumer, timeout: Duration) -> Result<Probe> {
        let (session, slot) = (sql::connect(node, &consumer.database).await?, consumer.slot.clone());
        // No value fails to convert to SQL_ASCII.
        let settings = format!(
            "SET client_encoding = SQL_ASCII; SET statement_timeout = {}",
            timeout.as_millis().max(1)
        );
        session.batch_execute(&settings).await.with_context(|| context(&slot))?;
        let found = session.query_one(&format!("SELECT ({PUBLICATIONS}) IS NOT NULL"), &[]).await;
        let mut has_publications =
            found.with_context(|| context(&slot))?.get(0) && consumer.plugin == "pgoutput";
        if let Some(table) = session.query_opt(DDL_TABLE, &[]).await.with_context(|| context(&slot))? {
            let sql = LOST_PUBLICATION.replace("{ddl}", table.get(0));
            has_publications &= session.execute(&sql, &[&slot]).await.with_context(|| context(&slot))? == 0;
        }
        let probe = Probe { session, slot, has_publications };
        let detail = if consumer.two_phase {
            "It decodes prepared transactions, and a copy would not show ROLLBACK PREPARED."
        } else if probe.has_copy() || consumer.plugin == probe.plugin() {
            return Ok(probe);
        } else {
            "PostgreSQL 11 cannot read a slot with another plugin."
        };
        Err(StepError::new(Code::HandoverFailed, context(&probe.slot)).with_detail(detail))
    }

    fn has_copy(&self) -> bool {
        self.session.version().has(Feature::SlotCopies)
    }

    /// `test_decoding` shows every change that another plugin could send.
    fn plugin(&self) -> &'static str {
        if self.has_publications { "pgoutput" } else { "test_decoding" }
    }

    /// Whether a user's change has committed between the slot's confirmed position and `end`.
    pub async fn has_unread(&self, end: Lsn) -> Result<bool> {
        let slot = if self.has_copy() { self.copy().await? } else { literal(&self.slot) };
        let sql = if self.has_publications { IN_PGOUTPUT } else { IN_TEST_DECODING };
        let sql = sql.replace("{slot}", &slot).replace("{publications}", PUBLICATIONS);
        Ok(self
            .session
            .query_one(&sql, &[&end.to_string()])
            .await
            .with_context(|| context(&self.slot))?
            .get(0))
    }

    /// Makes sure that there is a copy which is not behind the slot. Returns its name, as SQL.
    async fn copy(&self) -> Result<String> {
        let (copy, slot) = (SlotName::Session(Purpose::Check).sql(), literal(&self.slot));
        let (drop, plugin) = (Statement::DropSlot.sql(Evidence::Scratch), self.plugin());
        let sql = format!(
            "SELECT {drop}(c.slot_name) FROM pg_replication_slots c, pg_replication_slots s \
             WHERE (c.slot_name, s.slot_name) = ({copy}, {slot}) AND c.confirmed_flush_lsn < s.confirmed_flush_lsn; \
             SELECT pg_copy_logical_replication_slot({slot}, {copy}, true, '{plugin}') \
             WHERE NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {copy})"
        );
        self.session.batch_execute(&sql).await.with_context(|| context(&self.slot))?;
        Ok(copy)
    }

    /// Keeps later calls from reading the WAL again in which [`Probe::has_unread`] has found nothing.
    pub async fn skip_to(&self, end: Lsn) -> Result<()> {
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
