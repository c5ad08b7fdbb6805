//! Evaluates how much disk space is left for WAL, which slots have to be dropped, and when the disk will be
//! full.

use std::collections::VecDeque;
use std::time::Duration;

use pgleap_common::slot::{RELEASE_XID_AGE, SlotName};
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Room, WalGuard};
use pgleap_system::mounts::Space;

/// The growth of the retained WAL is measured over this time.
const RATE_WINDOW: Duration = Duration::from_secs(600);
/// If nearly all WAL of this time is retained, the slots stand still. Healthy ones advance every 15 to 30 seconds.
const STANDSTILL: Duration = Duration::from_secs(60);
/// Time between two samples, and the shortest time from which a rate is calculated.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// A slot is dropped only if that frees at least this fraction of the free space. So an operation is not lost
/// for a few files while something else fills the disk. The less is free, the smaller this amount becomes, so
/// a slot never retains much on a full disk.
const MIN_GAIN_DIVISOR: u64 = 4;

/// Which limit of the guard is passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// None.
    Fine,
    /// `warn_free`.
    Warn,
    /// `hold_free`.
    Hold,
    /// `release_free`.
    Release,
}

impl Level {
    /// The name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Level::Fine => "fine",
            Level::Warn => "warn",
            Level::Hold => "hold",
            Level::Release => "release",
        }
    }
}

/// One of the operation's slots, as the server has it now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotState {
    /// Name of the slot.
    pub name: String,
    /// Database of a logical slot. Empty: it is a physical slot.
    pub database: String,
    /// WAL that the server retains from the slot's position on.
    pub kept: u64,
    /// WAL that the server could remove without this slot and the operation's other ones.
    pub gain: u64,
    /// Age of the oldest transaction whose rows vacuum has to retain for it, in transactions.
    pub xid_age: u32,
}

impl SlotState {
    fn is_trailing(&self) -> bool {
        !self.database.is_empty() && SlotName::parse(&self.name).trailed().is_some()
    }

    /// Whether it belongs to a resynchronization.
    fn is_sync(&self) -> bool {
        !self.database.is_empty() && self.name.starts_with("pg_")
    }

    /// Whether the operation cannot continue without it.
    fn is_essential(&self) -> bool {
        !self.is_trailing() && !self.is_sync()
    }

    /// Whether it has to be dropped so that vacuum can prevent transaction ID wraparound. A `release_free` of 0 forbids that.
    pub fn risks_wraparound(&self, guard: &WalGuard) -> bool {
        self.xid_age >= RELEASE_XID_AGE && guard.release_free.unwrap_or_default() != Room::default()
    }

    /// Whether the disk is nearly full, and dropping the slot would help. `segment`: size of a WAL file.
    fn fills_disk(&self, guard: &WalGuard, space: Space, segment: u64) -> bool {
        level(guard, space) == Level::Release && self.gain >= (space.free / MIN_GAIN_DIVISOR).max(segment)
    }
}

/// The limits of a node. Amounts above half of a remote node's budget are meant for the other cluster's disks, so the
/// default shares replace them.
pub fn for_node(mut guard: WalGuard, node: &Node) -> WalGuard {
    // A local node's disk is measured, so it has no budget.
    if !node.is_remote() {
        return WalGuard { budget_bytes: 0, ..guard };
    }
    let half = guard.budget_bytes / 2;
    let limits = [(&mut guard.warn_free, 20), (&mut guard.hold_free, 10), (&mut guard.release_free, 5)];
    if limits.iter().any(|(room, _)| room.is_some_and(|room| room.bytes > half)) {
        for (room, percent) in limits.into_iter().filter(|(room, _)| room.is_some_and(|room| room.bytes > 0))
        {
            *room = Some(Room { percent, bytes: 0 });
        }
    }
    guard
}

/// The last limit that this much free space passes.
pub fn level(guard: &WalGuard, space: Space) -> Level {
    let passes = |room: &Option<Room>| {
        let room = room.unwrap_or_default();
        let share = u128::from(space.size) * u128::from(room.percent) / 100;
        let limit = u128::from(room.bytes).max(share);
        limit > 0 && u128::from(space.free) <= limit
    };
    let limits = [
        (Level::Release, &guard.release_free),
        (Level::Hold, &guard.hold_free),
        (Level::Warn, &guard.warn_free),
    ];
    limits.into_iter().find(|(_, room)| passes(room)).map_or(Level::Fine, |(level, _)| level)
}

/// The slots to drop without which the operation continues. Trailing slots are cheap to recreate, so they are dropped one
/// limit earlier.
pub fn to_drop_first<'s>(
    guard: &WalGuard,
    space: Space,
    slots: &'s [SlotState],
    segment: u64,
) -> Vec<&'s SlotState> {
    // Dropping these would not help then, and they could be recreated before each round.
    if slots.iter().any(|slot| slot.is_essential() && slot.risks_wraparound(guard)) {
        return Vec::new();
    }
    let is_dropped = |slot: &&SlotState| {
        slot.is_trailing() && level(guard, space) >= Level::Hold
            || slot.is_sync() && slot.fills_disk(guard, space, segment)
            || slot.risks_wraparound(guard)
    };
    slots.iter().filter(is_dropped).collect()
}

/// Whether trailing slots could use a quarter of the free space without being dropped again.
pub fn has_room_for_trailing(guard: &WalGuard, space: Space) -> bool {
    level(guard, Space { free: space.free - space.free / 4, ..space }) < Level::Hold
}

/// The slots to drop. `switching`: a switchover needs them. `segment`: size of a WAL file. `recorded`: slots
/// whose release is recorded, and which a crash may have left.
pub fn to_release<'s>(
    guard: &WalGuard,
    (space, switching): (Space, bool),
    slots: &'s [SlotState],
    segment: u64,
    recorded: &[String],
) -> Vec<&'s SlotState> {
    if switching {
        return Vec::new();
    }
    let is_dropped = |slot: &SlotState| {
        recorded.contains(&slot.name)
            || slot.is_essential() && (slot.fills_disk(guard, space, segment) || slot.risks_wraparound(guard))
    };
    // The subscriber needs the logical slots of all databases together.
    let logical = slots.iter().any(|slot| !slot.database.is_empty() && is_dropped(slot));
    slots.iter().filter(|slot| is_dropped(slot) || logical && !slot.database.is_empty()).collect()
}

/// How fast a server writes WAL, and how fast the retained WAL grows.
#[derive(Debug, Default)]
pub struct RateEstimator {
    /// Time since the first sample, the position written, and the WAL retained. The oldest sample comes
    /// first.
    points: VecDeque<(Duration, u64, u64)>,
}

/// The result of [`RateEstimator::rate`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Rate {
    /// WAL that the server writes in a second.
    pub bytes_per_second: u64,
    /// Seconds until the disk is full. `None`: the retained WAL does not grow, or that is not known yet.
    pub full_in: Option<u64>,
}

impl RateEstimator {
    /// Adds a sample, and calculates the rate from it and the oldest one of the last minutes.
    pub fn rate(&mut self, at: Duration, (lsn, kept): (u64, u64), free: u64) -> Rate {
        // Another primary, or a server that was recreated.
        if self.points.back().is_some_and(|(_, before, _)| *before > lsn) {
            self.points.clear();
        }
        if self.points.back().is_none_or(|(last, ..)| at.saturating_sub(*last) >= SAMPLE_INTERVAL) {
            self.points.push_back((at, lsn, kept));
        }
        while self.points.len() > 2
            && self.points.front().is_some_and(|(first, ..)| at.saturating_sub(*first) > RATE_WINDOW)
        {
            self.points.pop_front();
        }
        let Some((first, from, before)) = self.points.front() else { return Rate::default() };
        let seconds = at.saturating_sub(*first).as_secs();
        if seconds < SAMPLE_INTERVAL.as_secs() {
            return Rate::default();
        }
        let written = lsn.saturating_sub(*from);
        let recent = self.points.iter().rfind(|(time, ..)| *time + STANDSTILL <= at);
        let stands_still = recent.is_some_and(|(_, from, before)| {
            kept.saturating_sub(*before) > lsn.saturating_sub(*from) / 10 * 9
        });
        let grown = if stands_still { written } else { kept.saturating_sub(*before) };
        let full_in = u128::from(free) * u128::from(seconds) / u128::from(grown.max(1));
        Rate {
            bytes_per_second: written / seconds,
            full_in: (grown > 0).then(|| u64::try_from(full_in).unwrap_or(u64::MAX)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;
    const SEGMENT: u64 = 16 << 20;

    fn guard() -> WalGuard {
        let percent = |percent| Some(Room { percent, bytes: 0 });
        WalGuard { warn_free: percent(20), hold_free: percent(10), release_free: percent(5), budget_bytes: 0 }
    }

    #[test]
    fn the_last_limit_passed_counts() {
        let space = |free| Space { free, size: 100 * GB };
        let table = [
            (100 * GB, Level::Fine),
            (20 * GB + 1, Level::Fine),
            (20 * GB, Level::Warn),
            (10 * GB, Level::Hold),
            (5 * GB + 1, Level::Hold),
            (5 * GB, Level::Release),
            (0, Level::Release),
        ];
        for (free, wanted) in table {
            assert_eq!(level(&guard(), space(free)), wanted, "{free}");
        }
        let bytes = WalGuard { hold_free: Some(Room { percent: 0, bytes: 50 * GB }), ..guard() };
        assert_eq!(level(&bytes, space(50 * GB)), Level::Hold);
        // Limits of 0 are never passed, and neither are missing ones.
        let never = WalGuard { release_free: Some(Room::default()), ..guard() };
        assert_eq!(level(&never, space(0)), Level::Hold);
        assert_eq!(level(&WalGuard::default(), space(0)), Level::Fine);
    }

    #[test]
    fn slots_are_dropped_only_where_that_helps() {
        let slot = |name: &str, database: &str, gain| SlotState {
            name: name.into(),
            database: database.into(),
            kept: gain,
            xid_age: 0,
            gain,
        };
        let slots = [
            slot("app", "app", 40 * GB),
            slot("idle", "shop", 0),
            slot("seed", "", 0),
            slot("gone", "", 40 * GB),
        ];
        let syncing = [slot("app", "app", 0), slot("pg_1_sync_2_3", "app", 40 * GB)];
        let recorded = ["seed".to_owned()];
        let released = |free, switching, slots: &[SlotState], recorded: &[String]| {
            let space = Space { free, size: 100 * GB };
            let names = to_release(&guard(), (space, switching), slots, SEGMENT, recorded);
            names.into_iter().map(|slot| slot.name.clone()).collect::<Vec<_>>().join(" ")
        };
        let table = [
            ("there is room", 6 * GB, false, &slots[..], &recorded[..0], ""),
            ("a logical slot takes the others along", 5 * GB, false, &slots, &[], "app idle gone"),
            ("in a switchover", 0, true, &slots, &recorded, ""),
            ("begun before a crash", 50 * GB, false, &slots, &recorded, "seed"),
            ("something else fills the disk", GB, false, &[slot("app", "app", GB / 8)], &[], ""),
            ("and has nearly filled it", GB / 4, false, &[slot("app", "app", GB / 8)], &[], "app"),
            ("a resynchronization ends no operation", 0, false, &syncing, &[], ""),
            ("nothing would be removed", 0, false, &[slot("app", "app", SEGMENT - 1)], &[], ""),
        ];
        for (case, free, switching, slots, recorded, wanted) in table {
            assert_eq!(released(free, switching, slots, recorded), wanted, "{case}");
        }
    }

    #[test]
    fn old_slots_are_dropped_although_the_disk_has_room() {
        let (young, old) = (RELEASE_XID_AGE - 1, RELEASE_XID_AGE);
        let never = WalGuard { release_free: Some(Room::default()), ..guard() };
        let all = [("app", "app"), ("app_t", "app"), ("pg_1_sync_2_3", "app"), ("seed", "")];
        for (guard, ages, first, released) in [
            (guard(), [young; 4], "", ""),
            (guard(), [young, old, old, 0], "app_t pg_1_sync_2_3", ""),
            (guard(), [old, old, 0, 0], "", "app app_t pg_1_sync_2_3"),
            (guard(), [0, 0, 0, old], "", "seed"),
            (never, [old; 4], "", ""),
        ] {
            let slots = Vec::from_iter(all.into_iter().zip(ages).map(|((name, database), xid_age)| {
                SlotState { name: name.into(), database: database.into(), kept: 0, gain: 0, xid_age }
            }));
            let names = |slots: Vec<&SlotState>| {
                Vec::from_iter(slots.iter().map(|slot| slot.name.as_str())).join(" ")
            };
            let space = Space { free: GB, size: GB };
            assert_eq!(names(to_drop_first(&guard, space, &slots, SEGMENT)), first, "{ages:?}");
            assert_eq!(names(to_release(&guard, (space, false), &slots, SEGMENT, &[])), released, "{ages:?}");
        }
    }

    #[test]
    fn time_until_full_follows_the_growth_of_retained_wal() {
        let at = Duration::from_secs;
        let mut estimator = RateEstimator::default();
        assert_eq!(estimator.rate(at(0), (0, 0), 1000), Rate::default(), "one reading tells nothing");
        assert_eq!(estimator.rate(at(1), (10, 10), 1000), Rate::default(), "nor does a second");
        let rate = estimator.rate(at(10), (100, 50), 1000);
        assert_eq!(rate, Rate { bytes_per_second: 10, full_in: Some(200) });
        // The subscriber reads again: the retained WAL does not grow.
        let rate = estimator.rate(at(20), (200, 0), 1000);
        assert_eq!(rate, Rate { bytes_per_second: 10, full_in: None });
        // Only the last minutes count.
        for second in 21..1000 {
            estimator.rate(at(second), (200, 0), 1000);
        }
        assert_eq!(estimator.rate(at(1000), (200, 0), 1000), Rate::default());
        assert!(estimator.points.len() < 130, "{}", estimator.points.len());
        // Another server starts a new series.
        assert_eq!(estimator.rate(at(1010), (5, 5), 1000), Rate::default());
    }

    #[test]
    fn slots_that_stand_still_fill_the_disk_at_the_write_rate() {
        let mut estimator = RateEstimator::default();
        let rates = Vec::from_iter((0..=660_u64).map(|second| {
            let kept = second.checked_sub(600).unwrap_or(second % 30) * 100;
            estimator.rate(Duration::from_secs(second), (second * 100, kept), 5000).full_in
        }));
        assert_eq!([rates[600], rates[660]], [None, Some(50)]);
    }

    #[test]
    fn trailing_slots_are_dropped_first_and_alone() {
        let slots = [("app", "app", 0), ("app_t", "app", 40 * GB), ("node_t", "", 0)].map(
            |(name, database, gain)| SlotState {
                name: name.into(),
                database: database.into(),
                kept: gain,
                xid_age: 0,
                gain,
            },
        );
        for (free, dropped, created) in
            [(14, false, true), (11, false, false), (10, true, false), (1, true, false)]
        {
            let space = Space { free: free * GB, size: 100 * GB };
            assert_eq!(
                to_drop_first(&guard(), space, &slots, SEGMENT),
                Vec::from_iter(dropped.then_some(&slots[1])),
                "{free}"
            );
            assert_eq!(has_room_for_trailing(&guard(), space), created, "{free}");
            assert!(to_release(&guard(), (space, false), &slots, SEGMENT, &[]).is_empty(), "{free}");
        }
    }
}
