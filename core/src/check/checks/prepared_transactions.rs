//! The old primary has no prepared transaction.

use super::{Check, Method, Problem, Verdict, View};

pub(super) const CHECK: Check = Check {
    name: "prepared-transactions",
    methods: Method::ALL,
    needs: &[],
    verifies: "The old primary has no prepared transactions.",
    why: "A prepared transaction prevents slots from becoming consistent. One that spans their creation blocks replication until it is rolled back on the new primary.",
    hint: "Run COMMIT PREPARED or ROLLBACK PREPARED.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let server = view.leader_server()?;
    let limit = view.cluster.options.slot_timeout_ms / 1000;
    let problem = |prepared: &pgleap_proto::agent::PreparedFacts| {
        let subject = format!("database \"{}\"", prepared.database);
        let message = format!(
            "transaction \"{}\" of {} has been prepared for {} s",
            prepared.gid, prepared.owner, prepared.age_seconds
        );
        let hint =
            format!("Run COMMIT PREPARED or ROLLBACK PREPARED '{}'.", prepared.gid.replace('\'', "''"));
        // A transaction that is older than the timeout will most likely outlast it again.
        if prepared.age_seconds > limit {
            Problem::error(subject, message, hint)
        } else {
            Problem::warning(subject, message, hint)
        }
    };
    Some(server.prepared.iter().map(problem).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::agent::PreparedFacts;
    use pgleap_proto::fleet::finding::Severity::{Error, Warning};

    #[test]
    fn by_age() {
        let mut case = healthy();
        let prepared =
            PreparedFacts { gid: "it's".into(), database: "app".into(), owner: "x".into(), age_seconds: 5 };
        case.server(0).prepared.push(prepared);
        case.expect("prepared-transactions", Warning, "ROLLBACK PREPARED 'it''s'");
        case.server(0).prepared[0].age_seconds = 601;
        case.expect("prepared-transactions", Error, "601 s");
    }
}
