//! Event triggers that behave differently during an operation.

use super::{Check, Method, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "event-triggers",
    methods: Method::ALL,
    needs: &[],
    verifies: "No event trigger is ENABLE ALWAYS or ENABLE REPLICA, or fires at login.",
    why: "Until the operation ends, event triggers do not fire with session_replication_role = replica, so that they ignore pgleap's statements. Login triggers also fire on the read-only subscriber.",
    hint: "Use ALTER EVENT TRIGGER ... ENABLE if they need not see the DDL of sessions with session_replication_role = replica.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let muted = |subject: String, triggers: &[String]| {
        let message =
            format!("event triggers will not fire in replica mode during the operation: {}", few(triggers));
        Problem::harm(subject, message, CHECK.hint)
    };
    let at_login = |subject: String, triggers: &[String]| {
        Problem::note(
            subject,
            format!("login triggers also fire on the subscriber, where they cannot write: {}", few(triggers)),
            "Let those that write return early if current_setting('transaction_read_only') is 'on'.",
        )
    };
    let mut problems = in_databases(view, |db| &db.replica_event_triggers, muted)?;
    problems.extend(in_databases(view, |db| &db.login_triggers, at_login)?);
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn only_those_that_behave_differently_are_reported() {
        let mut case = healthy();
        case.database("app").event_triggers.push("no_ddl".into());
        case.expect_none("event-triggers");
        case.database("app").replica_event_triggers.push("no_ddl".into());
        case.expect("event-triggers", Error, "no_ddl");
        case.expect("event-triggers", Error, "waiver]] with check = \"event-triggers\"");
    }

    #[test]
    fn login_triggers_are_noted() {
        let mut case = healthy();
        case.database("app").login_triggers.push("log_login".into());
        case.expect("event-triggers", Note, "log_login");
    }
}
