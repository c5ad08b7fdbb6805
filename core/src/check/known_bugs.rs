//! Bugs in replication, promotion and `pg_upgrade` that an operation can encounter and does not work around.
//! They come from the release notes of PostgreSQL 11 to 18.

/// A bug, and the minor releases that fix it.
pub(super) struct KnownBug {
    pub what: &'static str,
    /// Ordinary use can make the clusters differ without an error.
    pub corrupts: bool,
    pub part: Part,
    /// Major and minor, oldest first.
    fixes: &'static [(u32, u32)],
    range: Range,
}

/// The part of PostgreSQL that has the bug.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// Each cluster is the publisher at one time, and the subscriber at another.
    Replication,
    Recovery,
    PgUpgrade,
}

/// The releases that have the bug.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Range {
    EarlierMinors,
    /// All majors that were supported got the fix, so those past their end of life presumably need it.
    AlsoOlderMajors,
    /// A regression.
    PreviousMinor,
}

/// A release of version 10 is assumed to have the bugs of the release of 11 from the same day: 10.6 those of 11.1.
const FROM_10_TO_11: u32 = 110_001 - 100_006;
const FINAL_10: u32 = 100_023;

const fn note(what: &'static str, fixes: &'static [(u32, u32)]) -> KnownBug {
    KnownBug { what, corrupts: false, part: Part::Replication, fixes, range: Range::EarlierMinors }
}

const fn warning(what: &'static str, fixes: &'static [(u32, u32)]) -> KnownBug {
    KnownBug { corrupts: true, ..note(what, fixes) }
}

impl KnownBug {
    const fn of(self, part: Part) -> KnownBug {
        KnownBug { part, ..self }
    }

    const fn found_in(self, range: Range) -> KnownBug {
        KnownBug { range, ..self }
    }

    /// The release of the same major that has the fix. Both are in the format of `server_version_num`.
    pub fn fix_for(&self, version: u32) -> Option<u32> {
        if version < 110_000 {
            return self.fix_for(110_000).map(|fix| fix - FROM_10_TO_11).filter(|fix| *fix <= FINAL_10);
        }
        let (major, minor) = self.fixes.iter().find(|(major, _)| *major == version / 10_000)?;
        Some(major * 10_000 + minor)
    }

    pub fn affects(&self, version: u32) -> bool {
        if version < 110_000 {
            // The check `pglogical` covers 9.6.
            return version >= 100_000 && self.affects((version + FROM_10_TO_11).max(110_000));
        }
        match (self.fix_for(version), self.range) {
            (Some(fix), Range::PreviousMinor) => version + 1 == fix,
            (Some(fix), _) => version < fix,
            (None, Range::AlsoOlderMajors) => self.fixes.iter().all(|(major, _)| version / 10_000 < *major),
            (None, _) => false,
        }
    }
}

/// The most serious come first, because a finding names only the first few.
#[rustfmt::skip]
pub(super) static KNOWN_BUGS: &[KnownBug] = &[
    warning("a new slot can start within a transaction and miss part of it", &[(12, 20), (13, 16), (14, 13), (15, 8), (16, 4)]).found_in(Range::AlsoOlderMajors),
    warning("changes can be lost after DDL that takes no strong lock", &[(13, 21), (14, 18), (15, 13), (16, 9), (17, 5)]).found_in(Range::AlsoOlderMajors),
    warning("a column that was added with a default can be sent as NULL", &[(15, 6), (16, 2)]),
    warning("a transaction can be lost when an apply worker fails or stops", &[(16, 5)]),
    warning("transactions can be applied twice after a trigger or a replay of DDL catches an error", &[(16, 9), (17, 5)]),
    warning("updates are not replicated if their key is stored out of line", &[(11, 16), (12, 11), (13, 7), (14, 3)]),
    warning("REPLICA IDENTITY FULL matches no row in tables with dropped or generated columns", &[(11, 20), (12, 15), (13, 11), (14, 8), (15, 3)]),
    warning("open sessions can ignore a change of the replica identity index", &[(11, 15), (12, 10), (13, 6), (14, 2)]),
    warning("open sessions can ignore a new publication of all tables", &[(11, 14), (12, 9), (13, 5)]),
    warning("decoding that restarts within a transaction with DDL can misread the catalogs", &[(11, 18), (12, 13), (13, 9), (14, 11), (15, 6)]),
    warning("REINDEX CONCURRENTLY resets the replica identity", &[(12, 4)]),
    warning("replicated updates mishandle generated columns", &[(12, 3)]),
    warning("a promotion with prepared transactions can write WAL to the wrong timeline", &[(11, 12), (12, 7), (13, 3)]).of(Part::Recovery),
    note("decoding can exhaust memory after DDL", &[(13, 22), (14, 19), (15, 14), (16, 10), (17, 6)]).found_in(Range::PreviousMinor),
    note("pg_upgrade fails if only one of a table and its identity sequence is unlogged", &[(15, 9), (16, 5)]).of(Part::PgUpgrade),
    note("pg_upgrade causes an anti-wraparound vacuum of all tables", &[(13, 4)]).of(Part::PgUpgrade),
    note("advancing a slot lets VACUUM remove catalog rows that decoding needs", &[(13, 21), (14, 18), (15, 13), (16, 9), (17, 5)]).found_in(Range::AlsoOlderMajors),
    note("a slot can move back to WAL that has been removed", &[(13, 18), (14, 15), (15, 10), (16, 6), (17, 2)]).found_in(Range::AlsoOlderMajors),
    note("a slot can lack WAL after a crash, or send transactions again after a restart", &[(13, 22), (14, 19), (15, 14), (16, 10), (17, 6)]).found_in(Range::AlsoOlderMajors),
    note("a checkpoint can remove the WAL of a new slot", &[(14, 21), (15, 16), (16, 12), (17, 8), (18, 2)]).found_in(Range::AlsoOlderMajors),
    note("decoding a large transaction that adds a column default can fail", &[(14, 14), (15, 9), (16, 5), (17, 1)]),
    note("decoding a table rewrite can fail", &[(11, 14), (12, 9), (13, 5)]),
    note("decoding INSERT ... ON CONFLICT can fail", &[(11, 13), (12, 8), (13, 4)]),
    note("decoding subtransactions can fail", &[(11, 8), (12, 3)]),
    note("a subscriber can crash after DDL", &[(11, 7), (12, 2)]),
    note("a copy of a slot can lack WAL", &[(12, 3)]),
    note("advancing a slot does not release WAL", &[(11, 9), (12, 4)]),
    note("a subscriber can time out during a large transaction that sends nothing", &[(11, 17), (12, 12), (13, 8), (14, 4)]),
    note("a server may not restart if it crashes soon after its promotion", &[(11, 17), (12, 12), (13, 8), (14, 4)]).of(Part::Recovery),
    note("slot synchronization can delay a failover", &[(17, 10), (18, 4)]),
    note("a subscriber can miss a row while its key is rebuilt, or with REPLICA IDENTITY FULL and an invalid index", &[(16, 16), (17, 12), (18, 7)]),
    note("replication of a large transaction that rolled back to a savepoint can crash", &[(18, 7)]),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_10_has_the_bugs_of_11_from_the_same_day() {
        let (fixed, late) = (note("", &[(11, 16)]), note("", &[(11, 20)]));
        assert!(fixed.affects(100_001) && fixed.affects(100_020) && !fixed.affects(100_021));
        assert_eq!(fixed.fix_for(100_006), Some(100_021));
        assert!(late.affects(FINAL_10) && late.fix_for(FINAL_10).is_none());
        assert!(!note("", &[(12, 3)]).affects(100_006));
    }

    #[test]
    fn every_bug_is_documented() {
        let page = include_str!("../../../docs/support.md");
        for bug in KNOWN_BUGS {
            let fixes = Vec::from_iter(bug.fixes.iter().map(|(major, minor)| format!("{major}.{minor}")));
            let range = match bug.range {
                Range::EarlierMinors => "",
                Range::AlsoOlderMajors => " †",
                Range::PreviousMinor => "; only the preceding minor releases have it",
            };
            let finding = if bug.corrupts { "warning" } else { "note" };
            let row = format!("| {} | {}{range} | {finding} |", bug.what, fixes.join(", "));
            assert!(page.contains(&row), "{row}");
        }
        assert!(KNOWN_BUGS.is_sorted_by_key(|bug| !bug.corrupts));
    }
}
