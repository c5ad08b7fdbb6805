//! What is left out because it belongs to the old cluster's provider.

use pgleap_proto::side::Side;

use super::super::{Check, Method, Need, Problem, Verdict, View};
use super::Primary;

pub(in crate::check) const CHECK: Check = Check {
    name: "provider-objects",
    methods: Method::REMOTE,
    needs: &[Need::Agents, Need::RemoteOld],
    verifies: "Nothing that applications use is left out as the provider's.",
    why: "Superusers, their databases, and the provider's roles and extensions are neither replicated nor fenced.",
    hint: "If applications use one of these, replace it before the start.",
    run,
};

/// Any other database of a superuser may have users' data.
const KNOWN_DATABASES: [&str; 5] =
    ["rdsadmin", "cloudsqladmin", "azure_sys", "azure_maintenance", "template1"];

fn run(view: &View<'_>) -> Verdict {
    let old = Primary::of(view, Side::Old)?;
    let (known, others): (Vec<String>, Vec<String>) = old
        .remote
        .provider_databases
        .iter()
        .cloned()
        .partition(|name| KNOWN_DATABASES.contains(&name.as_str()));
    let kinds = [
        ("roles", &old.remote.provider_roles),
        ("databases", &known),
        ("extensions", &old.remote.provider_extensions),
    ];
    let (treatment, hint, lack) = match view.cluster.method() {
        Method::Snapshot => (
            "inherited, but not replicated",
            "If applications change one of these during the operation, repeat that on the other cluster.",
            "its changes after the snapshot are not replicated, and it is not fenced",
        ),
        _ => ("left out", CHECK.hint, "it is neither copied nor fenced"),
    };
    let notes = kinds.into_iter().filter(|(_, names)| !names.is_empty()).map(|(kind, names)| {
        Problem::note(
            old.subject(),
            format!("the provider's {kind} are {treatment}: {}", names.join(", ")),
            hint,
        )
    });
    let warnings = others.iter().map(|name| {
        Problem::warning(
            format!("database \"{name}\""),
            format!("the database belongs to a superuser, so {lack}"),
            "If it has data that you need, give it an ordinary owner.",
        )
    });
    Some(warnings.chain(notes).collect())
}
