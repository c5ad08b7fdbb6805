//! Keys that are close to overflowing.

use pgleap_common::units::count;

use super::{Check, Method, Problem, Verdict, View, counted_in_databases, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "key-ranges",
    methods: Method::ALL,
    needs: &[],
    verifies: "No sequence has used half of its range, or of that of a column that gets its values.",
    why: "Inserts fail when a key overflows. Widening it rewrites the table, which blocks no writes on the new cluster.",
    hint: "Widen them on the new cluster before the switchover, with \"pgleap ddl run CLUSTER --database DB --file FILE\"; see docs/maintenance.md.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let hint = match view.cluster.old.is_remote() {
        true => {
            "Widen them on the cluster that accepts writes. \"pgleap ddl run\" is not available with remote nodes."
        }
        false if view.cluster.uses_pglogical() => {
            "Widen them before or after the operation, which refuses DDL."
        }
        false => CHECK.hint,
    };
    let mut problems = in_databases(
        view,
        |db| &db.overflowing_keys,
        |subject, keys| Problem::note(subject, format!("keys are close to overflowing: {}", few(keys)), hint),
    )?;
    problems.extend(counted_in_databases(
        view,
        0,
        |db| db.unreadable_sequences,
        |subject, number| {
            let message = format!("could not check {} for overflow", count(number, "sequence", "sequences"));
            Problem::note(subject, message, "Connect as a role that may read all sequences.")
        },
    )?);
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn overflowing_keys_are_noted() {
        let mut case = healthy();
        case.database("app").overflowing_keys.push("column public.t.id (93% of 2147483647)".into());
        case.expect("key-ranges", Note, "public.t.id");
    }

    #[test]
    fn unreadable_sequences_do_not_pass() {
        let mut case = healthy();
        case.database("app").unreadable_sequences = 2;
        case.expect("key-ranges", Note, "2 sequences");
    }
}
