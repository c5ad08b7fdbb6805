//! Large objects.

use super::{Check, Method, Problem, Verdict, View, databases};
use pgleap_common::units::count;
use pgleap_proto::agent::DatabaseFacts;

pub(super) const CHECK: Check = Check {
    name: "large-objects",
    methods: Method::ALL,
    needs: &[],
    verifies: "The large objects can be copied.",
    why: "Logical replication does not replicate large objects. From PostgreSQL 10 on, pgleap copies up to 100,000 objects and 1 GB in each database.",
    hint: "Prevent applications from writing large objects until the switchover, or move the data to bytea columns.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let problem = |db: &DatabaseFacts| {
        let subject = format!("database \"{}\"", db.name);
        let has = format!("the database has {}", count(db.large_objects, "large object", "large objects"));
        match db.copies_large_objects {
            true => Problem::note(
                subject,
                has,
                "No action is required. They are copied, which lengthens the pause.",
            ),
            false => Problem::warning(subject, format!("{has}; changes to them are not copied"), CHECK.hint),
        }
    };
    Some(databases(view)?.into_iter().filter(|db| db.large_objects > 0).map(problem).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Note, Warning};

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").large_objects = 12;
        case.expect("large-objects", Warning, "12 large objects");
        case.database("app").copies_large_objects = true;
        case.expect("large-objects", Note, "12 large objects");
    }
}
