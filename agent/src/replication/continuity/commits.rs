//! Compares the transactions that the publisher decodes for an interval with the subscriber's commit records, each of
//! which has the position of its transaction on the publisher.

use pgleap_common::slot::{Purpose, SlotName};
use pgleap_common::statements::ddl::LOADING_LSN;
use pgleap_common::statements::{PUBLISHABLE, schema_of};
use pgleap_postgres::sql::{Session, ident, literal};
use pgleap_postgres::subscriptions::readable;
use pgleap_postgres::upstream::{self, Kind};
use pgleap_proto::Lsn;
use pgleap_proto::step::DatabaseSlot;
use pgleap_system::deletions::{Evidence, Statement};
use pgleap_system::error::{Result, StepError, WithContext, required};

use super::Attachment;
use super::remote::{self, Applied};
use super::waldump::{self, Commit, Wal};

pub(super) enum Verdict {
    Complete,
    /// The end of the first transaction without a commit record.
    Missing(Lsn),
    /// The WAL has been removed, so the interval can never be checked.
    Unknown,
}

/// Looks for a commit record after `wal` on the subscriber for each transaction that ends after `from` and up to `to`.
pub(super) async fn compare(
    of: &Attachment,
    slot: &DatabaseSlot,
    session: &Session,
    (from, to): (Lsn, Lsn),
    wal: Lsn,
    copies_slots: bool,
) -> Result<Verdict> {
    let (node, login) = (required(&of.request.node, "node")?, required(&of.request.publisher, "publisher")?);
    // The worker ignores a table until its resynchronization is complete. While a gap is being repaired, a change
    // of a missing row leaves no commit record. After a fold, the tables of slower streams have yet to catch up.
    let own = ident(schema_of(&of.request.subscription));
    let ignored = format!(
        "SELECT ARRAY(SELECT nspname || '.' || relname FROM ({PUBLISHABLE}) AS t \
         WHERE NOT EXISTS (SELECT FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid \
           WHERE subname::text = $1 \
           AND srrelid = t.oid AND srsubstate = 'r' AND coalesce(srsublsn <= '{from}' AND NOT EXISTS ( \
             SELECT FROM pg_subscription_rel WHERE srsubstate = 's' AND srsublsn <> '{LOADING_LSN}' \
               AND srsubid = (SELECT {own}.subscription())), true)) \
           OR t.oid IN (SELECT relation FROM {own}.tasks() \
             WHERE EXISTS (SELECT FROM {own}.ddl WHERE outcome <> 'done' AND tag = 'GAP')))::text"
    );
    let row = session.query_one(&*readable(session, &ignored), &[&of.request.subscription]).await;
    let row = row.with_context(|| "could not list the subscribed tables")?;
    let copy = SlotName::Session(Purpose::Check).copy(SlotName::Trailing(&slot.slot));
    let ignored = literal(row.get::<_, &str>(0));
    let (publication, schema) =
        (literal(&ident(&of.request.publication)), literal(schema_of(&of.request.subscription)));
    let advance = Statement::AdvanceSlot.sql(Evidence::Scratch);
    let source = if copies_slots {
        format!("({copy}) AS c, {advance}(c.slot_name, greatest(c.lsn, '{from}'))")
    } else {
        format!("(SELECT {}::name AS slot_name)", SlotName::Trailing(&slot.slot).sql())
    };
    // The messages of pgoutput are Commit (67), Insert (73), Update (85), Delete (68) and Truncate (84). Of the changes
    // in pgleap's schema only DDL counts; others may write nothing. No value fails to convert to SQL_ASCII.
    let decode = format!(
        "SET client_encoding = 'SQL_ASCII'; \
         COPY (WITH messages AS (SELECT m.xid, m.lsn, get_byte(data, 0) AS kind, \
           ('x' || encode(substring(data FROM CASE get_byte(data, 0) WHEN 84 THEN 7 ELSE 2 END FOR 4), \
             'hex'))::bit(32)::bigint AS relation \
           FROM {source} AS a, \
             pg_logical_slot_peek_binary_changes(a.slot_name, '{to}', NULL, 'proto_version', '1', \
               'publication_names', {publication}) AS m WHERE data <> ''), \
         commits AS (SELECT (array_agg(lsn ORDER BY lsn DESC NULLS LAST) FILTER (WHERE kind = 67))[1] AS lsn \
           FROM messages \
           LEFT JOIN pg_class c ON c.oid = relation::oid LEFT JOIN pg_namespace n ON n.oid = relnamespace \
           GROUP BY xid::text \
           HAVING bool_or(CASE WHEN nspname = {schema} THEN relname = 'ddl' AND kind = 73 \
             WHEN c.oid IS NOT NULL THEN kind IN (73, 85, 68, 84) \
             AND nspname || '.' || relname <> ALL ({ignored}::text[]) END)) \
         SELECT lsn FROM commits WHERE lsn > '{from}' AND lsn <= '{to}' ORDER BY 1) TO STDOUT"
    );
    // First, because no slot retains the subscriber's WAL. A failure matters only if something was published.
    let range = wal..waldump::flush(session).await?;
    let mut applied = Applied::default();
    let dumped = if node.is_remote() {
        applied = remote::applied(of, session, wal).await?;
        Ok(())
    } else {
        let keep = |commit: Commit| {
            applied.commits.extend(Some(commit.origin_lsn).filter(|lsn| (from..=to).contains(lsn)))
        };
        Wal { node, timeline: of.timeline }.commits(range, keep).await
    };
    applied.commits.sort_unstable();
    let mut missing = None;
    let look_up = |line: &str| {
        let lsn = line.parse::<Lsn>();
        if !lsn
            .as_ref()
            .is_ok_and(|lsn| *lsn < applied.known_from || applied.commits.binary_search(lsn).is_ok())
        {
            missing.get_or_insert(lsn);
        }
    };
    upstream::read_wal(node, login, Kind::Sql(&slot.database), &[decode], look_up).await?;
    let missing = missing.transpose().map_err(|error| StepError::unspecified(error.to_string()))?;
    match (missing, dumped) {
        (None, _) => Ok(Verdict::Complete),
        (Some(lsn), Ok(())) => Ok(Verdict::Missing(lsn)),
        (Some(_), Err(_)) if waldump::is_removed(session, wal).await? => Ok(Verdict::Unknown),
        (Some(_), Err(error)) => Err(error),
    }
}
