//! Triggers that fire when changes are applied.

use super::{Check, Method, Need, Problem, Verdict, View, few, in_databases};

pub(super) const CHECK: Check = Check {
    name: "replica-triggers",
    methods: Method::ALL,
    needs: &[Need::OldHosts],
    verifies: "No trigger that is ENABLE REPLICA or ENABLE ALWAYS fires for replicated rows.",
    why: "What such a trigger writes on the publisher is replicated, so it would write it twice on the subscriber.",
    hint: "Use ALTER TABLE ... ENABLE TRIGGER until the operation ends.",
    run,
};

fn run(view: &View<'_>) -> Verdict {
    in_databases(
        view,
        |db| &db.replica_triggers,
        |subject, triggers| {
            let triggers = few(triggers);
            if view.cluster.uses_pglogical() || view.cluster.new.is_remote() {
                let message = format!("triggers would fire again for replicated rows: {triggers}");
                return Problem::error(subject, message, CHECK.hint);
            }
            let message = format!("triggers will be muted on the subscriber: {triggers}");
            Problem::note(subject, message, "No action is required. A switchover restores their modes.")
        },
    )
}

#[cfg(test)]
mod tests {
    use crate::check::testing::healthy;
    use pgleap_proto::fleet::finding::Severity::{Error, Note};

    #[test]
    fn they_are_refused_where_they_cannot_be_muted() {
        let mut case = healthy();
        case.database("app").replica_triggers.push("public.t.audit".into());
        case.expect("replica-triggers", Note, "muted on the subscriber: public.t.audit");
        case.cluster.old.version = 9;
        case.expect("replica-triggers", Error, "public.t.audit");
    }
}
