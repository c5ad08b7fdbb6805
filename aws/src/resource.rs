//! What the provider's resources have in common: a name, an owner and a state.

use std::fmt::{self, Display};

use aws_sdk_rds::types::{DbCluster, DbClusterSnapshot, DbInstance, DbSnapshot, Tag};
use pgleap_proto::Code;

use crate::halt::{Halt, Result};
use crate::names::TAG;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Kind {
    #[default]
    Instance,
    /// An instance of a cluster.
    Member,
    Cluster,
    Snapshot,
    ClusterSnapshot,
    Group,
    ClusterGroup,
}

impl Kind {
    /// For example: instance "shop".
    pub fn named(self, name: &str) -> String {
        let kind = match self {
            Kind::Instance | Kind::Member => "instance",
            Kind::Cluster => "cluster",
            Kind::Snapshot => "snapshot",
            Kind::ClusterSnapshot => "cluster snapshot",
            Kind::Group => "parameter group",
            Kind::ClusterGroup => "cluster parameter group",
        };
        format!("{kind} \"{name}\"")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Usable,
    /// It becomes usable on its own. So do states that this release does not know.
    Busy,
    Deleting,
    Broken,
}

#[derive(Debug, Clone, Default)]
pub struct Resource {
    pub kind: Kind,
    pub name: String,
    pub arn: String,
    /// The resource ID. A snapshot has that of its instance or cluster.
    pub id: String,
    pub status: String,
    pub percent: Option<u32>,
    pub tags: Vec<Tag>,
    pub engine: String,
    pub version: String,
    pub is_protected: bool,
    /// Its read replicas: identifiers within the region, otherwise ARNs. Members of a cluster are not listed.
    pub followers: Vec<String>,
}

impl Resource {
    pub fn belongs_to(&self, operation: &str) -> bool {
        !operation.is_empty()
            && self.tags.iter().any(|tag| tag.key() == Some(TAG) && tag.value() == Some(operation))
    }

    pub fn state(&self) -> State {
        match self.status.as_str() {
            // The states of the storage last for hours, during which everything works.
            "available" | "storage-optimization" | "storage-initialization" | "storage-config-upgrade" => {
                State::Usable
            }
            "deleting" | "deleted" | "delete-precheck" => State::Deleting,
            "storage-full" | "stopped" | "stopping" | "insufficient-capacity" => State::Broken,
            status if status.starts_with("incompatible-") || status.starts_with("inaccessible-") => {
                State::Broken
            }
            status if status.ends_with("failed") || status.ends_with("error") => State::Broken,
            _ => State::Busy,
        }
    }

    pub fn progress(&self) -> String {
        format!("{self} is in state \"{}\"", self.status)
    }

    pub fn wait(&self) -> Result {
        let percent = self.percent.filter(|_| self.state() == State::Busy);
        Err(Halt::Waiting { message: self.progress(), percent })
    }

    /// Waits for a busy resource, and fails for one that will not become usable.
    pub fn usable(&self) -> Result {
        match self.state() {
            State::Usable => Ok(()),
            State::Busy => self.wait(),
            State::Deleting | State::Broken => Err(Halt::failed(
                Code::ProviderRefused,
                self.progress(),
                "Its events in the RDS console have the cause. Make it available and retry, or cancel.",
            )),
        }
    }
}

impl Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.kind.named(&self.name))
    }
}

/// Every field of the SDK's types is optional.
pub fn text(field: Option<&str>) -> String {
    field.unwrap_or_default().to_owned()
}

impl From<&DbInstance> for Resource {
    fn from(instance: &DbInstance) -> Resource {
        let is_member = instance.db_cluster_identifier().is_some();
        Resource {
            kind: if is_member { Kind::Member } else { Kind::Instance },
            name: text(instance.db_instance_identifier()),
            arn: text(instance.db_instance_arn()),
            id: text(instance.dbi_resource_id()),
            status: text(instance.db_instance_status()),
            percent: None,
            tags: instance.tag_list().to_vec(),
            engine: text(instance.engine()),
            version: text(instance.engine_version()),
            is_protected: !is_member && instance.deletion_protection() == Some(true),
            followers: [
                instance.read_replica_db_instance_identifiers(),
                instance.read_replica_db_cluster_identifiers(),
            ]
            .concat(),
        }
    }
}

impl From<&DbCluster> for Resource {
    fn from(cluster: &DbCluster) -> Resource {
        Resource {
            kind: Kind::Cluster,
            name: text(cluster.db_cluster_identifier()),
            arn: text(cluster.db_cluster_arn()),
            id: text(cluster.db_cluster_resource_id()),
            status: text(cluster.status()),
            percent: cluster.percent_progress().and_then(|percent| percent.parse().ok()),
            tags: cluster.tag_list().to_vec(),
            engine: text(cluster.engine()),
            version: text(cluster.engine_version()),
            is_protected: cluster.deletion_protection() == Some(true),
            followers: cluster.read_replica_identifiers().to_vec(),
        }
    }
}

impl From<&DbSnapshot> for Resource {
    fn from(snapshot: &DbSnapshot) -> Resource {
        Resource {
            kind: Kind::Snapshot,
            name: text(snapshot.db_snapshot_identifier()),
            arn: text(snapshot.db_snapshot_arn()),
            id: text(snapshot.dbi_resource_id()),
            status: text(snapshot.status()),
            percent: snapshot.percent_progress().map(i32::unsigned_abs),
            tags: snapshot.tag_list().to_vec(),
            ..Resource::default()
        }
    }
}

impl From<&DbClusterSnapshot> for Resource {
    fn from(snapshot: &DbClusterSnapshot) -> Resource {
        Resource {
            kind: Kind::ClusterSnapshot,
            name: text(snapshot.db_cluster_snapshot_identifier()),
            id: text(snapshot.db_cluster_resource_id()),
            status: text(snapshot.status()),
            percent: snapshot.percent_progress().map(i32::unsigned_abs),
            ..Resource::default()
        }
    }
}

/// An RDS instance with its read replicas, or a cluster with its instances.
#[derive(Debug, Clone, Default)]
pub struct Database {
    /// The instance, or the cluster.
    pub head: Resource,
    pub cluster: Option<DbCluster>,
    /// A cluster may have no writer.
    pub primary: Option<DbInstance>,
    /// Those in the region, sorted by identifier.
    pub replicas: Vec<DbInstance>,
}

impl Database {
    pub fn primary(&self) -> Result<&DbInstance> {
        self.primary.as_ref().ok_or_else(|| {
            let message = format!("{} has no writer instance", self.head);
            Halt::failed(Code::ProviderRefused, message, "Add an instance to it.")
        })
    }

    pub fn usable(&self) -> Result {
        self.head.usable()?;
        Resource::from(self.primary()?).usable()
    }

    /// The instances that have to be deleted before the head, the writer last.
    pub fn dependents(&self) -> Vec<Resource> {
        let writer = self.primary.iter().filter(|_| self.cluster.is_some());
        self.replicas.iter().chain(writer).map(Resource::from).collect()
    }

    /// Replicas in other regions, clusters that are replicas, and replicas of replicas.
    pub fn distant_replicas(&self) -> Vec<String> {
        let direct = self.head.followers.iter().filter(|name| name.starts_with("arn:")).cloned();
        let clusters = self.primary.iter().flat_map(DbInstance::read_replica_db_cluster_identifiers);
        let clusters = clusters.filter(|name| !name.starts_with("arn:")).cloned();
        let cascaded = self.replicas.iter().flat_map(|replica| Resource::from(replica).followers);
        direct.chain(clusters).chain(cascaded).collect()
    }

    pub fn global_cluster(&self) -> Option<&str> {
        self.cluster.as_ref()?.global_cluster_identifier()
    }

    /// The name of its parameter group of that kind.
    pub fn group(&self, kind: Kind) -> Option<&str> {
        match kind {
            Kind::ClusterGroup => self.cluster.as_ref()?.db_cluster_parameter_group(),
            _ => group_of(self.primary.as_ref()?),
        }
    }
}

pub fn group_of(instance: &DbInstance) -> Option<&str> {
    instance.db_parameter_groups().first()?.db_parameter_group_name()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_usable_awaited_or_fatal() {
        let state = |status: &str| Resource { status: status.to_owned(), ..Resource::default() }.state();
        assert_eq!(state("storage-optimization"), State::Usable);
        for status in ["creating", "backing-up", "upgrading", "failing-over", "not-invented-yet"] {
            assert_eq!(state(status), State::Busy, "{status}");
        }
        for status in [
            "failed",
            "upgrade-failed",
            "incompatible-restore",
            "restore-error",
            "inaccessible-encryption-credentials",
        ] {
            assert_eq!(state(status), State::Broken, "{status}");
        }
    }

    #[test]
    fn only_the_operations_own_tag_counts() {
        let tagged = |key, value| Resource {
            tags: vec![Tag::builder().key(key).value(value).build()],
            ..Resource::default()
        };
        assert!(tagged(TAG, "a").belongs_to("a"));
        assert!(!tagged(TAG, "b").belongs_to("a"));
        assert!(!tagged("team", "a").belongs_to("a"));
        assert!(!tagged(TAG, "").belongs_to(""));
    }
}
