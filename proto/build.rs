//! Generates the Rust of the `.proto` files with protox, so that no protoc is needed on the machine.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let files = [
        "diagnostic",
        "node",
        "handover",
        "copy",
        "throughput",
        "traffic",
        "deletions",
        "step",
        "agent",
        "databases",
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
        // A newer token is greater: of an operation by term, then by attempt.
        .message_attribute("pgleap.traffic.v1.FencingToken", "#[derive(PartialOrd, Ord)]")
        // Plans without it stay as earlier releases store them.
        .field_attribute("CloneNode.neighbor", "#[serde(skip_serializing_if = \"Option::is_none\")]")
        .field_attribute(
            ".pgleap.node.v1.Node.wal_dir",
            "#[serde(skip_serializing_if = \"String::is_empty\")]",
        )
        .field_attribute("Subscribe.resumes", "#[serde(skip_serializing_if = \"std::ops::Not::not\")]")
        .field_attribute("PgBouncer.member", "#[serde(skip_serializing_if = \"Option::is_none\")]")
        .field_attribute(
            "StagePooler.keeps_original",
            "#[serde(skip_serializing_if = \"std::ops::Not::not\")]",
        )
        .field_attribute("TakePort.poolers", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        .field_attribute("TakePort.rest_port", "#[serde(skip_serializing_if = \"std::ops::Not::not\")]")
        .field_attribute("TakePort.old_members", "#[serde(skip_serializing_if = \"Vec::is_empty\")]")
        .boxed("PgBouncer.member")
        .compile_fds(descriptors)?;
    Ok(())
}
