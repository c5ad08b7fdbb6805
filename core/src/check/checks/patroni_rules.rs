//! Patroni does not open a node that pgleap has closed to clients. Its authentication rules may come from the
//! dynamic configuration; pgleap removes them there. They may also come from the member's own file. The agent
//! then restores the fence whenever Patroni writes pg_hba.conf.

use pgleap_proto::agent::PatroniFacts;

use super::{Check, Problem, Verdict, View, without_patroni};
use crate::check::OldView;

pub(super) const CHECK: Check = Check {
    name: "patroni-rules",
    why: "A fence lies in the client authentication file; Patroni writes that anew at every reload when postgresql.pg_hba is set.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.old.patroni.is_none() {
        return without_patroni(view);
    }
    let facts: Vec<_> =
        view.old.iter().filter_map(|node| Some((node, node.facts?.patroni.as_ref()?))).collect();
    if facts.iter().all(|(_, patroni)| patroni.hba.is_empty()) {
        return None;
    }
    let local = facts.into_iter().filter(|(_, patroni)| patroni.hba == "local");
    let problem = |(node, patroni): (&OldView<'_>, &PatroniFacts)| {
        let subject = format!("node {} on {}", node.spec.name, node.spec.host);
        if patroni.puts_fence_back {
            return Problem::note(
                subject,
                "postgresql.pg_hba stands in the member's own file: while clients are kept out of it, its agent puts the fence back \
                 whenever Patroni writes pg_hba.conf, and what Patroni wrote comes in force afterwards",
                "nothing; let the agent run whenever Patroni does",
            );
        }
        Problem::error(
            subject,
            "postgresql.pg_hba stands in the member's own configuration file, and the agent of that host does not put a fence back that \
             Patroni writes over",
            "upgrade pgleap-agent on that host and restart it",
        )
    };
    Some(local.map(problem).collect())
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn rules_of_a_members_own_file_want_an_agent_that_stands_by() {
        healthy().expect_none("patroni-rules");
        let mut case = healthy().under_patroni();
        for fine in ["file", "dynamic"] {
            case.patroni(1).hba = fine.into();
            case.expect_none("patroni-rules");
        }
        case.patroni(1).hba = "local".into();
        case.expect("patroni-rules", Error, "node ledger-old-2 on db2: postgresql.pg_hba stands in");
        case.patroni(1).puts_fence_back = true;
        case.expect("patroni-rules", Note, "puts the fence back");
    }
}
