//! Advances sequences past the values that copied rows already use. Otherwise the cluster that accepts writes
//! would return them again.

use pgleap_postgres::sql::Session;
use pgleap_proto::agent::OfferedTable;
use pgleap_system::error::{Code, Result, StepError, WithContext};

use super::name_of;

/// The most values to skip in one sequence. If a row's value is further away, the operator has to set the
/// sequence.
const MAX_SKIPPED_VALUES: i128 = 1_000_000;

/// Sequences that fill columns of a table, or of a partitioned table that it belongs to.
const SEQUENCES: &str = "WITH relations AS (SELECT $1::oid AS oid UNION SELECT relid::oid \
      FROM @partition_ancestors($1::oid) AS a(relid)) \
     SELECT DISTINCT a.attname::text, s.oid, s.oid::regclass::text, q.seqincrement, \
       coalesce(pg_sequence_last_value(s.oid), q.seqstart - q.seqincrement) \
     FROM relations r JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum > 0 AND NOT a.attisdropped \
     LEFT JOIN pg_attrdef f ON f.adrelid = a.attrelid AND f.adnum = a.attnum \
     JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.refclassid = 'pg_class'::regclass \
       AND d.refobjid = a.attrelid \
         AND d.refobjsubid = a.attnum AND d.deptype IN ('a', 'i') \
       OR d.classid = 'pg_attrdef'::regclass AND d.objid = f.oid AND d.refclassid = 'pg_class'::regclass \
     JOIN pg_class s ON s.relkind = 'S' AND s.oid = CASE WHEN d.classid = 'pg_class'::regclass THEN d.objid \
       ELSE d.refobjid END \
     JOIN pg_sequence q ON q.seqrelid = s.oid \
     WHERE NOT q.seqcycle";

/// Calls `nextval` up to the values of the rows. With `setval`, a concurrent session could get a value twice;
/// with `nextval` it cannot.
pub(super) async fn advance(
    session: &Session,
    table: &OfferedTable,
    relation: u32,
    apply: bool,
) -> Result<()> {
    let context = || format!("could not advance the sequences of table {}", name_of(table));
    for row in session.query(&session.expand(SEQUENCES), &[&relation]).await.with_context(context)? {
        let (column, sequence, name): (&str, u32, &str) = (row.get(0), row.get(1), row.get(2));
        let (increment, last): (i64, i64) = (row.get(3), row.get(4));
        let Some(at) = table.columns.iter().position(|known| known == column) else { continue };
        let number = |text: &Vec<u8>| std::str::from_utf8(text).ok()?.parse::<i64>().ok();
        let values = table.rows.iter().filter_map(|row| number(row.values.get(at)?.text.as_ref()?));
        let missing = values.map(|value| missing(last, increment, value)).max().unwrap_or_default();
        if missing > MAX_SKIPPED_VALUES {
            return Err(StepError::new(
                Code::RowsNotCopied,
                format!("sequence {name} is too far behind a row that would be copied"),
            )
            .with_detail(format!("The sequence is at {last}, and the row's value is {missing} steps ahead."))
            .with_hint("Set the sequence past that value with setval(), or change the row. Then retry."));
        }
        if apply && missing > 0 {
            let missing = i64::try_from(missing).unwrap_or_default();
            let sql = "SELECT count(nextval($1::oid::regclass)) FROM generate_series(1, $2::bigint)";
            session.query_one(sql, &[&sequence, &missing]).await.with_context(context)?;
        }
    }
    Ok(())
}

/// Returns how many values have to be skipped so that the sequence does not return `value`. Zero if the
/// sequence is past it already.
fn missing(last: i64, increment: i64, value: i64) -> i128 {
    let (last, increment, value) = (i128::from(last), i128::from(increment), i128::from(value));
    let (distance, step) = if increment < 0 { (last - value, -increment) } else { (value - last, increment) };
    if distance <= 0 { 0 } else { (distance + step.max(1) - 1) / step.max(1) }
}

#[cfg(test)]
mod tests {
    use super::missing;

    #[test]
    fn counts_the_steps_up_to_a_value() {
        for (last, increment, value, steps) in [
            (10, 1, 10, 0),
            (10, 1, 13, 3),
            (10, 1, 5, 0),
            (10, 5, 16, 2),
            (-3, -2, -7, 2),
            (-3, -2, 4, 0),
            (i64::MIN, 1, i64::MAX, (1i128 << 64) - 1),
        ] {
            assert_eq!(missing(last, increment, value), steps, "{last} {increment} {value}");
        }
    }
}
