//! PURE: judges what the operation's slots do to the disk of a leader, from the report of its agent. The agent
//! has compared the free space with the limits, and acts on its own. This says it to people.

use pgleap_proto::fleet::FollowerProblem;
use pgleap_proto::traffic::{KeptWal, ReleasedSlots};

use crate::check::bytes;
use crate::codes::{Occasion, code};
use crate::fleet::GuardSpec;
use crate::plan::Side;

/// PostgreSQL refuses writes two billion transactions after the oldest one that vacuum had to leave alone.
const OLD_TRANSACTIONS: u32 = 500_000_000;

/// A disk that is always rather full is nobody's concern here. A person is asked only when the slots keep at
/// least this part of what is free.
const MATTERS: u64 = 20;

/// Whether slots were given up, or a limit is passed: what needs a person most comes last.
pub fn urgency(kept: &KeptWal) -> (bool, usize, u64) {
    let levels = ["fine", "warn", "hold", "release"];
    let level = levels.iter().position(|level| *level == kept.level).unwrap_or(0);
    (kept.released.is_some(), level, kept.bytes)
}

/// Why the operation cannot go on after slots were given up, and what to do.
pub fn gave_up(cluster: &str, writer: Side, kept: &KeptWal, released: &ReleasedSlots) -> String {
    let what = format!(
        "the agent of {} dropped this operation's slots there, before the WAL that they kept filled the disk ({} kept, {} free)",
        kept.node,
        bytes(released.bytes),
        bytes(released.free_bytes)
    );
    match writer {
        Side::Old => format!(
            "{what}; the old cluster goes on, and the new one cannot follow it any more: pgleap cancel {cluster}, make room on that \
             disk, then pgleap start {cluster}"
        ),
        Side::New => format!(
            "{what}; the new cluster goes on, and there is no way back to the old one any more: pgleap finish {cluster}"
        ),
    }
}

/// The command to type after slots were given up.
pub fn next(cluster: &str, writer: Side) -> String {
    match writer {
        Side::Old => format!("pgleap cancel {cluster}   (then make room, and: pgleap start {cluster})"),
        Side::New => format!("pgleap finish {cluster}"),
    }
}

/// What needs a person. Empty: all is well, or the agent could not tell.
pub fn problems(cluster: &str, writer: Side, guard: &GuardSpec, kept: &KeptWal) -> Vec<FollowerProblem> {
    let problem = |kind: &str, message: String, cure: String| FollowerProblem {
        kind: kind.to_owned(),
        code: code(Occasion::Operation, &message),
        message,
        cure,
        needs_attention: true,
        ..FollowerProblem::default()
    };
    let (node, reader) = (&kept.node, writer.other());
    let mut found = Vec::new();
    if let Some(released) = &kept.released {
        let message = gave_up(cluster, writer, kept, released);
        found.push(problem("slots-released", message, next(cluster, writer)));
    } else if urgency(kept).1 > 0 && kept.bytes >= kept.free_bytes / MATTERS {
        let share = kept.free_bytes * 100 / kept.size_bytes.max(1);
        let message = format!(
            "only {} ({share} %) are free on the disk of {node} that holds its WAL, and {} of WAL are kept there for the {reader} cluster",
            bytes(kept.free_bytes),
            bytes(kept.bytes)
        );
        let end = if guard.release_free.is_never() {
            "nobody drops the slots before the disk is full, because release_free is 0".to_owned()
        } else {
            format!("at {} free the agent drops the slots, and the operation is lost", guard.release_free)
        };
        let cure = format!("make room there, or let the {reader} cluster catch up; {end}");
        found.push(problem("disk", message, cure));
    }
    if kept.vacuum_held_transactions > OLD_TRANSACTIONS {
        let message = format!(
            "vacuum on {node} has had to keep rows for the {reader} cluster for {} million transactions",
            kept.vacuum_held_transactions / 1_000_000
        );
        let cure = format!(
            "let the {reader} cluster catch up, or end the operation: {node} refuses writes at 2000 million"
        );
        found.push(problem("vacuum", message, cure));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::FreeSpace;

    fn kept(level: &str) -> KeptWal {
        let (free_bytes, size_bytes) = (9 << 30, 100 << 30);
        KeptWal {
            node: "o1".into(),
            level: level.into(),
            bytes: 40 << 30,
            free_bytes,
            size_bytes,
            ..KeptWal::default()
        }
    }

    #[test]
    fn each_limit_asks_for_a_person() {
        let released = ReleasedSlots { bytes: 95 << 30, free_bytes: 4 << 30, ..ReleasedSlots::default() };
        let given_up = KeptWal { released: Some(released), ..kept("release") };
        let old = KeptWal { vacuum_held_transactions: OLD_TRANSACTIONS + 1, ..kept("fine") };
        let table = [
            (Side::Old, kept("fine"), ""),
            (Side::Old, KeptWal { unknown: "no answer".into(), ..KeptWal::default() }, ""),
            (Side::Old, KeptWal { bytes: 64 << 20, ..kept("hold") }, ""),
            (Side::Old, kept("warn"), "disk: only 9.0 GiB (9 %) are free"),
            (Side::New, kept("hold"), "40.0 GiB of WAL are kept there for the old cluster"),
            (Side::Old, old, "vacuum: vacuum on o1"),
            (Side::Old, given_up.clone(), "slots-released: the agent of o1 dropped this operation's slots"),
            (Side::Old, given_up.clone(), "pgleap cancel c, make room on that disk, then pgleap start c"),
            (Side::New, given_up, "no way back to the old one any more: pgleap finish c"),
        ];
        for (writer, kept, wanted) in table {
            let found = problems("c", writer, &GuardSpec::default(), &kept);
            let told: Vec<_> =
                found.iter().map(|found| format!("{}: {}", found.kind, found.message)).collect();
            assert_eq!(told.is_empty(), wanted.is_empty(), "{told:?}");
            assert!(told.join("\n").contains(wanted), "{told:?} lacks {wanted}");
            assert!(found.iter().all(|found| found.needs_attention && !found.cure.is_empty()));
        }
        let never = GuardSpec { release_free: FreeSpace::Percent(0), ..GuardSpec::default() };
        assert!(problems("c", Side::Old, &never, &kept("warn"))[0].cure.contains("nobody drops the slots"));
    }
}
