//! PURE: reports on databases that are closed to writes. Somebody may have written rows on the side that
//! follows all the same. And databases may still be closed on the side that takes the writes.

use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Cluster, Leader, ObserveReply, StrayRows};

use pgleap_core::plan::{OnHost, Side};

/// Where the operator reads how to carry rows over.
const GUIDE: &str = "docs/runbook.md, \"Rows written on the side that follows\"";

/// A short text for the status of a node. Empty if there are no such rows.
pub fn summary(strays: &[StrayRows]) -> String {
    let all: u64 = strays.iter().map(|stray| stray.rows).sum();
    match strays.first() {
        None => String::new(),
        Some(first) => {
            format!("{all} rows written here are on no other side, {} of {}", first.rows, table(first))
        }
    }
}

fn table(stray: &StrayRows) -> String {
    format!("table {} in database \"{}\"", stray.table, stray.database)
}

/// Reports rows that were written on the leader of the side that follows, with the commands to type. None:
/// there are no such rows.
pub fn written(
    cluster: &str,
    (side, writer): (Side, Side),
    node: &Node,
    seen: &ObserveReply,
) -> Option<(String, Vec<String>)> {
    let first = seen.strays.first().filter(|_| side != writer)?;
    let more = match seen.strays.len() {
        1 => String::new(),
        2 => " (and in 1 more table)".to_owned(),
        tables => format!(" (and in {} more tables)", tables - 1),
    };
    let reason = format!(
        "{} rows of {}{more} were written on {}, the leader of the {side} cluster, while it follows the {writer} one, where they are \
         missing. Stop who writes there. `pgleap retry {cluster} --carry` then adds new rows where the writes are; what was changed or deleted, \
         or is not wanted, is for a person: look as below, and in {GUIDE}",
        first.rows,
        table(first),
        node.name
    );
    let mut evidence: Vec<String> =
        seen.strays.iter().map(|stray| format!("{}: {} rows", table(stray), stray.rows)).collect();
    let mut databases: Vec<(&str, &str)> =
        seen.strays.iter().map(|stray| (stray.database.as_str(), stray.slot.as_str())).collect();
    databases.dedup();
    for (database, slot) in databases {
        let psql = format!(
            "psql -h {} -p {} -U {} -d {}",
            shell(&node.socket_dir),
            node.port,
            shell(&node.superuser),
            shell(database)
        );
        evidence.push(format!(
            "to see them, on host {}: {psql} -c \"SELECT pg_copy_logical_replication_slot('{slot}', 'pgleap_strays', true, 'test_decoding')\" \
             -c \"SELECT data FROM pg_logical_slot_peek_changes('pgleap_strays', NULL, NULL, 'only-local', 'on', 'skip-empty-xacts', 'on')\"",
            node.host
        ));
        evidence.push(format!(
            "when they are carried over, or not wanted: {psql} -c \"SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())\""
        ));
    }
    Some((reason, evidence))
}

/// Quotes `word` as one word of a shell.
fn shell(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

/// Whether a primary lets clients in while its databases let nobody write, on the side that takes the writes.
/// Such a primary was promoted before it had replayed that the databases were opened, or it was not running
/// then.
pub fn is_half_open(side: Side, writer: Side, seen: &ObserveReply) -> bool {
    side == writer && seen.running && !seen.in_recovery && seen.open && seen.fenced
}

/// `cluster` with this node as the leader of `side`.
pub fn led_by(cluster: &Cluster, side: Side, at: &OnHost<Node>) -> Cluster {
    let leader = Some(Leader { node: Some(at.what.clone()), agent: at.agent.clone() });
    match side {
        Side::Old => Cluster { old_leader: leader, ..cluster.clone() },
        Side::New => Cluster { new_leader: leader, ..cluster.clone() },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_written_on_the_side_that_follows_are_told_with_what_to_type() {
        let node = Node { name: "o1".into(), host: "h1".into(), port: 5432, ..Node::default() };
        let stray = |database: &str, table: &str, rows| StrayRows {
            database: database.into(),
            table: table.into(),
            rows,
            slot: "slot".into(),
            confirmed_lsn: 7,
        };
        let strays = vec![stray("it's", "public.visit", 16), stray("it's", "public.page", 2)];
        let seen = ObserveReply { strays, ..ObserveReply::default() };
        assert_eq!(
            written("shop", (Side::Old, Side::Old), &node, &seen),
            None,
            "the side that takes the writes"
        );
        assert_eq!(written("shop", (Side::Old, Side::New), &node, &ObserveReply::default()), None);
        let (reason, evidence) = written("shop", (Side::Old, Side::New), &node, &seen).unwrap();
        assert!(
            reason.starts_with("16 rows of table public.visit in database \"it's\" (and in 1 more table)"),
            "{reason}"
        );
        assert!(
            reason.contains("o1, the leader of the old cluster")
                && reason.contains("`pgleap retry shop --carry`"),
            "{reason}"
        );
        assert_eq!(evidence.len(), 4, "a database is named once: {evidence:?}");
        assert!(
            evidence[3].contains("-d 'it'\\''s'") && evidence[3].contains("advance('slot'"),
            "{evidence:?}"
        );
        assert_eq!(
            summary(&seen.strays),
            "18 rows written here are on no other side, 16 of table public.visit in database \"it's\""
        );
    }

    #[test]
    fn only_a_primary_that_should_take_writes_is_half_open() {
        let seen = ObserveReply { running: true, open: true, fenced: true, ..ObserveReply::default() };
        assert!(is_half_open(Side::Old, Side::Old, &seen) && !is_half_open(Side::Old, Side::New, &seen));
        assert!(!is_half_open(Side::Old, Side::Old, &ObserveReply { in_recovery: true, ..seen.clone() }));
        assert!(!is_half_open(Side::Old, Side::Old, &ObserveReply { fenced: false, ..seen }));
    }
}
