//! How the new cluster gets its data, and the options of a logical copy.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_proto::traffic::locale::Provider;
use pgleap_proto::traffic::{CopyOptions, Locale};

use super::section::Section;
use super::spec::ClusterSpec;

/// Each job reads from the old cluster, so the default does not use all processors of a large host.
const MAX_DEFAULT_JOBS: u32 = 8;

/// How the new cluster gets its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// A physical clone, and `pg_upgrade`.
    Upgrade,
    /// A physical clone of the same major version.
    Move,
    /// `initdb`, and a logical copy.
    Copy,
    /// The provider of a managed cluster restores its snapshot, and upgrades it.
    Snapshot,
}

impl Method {
    /// Every method.
    pub const ALL: &[Method] = &[Method::Upgrade, Method::Move, Method::Copy, Method::Snapshot];
    /// Those that start with a physical clone.
    pub const PHYSICAL: &[Method] = &[Method::Upgrade, Method::Move];
    /// Those that restore the schema into a new cluster.
    pub const RESTORING: &[Method] = &[Method::Upgrade, Method::Copy];
    /// Those that keep the old cluster's files, and so its indexes and extensions.
    pub const INHERITING: &[Method] = &[Method::Upgrade, Method::Move, Method::Snapshot];
    /// Those that a remote old cluster can have.
    pub const REMOTE: &[Method] = &[Method::Copy, Method::Snapshot];
}

impl ClusterSpec {
    /// How the new cluster gets its data.
    pub fn method(&self) -> Method {
        match self.copy {
            Some(_) => Method::Copy,
            None if self.snapshot.is_some() => Method::Snapshot,
            None if self.old.version > 0 && self.old.version == self.new.version => Method::Move,
            None => Method::Upgrade,
        }
    }

    /// Whether the clusters replicate through pglogical.
    pub fn uses_pglogical(&self) -> bool {
        PgVersion(self.old.version).needs_pglogical()
    }

    /// Whether pgleap makes the new nodes from a physical clone.
    pub fn is_cloned(&self) -> bool {
        Method::PHYSICAL.contains(&self.method())
    }

    /// Whether pgleap restores the schema into a new cluster, so that this can be rehearsed.
    pub fn restores_schema(&self) -> bool {
        Method::RESTORING.contains(&self.method())
    }

    /// Whether pgleap or the provider runs `pg_upgrade`.
    pub fn runs_pg_upgrade(&self) -> bool {
        self.has_separate_seed() || self.snapshot.is_some() && self.new.version > self.old.version
    }

    /// Whether a new node has a second directory and a second set of binaries, of the old major version.
    pub fn has_separate_seed(&self) -> bool {
        self.method() == Method::Upgrade
    }

    /// The number of parallel jobs, if the new primary has this many processors.
    pub fn jobs(&self, processors: u32) -> u32 {
        self.new
            .jobs
            .unwrap_or(if self.method() == Method::Copy {
                processors.min(MAX_DEFAULT_JOBS)
            } else {
                processors
            })
            .max(1)
    }
}

pub(super) fn copy_options(mut section: Section<'_, '_>, version: u32) -> CopyOptions {
    let encoding = section.optional_text("encoding", "\"UTF8\"");
    let provider = section.optional_choice("locale_provider", &["libc", "icu", "builtin"]);
    let provider =
        provider.and_then(|name| Provider::from_str_name(&name.to_uppercase())).unwrap_or_default();
    let name = section.optional_text("locale", "\"C.UTF-8\"");
    let since = match provider {
        Provider::Libc => PgVersion::OLDEST_TARGET.0,
        Provider::Icu => Feature::DatabaseCollations.since(),
        Provider::Builtin => Feature::BuiltinLocale.since(),
    };
    if (1..since).contains(&version) {
        section.fault(
            "locale_provider",
            format!("requires PostgreSQL {since} or later, not {version}"),
            "Choose another provider.",
        );
    }
    let given = [
        ("encoding", encoding.is_some()),
        ("locale", name.is_some()),
        ("locale_provider", provider != Provider::Libc),
    ];
    let locale =
        encoding.zip(name).map(|(encoding, name)| Locale { encoding, provider: provider.into(), name });
    if let Some((key, _)) = given.into_iter().find(|(_, is_given)| *is_given && locale.is_none()) {
        section.fault(
            key,
            "an encoding and a locale have to match, so both are required",
            "Set encoding and locale.",
        );
    }
    let wal_segment_size = section.optional_size("wal_segment_size", 1 << 20);
    if wal_segment_size.is_some_and(|size| !size.is_power_of_two() || size > 1 << 30) {
        section.fault(
            "wal_segment_size",
            "is not a power of two from 1MB to 1GB",
            "Use a size such as \"64MB\".",
        );
    }
    let options = CopyOptions {
        locale,
        wal_segment_size: wal_segment_size.unwrap_or(0),
        max_rate: section.optional_size("max_rate", 1 << 10).unwrap_or(0),
        range_size: section.optional_size("range_size", 1 << 20).unwrap_or(4 << 30),
        wave_ms: section.optional_duration_ms("wave_time", "10m").unwrap_or(600_000),
    };
    section.finish();
    options
}
