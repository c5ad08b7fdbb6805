//! The numbers that sequences and columns allow, and how close their values are to those limits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use pgleap_common::pg_version::Feature;
use pgleap_proto::traffic::ValueRange;
use pgleap_system::error::retry::despite_ddl;
use pgleap_system::error::{Result, WithContext};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row};

use crate::run_as::read::Reader;
use crate::sql::{Session, ident};

/// `check` names a key from this percentage of its range on.
const OVERFLOWING_PERCENT: i128 = 50;
/// A statement locks each sequence that it reads.
const BATCH_SIZE: usize = 200;

/// Each range with a sequence that feeds it. `end_value` is where that sequence stops or cycles.
const FED: &str = "SELECT ranges.*, sequence, seqincrement > 0 AS ascends, seqcycle, \
      CASE WHEN seqincrement > 0 THEN seqmax ELSE seqmin END AS end_value \
    FROM ranges JOIN fed USING (relation, attnum) JOIN pg_sequence ON seqrelid = sequence";

/// The columns whose extreme values are at the ends of an index.
const INDEXED: &str = "SELECT * FROM ranges WHERE relkind = 'r' AND (relation, attnum) IN (\
    SELECT indrelid, indkey[0] FROM pg_index JOIN pg_opclass o ON o.oid = indclass[0] \
      JOIN pg_am m ON m.oid = opcmethod \
    WHERE amname = 'btree' AND opcdefault AND indisvalid AND indpred IS NULL)";

const LAST_VALUES: &str = "SELECT id, CASE WHEN may_read THEN pg_sequence_last_value(id) END, may_read IS FALSE \
    FROM unnest($1::oid[]) AS id, has_sequence_privilege(id, 'SELECT, USAGE') AS may_read";

/// Writes the same query for version 9.6. `pg_sequence_parameters` locks each sequence, so that no view can replace it.
const QUERY_OF_RELATIONS: &str = "SELECT coalesce(string_agg(CASE \
      WHEN NOT (has_sequence_privilege(oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE')) \
      THEN format('SELECT %s::oid, NULL::int8, true', oid) WHEN (pg_sequence_parameters(oid)).increment <> 0 \
      THEN format('SELECT %s::oid, CASE WHEN is_called THEN last_value END, false FROM %s', oid, oid::regclass) END, \
      ' UNION ALL '), 'SELECT WHERE false') FROM pg_class WHERE oid = ANY ($1::oid[])";

const INDEX_SETTINGS: &str =
    "SET LOCAL enable_seqscan = off; SET LOCAL lock_timeout = '100ms'; SET LOCAL statement_timeout = '10s'";

/// The errors of a table that DDL is changing.
const CONCURRENT_DDL: [SqlState; 3] =
    [SqlState::LOCK_NOT_AVAILABLE, SqlState::UNDEFINED_TABLE, SqlState::UNDEFINED_COLUMN];

async fn query(session: &Session, select: &str) -> Result<Vec<Row>> {
    let sql = session.expand(include_str!("ranges.sql")) + select;
    let rows = session.query(&*session.version().without_locking_sequences(&sql), &[]).await;
    rows.with_context(|| "could not read the ranges of sequences and columns")
}

fn from_row(row: &Row) -> ValueRange {
    ValueRange {
        schema: row.get(0),
        relation: row.get(1),
        column: row.get(2),
        minimum: row.get(3),
        maximum: row.get(4),
    }
}

/// Identifies the sequence or column, also in messages.
pub fn name(range: &ValueRange) -> String {
    let relation = format!("{}.{}", ident(&range.schema), ident(&range.relation));
    match range.column.as_str() {
        "" => format!("sequence {relation}"),
        column => format!("column {relation}.{}", ident(column)),
    }
}

/// How far a value has come towards one end of a range, from zero or else from the other end.
pub fn percent(range: &ValueRange, value: i64, end: i64) -> i128 {
    let origin = match (range.minimum, range.maximum) {
        (..0, 1..) => 0,
        (minimum, maximum) if end == maximum => minimum,
        (_, maximum) => maximum,
    };
    let [value, end] = [value, end].map(|number| i128::from(number) - i128::from(origin));
    (value * 100).checked_div(end).unwrap_or_default()
}

/// The ranges of all sequences and numeric columns. With pglogical there are none to compare, because DDL is refused.
pub async fn allowed(session: &Session) -> Result<Vec<ValueRange>> {
    if session.uses_pglogical() {
        return Ok(Vec::new());
    }
    Ok(query(session, "TABLE ranges").await?.iter().map(from_row).collect())
}

/// Changes with the result of [`allowed`].
pub async fn digest(session: &Session) -> Result<i64> {
    let select = "SELECT coalesce(sum(hashtext(ROW(nspname, relname, attname, minimum, maximum)::text)), 0) \
        FROM ranges";
    Ok(query(session, select).await?.first().map_or(0, |row| row.get(0)))
}

async fn read_batch(session: &Session, sequences: &[u32]) -> Result<Vec<Row>, Error> {
    if session.version().has(Feature::SequenceCatalog) {
        return session.query(LAST_VALUES, &[&sequences]).await;
    }
    session.batch_execute("BEGIN").await?;
    let rows = match session.query_one(QUERY_OF_RELATIONS, &[&sequences]).await {
        Ok(row) => session.query(&row.get::<_, String>(0), &[]).await,
        Err(error) => Err(error),
    };
    session.batch_execute("ROLLBACK").await?;
    rows
}

/// The last values of the sequences in these rows of [`FED`], and the number of those that the role may not read.
async fn last_values(session: &Session, fed: &[Row]) -> Result<(HashMap<u32, i64>, u64)> {
    let sequences: BTreeSet<u32> = fed.iter().map(|row| row.get("sequence")).collect();
    let (mut values, mut unreadable) = (HashMap::new(), 0);
    for batch in Vec::from_iter(sequences).chunks(BATCH_SIZE) {
        let read =
            || async { read_batch(session, batch).await.with_context(|| "could not read the sequences") };
        for row in despite_ddl(read).await? {
            values.extend(row.get::<_, Option<i64>>(1).map(|value| (row.get::<_, u32>(0), value)));
            unreadable += u64::from(row.get::<_, bool>(2));
        }
    }
    Ok((values, unreadable))
}

/// Describes the keys that are close to overflowing, the closest first. Also counts the unreadable sequences.
pub(crate) async fn overflowing(session: &Session) -> Result<(Vec<String>, u64)> {
    let fed = query(session, &format!("{FED} WHERE NOT relispartition")).await?;
    let (values, unreadable) = last_values(session, &fed).await?;
    let describe = |row: &Row| {
        let range = from_row(row);
        let end = if row.get("ascends") { range.maximum } else { range.minimum };
        let cycles_within =
            row.get("seqcycle") && (range.minimum..=range.maximum).contains(&row.get::<_, i64>("end_value"));
        let used = percent(&range, *values.get(&row.get::<_, u32>("sequence"))?, end);
        (used >= OVERFLOWING_PERCENT && !cycles_within)
            .then(|| (Reverse(used), format!("{} ({used}% of {end})", name(&range))))
    };
    let found: BTreeSet<_> = fed.iter().filter_map(describe).collect();
    Ok((found.into_iter().map(|(_, text)| text).collect(), unreadable))
}

/// The lowest and highest values of these sequences and columns, as far as sequences and indexes show them.
pub async fn used(session: &Session, wanted: &[ValueRange]) -> Result<Vec<ValueRange>> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let wanted: HashSet<String> = wanted.iter().map(name).collect();
    let (mut fed, mut indexed) = (query(session, FED).await?, query(session, INDEXED).await?);
    for rows in [&mut fed, &mut indexed] {
        rows.retain(|row| wanted.contains(&name(&from_row(row))));
    }
    let mut found = BTreeMap::new();
    let mut add = |row: &Row, value: i64| {
        let range = ValueRange { minimum: value, maximum: value, ..from_row(row) };
        let known = found.entry(name(&range)).or_insert(range);
        (known.minimum, known.maximum) = (known.minimum.min(value), known.maximum.max(value));
    };
    let (values, _) = last_values(session, &fed).await?;
    for row in &fed {
        if let Some(value) = values.get(&row.get::<_, u32>("sequence")) {
            add(row, *value);
        }
    }
    for row in &indexed {
        let column = from_row(row);
        let context = || format!("could not read the extreme values of {}", name(&column));
        match extremes(session, &column).await {
            Err(error) if error.code().is_some_and(|code| CONCURRENT_DDL.contains(code)) => {}
            values => values.with_context(context)?.into_iter().for_each(|value| add(row, value)),
        }
    }
    Ok(found.into_values().collect())
}

async fn extremes(session: &Session, column: &ValueRange) -> Result<Vec<i64>, Error> {
    let reader = Reader::begin(session, &column.schema, &column.relation, INDEX_SETTINGS).await;
    if reader.is_err() {
        session.batch_execute("ROLLBACK").await?;
    }
    let (reader, name) = (reader?, ident(&column.column));
    let sql = format!(
        "SELECT least(greatest(value, {}), {})::int8 \
         FROM unnest((SELECT ARRAY[min({name}), max({name})] FROM {})) AS value WHERE value::text <> 'NaN'",
        i64::MIN,
        i64::MAX,
        reader.relation
    );
    let rows = reader.query(&sql, "value int8", &[]).await;
    reader.end().await?;
    rows?.iter().map(|row| row.try_get(0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_used_from_zero_or_from_its_other_end() {
        for (minimum, maximum, value, end, expected) in [
            (-100, 100, 80, 100, 80),
            (-100, 100, -80, -100, 80),
            (-100, 100, -80, 100, -80),
            (1000, 1100, 1010, 1100, 10),
            (-101, -1, -11, -1, 90),
            (i64::MIN, -1, i64::MIN, i64::MIN, 100),
            (0, 0, 5, 0, 0),
        ] {
            assert_eq!(
                percent(&ValueRange { minimum, maximum, ..ValueRange::default() }, value, end),
                expected
            );
        }
    }
}
