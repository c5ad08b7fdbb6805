//! Materialized views.

use super::{Check, Method, Problem, Verdict, View, counted_in_databases};
use crate::fleet::DdlSpec;

pub(super) const CHECK: Check = Check {
    name: "materialized-views",
    methods: Method::ALL,
    needs: &[],
    verifies: "Refreshes of materialized views are replicated.",
    why: "REFRESH MATERIALIZED VIEW is replicated only if \"ddl\" in the fleet file is \"carry\". Otherwise, the views keep the contents they had when the slots were created.",
    hint: "Refresh the views on the new cluster before it serves reads, or set ddl = \"carry\".",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    let found = counted_in_databases(
        view,
        0,
        |db| db.materialized_views,
        |subject, count| {
            Problem::note(
                subject,
                format!("materialized views: {count}"),
                "Refresh them on the new cluster before it serves reads. This requires SET default_transaction_read_only = off.",
            )
        },
    )?;
    let is_replicated = view.cluster.options.ddl == DdlSpec::Carry;
    Some(if is_replicated { Vec::new() } else { found })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use crate::fleet::DdlSpec;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn reported_only_if_ddl_is_not_replicated() {
        let mut case = healthy();
        case.database("app").materialized_views = 2;
        case.expect_none("materialized-views");
        case.cluster.options.ddl = DdlSpec::Warn;
        case.expect("materialized-views", Note, "materialized views: 2");
    }
}
