//! Large objects.

use super::{Check, Problem, Verdict, View, counted_in_databases};
use pgleap_common::units::count;

pub(super) const CHECK: Check = Check {
    name: "large-objects",
    verifies: "The databases contain no large objects.",
    why: "Logical replication does not replicate large objects. Changes made after the slots are created do not reach the new cluster.",
    hint: "Prevent applications from writing large objects until the switchover, or move the data to bytea columns.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    counted_in_databases(
        view,
        0,
        |db| db.large_objects,
        |subject, number| {
            Problem::warning(
                subject,
                format!(
                    "the database has {}; changes to large objects are not replicated",
                    count(number, "large object", "large objects")
                ),
                CHECK.hint,
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").large_objects = 12;
        case.expect("large-objects", Warning, "12 large objects");
    }
}
