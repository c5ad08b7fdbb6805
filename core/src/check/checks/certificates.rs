//! Connections between hosts check the server's certificate if it has one.

use super::{Check, Method, Need, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "certificates",
    methods: Method::ALL,
    needs: &[Need::Agents],
    verifies: "Replication connections verify the server's certificate if TLS is enabled.",
    why: "All replicated data crosses the network. Without certificate verification, a man in the middle can read it.",
    hint: "Add sslrootcert to the replication login in the fleet file.",
    run,
};

/// The values of libpq's `sslmode` that check the server's identity.
const VERIFYING_SSLMODES: [&str; 2] = ["verify-ca", "verify-full"];

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let login = &view.cluster.old.replication;
    let found = (setting(server, "ssl") == "on" && !VERIFYING_SSLMODES.contains(&login.sslmode.as_str())).then(|| {
        Problem::note(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            "the server has a certificate, but the new hosts do not verify it",
            "Add sslrootcert = \"FILE\" to the replication login in the fleet file. The CA file must exist on every host of the cluster.",
        )
    });
    Some(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn reports_an_unverified_certificate() {
        let mut case = healthy();
        case.expect_none("certificates");
        case.set(0, "ssl", "on");
        case.expect("certificates", Note, "sslrootcert");
    }
}
