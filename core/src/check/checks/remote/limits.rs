//! The guarantees that are weaker with a remote node.



use super::super::{Check, Method, Need, Problem, Verdict, View};


pub(in crate::check) const CHECK: Check = Check {
    name: "remote-limits",
    methods: &[Method::Copy],
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "The operator knows which guarantees are weaker without a host and a superuser.",
    why: "On a remote node, pgleap can use neither files nor system catalogs to protect an operation.",
    hint: "Read each finding. To accept them, start with --accept-warnings or add a waiver.",
    run,
};

/// The subject, what is weaker, and what to do about it.
const LIMITS: &[(&str, &str, &str)] = &[(
    "replication password",
    "the subscriptions of a remote node contain the replication password, and do not verify the publisher's certificate",
    "Use a private network, and change the password after the operation.",
)];

fn run(view: &View<'_>) -> Verdict {
    let summary = Problem::warning(
        format!("cluster {}", view.cluster.name),
        "some guarantees are weaker on remote nodes, which are tested only against a simulated provider",
        "Read the notes of this check and docs/managed.md, and run \"pgleap rehearse\" first.",
    );
    let notes = LIMITS.iter().map(|&(subject, message, hint)| Problem::note(subject, message, hint));
    Some(std::iter::once(summary).chain(notes).collect())
}
