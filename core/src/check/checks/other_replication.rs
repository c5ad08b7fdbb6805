//! Logical slots and publications of other tools.

use pgleap_common::quote::ident;
use pgleap_proto::agent::DatabaseFacts;
use pgleap_proto::handover::DEBEZIUM_HINT;
use pgleap_proto::traffic::Consumer;

use super::{Check, Method, Need, Problem, Verdict, View, few};

pub(super) const CHECK: Check = Check {
    name: "other-replication",
    methods: Method::ALL,
    needs: &[Need::Monitor],
    verifies: "The consumers of other logical slots can keep running.",
    why: "A publication FOR ALL TABLES also publishes pgleap's tables, and a subscriber that lacks them stops. At a switchover, each consumer has to confirm its position and reconnect.",
    hint: "Follow the hint of each finding.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let mut problems = Vec::new();
    let slots =
        server.slots.iter().filter(|slot| slot.kind == "logical" && !slot.name.starts_with("pgleap_"));
    let names: Vec<&String> = slots.map(|slot| &slot.name).collect();
    if !names.is_empty() {
        problems.push(Problem::note(
            format!("cluster {}", view.cluster.name),
            format!("logical slots of other tools: {}", few(&names)),
            if view.cluster.old.is_remote() {
                super::remote::NO_HANDOVER_HINT
            } else if view.cluster.uses_pglogical() {
                "They are not handed over, so a switchover needs \"--accept consumers\". Create them on the other cluster yourself."
            } else {
                "A switchover moves them to the other cluster. Make their consumers confirm their position every second, and point them to the new primary afterwards (docs/neighbors.md)."
            },
        ));
    }
    for consumer in server.neighbors.iter().flat_map(|found| &found.consumers) {
        let database = server.databases.iter().find(|database| database.name == consumer.database);
        problems.extend(database.and_then(|database| of_all_tables(consumer, database)));
        if consumer.is_debezium && !view.cluster.uses_pglogical() {
            let message = format!(
                "Debezium reads slot \"{}\", and cannot be handed over with its default settings",
                consumer.slot
            );
            problems.push(Problem::note(
                format!("database \"{}\"", consumer.database),
                message,
                DEBEZIUM_HINT,
            ));
        }
    }
    Some(problems)
}

/// The problem of a consumer that receives, or may receive, the changes of pgleap's tables.
fn of_all_tables(consumer: &Consumer, database: &DatabaseFacts) -> Option<Problem> {
    // The server truncates a long command.
    let is_known = consumer.command.ends_with(')');
    // Only PostgreSQL's own apply worker writes the option like this, and it quotes every name.
    let native = consumer.command.split_once(", publication_names '\"").filter(|_| is_known);
    let is_used =
        |name: &&String| native.is_none() || consumer.command.contains(&ident(name).replace('\'', "''"));
    let used: Vec<String> = database.all_tables_publications.iter().filter(is_used).cloned().collect();
    if used.is_empty() || consumer.plugin != "pgoutput" {
        return None;
    }
    let (subject, slot, names) = (format!("database \"{}\"", database.name), &consumer.slot, few(&used));
    let fix = "Create a publication without pgleap's tables with the statement shown. When the subscriber has caught up, use it there with ALTER SUBSCRIPTION ... SET PUBLICATION ... WITH (refresh = false).";
    let problem = if native.is_some() {
        let message = format!(
            "the subscriber of slot \"{slot}\" would stop, because it uses a publication FOR ALL TABLES: {names}"
        );
        Problem::error(subject, message, fix)
    } else if is_known {
        let message =
            format!("the consumer of slot \"{slot}\" also receives pgleap's tables if it uses {names}");
        return Some(Problem::note(
            subject,
            message,
            "Make it ignore schemas whose names start with pgleap_.",
        ));
    } else {
        let message =
            format!("if slot \"{slot}\" belongs to a subscription to {names}, that subscription will stop");
        Problem::warning(subject, message, fix)
    };
    Some(problem.listing(database, &used))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::testing::healthy;
    use pgleap_proto::agent::SlotFacts;
    use pgleap_proto::fleet::finding::Severity::{Error, Note, Warning};

    #[test]
    fn reports_slots() {
        let mut case = healthy();
        case.server(0).slots.push(SlotFacts {
            name: "debezium".into(),
            kind: "logical".into(),
            ..SlotFacts::default()
        });
        case.expect("other-replication", Note, "debezium");
    }

    #[test]
    fn subscriber_of_all_tables_is_an_error() {
        let with = |command: &str| {
            let mut case = healthy();
            case.database("app").all_tables_publications.push("it's".into());
            let (database, plugin, command) = ("app".into(), "pgoutput".into(), command.into());
            let consumer = Consumer { database, plugin, command, ..Consumer::default() };
            case.server(0).neighbors.get_or_insert_default().consumers.push(consumer);
            case
        };
        with(r#"(proto_version '3', publication_names '"a","it''s"')"#).expect(CHECK.name, Error, "it's");
        with(r#"(proto_version '3', publication_names '"it''s_listed"')"#).expect_none(CHECK.name);
        with(r#"("proto_version" '1', "publication_names" 'a')"#).expect(CHECK.name, Note, "it's");
        with(r#"(proto_version '3', publication_names '"a","#).expect(CHECK.name, Warning, "it's");
        with("").expect(CHECK.name, Warning, "it's");
    }
}
