//! Decides where a stopped subscription continues, and whether rows may differ afterwards.

use pgleap_proto::Lsn;

/// What is known about the subscriber's primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscriber {
    /// It is the server that confirmed the slot's position, so it has everything before that position.
    Same,
    /// It was promoted, and has not connected since.
    Promoted,
    /// It was promoted, and may have connected. Its origin then says nothing about earlier transactions.
    Unchecked,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Positions {
    pub subscriber: Subscriber,
    /// The end of the last transaction that the subscriber has applied.
    pub origin: Lsn,
    /// After a failover of the publisher: where its WAL departs from the former primary's.
    pub fork: Option<Lsn>,
    /// The confirmed position of the slot, if it is usable.
    pub slot: Option<Lsn>,
    /// The same for the trailing slot.
    pub trailing: Option<Lsn>,
    /// The same for a slot that was created after the fork.
    pub created: Option<Lsn>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotAction {
    Keep,
    /// Replace it with a copy of the trailing slot, which sends the missing transactions again.
    Rewind,
    Create,
}

/// Why rows may differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Gap {
    #[error("the subscriber has applied transactions that the publisher lost in its failover")]
    Ahead,
    #[error("the promoted publisher had no copy of the replication slot")]
    NoSlot,
    #[error("no slot retained the transactions that the promoted subscriber may lack")]
    NotRetained,
    #[error("the promoted subscriber could connect before its position was checked")]
    Unchecked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Decision {
    pub origin: Lsn,
    pub slot: SlotAction,
    pub gap: Option<Gap>,
}

pub(super) fn decide(at: Positions) -> Decision {
    // The same positions mean other transactions on the publisher's new timeline.
    let origin = at.fork.map_or(at.origin, |fork| fork.min(at.origin));
    let reaches_back = |slot: Option<Lsn>| slot.is_some_and(|confirmed| confirmed <= origin);
    let (slot, gap) = if reaches_back(at.slot) || at.slot.is_some() && at.subscriber == Subscriber::Same {
        // A slot is also confirmed past WAL without published changes.
        (SlotAction::Keep, None)
    } else if at.fork.is_none() && reaches_back(at.trailing) {
        (SlotAction::Rewind, None)
    } else if at.fork.is_some() && at.slot.is_none() {
        (if at.created.is_some() { SlotAction::Keep } else { SlotAction::Create }, Some(Gap::NoSlot))
    } else {
        // A slot that was dropped without a failover stays dropped: that may have saved the disk.
        (SlotAction::Keep, (at.subscriber != Subscriber::Same).then_some(Gap::NotRetained))
    };
    let ahead = (origin < at.origin).then_some(Gap::Ahead);
    let unchecked = (at.subscriber == Subscriber::Unchecked).then_some(Gap::Unchecked);
    Decision { origin, slot, gap: ahead.or(unchecked).or(gap) }
}

#[cfg(test)]
mod tests {
    use super::SlotAction::{Create, Keep, Rewind};
    use super::Subscriber::{Promoted, Same, Unchecked};
    use super::*;

    #[test]
    fn skipped_or_lost_transactions_are_sent_again_or_count_as_a_gap() {
        // The origin is at 50. Each case has the fork, the slot and the trailing slot; 0 stands for none.
        for (subscriber, [fork, slot, trailing], expected) in [
            (Same, [0, 50, 40], (50, Keep, None)),
            (Same, [0, 60, 0], (50, Keep, None)),
            (Same, [0, 60, 40], (50, Keep, None)),
            (Same, [0, 0, 0], (50, Keep, None)),
            (Promoted, [0, 50, 0], (50, Keep, None)),
            (Promoted, [0, 51, 50], (50, Rewind, None)),
            (Promoted, [0, 0, 50], (50, Rewind, None)),
            (Promoted, [0, 60, 51], (50, Keep, Some(Gap::NotRetained))),
            (Promoted, [0, 51, 0], (50, Keep, Some(Gap::NotRetained))),
            (Unchecked, [0, 50, 40], (50, Keep, Some(Gap::Unchecked))),
            (Same, [50, 45, 0], (50, Keep, None)),
            (Same, [70, 60, 0], (50, Keep, None)),
            (Same, [49, 45, 0], (49, Keep, Some(Gap::Ahead))),
            (Same, [49, 0, 0], (49, Create, Some(Gap::Ahead))),
            (Same, [70, 0, 40], (50, Create, Some(Gap::NoSlot))),
            (Promoted, [70, 60, 0], (50, Keep, Some(Gap::NotRetained))),
        ] {
            let [fork, slot, trailing] = [fork, slot, trailing].map(|lsn| (lsn > 0).then_some(Lsn(lsn)));
            let positions = Positions { subscriber, origin: Lsn(50), fork, slot, trailing, created: None };
            let Decision { origin, slot, gap } = decide(positions);
            assert_eq!((origin.0, slot, gap), expected, "{positions:?}");
        }
    }
}
