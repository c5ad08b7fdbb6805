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
    // Plans without these fields stay as earlier releases store them.
    let omitted: [(&str, &[&str]); 5] = [
        ("crate::is_zero", &["CreateMarker.remote_major"]),
        (
            "Option::is_none",
            &[
                ".pgleap.node.v1.Node.remote",
                "CloneNode.neighbor",
                "CloneNode.max_rate",
                "CloneNode.source",
                "PgBouncer.member",
                "Validate.max_snapshot_ms",
                "Analyze.stage",
                "Rehearse.copy",
                "Rehearse.remote_source",
                "Rehearse.primary",
                "LogicalCopy.schema_source",
                "LogicalCopy.schema_standby",
            ],
        ),
        ("String::is_empty", &[".pgleap.node.v1.Node.wal_dir", "ValidatedOutput.scope"]),
        ("Vec::is_empty", &["TakePort.poolers", "TakePort.old_members", "Member.later", "Validate.standbys"]),
        (
            "std::ops::Not::not",
            &[
                "Subscribe.resumes",
                "StagePooler.keeps_original",
                "TakePort.rest_port",
                "Node.swaps_port",
                "Node.pglogical",
                "ComparedNodes.lacks_resync",
                "StageBalancer.on_new",
                "ConvertMember.pauses_old",
                "Validate.skips_rows",
                "CreateMarker.is_cloned",
                "StartStandby.enable_checksums",
            ],
        ),
    ];
    let mut builder = tonic_prost_build::configure();
    for (test, fields) in omitted {
        for field in fields {
            builder = builder.field_attribute(field, format!("#[serde(skip_serializing_if = \"{test}\")]"));
        }
    }
    builder
        // The coordinator stores actions and outputs in its log, and `--json` prints replies.
        .type_attribute(".", "#[derive(serde::Serialize, serde::Deserialize)]")
        .message_attribute(".", "#[serde(default)]")
        // A newer token is greater: of an operation by term, then by attempt.
        .message_attribute("pgleap.traffic.v1.FencingToken", "#[derive(PartialOrd, Ord)]")
        .boxed(".pgleap.node.v1.Node.remote")
        .boxed("PgBouncer.member")
        .btree_map(".pgleap.snapshot.v1")
        .compile_fds(descriptors)?;
    Ok(())
}
