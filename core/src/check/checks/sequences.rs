//! The number of sequences, which a switchover copies.

use super::{Check, Method, Problem, Verdict, View, counted_in_databases};

pub(super) const CHECK: Check = Check {
    name: "sequences",
    methods: Method::ALL,
    needs: &[],
    verifies: "No database has so many sequences that the switchover takes noticeably longer.",
    why: "Logical replication does not replicate sequences. They are copied one by one while clients wait during the switchover.",
    hint: "Drop unused sequences, or plan for a longer pause.",
    run,
};

/// A few hundred sequences take about a millisecond. Beyond this number the pause becomes noticeably longer.
const MANY_SEQUENCES: u64 = 10_000;

fn run(view: &View<'_>) -> Verdict {
    counted_in_databases(
        view,
        MANY_SEQUENCES,
        |db| db.sequences,
        |subject, count| {
            Problem::note(
                subject,
                format!("the database has {count} sequences, which lengthens the switchover"),
                "Drop unused sequences.",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn very_many_are_noted() {
        let mut case = healthy();
        case.database("app").sequences = 10_001;
        case.expect("sequences", Note, "10001 sequences");
    }
}
