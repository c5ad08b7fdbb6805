//! The rules of `pg_hba.conf` work on the new version, and give nobody a superuser through pgleap's role.

use super::{Check, Method, Need, Problem, Verdict, View, few, server_answer};

pub(super) const CHECK: Check = Check {
    name: "authentication",
    methods: Method::ALL,
    needs: &[Need::Monitor, Need::OldHosts, Need::NativeReplication],
    verifies: "The new version supports the methods in pg_hba.conf, and no trust rule would admit a further superuser.",
    why: "The new cluster inherits pg_hba.conf. During the operation, both clusters have a superuser that owns the subscriptions.",
    hint: "Change the reported lines of pg_hba.conf on every old node, and reload.",
    run,
};

/// The first major version without RADIUS.
const WITHOUT_RADIUS: u32 = 19;

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let subject = format!("cluster {}", view.cluster.name);
    let mut problems = Vec::new();
    let trusting = server_answer(server, "trust-rules");
    if !trusting.is_empty() {
        problems.push(Problem::error(
            &subject,
            format!(
                "pg_hba.conf would admit pgleap's superuser without a password: {}",
                few(&trusting)
            ),
            "On every old node, replace \"all\" in these lines by the applications' roles or a group (+name), or \"trust\" by \"scram-sha-256\". Then reload.",
        ));
    }
    let radius = server_answer(server, "radius-rules");
    if !radius.is_empty() && view.cluster.new.version >= WITHOUT_RADIUS {
        problems.push(Problem::error(
            &subject,
            format!("PostgreSQL {WITHOUT_RADIUS} and later do not start with the method radius in pg_hba.conf: {}", few(&radius)),
            "Use another method, such as pam or ldap, on every old node, and reload.",
        ));
    }
    Some(problems)
}

#[cfg(test)]
mod tests {
    use pgleap_proto::agent::Refusal;
    use pgleap_proto::fleet::finding::Severity::Error;

    use crate::check::testing::healthy;

    #[test]
    fn radius_is_refused_from_19_on() {
        let mut case = healthy();
        let found = Refusal { question: "radius-rules".into(), items: vec!["line 7".into()] };
        case.database("app").refusals.push(found);
        case.expect_none("authentication");
        case.cluster.new.version = 19;
        case.expect("authentication", Error, "radius in pg_hba.conf: line 7");
    }
}
