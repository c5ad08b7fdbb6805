//! Roles with `CREATEROLE`, which from version 16 on manage only the roles on which they have `ADMIN OPTION`.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Need, Problem, Verdict, View, server_answer};

pub(super) const CHECK: Check = Check {
    name: "role-administration",
    methods: Method::RESTORING,
    needs: &[Need::OldHosts, Need::NewHosts],
    verifies: "No role with CREATEROLE loses the roles that it manages.",
    why: "From version 16 on, CREATEROLE gives no power over a role without ADMIN OPTION. Password changes and grants by such a role then fail.",
    hint: "Grant it the roles that it has to manage, on the new primary right after the switchover.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let grants = server_answer(view.leader_server()?, "role-administrators");
    let applies = PgVersion(view.cluster.new.version).has(Feature::GrantOptions);
    let problem = |grant: &String| {
        let role =
            grant.rsplit(" TO ").next().and_then(|rest| rest.split(" WITH ").next()).unwrap_or_default();
        Problem::warning(
            format!("role {role}"),
            "it will no longer be able to alter or grant the existing roles",
            format!(
                "Right after the switchover, run this on the new primary, for the roles that it has to manage:\n{grant};"
            ),
        )
    };
    Some(grants.into_iter().filter(|_| applies).map(problem).collect())
}
