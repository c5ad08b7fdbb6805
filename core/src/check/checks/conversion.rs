//! The data suits the encoding and locale of a logical copy, in both directions.

use super::{Check, Method, Need, Problem, Verdict, View, databases, few};

pub(super) const CHECK: Check = Check {
    name: "conversion",
    methods: &[Method::Copy],
    needs: &[Need::Agents],
    verifies: "Values, names, unique keys and partitions are valid in the new encoding and locale.",
    why: "A copy writes every row again. One that is invalid would stop it after hours, or stop reverse replication after the switchover.",
    hint: "Correct them on the old cluster, or choose another encoding or locale.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let (all, mut problems) = (&view.leader()?.facts?.copy, Vec::new());
    for database in databases(view)? {
        let subject = &format!("database \"{}\"", database.name);
        let Some(facts) = all.iter().find(|facts| facts.database == database.name) else {
            return Some(vec![Problem::error(
                subject,
                "the agent of the old primary did not test it",
                "Run the check again.",
            )]);
        };
        if !facts.obstacles.is_empty() {
            problems.push(
                Problem::error(subject, few(&facts.obstacles), CHECK.hint)
                    .listing(database, &facts.obstacles),
            );
        }
        if facts.is_partial {
            problems.push(Problem::note(
                subject,
                "there was not enough time to test all rows",
                "Step check_conversion tests them before anything is changed.",
            ));
        }
        if !facts.locale_dependent.is_empty() {
            let message = format!(
                "these may accept different rows under the new locale: {}",
                few(&facts.locale_dependent)
            );
            let hint = "The copy tests the existing rows. A later row that only one cluster accepts stops replication, or the rollback.";
            problems
                .push(Problem::warning(subject, message, hint).listing(database, &facts.locale_dependent));
        }
        if facts.is_widened {
            let encoding = &database.encoding;
            problems.push(Problem::warning(
                subject,
                format!("after the switchover, a character that {encoding} lacks would stop reverse replication and prevent a rollback"),
                "Make sure that applications write no such characters until \"pgleap finish\".",
            ));
        }
    }
    problems.push(Problem::note(
        format!("cluster {}", view.cluster.name),
        "unlike pg_upgrade, a copy changes the ctid and xmin of rows, and the OIDs of databases and tablespaces",
        "No action is required unless applications store them.",
    ));
    Some(problems)
}
