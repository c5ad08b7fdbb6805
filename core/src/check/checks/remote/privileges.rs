//! The login of each remote primary can do what the steps there need.

use pgleap_common::quote::ident;
use pgleap_proto::agent::DeniedCapability;
use pgleap_proto::node::Capability;

use super::super::{Check, Method, Need, Problem, Verdict, View, few};
use super::Primary;

pub(in crate::check) const CHECK: Check = Check {
    name: "remote-privileges",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "pgleap's login on each remote primary has the privileges that an operation needs.",
    why: "The login is not a superuser. A missing privilege would stop the operation midway, or prevent the rollback.",
    hint: "Run the statements that the findings show, as the provider's master user.",
    run,
};

/// The functions that [`Capability::Origins`] stands for.
const ORIGIN_FUNCTIONS: &str =
    "pg_replication_origin_advance, pg_replication_origin_progress, pg_show_replication_origin_status";

fn run(view: &View<'_>) -> Verdict {
    let mut problems = Vec::new();
    for primary in Primary::all(view)? {
        let (login, remote) = (ident(&primary.node.superuser), primary.remote);
        problems.extend(remote.denied.iter().map(|denied| missing(&primary, denied)));
        if !remote.unjoined_owners.is_empty() {
            let roles = Vec::from_iter(remote.unjoined_owners.iter().map(|role| ident(role)));
            problems.push(Problem::error(
                primary.subject(),
                format!("role {login} cannot act as these owners of objects: {}", few(&roles)),
                format!("The role needs INHERIT. Run: GRANT {} TO {login};", roles.join(", ")),
            ));
        }
    }
    Some(problems)
}

fn missing(primary: &Primary<'_>, denied: &DeniedCapability) -> Problem {
    let (login, database) = (ident(&primary.node.superuser), ident(&denied.database));
    let grant = |what: &str| format!("Run: GRANT {what} TO {login};");
    let alter = |what: &str| format!("Run: ALTER ROLE {login} {what};");
    let admin =
        format!("Grant it the provider's administrator role. On RDS, run: GRANT rds_superuser TO {login};");
    let (what, hint) = match denied.capability() {
        Capability::Replication => (
            "use replication slots",
            format!("{} On RDS, run instead: GRANT rds_replication TO {login};", alter("REPLICATION")),
        ),
        Capability::Publications => ("create publications", grant(&format!("CREATE ON DATABASE {database}"))),
        Capability::Subscriptions => ("create subscriptions", admin),
        Capability::EventTriggers => ("create event triggers", admin),
        Capability::Origins => (
            "use replication origins",
            format!(
                "{admin} Elsewhere, run in each database: GRANT EXECUTE ON FUNCTION {ORIGIN_FUNCTIONS} TO {login};"
            ),
        ),
        Capability::ReplicaMode => ("set session_replication_role", admin),
        Capability::Terminate => ("terminate sessions", grant("pg_signal_backend")),
        Capability::Monitor => ("see all settings and sessions", grant("pg_monitor")),
        Capability::CreateRoles => ("create roles", alter("CREATEROLE")),
        Capability::CreateDatabases => ("create databases", alter("CREATEDB")),
        _ => ("do all that is required", admin),
    };
    Problem::error(
        primary.subject(),
        format!("role {login} cannot {what} (in database {database}: {})", denied.error),
        hint,
    )
}
