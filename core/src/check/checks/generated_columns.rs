//! Tables with generated columns that PostgreSQL 18 cannot publish completely.

use super::{Check, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "generated-columns",
    why: "From PostgreSQL 18 on a generated column cannot be part of a replica identity: after the switchover UPDATE and DELETE \
          would fail in such a table, so the way back cannot be made.",
    run,
};

/// The first major that refuses such tables.
const SINCE: u32 = 18;

fn run(view: &View<'_>) -> Verdict {
    if view.cluster.new.version < SINCE {
        return Some(Vec::new());
    }
    in_databases(
        view,
        |db| &db.generated_identity,
        |subject, tables| {
            Problem::error(
                subject,
                format!("tables with generated columns and no primary key without them: {}", few(tables)),
                "add a primary key of other columns, or REPLICA IDENTITY USING INDEX of such an index",
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Error;

    #[test]
    fn tables_are_named() {
        let mut case = healthy();
        case.database("app").generated_identity.push("public.totals".into());
        case.expect("generated-columns", Error, "no primary key without them: public.totals");
    }
}
