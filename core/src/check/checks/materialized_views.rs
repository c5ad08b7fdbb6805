//! Materialized views.

use super::{Check, Problem, Verdict, View, counted_in_databases};
use crate::fleet::DdlSpec;

pub(super) const CHECK: Check = Check {
    name: "materialized-views",
    why: "A refresh on the old cluster does not come along if `ddl` in the fleet file is not \"carry\"; the views stay as old as at the slots.",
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
                "refresh them on the new cluster before it takes reads, after SET default_transaction_read_only = off",
            )
        },
    )?;
    let is_carried = view.cluster.options.ddl == DdlSpec::Carry;
    Some(if is_carried { Vec::new() } else { found })
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use crate::fleet::DdlSpec;
    use pgleap_proto::fleet::finding::Severity::Note;

    #[test]
    fn they_are_counted_where_their_refreshes_stay_behind() {
        let mut case = healthy();
        case.database("app").materialized_views = 2;
        case.expect_none("materialized-views");
        case.cluster.options.ddl = DdlSpec::Warn;
        case.expect("materialized-views", Note, "materialized views: 2");
    }
}
