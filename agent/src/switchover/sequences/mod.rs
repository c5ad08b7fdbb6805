//! Moves the positions of sequences to the other cluster, because logical replication does not. This file has the
//! decisions, and the modules have the queries.

mod catalog;
mod reader;
mod writer;

use std::collections::BTreeMap;

use pgleap_postgres::sql::ident;
use pgleap_proto::traffic::{SequencePositions, SequenceState};
use pgleap_system::error::{Result, StepError};

pub(super) use self::reader::Reader;
pub(super) use self::writer::Writer;
use super::RETRY_HINT;

/// Number of sequences that one statement reads or sets. A larger statement would take many locks at once and
/// long to plan.
const BATCH_SIZE: usize = 200;
/// Before the switchover, each sequence that clients use is set this many values ahead on the target. Its
/// exact position is set later. The others have the same position as on the source, and clients wait for none
/// of them.
const HEADROOM: i128 = 10_000;

/// Identifies a sequence by its database, schema and name.
type Key = (String, String, String);

fn key(sequence: &SequenceState) -> Key {
    (sequence.database.clone(), sequence.schema.clone(), sequence.name.clone())
}

fn qualified_name(sequence: &SequenceState) -> String {
    format!("{}.{} in database \"{}\"", ident(&sequence.schema), ident(&sequence.name), sequence.database)
}

/// `last_value` and `is_called`.
pub(super) type Position = (i64, bool);

fn position(sequence: &SequenceState) -> Position {
    (sequence.last_value, sequence.is_called)
}

/// The positions of the source's sequences after its fence, in the order in which it had `listed` them.
pub(super) fn positions(listed: &[SequenceState], sent: &SequencePositions) -> Result<Vec<Position>> {
    let positions: Vec<Position> =
        sent.last_values.iter().copied().zip(sent.called.iter().copied()).collect();
    if positions.len() == listed.len() {
        return Ok(positions);
    }
    Err(StepError::unspecified("the positions do not match the sequences that the publisher listed")
        .with_hint(RETRY_HINT))
}

/// Lists the differences between the sequences of two clusters: missing ones and other definitions, but not
/// positions, nor a range that was widened in one cluster.
fn differences(source: &[SequenceState], target: &[SequenceState]) -> Vec<String> {
    let definition =
        |sequence: &SequenceState| SequenceState { last_value: 0, is_called: false, ..sequence.clone() };
    let by_key = |sequences: &[SequenceState]| -> BTreeMap<Key, SequenceState> {
        sequences.iter().map(|sequence| (key(sequence), definition(sequence))).collect()
    };
    let (source, target) = (by_key(source), by_key(target));
    let mut found = Vec::new();
    for (key, ours) in &source {
        match target.get(key) {
            None => found.push(format!("{} is missing on the subscriber", qualified_name(ours))),
            Some(theirs) if !is_compatible(ours, theirs) => {
                found.push(format!(
                    "{} has {} instead of {}",
                    qualified_name(ours),
                    options(theirs),
                    options(ours)
                ));
            }
            Some(_) => {}
        }
    }
    let extra = target.iter().filter(|(key, _)| !source.contains_key(*key));
    found
        .extend(extra.map(|(_, theirs)| format!("{} exists only on the subscriber", qualified_name(theirs))));
    found
}

fn includes(wide: &SequenceState, narrow: &SequenceState) -> bool {
    wide.minimum <= narrow.minimum && narrow.maximum <= wide.maximum
}

fn is_compatible(one: &SequenceState, other: &SequenceState) -> bool {
    (includes(one, other) || includes(other, one))
        && *one == SequenceState { minimum: one.minimum, maximum: one.maximum, ..other.clone() }
}

/// Whether the target can take the source's position, and has a next value if the source has one.
fn fits(source: &SequenceState, (value, is_called): Position, target: &SequenceState) -> bool {
    let allows =
        |sequence: &SequenceState, value: i64| (sequence.minimum..=sequence.maximum).contains(&value);
    let next = value.checked_add(source.increment).filter(|next| is_called && allows(source, *next));
    allows(target, value) && (target.cycle || next.is_none_or(|next| allows(target, next)))
}

fn options(sequence: &SequenceState) -> String {
    let SequenceState { increment, minimum, maximum, start, cycle, cache, .. } = sequence;
    format!(
        "increment {increment}, minimum {minimum}, maximum {maximum}, start {start}, cycle {cycle}, cache {cache}"
    )
}

/// Returns a position well beyond the given one, in the direction of the sequence and within its bounds. The
/// source uses no value past it in the meantime. A sequence that cycles keeps its position, since nothing
/// lies beyond it.
fn ahead(sequence: &SequenceState) -> SequenceState {
    if sequence.cycle {
        return sequence.clone();
    }
    let wanted = i128::from(sequence.last_value) + i128::from(sequence.increment) * HEADROOM;
    let bounded = wanted.clamp(i128::from(sequence.minimum), i128::from(sequence.maximum));
    // Always fits: the bounds are 64 bits wide.
    let last_value = i64::try_from(bounded).unwrap_or(sequence.last_value);
    SequenceState { last_value, is_called: true, ..sequence.clone() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sequence(increment: i64, minimum: i64, maximum: i64, last_value: i64) -> SequenceState {
        SequenceState {
            database: "d".into(),
            schema: "s".into(),
            name: "q".into(),
            increment,
            minimum,
            maximum,
            start: minimum,
            cache: 1,
            last_value,
            ..SequenceState::default()
        }
    }

    #[test]
    fn ahead_goes_in_the_sequences_own_direction_and_stays_in_bounds() {
        let last = |sequence: &SequenceState| ahead(sequence).last_value;
        assert_eq!(last(&sequence(1, 1, i64::MAX, 5)), 10_005);
        assert_eq!(last(&sequence(-5, i64::MIN, -1, -7)), -50_007);
        assert_eq!(last(&sequence(1, 1, 100, 5)), 100);
        assert_eq!(last(&sequence(-1, -9, -1, -2)), -9);
        assert_eq!(last(&sequence(i64::MAX, 1, i64::MAX, i64::MAX)), i64::MAX);
        let cycle = SequenceState { cycle: true, ..sequence(1, 1, 9, 5) };
        assert_eq!(ahead(&cycle), cycle);
    }

    #[test]
    fn differences_are_named_and_positions_do_not_count() {
        let one = sequence(1, 1, 9, 5);
        assert!(differences(std::slice::from_ref(&one), &[sequence(1, 1, 9, 7)]).is_empty());
        let other = differences(std::slice::from_ref(&one), &[sequence(2, 1, 9, 5)]);
        assert!(other[0].contains("increment 2") && other[0].contains("instead of increment 1"), "{other:?}");
        assert!(differences(std::slice::from_ref(&one), &[])[0].contains("is missing"));
        assert!(differences(&[], &[one])[0].contains("only on"));
    }

    #[test]
    fn a_narrower_sequence_serves_while_it_has_a_next_value() {
        let (wide, narrow) = (sequence(1, 1, 99, 1), sequence(1, 1, 9, 1));
        assert!(is_compatible(&wide, &narrow) && is_compatible(&narrow, &wide));
        assert!(!is_compatible(&narrow, &SequenceState { minimum: 0, maximum: 5, ..narrow.clone() }));
        assert!(fits(&wide, (8, true), &narrow) && fits(&wide, (9, false), &narrow));
        assert!(!fits(&wide, (9, true), &narrow) && !fits(&wide, (10, false), &narrow));
        assert!(fits(&narrow, (9, true), &narrow) && fits(&narrow, (9, true), &wide));
        assert!(!fits(&sequence(-2, -99, -1, -1), (-8, true), &sequence(-2, -9, -1, -1)));
    }

    #[test]
    fn positions_are_those_of_the_list() {
        let listed = [sequence(1, 1, 9, 5)];
        let sent = SequencePositions { last_values: vec![8], called: vec![true] };
        assert_eq!(positions(&listed, &sent).unwrap(), [(8, true)]);
        assert!(positions(&listed, &SequencePositions::default()).is_err());
        assert!(positions(&[], &sent).is_err());
    }

    proptest! {
        #[test]
        fn ahead_never_leaves_the_bounds_nor_goes_back(
            increment: i64, a: i64, b: i64, c: i64
        ) {
            prop_assume!(increment != 0);
            let mut three = [a, b, c];
            three.sort_unstable();
            let sequence = sequence(increment, three[0], three[2], three[1]);
            let set = ahead(&sequence).last_value;
            prop_assert!((three[0]..=three[2]).contains(&set));
            let further = if increment > 0 { set >= three[1] } else { set <= three[1] };
            prop_assert!(further);
        }
    }
}
