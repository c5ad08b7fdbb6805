//! What a resynchronization may undo of the changes that were made on the subscriber alone, and what it has undone.

use std::time::SystemTime;

use pgleap_proto::states::LossKind;
use pgleap_system::error::Result;

use super::tasks::Tasks;

const ALLOW: &str = "UPDATE {schema}.ddl d SET facts = d.facts || jsonb_build_object('discards', $2::text) \
    FROM {schema}.tasks() AS t, jsonb_array_elements($1::text::jsonb) AS o \
    WHERE d.id = t.id AND t.relation = {schema}.relation(o -> 'name')";

/// Only one caller reports an event.
const TAKE: &str = "UPDATE {schema}.ddl SET facts = facts || jsonb_build_object('discarded_at', now()) \
    WHERE id IN (SELECT id FROM {schema}.ddl \
      WHERE outcome <> 'done' AND facts ? 'discarded' AND NOT facts ? 'discarded_at' FOR UPDATE SKIP LOCKED) \
    RETURNING ARRAY(SELECT jsonb_array_elements_text(facts -> 'discarded'))";

const SINCE: &str = "SELECT ARRAY(SELECT jsonb_array_elements_text(facts -> 'discarded')) FROM {schema}.ddl \
    WHERE tag = 'RESYNC' AND (facts ->> 'discarded_at')::timestamptz >= $1";

/// For an operator's request. Without consent, it discards only what `pgleap ddl run` has not recorded.
pub(super) async fn allow(tasks: &Tasks, outlines: &str, accepted: &[String]) -> Result<()> {
    let discards = if accepted.contains(&LossKind::Maintenance.consent("")) { "all" } else { "unrecorded" };
    tasks.query(ALLOW, &[&outlines, &discards]).await.map(drop)
}

pub(super) async fn take_events(tasks: &Tasks) -> Result<Vec<String>> {
    Ok(tasks.query(TAKE, &[]).await?.iter().map(describe).collect())
}

pub(super) async fn since(tasks: &Tasks, time: SystemTime) -> Result<Vec<String>> {
    Ok(tasks.query(SINCE, &[&time]).await?.iter().map(describe).collect())
}

fn describe(row: &tokio_postgres::Row) -> String {
    format!("discarded the subscriber's own changes: {:.2000}", row.get::<_, Vec<&str>>(0).join(", "))
}
