//! New hosts can connect to the old nodes, new standbys to the new primary, and the old primary to the new one
//! for reverse replication.

use std::collections::BTreeSet;

use pgleap_common::quote::ident;
use pgleap_proto::agent::ReachFacts;

use super::{Check, Method, Need, Problem, Verdict, View, databases};

pub(super) const CHECK: Check = Check {
    name: "reach",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "The new hosts can connect to the old nodes, and the address of the new primary is reachable.",
    why: "Base backups, streaming replication and subscriptions connect from the new hosts to the old nodes with the replication login.",
    hint: "Check that the replication role exists, and check pg_hba.conf, the password file, sslmode and the firewall.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let missing = missing_roles(view);
    let mut problems: Vec<Problem> = missing.iter().map(|role| missing_role(view, role)).collect();
    problems.extend(refused_logins(view));
    let mut has_facts = false;
    let leader = view.new.first().map(|node| (node.spec.address.as_str(), u32::from(node.spec.port)));
    for node in &view.new {
        for reach in node.seed.into_iter().chain(node.node).flat_map(|facts| &facts.reach) {
            has_facts = true;
            let Some(target) = &reach.target else { continue };
            let subject = format!("from host {} to {}:{}", node.spec.host, target.host, target.port);
            if leader == Some((target.host.as_str(), target.port)) {
                problems.extend(to_new_leader(subject, reach));
            } else if !missing.contains(&target.user) {
                problems.extend(if view.cluster.old.is_remote() {
                    to_remote_node(subject, reach)
                } else {
                    to_old_node(subject, reach)
                });
            }
        }
    }
    // Reverse replication connects from the old primary, on whichever host that is.
    for old in view.old.iter().filter(|old| old.server().is_some_and(|server| !server.in_recovery)) {
        for reach in old.facts.into_iter().flat_map(|facts| &facts.reach) {
            has_facts |= view.cluster.snapshot.is_some();
            let Some(target) = &reach.target else { continue };
            let subject = format!("from host {} to {}:{}", old.spec.host, target.host, target.port);
            problems.extend(if view.cluster.new.is_remote() {
                to_remote_node(subject, reach)
            } else {
                to_new_leader(subject, reach)
            });
        }
    }
    has_facts.then_some(problems)
}

/// The replication roles of the fleet file that do not exist. libpq's errors do not show this: the server checks
/// pg_hba.conf first, and reports an unknown role as a wrong password.
fn missing_roles<'a>(view: &View<'a>) -> BTreeSet<&'a String> {
    view.leader()
        .and_then(|leader| leader.facts)
        .into_iter()
        .flat_map(|facts| &facts.missing_logins)
        .collect()
}

fn missing_role(view: &View<'_>, role: &str) -> Problem {
    let subject = format!("cluster {}", view.cluster.name);
    let message = format!("replication role \"{role}\" does not exist");
    let hint = format!(
        "Correct \"user\" of the replication login in the fleet file, or create the role on the old primary: CREATE ROLE {} LOGIN REPLICATION PASSWORD '...';",
        ident(role)
    );
    // The role for reverse replication is needed only at the switchover.
    if role == view.cluster.old.replication.user {
        Problem::error(subject, message, hint)
    } else {
        Problem::warning(subject, message, hint)
    }
}

/// The agents connect only to database `postgres`. The new cluster inherits the privileges. A remote node's fence revokes them.
fn refused_logins(view: &View<'_>) -> Vec<Problem> {
    let logins = [&view.cluster.old.replication.user, &view.cluster.new.replication.user];
    let mut problems = Vec::new();
    for database in databases(view).into_iter().flatten().filter(|_| !view.cluster.old.is_remote()) {
        problems.extend(database.refused_logins.iter().filter(|role| logins.contains(role)).map(|role| {
            Problem::error(
                format!("database \"{}\"", database.name),
                format!("replication role \"{role}\" lacks the privilege CONNECT"),
                format!("Run: GRANT CONNECT ON DATABASE {} TO {};", ident(&database.name), ident(role)),
            )
        }));
    }
    problems
}

fn to_remote_node(subject: String, reach: &ReachFacts) -> Option<Problem> {
    let error = [&reach.sql_error, &reach.replication_error].into_iter().find(|error| !error.is_empty())?;
    let user = &reach.target.as_ref()?.user;
    Some(Problem::error(
        subject,
        format!("could not open a logical replication connection as {user}: {error}"),
        format!(
            "Check passfile and sslrootcert on that host, and the provider's firewall. The role needs REPLICATION (on RDS: GRANT rds_replication TO {};).",
            ident(user)
        ),
    ))
}

fn to_old_node(subject: String, reach: &ReachFacts) -> Option<Problem> {
    let user = reach.target.as_ref().map(|target| target.user.as_str()).unwrap_or_default();
    if !reach.replication_error.is_empty() {
        return Some(Problem::error(
            subject,
            format!("could not open a replication connection as {user}: {}", reach.replication_error),
            format!(
                "Make sure that role \"{user}\" exists with LOGIN and REPLICATION, and that pg_hba.conf on the old nodes accepts it for database \"replication\". Also check passfile, sslmode and the firewall."
            ),
        ));
    }
    (!reach.sql_error.is_empty()).then(|| {
        Problem::error(
            subject,
            format!("could not connect to a database as {user}: {}", reach.sql_error),
            "Make sure that pg_hba.conf on the old nodes accepts it for all databases, because subscriptions connect to each database.",
        )
    })
}

/// Reports if the network blocks connections to the new primary. That server usually is not running yet, so
/// a refused connection proves that the address is reachable.
fn to_new_leader(subject: String, reach: &ReachFacts) -> Option<Problem> {
    reach.unreachable.then(|| {
        Problem::error(
            subject,
            format!("the new primary's address is unreachable: {}", reach.replication_error),
            "Correct its address in the fleet file, or open the port in the firewall.",
        )
    })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn the_old_leader_must_reach_the_new_one() {
        let mut case = healthy();
        case.old(0).reach[0].unreachable = true;
        case.expect(
            "reach",
            Error,
            "from host db1 to 10.0.0.3:5432: the new primary's address is unreachable",
        );
        // Only the primary needs it.
        let mut case = healthy();
        case.old(1).reach[0].unreachable = true;
        case.expect_none("reach");
    }

    #[test]
    fn missing_role_is_reported_instead_of_pg_hba() {
        let mut case = healthy();
        case.old(0).missing_logins = vec!["replicator".into(), "replicator".into()];
        for node in 0..2 {
            case.seed(node).reach[0].replication_error = "no pg_hba.conf entry".into();
        }
        case.expect("reach", Error, "CREATE ROLE \"replicator\"");
    }

    #[test]
    fn replication_role_needs_connect_on_each_database() {
        let mut case = healthy();
        case.database("app").refused_logins.push("backup".into());
        case.expect_none("reach");
        case.database("app").refused_logins.push("replicator".into());
        case.expect("reach", Error, "GRANT CONNECT ON DATABASE \"app\" TO \"replicator\"");
    }

    #[test]
    fn old_nodes_must_admit_both_kinds() {
        let mut case = healthy();
        case.seed(0).reach[1].replication_error = "no pg_hba.conf entry".into();
        case.expect(
            "reach",
            Error,
            "from host db3 to 10.0.0.2:5432: could not open a replication connection as replicator",
        );

        let mut case = healthy();
        case.seed(1).reach[0].sql_error = "no pg_hba.conf entry".into();
        case.expect("reach", Error, "subscriptions connect to each database");
    }

    #[test]
    fn the_new_primary_may_refuse_but_must_be_reachable() {
        let mut case = healthy();
        case.expect_none("reach");
        case.seed(1).reach[2].unreachable = true;
        case.expect("reach", Error, "from host db4 to 10.0.0.3:5432");
    }
}
