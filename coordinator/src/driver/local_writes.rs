//! Reports on fenced databases. A client may have written rows on the subscriber regardless, and databases may
//! still be fenced on the cluster that accepts writes.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::literal;
use pgleap_common::statements::output_options;
use pgleap_common::units::count;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::{Cluster, Leader, ObserveReply, StrayRows};
use pgleap_proto::{Code, Diagnostic};

use pgleap_core::plan::{OnHost, Side};

/// Where the operator reads how to copy the rows.
const GUIDE: &str = "docs/runbook.md, \"Local writes on the subscriber\"";

/// Starts a line of evidence that is a command for a shell. No other line starts with it, or with users' text.
pub const PROMPT: &str = "$ ";

/// A short text for the status of a node. Empty if there are no such rows.
pub fn summary(tables: &[StrayRows]) -> String {
    let all: u64 = tables.iter().map(|writes| writes.rows).sum();
    match tables.first() {
        None => String::new(),
        Some(first) if first.rows == all => {
            format!("{} only on this subscriber, in {}", count(all, "row exists", "rows exist"), table(first))
        }
        Some(first) => {
            format!(
                "{} only on this subscriber, {} in {}",
                count(all, "row exists", "rows exist"),
                first.rows,
                table(first)
            )
        }
    }
}

fn table(writes: &StrayRows) -> String {
    format!("table {} in database \"{}\"", writes.table, writes.database)
}

/// Reports local writes on a node, which has this publication, with the commands to run. None: there are none.
pub fn written(
    cluster: &str,
    (side, writer): (Side, Side),
    (node, publication): (&Node, &str),
    observation: &ObserveReply,
) -> Option<(Diagnostic, Vec<String>)> {
    let first = observation.strays.first().filter(|_| side != writer)?;
    let more = match observation.strays.len() {
        1 => String::new(),
        tables => format!(" (and in {})", count(tables - 1, "more table", "more tables")),
    };
    let message = format!(
        "{} of {}{more} {} written on node \"{}\", the primary of the {side} cluster",
        count(first.rows, "row", "rows"),
        table(first),
        if first.rows == 1 { "was" } else { "were" },
        node.name
    );
    let reason = Diagnostic::new(Code::LocalWrites, message)
        .with_detail(format!("It is the subscriber, so these writes are missing on the {writer} cluster."));
    let reason = reason.with_hint(if node.pglogical {
        format!("Stop the client that writes there, then handle the rows manually: see the commands below, and {GUIDE}.")
    } else {
        format!(
            "Stop the client that writes there, then run \"pgleap retry {cluster} --carry\" to copy inserted rows \
             to the {writer} cluster. Handle updated, deleted or unwanted rows manually: see the commands below, \
             and {GUIDE}."
        )
    });
    let mut evidence: Vec<String> = observation
        .strays
        .iter()
        .map(|writes| format!("{}: {}", table(writes), count(writes.rows, "row", "rows")))
        .collect();
    let mut databases: Vec<(&str, &str)> =
        observation.strays.iter().map(|writes| (writes.database.as_str(), writes.slot.as_str())).collect();
    databases.dedup();
    let version = PgVersion(node.major);
    for (database, slot) in databases {
        let psql = format!(
            "psql -h {} -p {} -U {} -d {}",
            shell(&node.socket_dir),
            node.port,
            shell(&node.superuser),
            shell(database)
        );
        if version.has(Feature::SlotCopies) {
            evidence.push(format!("to see them, on host {}:", node.host));
            evidence.push(format!(
                "{PROMPT}{psql} -c \"SELECT pg_copy_logical_replication_slot('{slot}', 'pgleap_strays', true, 'test_decoding')\" \
                 -c \"SELECT data FROM pg_logical_slot_peek_changes('pgleap_strays', NULL, NULL, 'only-local', 'on', 'skip-empty-xacts', 'on')\""
            ));
        } else {
            evidence.push(format!(
                "to see them: run \"pgleap validate {cluster}\", then \"pgleap evidence {cluster}\""
            ));
        }
        let discard = if version.has(Feature::SlotAdvance) {
            format!("SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())")
        } else {
            let options =
                Vec::from_iter(output_options(publication, node.pglogical).iter().map(|text| literal(text)));
            let options = options.join(", ").replace('"', "\\\"");
            format!(
                "SELECT count(*) FROM pg_logical_slot_get_binary_changes('{slot}', NULL, NULL, {options})"
            )
        };
        evidence.push("once they are copied, or if they are unwanted:".to_owned());
        evidence.push(format!("{PROMPT}{psql} -c \"{discard}\""));
    }
    Some((reason, evidence))
}

/// Quotes `word` as one word of a shell.
fn shell(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

/// Whether a primary that should accept writes accepts connections while its databases are read-only. Such a
/// primary was promoted before it had replayed that the databases were opened, or it was not running then.
pub fn is_half_open(side: Side, writer: Side, observation: &ObserveReply) -> bool {
    side == writer
        && observation.running
        && !observation.in_recovery
        && observation.open
        && observation.fenced
        // A promoted standby that still subscribes lacks the switchover, and possibly acknowledged rows.
        && observation.following.is_empty()
}

/// `cluster` with this node as the primary of `side`.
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
    fn standby_that_lacks_the_switchover_is_not_opened() {
        let promoted = ObserveReply { running: true, open: true, fenced: true, ..ObserveReply::default() };
        assert!(is_half_open(Side::New, Side::New, &promoted));
        let lagging = ObserveReply { following: vec!["app".into()], ..promoted };
        assert!(!is_half_open(Side::New, Side::New, &lagging));
    }

    #[test]
    fn local_writes_are_reported_with_the_commands_to_run() {
        let node = Node { name: "o1".into(), host: "h1".into(), port: 5432, major: 15, ..Node::default() };
        let writes = |database: &str, table: &str, rows| StrayRows {
            database: database.into(),
            table: table.into(),
            rows,
            slot: "slot".into(),
            confirmed_lsn: 7,
        };
        let strays = vec![writes("it's", "public.visit", 16), writes("it's", "public.page", 2)];
        let observation = ObserveReply { strays, ..ObserveReply::default() };
        assert_eq!(
            written("shop", (Side::Old, Side::Old), (&node, "tag"), &observation),
            None,
            "the cluster that accepts writes"
        );
        assert_eq!(written("shop", (Side::Old, Side::New), (&node, "tag"), &ObserveReply::default()), None);
        let (reason, evidence) =
            written("shop", (Side::Old, Side::New), (&node, "tag"), &observation).unwrap();
        assert!(reason.is(Code::LocalWrites), "{reason}");
        for fact in ["16 rows", "public.visit", "\"it's\"", "1 more table)", "\"o1\"", "old cluster"] {
            assert!(reason.message.contains(fact), "{fact}: {reason}");
        }
        assert!(reason.hint.contains("pgleap retry shop --carry"), "{reason}");
        assert_eq!(evidence.len(), 6, "a database is named once: {evidence:?}");
        assert!(
            evidence[5].contains("-d 'it'\\''s'") && evidence[5].contains("advance('slot'"),
            "{evidence:?}"
        );
        let commands = Vec::from_iter(evidence.iter().filter_map(|line| line.strip_prefix(PROMPT)?.get(..7)));
        assert_eq!(commands, ["psql -h"; 2]);
        for (major, lists, discards) in
            [(11, "pgleap validate", "slot_advance"), (10, "pgleap validate", "'proto_version'")]
        {
            let node = Node { major, ..node.clone() };
            let (_, evidence) =
                written("shop", (Side::Old, Side::New), (&node, "tag"), &observation).unwrap();
            assert!(evidence[2].contains(lists) && evidence[4].contains(discards), "{major}: {evidence:?}");
        }
        let summary = summary(&observation.strays);
        assert!(summary.starts_with("18 rows") && summary.contains("16 in table public.visit"), "{summary}");
    }

    #[test]
    fn only_a_primary_that_should_accept_writes_is_half_open() {
        let observation = ObserveReply { running: true, open: true, fenced: true, ..ObserveReply::default() };
        assert!(
            is_half_open(Side::Old, Side::Old, &observation)
                && !is_half_open(Side::Old, Side::New, &observation)
        );
        assert!(!is_half_open(
            Side::Old,
            Side::Old,
            &ObserveReply { in_recovery: true, ..observation.clone() }
        ));
        assert!(!is_half_open(Side::Old, Side::Old, &ObserveReply { fenced: false, ..observation }));
    }
}
