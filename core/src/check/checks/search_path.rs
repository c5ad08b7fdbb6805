//! Functions that run whenever a row is written and find objects by `search_path`.

use super::{Check, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "search-path",
    why: "Replicated rows are written, and indexes rebuilt, with an empty search_path: a function of a constraint, an index or a \
          generated column that names a table, function or type without its schema fails there, and replication stops.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.unqualified_functions,
        |subject, functions| {
            Problem::warning(
                subject,
                format!("functions that seem to need a search_path: {}", few(functions)),
                "ALTER FUNCTION ... SET search_path = SCHEMA, pg_temp; or write the schema in front of the name",
            )
        },
    )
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
