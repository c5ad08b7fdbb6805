//! `[cluster.snapshot]`: the old and the new cluster, as their provider knows them.

use pgleap_proto::snapshot::instances::Service;
use pgleap_proto::snapshot::{Choices, Endpoint, Instances};
use serde::{Deserialize, Serialize};

use super::read::small;
use super::section::Section;
use super::spec::ClusterSpec;

/// The provider's limit for an identifier.
pub const MAX_SOURCE_LENGTH: usize = 63;
/// The names of the other resources are derived from the target's.
pub const MAX_TARGET_LENGTH: usize = 40;
/// `pg_upgrade` keeps the OIDs of databases from this version on, and the record of the fence needs them.
pub const OLDEST_UPGRADE_TARGET: u32 = 15;
const MAX_READ_REPLICAS: u64 = 15;

/// The options of `method = "snapshot"`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct SnapshotSpec {
    /// RDS or Aurora.
    pub service: Service,
    /// The region of both clusters.
    pub region: String,
    /// The identifier of the old instance, or of the old Aurora cluster.
    pub source: String,
    /// The identifier that the new one gets.
    pub target: String,
    /// Where the new one differs.
    pub choices: Choices,
}

// `Choices` has no floating-point field, but its generated code lacks `Eq`.
impl Eq for SnapshotSpec {}

impl ClusterSpec {
    /// What the provider is asked about. None: the cluster has another method.
    pub fn instances(&self) -> Option<Instances> {
        let SnapshotSpec { service, region, source, target, choices } = self.snapshot.clone()?;
        let endpoint = |address: &str, port: u16| Endpoint { host: address.to_owned(), port: port.into() };
        Some(Instances {
            service: service.into(),
            region,
            source,
            target,
            old_major: self.old.version,
            new_major: self.new.version,
            old_endpoints: self.old.nodes.iter().map(|node| endpoint(&node.address, node.port)).collect(),
            new_endpoints: self.new.nodes.iter().map(|node| endpoint(&node.address, node.port)).collect(),
            choices: Some(choices),
            ..Instances::default()
        })
    }
}

/// Reads the table from its `[[cluster]]`. None: the cluster has another method.
pub(super) fn read(cluster: &mut Section<'_, '_>, is_snapshot: bool) -> Option<SnapshotSpec> {
    let hint = "Add [cluster.snapshot] with service, region, source and target.";
    let mut section = cluster.section("snapshot", is_snapshot.then_some(hint));
    if section.exists() && !is_snapshot {
        let hint = "Add method = \"snapshot\" to [[cluster]].";
        cluster.fault("snapshot", "applies only to the method \"snapshot\"", hint);
    }
    let service = match section.choice("service", &["rds", "aurora"]) {
        Some("aurora") => Service::Aurora,
        _ => Service::Rds,
    };
    let region = section.text("region", "\"eu-central-1\"");
    if !region.is_empty() && !is_region(&region) {
        section.fault(
            "region",
            format!("invalid region \"{region}\""),
            "Use a name such as \"eu-central-1\".",
        );
    }
    let source = identifier(&mut section, "source", "\"shop\"", MAX_SOURCE_LENGTH);
    let target = identifier(&mut section, "target", "\"shop-18\"", MAX_TARGET_LENGTH);
    if !target.is_empty() && target == source {
        section.fault("target", "is the same as source", "Give the new cluster an identifier of its own.");
    }
    let choices = choices(&mut section);
    for (key, is_set) in [
        ("allocated_storage", choices.allocated_storage.is_some()),
        ("iops", choices.iops.is_some()),
        ("storage_throughput", choices.storage_throughput.is_some()),
        ("multi_az", choices.multi_az.is_some()),
    ] {
        if is_set && service == Service::Aurora {
            section.fault(key, "does not apply to Aurora", "Remove the key.");
        }
    }
    section.finish();
    is_snapshot.then_some(SnapshotSpec { service, region, source, target, choices })
}

fn choices(section: &mut Section<'_, '_>) -> Choices {
    let choices = Choices {
        engine_version: section.optional_text("engine_version", "\"18.2\""),
        instance_class: section.optional_text("instance_class", "\"db.r7g.large\""),
        storage_type: section.optional_text("storage_type", "\"gp3\""),
        allocated_storage: section.optional_number("allocated_storage", 1, 1_000_000).map(small),
        iops: section.optional_number("iops", 1, 1_000_000).map(small),
        storage_throughput: section.optional_number("storage_throughput", 1, 1_000_000).map(small),
        multi_az: section.truth_without_default("multi_az"),
        subnet_group: section.optional_text("subnet_group", "\"databases\""),
        security_groups: section.list("security_groups", "[\"sg-0123abcd\"]"),
        read_replicas: section.optional_number("read_replicas", 0, MAX_READ_REPLICAS).map(small),
        parameters: section.texts("parameters"),
    };
    let is_name = |name: &str| {
        !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-'))
    };
    for (name, value) in &choices.parameters {
        if !is_name(name) || value.contains(char::is_control) {
            let message = format!("parameter {name:?} has an invalid name or value");
            section.fault("parameters", message, "Use entries such as \"work_mem\" = \"8192\".");
        } else if name == "rds.logical_replication" && value != "1" {
            let message = "reverse replication requires that rds.logical_replication is \"1\"";
            section.fault("parameters", message, "Remove the entry, and change it after the operation.");
        }
    }
    choices
}

/// Whether it has the form in which the provider stores identifiers.
pub fn is_identifier(text: &str) -> bool {
    let is_word =
        |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    text.starts_with(|c: char| c.is_ascii_lowercase()) && text.split('-').all(is_word)
}

fn identifier(section: &mut Section<'_, '_>, key: &'static str, example: &str, most: usize) -> String {
    let text = section.text(key, example);
    if !text.is_empty() && !is_identifier(&text) {
        section.fault(
            key,
            format!("invalid identifier \"{text}\""),
            "Use lower-case letters, digits and single hyphens. Start with a letter, and do not end with a hyphen.",
        );
    } else if text.len() > most {
        let message = format!("the identifier has {} characters, but the maximum is {most}", text.len());
        section.fault(key, message, "Use a shorter one.");
    }
    text
}

/// As `eu-central-1` or `us-gov-west-1`.
fn is_region(text: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase());
    text.rsplit_once('-').is_some_and(|(words, number)| {
        words.contains('-')
            && words.split('-').all(is_word)
            && !number.is_empty()
            && number.chars().all(|c| c.is_ascii_digit())
    })
}
