//! Event triggers.

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "event-triggers",
    methods: Method::ALL,
    verifies: "The databases have no event triggers that could reject pgleap's DDL.",
    why: "Event triggers also fire for pgleap's publications and subscriptions. One that fails or forbids DDL stops the upgrade.",
    hint: "Make sure that they allow the superuser to run CREATE PUBLICATION, CREATE SUBSCRIPTION and ALTER EXTENSION.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.event_triggers,
        |subject, triggers| Problem::note(subject, format!("event triggers: {}", few(triggers)), CHECK.hint),
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").event_triggers.push("no_ddl".into());
        case.expect("event-triggers", Note, "no_ddl");
    }
}
