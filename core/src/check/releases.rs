//! PostgreSQL's minor releases come in sets: on one day every supported major gets one. A newer set may write
//! something into the catalogs that a newer major of an older set does not understand.

pub(super) use pgleap_common::pg_version::release_name as shown;

/// The sets, oldest first, each with its date and the minor of each major. The dates come from the release
/// notes. The last set is incomplete: not all of its minors are known. The final releases of 10 and 11 are older than their set.
const SETS: &[(&str, &[(u32, u32)])] = &[
    ("2024-08-08", &[(10, 23), (11, 22), (12, 20), (13, 16), (14, 13), (15, 8), (16, 4)]),
    ("2024-11-14", &[(12, 21), (13, 17), (14, 14), (15, 9), (16, 5), (17, 1)]),
    ("2024-11-21", &[(12, 22), (13, 18), (14, 15), (15, 10), (16, 6), (17, 2)]),
    ("2025-02-13", &[(13, 19), (14, 16), (15, 11), (16, 7), (17, 3)]),
    ("2025-02-20", &[(13, 20), (14, 17), (15, 12), (16, 8), (17, 4)]),
    ("2025-05-08", &[(13, 21), (14, 18), (15, 13), (16, 9), (17, 5)]),
    ("2025-08-14", &[(13, 22), (14, 19), (15, 14), (16, 10), (17, 6)]),
    ("2025-11-13", &[(13, 23), (14, 20), (15, 15), (16, 11), (17, 7), (18, 1)]),
    ("2026-02-12", &[(14, 21), (15, 16), (16, 12), (17, 8), (18, 2)]),
    ("2026-02-26", &[(14, 22), (15, 17), (16, 13), (17, 9), (18, 3)]),
    ("2026-05-14", &[(14, 23), (15, 18), (16, 14), (17, 10), (18, 4)]),
    ("2026-08-13", &[(14, 24), (15, 19), (16, 15), (17, 11), (18, 6)]),
    ("2026-11-12", &[(15, 20), (17, 12)]),
];

/// Since this set new tables carry column options (`pg_attver`) that older sets refuse. For example, an
/// upgrade from 15.20 or 17.12 to 18.6 fails when pg_upgrade restores the schema.
const FIRST_WITH_COLUMN_OPTIONS: usize = 12;

/// Bugs in standbys that replay WAL of an older minor: the first affected set, the set with the fix, and the
/// symptom. From the release notes of 15.17, 15.18 and 15.19; the other majors of those dates have them too.
const REPLAY_FAULTS: [(usize, usize, &str); 3] = [
    (8, 9, "exit with \"could not access status of transaction\""),
    (8, 10, "exit repeatedly with \"could not access status of transaction\""),
    (10, 11, "hang"),
];

/// A bug that affects a standby, and the date of its fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplayFault {
    pub what: &'static str,
    pub fixed: &'static str,
}

/// The known bug of a standby of this version whose primary has version `writer`.
pub(super) fn replay_fault(writer: u32, standby: u32) -> Option<ReplayFault> {
    let (writer, standby) = (release(writer)?, release(standby)?);
    let has = |(since, fixed, _): &&(usize, usize, &str)| (*since..*fixed).contains(&standby.set);
    let (_, fixed, what) = REPLAY_FAULTS.iter().filter(has).max_by_key(|(_, fixed, _)| *fixed)?;
    (writer.set < standby.set).then(|| ReplayFault { what, fixed: date(*fixed).unwrap_or_default() })
}

/// The position of a version among the sets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Release {
    /// Number of its set, counted from the oldest known one. The numbers continue for sets that are newer
    /// than the list.
    pub set: usize,
    /// True: the list contains the set. False: its number is only estimated.
    pub known: bool,
}

/// The release of a number like 150018, in the format of `server_version_num`. None: the list has no minor of
/// this major.
pub(super) fn release(version_num: u32) -> Option<Release> {
    let (major, minor) = (version_num / 10_000, version_num % 10_000);
    let of_major = || {
        SETS.iter().enumerate().filter_map(|(set, (_, minors))| {
            minors.iter().find(|(m, _)| *m == major).map(|(_, minor)| (set, *minor))
        })
    };
    let (last_set, last_minor) = of_major().next_back()?;
    if let Some((set, at)) = of_major().find(|(_, listed)| minor <= *listed) {
        return Some(Release { set, known: at == minor });
    }
    Some(Release { set: last_set + (minor - last_minor) as usize, known: false })
}

/// The date of a set. None: the list does not contain the set.
pub(super) fn date(set: usize) -> Option<&'static str> {
    SETS.get(set).map(|(date, _)| *date)
}

/// Whether a version is known to be older than the set of this day.
pub(super) fn is_before(version_num: u32, day: &str) -> bool {
    release(version_num).and_then(|release| date(release.set)).is_some_and(|released| released < day)
}

/// Whether a release knows the column options of the newer sets.
pub(super) fn knows_column_options(release: Release) -> bool {
    release.set >= FIRST_WITH_COLUMN_OPTIONS
}

/// The newest known minor of a major, as a version number.
pub(super) fn newest(major: u32) -> Option<u32> {
    let minors = SETS.iter().flat_map(|(_, minors)| minors.iter());
    minors.filter(|(m, _)| *m == major).map(|(major, minor)| major * 10_000 + minor).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn older(old: u32, new: u32) -> bool {
        release(new).unwrap().set < release(old).unwrap().set
    }

    #[test]
    fn orders_tested_version_pairs() {
        for (old, new) in [(150_018, 180_006), (150_018, 170_011), (130_016, 180_006)] {
            assert!(!older(old, new), "{old} -> {new}");
        }
        for (old, new) in [(150_020, 180_006), (170_012, 180_006)] {
            assert!(older(old, new), "{old} -> {new}");
            assert!(
                knows_column_options(release(old).unwrap()) && !knows_column_options(release(new).unwrap())
            );
        }
    }

    #[test]
    fn estimates_the_set_of_unlisted_minors() {
        assert_eq!(release(180_005), Some(Release { set: 11, known: false }));
        assert_eq!(release(180_007), Some(Release { set: 12, known: false }));
        assert_eq!(release(150_001), Some(Release { set: 0, known: false }));
        assert_eq!(release(190_000), None);
        assert_eq!(newest(15), Some(150_020));
        assert_eq!(shown(150_018), "15.18");
    }

    #[test]
    fn only_a_newer_standby_has_a_fault() {
        let fixed = |writer, standby| replay_fault(writer, standby).map(|fault| fault.fixed);
        assert_eq!(fixed(150_015, 150_016), Some("2026-05-14"));
        assert_eq!(fixed(150_015, 150_018), Some("2026-08-13"));
        assert_eq!(fixed(150_015, 150_019), None);
        assert_eq!(fixed(150_018, 150_018), None);
        assert_eq!(fixed(150_019, 150_018), None);
    }

    #[test]
    fn minors_only_grow() {
        for major in 13..=18 {
            let minors: Vec<u32> = SETS
                .iter()
                .filter_map(|(_, minors)| minors.iter().find(|(m, _)| *m == major).map(|(_, minor)| *minor))
                .collect();
            assert!(minors.is_sorted_by(|a, b| a < b), "{major}: {minors:?}");
        }
        assert_eq!(date(FIRST_WITH_COLUMN_OPTIONS), Some("2026-11-12"));
        assert!(SETS.iter().map(|(date, _)| date).is_sorted());
    }
}
