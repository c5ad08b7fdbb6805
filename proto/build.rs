//! Generates the Rust of the `.proto` files with protox, so that no protoc is needed on the machine.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "diagnostic",
        "node",
        "handover",
        "copy",
        "snapshot",
        "throughput",
        "traffic",
        "deletions",
        "workload",
        "step",
        "agent",
        "databases",
        "tasks",
        "raft",
        "many",
        "fleet",
        "web",
    ]
    .map(|name| format!("proto/pgleap/{name}.proto"));
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(&files, ["proto"])?;
    tonic_prost_build::configure()
        // The coordinator stores actions and outputs in its log, and `--json` prints replies.
        .type_attribute(".", "#[derive(serde::Serialize, serde::Deserialize)]")
        .message_attribute(".", "#[serde(default)]")
        // `next` has them as text.
        .field_attribute("OperationStatus.suggestions", "#[serde(skip)]")
        .field_attribute("RolloutStatus.suggestions", "#[serde(skip)]")
        .field_attribute("Diagnostic.accept", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        // A newer token is greater: of an operation by term, then by attempt.
        .message_attribute("pgleap.traffic.v1.FencingToken", "#[derive(PartialOrd, Ord)]")
        // Only `check` has a trial, and it stores nothing.
        .boxed("InspectRequest.member")
        .field_attribute("Rehearse.trial", "#[serde(skip)]")
        .field_attribute("RehearsedOutput.trial", "#[serde(skip)]")
        .boxed("Rehearse.trial")
        .boxed("RehearsedOutput.trial")
        .field_attribute("Concern.kind", "#[serde(with = \"crate::concern\")]")
        .btree_map(".pgleap.workload.v1")
        .boxed(".pgleap.node.v1.Node.remote")
        .field_attribute("Conninfo.pinned", "#[serde(skip_serializing_if = \"Option::is_none\")]")
        .boxed("Conninfo.pinned")
        .boxed("PgBouncer.member")
        .btree_map(".pgleap.snapshot.v1")
        .compile_fds(descriptors)?;
    Ok(())
}
