//! The agents can serve the remote nodes, and those can connect to their publishers.

use pgleap_proto::agent::outbound_facts::Answer;
use pgleap_proto::side::Side;

use super::super::{Check, Method, Need, Problem, Verdict, View, databases, number, setting};
use super::Primary;
use crate::check::evaluate::parameter_hint;

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-access",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "The agents have the client programs of the remote nodes, and each remote primary can connect to the other primary and to itself.",
    why: "A subscription connects from the server, not from the agent. A remote subscriber adds tables through a connection to itself.",
    hint: "Install the client programs, or allow the connection in the provider's firewall.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    for primary in Primary::all(view)? {
        let Primary { side, node, remote, .. } = &primary;
        if !remote.programs_error.is_empty() {
            problems.push(Problem::error(
                format!("{} on host {}", node.bin_dir, node.host),
                &remote.programs_error,
                format!("Install the client programs of PostgreSQL {} or later, or correct cluster.{side}.bin_dir.", node.major),
            ));
        }
        let language = setting(primary.server, "lc_messages");
        if !["", "C", "POSIX", "en"].contains(&language.split(['.', '_']).next().unwrap_or_default()) {
            let message =
                format!("lc_messages is \"{language}\", but DDL replication needs English messages");
            problems.push(Problem::error(
                primary.subject(),
                message,
                "Set lc_messages to C at the provider.",
            ));
        }
        problems.extend(locks(view, &primary));
        for outbound in &remote.outbound {
            let Some(target) = &outbound.target else { continue };
            let is_itself = (&target.host, target.port) == (&node.address, node.port);
            let is_replica = view.old.iter().any(|old| {
                (&old.spec.address, u32::from(old.spec.port)) == (&target.host, target.port)
                    && old.server().is_some_and(|server| server.in_recovery)
            });
            let is_to_come = *side == Side::Old && !is_itself && !view.cluster.new.is_remote();
            let subject = format!("from node {} to {}:{}", node.name, target.host, target.port);
            match outbound.answer() {
                _ if is_replica => continue,
                Answer::Server => {}
                Answer::Refused if is_to_come => {}
                Answer::Refused | Answer::Unspecified => problems.push(Problem::error(
                    &subject,
                    format!("a subscription could not connect: {}", outbound.error),
                    "Allow the server to open this connection (on RDS: in the security groups of both ends), and to resolve the name.",
                )),
            }
            if !outbound.password_error.is_empty() {
                let hint = format!(
                    "Correct that file on host {}, whose agent creates the subscriptions.",
                    node.host
                );
                problems.push(Problem::error(subject, &outbound.password_error, hint));
            }
        }
    }
    // The source of a snapshot connects to itself with two logins.
    problems.dedup();
    Some(problems)
}

/// A refresh of a subscription locks all of its tables in one transaction.
fn locks(view: &View<'_>, primary: &Primary<'_>) -> Option<Problem> {
    const NAME: &str = "max_locks_per_transaction";
    let tables = databases(view)?.iter().map(|database| database.tables).max()?.cast_signed();
    let needed = tables.checked_div(number(primary.server, "max_connections")?)? + 1;
    let message = format!("{NAME} is too low to subscribe to {tables} tables");
    (number(primary.server, NAME)? < needed)
        .then(|| Problem::error(primary.subject(), message, parameter_hint(NAME, &needed.to_string())))
}
