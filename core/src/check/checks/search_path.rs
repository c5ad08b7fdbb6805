//! Functions that run whenever a row is written and find objects by `search_path`.

use pgleap_common::pg_version::{Feature, PgVersion};

use super::{Check, Method, Problem, Verdict, View, answer, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "search-path",
    methods: Method::ALL,
    needs: &[],
    verifies: "Functions in constraints, indexes, generated columns and materialized views do not depend on search_path.",
    why: "Replicated rows are written and indexes are rebuilt with an empty search_path. A function in a constraint, index or generated column that uses an unqualified name then fails, and replication stops. From version 17 on, a materialized view is refreshed that way too.",
    hint: "Set search_path on the function, or schema-qualify the names in it.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let views = in_databases(
        view,
        |db| answer(db, "refreshed-views"),
        |subject, found| {
            Problem::warning(
                subject,
                format!("materialized views appear to depend on search_path: {}", few(found)),
                "Use ALTER FUNCTION ... SET search_path = SCHEMA, pg_temp. Take names from pg_class.relname, or print them in such a function.",
            )
        },
    )?;
    let mut problems = in_databases(
        view,
        |db| &db.unqualified_functions,
        |subject, functions| {
            Problem::warning(
                subject,
                format!("functions appear to depend on search_path: {}", few(functions)),
                "Use ALTER FUNCTION ... SET search_path = SCHEMA, pg_temp, or schema-qualify the names in the function.",
            )
        },
    )?;
    problems.extend(
        views.into_iter().filter(|_| PgVersion(view.cluster.new.version).has(Feature::RestrictedRefresh)),
    );
    Some(problems)
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn they_are_named_with_their_place() {
        let mut case = healthy();
        let function = "public.known names items, in constraint t_check of public.t";
        case.database("app").unqualified_functions.push(function.into());
        case.expect("search-path", Warning, function);
    }
}
