//! Reports the effect of the operation's replication slots on the disk and the vacuum of a primary. The agent compares
//! it with the limits and acts on its own; this module only turns its report into messages.

use pgleap_common::slot::RELEASE_XID_AGE;
use pgleap_common::units::{bytes, count};
use pgleap_proto::fleet::FollowerProblem;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::traffic::{KeptWal, ReleasedSlots};
use pgleap_proto::{Code, Diagnostic, Next};

use crate::fleet::GuardSpec;
use crate::plan::Side;

/// PostgreSQL rejects writes two billion transactions after the oldest one that vacuum could not clean up.
const XID_AGE_WARNING: u32 = 500_000_000;

/// Low disk space is reported only if the slots retain at least one part in this many of the free space. A disk
/// that is always nearly full has other causes.
const MIN_RETAINED_DIVISOR: u64 = 20;

/// So much free space suffices for a primary, also on a disk where it is below `hold_free`.
const AMPLE_BYTES: u64 = 10 << 30;

/// A sort key by whether slots were dropped or a limit is exceeded. The most urgent report is the greatest.
pub fn urgency(kept: &KeptWal) -> (bool, usize, u64) {
    let levels = ["fine", "warn", "hold", "release"];
    let level = levels.iter().position(|level| *level == kept.level).unwrap_or(0);
    (kept.released.is_some(), level, kept.bytes)
}

fn transactions(age: u32) -> String {
    format!("{} million transactions", age / 1_000_000)
}

/// What the server needs before another operation.
fn recovery(released: &ReleasedSlots) -> &'static str {
    if released.xid_age == 0 { "free disk space" } else { "vacuum all databases" }
}

/// Why the operation cannot continue after its slots were dropped.
pub fn slots_released(cluster: &str, writer: Side, kept: &KeptWal, released: &ReleasedSlots) -> Diagnostic {
    let purpose = match released.xid_age {
        0 if kept.is_budget => format!("stay within wal_budget ({} of WAL retained)", bytes(released.bytes)),
        0 => format!(
            "keep the disk from filling up ({} of WAL retained, {} free)",
            bytes(released.bytes),
            bytes(released.free_bytes)
        ),
        age => format!("prevent transaction ID wraparound (vacuum held back for {})", transactions(age)),
    };
    let message =
        format!("the agent of {} dropped the operation's replication slots to {purpose}", kept.node);
    let error = Diagnostic::new(Code::SlotsReleased, message);
    if released.subscriber {
        let known: Vec<String> = released
            .local_writes
            .iter()
            .map(|writes| {
                let rows = count(writes.rows, "row", "rows");
                format!("{rows} of table {} in database \"{}\"", writes.table, writes.database)
            })
            .collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        let (subscriber, verb) = (writer.other(), if writer == Side::Old { "cancel" } else { "finish" });
        let detail = format!(
            "Writes can no longer be switched to the {subscriber} cluster. The slots were the only record of its \
             local writes, which are missing on the {writer} cluster. Known local writes: {known}. There may \
             be others."
        );
        return error.with_detail(detail).with_hint(format!(
            "Find the differences with \"pgleap validate {cluster}\", copy the rows that you need, and then run \
             \"pgleap {verb} {cluster}\"."
        ));
    }
    match writer {
        Side::Old => error
            .with_detail(
                "The old cluster is unaffected, but the new cluster can no longer replicate from it.",
            )
            .with_hint(format!(
                "Run \"pgleap cancel {cluster}\", {}, and then run \"pgleap start {cluster}\".",
                if kept.is_budget && released.xid_age == 0 {
                    "increase wal_budget"
                } else {
                    recovery(released)
                }
            )),
        Side::New => error
            .with_detail("The new cluster is unaffected, but rollback is no longer possible.")
            .with_hint(format!("Run \"pgleap finish {cluster}\".")),
    }
}

/// The next command after the slots were dropped.
pub fn next(cluster: &str, writer: Side, released: &ReleasedSlots) -> Next {
    let end = if writer == Side::Old { Subcommand::Cancel } else { Subcommand::Finish };
    match writer {
        _ if released.subscriber => {
            Next::run(Subcommand::Validate, cluster).remark("save any local writes").or("then", end, cluster)
        }
        Side::Old => Next::run(end, cluster).remark(&format!("then {}, and start again", recovery(released))),
        Side::New => Next::run(end, cluster),
    }
}

/// The cluster for which the slots of this node retain WAL.
pub fn retained_for(writer: Side, kept: &KeptWal) -> Side {
    if kept.subscriber { writer } else { writer.other() }
}

/// Why writes must not move to this node: its disk would fill up, or its agent would drop the slots for a rollback.
pub fn lacks_room(kept: &KeptWal) -> Option<Diagnostic> {
    let is_short = kept.level == "release" || kept.level == "hold" && kept.free_bytes < AMPLE_BYTES;
    (is_short && !kept.is_budget).then(|| {
        let message = format!(
            "the WAL disk of {}, which would accept writes, has only {} of {} free",
            kept.node,
            bytes(kept.free_bytes),
            bytes(kept.size_bytes)
        );
        Diagnostic::new(Code::WalDiskLow, message)
            .with_hint(format!("Free disk space on the host of {}, or enlarge the disk.", kept.node))
    })
}

/// The problems that need the operator. Empty also if the agent could not measure the disk.
pub fn problems(cluster: &str, writer: Side, guard: &GuardSpec, kept: &KeptWal) -> Vec<FollowerProblem> {
    let problem = |kind: &str, code: Code, message: String, hint: String| FollowerProblem {
        kind: kind.to_owned(),
        code: code.to_string(),
        message,
        cure: hint,
        needs_attention: true,
        ..FollowerProblem::default()
    };
    let (node, subscriber) = (&kept.node, retained_for(writer, kept));
    let remedy = if kept.subscriber {
        format!("resolve the local writes on {node} or what else keeps its slots from advancing")
    } else {
        format!("let the {subscriber} cluster catch up")
    };
    let mut found = Vec::new();
    if let Some(released) = &kept.released {
        let message = slots_released(cluster, writer, kept, released).to_string();
        found.push(problem(
            "slots-released",
            Code::SlotsReleased,
            message,
            next(cluster, writer, released).to_string(),
        ));
    } else if urgency(kept).1 > 0 && kept.bytes >= kept.free_bytes / MIN_RETAINED_DIVISOR {
        let share = kept.free_bytes * 100 / kept.size_bytes.max(1);
        let (space, remedy) = if kept.is_budget {
            ("budget", format!("To release WAL, {remedy}"))
        } else {
            ("disk", format!("Free disk space, or {remedy}"))
        };
        let message = format!(
            "the WAL {space} of {node} has only {} ({share}%) free, and {} of WAL is retained for the \
             {subscriber} cluster",
            bytes(kept.free_bytes),
            bytes(kept.bytes)
        );
        let limit = if guard.release_free.is_never() {
            "The slots are not dropped before the disk is full, because release_free is 0.".to_owned()
        } else if kept.is_budget {
            "Before wal_budget is used up, the agent drops the slots and the operation fails.".to_owned()
        } else {
            format!("At {} free, the agent drops the slots and the operation fails.", guard.release_free)
        };
        let hint = format!("{remedy}. {limit}");
        found.push(problem("disk", Code::WalDiskLow, message, hint));
    }
    if kept.vacuum_held_transactions > XID_AGE_WARNING {
        let message = format!(
            "the slots for the {subscriber} cluster have held back vacuum on {node} for {}",
            transactions(kept.vacuum_held_transactions)
        );
        let limit = if guard.release_free.is_never() {
            format!("{node} rejects writes at 2000 million transactions, because release_free is 0.")
        } else {
            format!(
                "At {}, the agent drops the slots and the operation fails.",
                transactions(RELEASE_XID_AGE)
            )
        };
        let hint = format!("End any transaction of that age, and {remedy}. {limit}");
        found.push(problem("vacuum", Code::VacuumHeldBack, message, hint));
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
    fn each_limit_needs_attention() {
        let released = ReleasedSlots { bytes: 95 << 30, free_bytes: 4 << 30, ..ReleasedSlots::default() };
        let dropped = KeptWal { released: Some(released), ..kept("release") };
        let old = KeptWal { vacuum_held_transactions: XID_AGE_WARNING + 1, ..kept("fine") };
        let released = ReleasedSlots { xid_age: RELEASE_XID_AGE, ..ReleasedSlots::default() };
        let too_old = KeptWal { released: Some(released), ..kept("fine") };
        let unknown = KeptWal { unknown: "timeout".into(), ..KeptWal::default() };
        for kept in [kept("fine"), unknown, KeptWal { bytes: 64 << 20, ..kept("hold") }] {
            assert_eq!(problems("c", Side::Old, &GuardSpec::default(), &kept), []);
        }
        for (writer, kept, kind, code, data) in [
            (Side::Old, kept("warn"), "disk", Code::WalDiskLow, ["9.0 GB", "9%"]),
            (Side::New, kept("hold"), "disk", Code::WalDiskLow, ["40.0 GB", "old cluster"]),
            (Side::Old, old, "vacuum", Code::VacuumHeldBack, ["o1", "500 million"]),
            (Side::Old, dropped.clone(), "slots-released", Code::SlotsReleased, ["cancel c", "start c"]),
            (Side::Old, too_old, "slots-released", Code::SlotsReleased, ["1500 million", "vacuum all"]),
            (Side::New, dropped, "slots-released", Code::SlotsReleased, ["o1", "pgleap finish c"]),
        ] {
            let found = problems("c", writer, &GuardSpec::default(), &kept);
            let [problem] = found.as_slice() else { panic!("{found:?}") };
            assert_eq!((problem.kind.as_str(), &problem.code), (kind, &code.to_string()));
            assert!(data.iter().all(|part| problem.message.contains(part)), "{problem:?}");
            assert!(problem.needs_attention && !problem.cure.is_empty());
        }
        let never = GuardSpec { release_free: FreeSpace::Percent(0), ..GuardSpec::default() };
        assert!(problems("c", Side::Old, &never, &kept("warn"))[0].cure.contains("release_free is 0"));
    }
}
