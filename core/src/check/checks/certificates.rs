//! Connections between hosts check the server's certificate if it has one.

use super::{Check, Problem, Verdict, View, setting};

pub(super) const CHECK: Check = Check {
    name: "certificates",
    why: "Everything that is replicated goes from host to host. Where the server's certificate is not checked, whoever gets in between can \
          read it.",
    run,
};

/// The values of libpq's `sslmode` that check the server's identity.
const CHECKED: [&str; 2] = ["verify-ca", "verify-full"];

fn run(view: &View<'_>) -> Verdict {
    let (leader, server) = (view.leader()?, view.leader_server()?);
    let login = &view.cluster.old.replication;
    let found = (setting(server, "ssl") == "on" && !CHECKED.contains(&login.sslmode.as_str())).then(|| {
        Problem::note(
            format!("node {} on {}", leader.spec.name, leader.spec.host),
            "it has a certificate, and the new hosts do not check it",
            "add sslrootcert = \"FILE\" to replication in the fleet file: the CAs, on every host of the cluster",
        )
    });
    Some(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn one_that_is_there_is_to_be_checked() {
        let mut case = healthy();
        case.expect_none("certificates");
        case.set(0, "ssl", "on");
        case.expect("certificates", Note, "the new hosts do not check it");
    }
}
