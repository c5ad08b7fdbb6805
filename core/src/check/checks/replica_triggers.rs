//! Triggers that fire when changes are applied.

use super::{Check, Method, Need, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "replica-triggers",
    methods: Method::ALL,
    needs: &[Need::OldHosts],
    verifies: "No trigger is set to ENABLE REPLICA or ENABLE ALWAYS.",
    why: "Such triggers fire when the new cluster applies a change, so the rows they write are duplicated or conflict with the replicated ones.",
    hint: "Use ALTER TABLE ... ENABLE TRIGGER for those that write to replicated tables.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.replica_triggers,
        |subject, triggers| {
            Problem::warning(
                subject,
                format!("triggers fire when changes are applied: {}", few(triggers)),
                CHECK.hint,
            )
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::Warning;

    #[test]
    fn reports_them() {
        let mut case = healthy();
        case.database("app").replica_triggers.push("public.t.audit".into());
        case.expect("replica-triggers", Warning, "public.t.audit");
    }
}
