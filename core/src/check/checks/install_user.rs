//! The agents' superuser is the one that initdb created.

use super::{Check, Method, Need, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "install-user",
    methods: Method::RESTORING,
    needs: &[Need::Agents, Need::OldHosts],
    verifies: "The superuser in the fleet file is the bootstrap superuser (OID 10).",
    why: "pg_upgrade must run as the role with OID 10, and that role must be the same on both clusters.",
    hint: "Set cluster.old.superuser to the name of the role with OID 10.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let problem = &view.leader_server()?.install_user_problem;
    let leader = view.leader()?;
    let found = (!problem.is_empty()).then(|| {
        Problem::error(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            problem.clone(),
            "Set cluster.old.superuser to the result of: SELECT rolname FROM pg_roles WHERE oid = 10;",
        )
    });
    Some(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn another_role_is_refused() {
        let mut case = healthy();
        case.server(0).install_user_problem = "admin is not the role that initdb made (oid 10)".into();
        case.expect("install-user", Error, "admin is not the role");
    }
}
