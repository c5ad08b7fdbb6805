//! One of the subscriptions among which the tables of a database are split. `docs/design/throughput.md` explains it.

use crate::slot::SlotName;

/// SQL for the name of a slot or subscription without the suffix of its stream.
#[macro_export]
macro_rules! unsplit {
    ($column:literal) => {
        concat!("regexp_replace(", $column, "::text, '_s[0-9]+of[0-9]+$', '')")
    };
}

/// A stream. Its slot's name contains the number of streams, so that a missing one is noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stream {
    pub(crate) number: u32,
    pub(crate) count: u32,
}

impl Stream {
    /// The streams of a database that is split this many ways.
    pub fn all(count: u32) -> impl Iterator<Item = Stream> {
        (1..=count).map(move |number| Stream { number, count })
    }
}

/// The slot before whose confirmed position all tables of a database are applied: that of the slowest stream, if all
/// streams have passed the database's `own` slot. `position` returns a slot's name and confirmed position.
pub fn slowest<'s, T>(own: &'s T, all: &'s [T], position: impl Fn(&T) -> (&str, u64)) -> &'s T {
    let (name, confirmed) = position(own);
    let count = all.iter().find_map(|one| match SlotName::parse(position(one).0) {
        SlotName::Stream(of, stream) if of == name => Some(stream.count),
        _ => None,
    });
    let streams: Option<Vec<&T>> = Stream::all(count.unwrap_or(0))
        .map(|stream| {
            all.iter().find(|one| SlotName::parse(position(one).0) == SlotName::Stream(name, stream))
        })
        .collect();
    let slowest = streams.into_iter().flatten().min_by_key(|one| position(one).1);
    slowest.filter(|one| position(one).1 >= confirmed).unwrap_or(own)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_set_of_streams_counts() {
        let of = |all: &[(&str, u64)]| slowest(&("a", 5), all, |(name, lsn)| (name, *lsn)).1;
        assert_eq!(of(&[("a_s1of2", 9), ("b_s1of2", 6), ("a_s2of2", 7)]), 7);
        assert_eq!(of(&[("a_s1of2", 9), ("b_s2of2", 9)]), 5, "one was dropped");
        assert_eq!(of(&[("a_s1of2", 9), ("a_s2of2", 3)]), 5, "they are left from an earlier split");
    }
}
