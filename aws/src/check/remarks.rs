//! The remarks that follow from the source's description and the fleet file.

use std::fmt::Display;

use aws_sdk_rds::types::{
    ActivityStreamStatus, ClusterPendingModifiedValues, DatabaseInsightsMode, DbCluster, DbInstance,
    PendingModifiedValues,
};
use pgleap_proto::snapshot::remark::Severity;
use pgleap_proto::snapshot::{Choices, Endpoint, Instances, Remark};

use crate::endpoints::{self, is_same, is_same_host, show};
use crate::names::Names;
use crate::resource::{Database, Kind, Resource, State, group_of, text};
use crate::shape::{self, Storage, is_a_tenth_more, signed};

const USE_LOGICAL: &str = "Use method \"copy\".";

fn remark(severity: Severity, subject: impl Display, message: impl Display, hint: impl Display) -> Remark {
    let (subject, message, hint) = (subject.to_string(), message.to_string(), hint.to_string());
    Remark { severity: severity.into(), subject, message, hint }
}

pub fn error(subject: impl Display, message: impl Display, hint: impl Display) -> Remark {
    remark(Severity::Error, subject, message, hint)
}

pub fn warning(subject: impl Display, message: impl Display, hint: impl Display) -> Remark {
    remark(Severity::Warning, subject, message, hint)
}

/// Why this cannot be the source at all.
pub fn unsupported(source: &Database) -> Option<Remark> {
    let head = &source.head;
    let upstream = match (&source.cluster, &source.primary) {
        (Some(cluster), _) => cluster.replication_source_identifier(),
        (None, Some(instance)) => instance
            .read_replica_source_db_instance_identifier()
            .or(instance.read_replica_source_db_cluster_identifier()),
        (None, None) => None,
    };
    let is_special = source.cluster.as_ref().is_some_and(|cluster| {
        cluster.engine_mode() == Some("serverless") || head.version.contains("limitless")
    });
    let (message, hint) = match (head.engine.as_str(), head.kind) {
        ("postgres", Kind::Member | Kind::Cluster) => {
            ("Multi-AZ DB clusters are not supported".to_owned(), USE_LOGICAL)
        }
        ("aurora-postgresql", Kind::Member) => (
            "it is an instance of an Aurora cluster".to_owned(),
            "Set \"service\" to \"aurora\", and \"source\" to the cluster's identifier.",
        ),
        ("postgres" | "aurora-postgresql", _) => match (upstream, source.global_cluster()) {
            (_, Some(global)) => {
                (format!("it is part of global database \"{global}\", which is not supported"), USE_LOGICAL)
            }
            (Some(upstream), _) => {
                (format!("it is a replica of \"{upstream}\""), "Name the primary as the source.")
            }
            _ if is_special => {
                ("Aurora Serverless v1 and Limitless Database are not supported".to_owned(), USE_LOGICAL)
            }
            _ => return None,
        },
        (engine, _) => (format!("its engine is \"{engine}\", not PostgreSQL"), "Check the identifier."),
    };
    Some(error(head, message, hint))
}

pub struct Subject<'a> {
    pub source: &'a Database,
    pub primary: &'a DbInstance,
    /// Those of the new replicas.
    pub models: &'a [DbInstance],
    pub instances: &'a Instances,
    pub choices: &'a Choices,
    pub names: &'a Names,
}

impl Subject<'_> {
    pub fn remarks(&self) -> Vec<Remark> {
        let storage = if self.is_aurora() { self.aurora_choices() } else { self.storage() };
        [self.state(), self.old_endpoints(), self.new_endpoints(), storage, self.replicas(), self.omissions()]
            .concat()
    }

    /// What the operation creates.
    pub fn summary(&self, version: &str) -> Remark {
        let class = shape::class(self.primary, self.choices).unwrap_or_default();
        let mut parts = vec![format!("version {version}"), format!("class {class}")];
        if !self.is_aurora() {
            let storage = self.new_storage();
            parts.push(format!("{} GiB of {} storage", storage.size, storage.kind.unwrap_or_default()));
            let is_multi_az = self.choices.multi_az.or(self.primary.multi_az()) == Some(true);
            parts.push(if is_multi_az { "Multi-AZ" } else { "one zone" }.to_owned());
        }
        parts.push(match self.models.len() {
            1 => "1 read replica".to_owned(),
            count => format!("{count} read replicas"),
        });
        let origin = if self.is_aurora() { "as a clone" } else { "from a snapshot" };
        let message =
            format!("it will be created {origin} of {}, with {}", self.source.head, parts.join(", "));
        remark(Severity::Note, self.target(), message, "AWS charges for both clusters until one is deleted.")
    }

    fn is_aurora(&self) -> bool {
        self.source.cluster.is_some()
    }

    fn target(&self) -> String {
        self.source.head.kind.named(&self.names.target)
    }

    fn size(&self) -> i32 {
        self.primary.allocated_storage().unwrap_or_default()
    }

    fn new_storage(&self) -> Storage {
        Storage::new(self.primary, self.choices, self.size())
    }

    fn state(&self) -> Vec<Remark> {
        let head = &self.source.head;
        let message = format!("it is in state \"{}\"", head.status);
        let mut remarks = match head.state() {
            State::Usable => vec![],
            State::Busy => vec![warning(head, message, "The operation waits until it is available.")],
            State::Deleting | State::Broken => vec![error(head, message, "Make it available.")],
        };
        let of_cluster = self.source.cluster.as_ref().and_then(|cluster| cluster.pending_modified_values());
        if self
            .primary
            .pending_modified_values()
            .is_some_and(|values| *values != PendingModifiedValues::builder().build())
            || of_cluster.is_some_and(|values| *values != ClusterPendingModifiedValues::builder().build())
        {
            remarks.push(warning(
                head,
                "it has pending modifications",
                "Apply them first. The new cluster does not get them, and they may restart the old one.",
            ));
        }
        remarks
    }

    fn old_endpoints(&self) -> Vec<Remark> {
        let head = &self.source.head;
        let (first, replicas) = (endpoints::of_head(self.source), endpoints::of_replicas(self.source));
        // After a failover, a declared reader of an Aurora cluster is its writer.
        let writer = endpoints::of_instance(self.primary).filter(|_| self.is_aurora());
        let replicas = [replicas, Vec::from_iter(writer)].concat();
        let mut remarks = Vec::new();
        for (index, node) in self.instances.old_endpoints.iter().enumerate() {
            let real = if index == 0 { first.as_slice() } else { &replicas };
            if !real.iter().any(|real| is_same(real, node)) {
                let whose = if index == 0 { "its endpoint" } else { "the endpoint of one of its replicas" };
                remarks.push(error(
                    head,
                    format!("the old node at {} is not {whose}", show(node)),
                    connect_to(real),
                ));
            }
        }
        remarks
    }

    fn new_endpoints(&self) -> Vec<Remark> {
        let declared = &self.instances.new_endpoints;
        let (nodes, replicas) = (declared.len(), self.models.len());
        if nodes > replicas + 1 {
            let message = format!("the fleet file has {nodes} new nodes, but there will be {}", replicas + 1);
            return vec![error(self.target(), message, "Remove nodes, or raise \"read_replicas\".")];
        }
        let Some(mut predicted) = endpoints::predict(self.source, self.names, replicas) else {
            return vec![];
        };
        let mut remarks = Vec::new();
        for (index, node) in declared.iter().enumerate() {
            // An RDS instance gets any port. The instances of an Aurora cluster share one.
            let port = if self.is_aurora() { declared[0].port } else { node.port };
            predicted.iter_mut().for_each(|endpoint| endpoint.port = port);
            let real = if index == 0 { &predicted[..1] } else { &predicted[1..] };
            if node.port != port || !real.iter().any(|real| is_same_host(&real.host, &node.host)) {
                let message = format!("the new node at {} will not exist", show(node));
                remarks.push(error(self.target(), message, connect_to(real)));
            }
        }
        remarks
    }

    fn aurora_choices(&self) -> Vec<Remark> {
        let choices = self.choices;
        let keys = [
            ("multi_az", choices.multi_az.is_some()),
            ("allocated_storage", choices.allocated_storage.is_some()),
            ("iops", choices.iops.is_some()),
            ("storage_throughput", choices.storage_throughput.is_some()),
        ];
        let refuse = |key| error(self.target(), format!("\"{key}\" does not apply to Aurora"), "Remove it.");
        let mut remarks: Vec<_> = present(keys).into_iter().map(refuse).collect();
        if let Some(kind) = choices.storage_type.as_ref().filter(|kind| !kind.starts_with("aurora")) {
            let message = format!("Aurora has no storage type \"{kind}\"");
            remarks.push(error(self.target(), message, "Choose \"aurora\" or \"aurora-iopt1\"."));
        }
        let scaling = self.source.cluster.as_ref().and_then(|one| one.serverless_v2_scaling_configuration());
        if choices.instance_class.as_deref() == Some("db.serverless") && scaling.is_none() {
            let message = "class db.serverless needs a capacity range, and the source has none";
            remarks.push(error(self.target(), message, "Give the source a Serverless v2 capacity range."));
        }
        remarks
    }

    fn storage(&self) -> Vec<Remark> {
        let (choices, size, storage) = (self.choices, self.size(), self.new_storage());
        let kind = storage.kind.as_deref().unwrap_or_default();
        let mut remarks = Vec::new();
        if let Some(chosen) = choices.allocated_storage.map(signed)
            && chosen != size
            && !is_a_tenth_more(chosen, size)
        {
            remarks.push(error(
                self.target(),
                format!("a snapshot of {size} GiB cannot be restored to {chosen} GiB"),
                "Keep the size, or raise it by at least 10 percent. Only method \"copy\" shrinks storage.",
            ));
        }
        let ignored = [
            ("iops", choices.iops.is_some() && storage.iops.is_none()),
            ("storage_throughput", choices.storage_throughput.is_some() && storage.throughput.is_none()),
        ];
        for key in present(ignored) {
            let message = format!("\"{key}\" does not apply to {} GiB of {kind} storage", storage.size);
            remarks.push(error(self.target(), message, "Remove it, or choose other storage."));
        }
        if kind.starts_with("io") && storage.iops.is_none() {
            remarks.push(error(self.target(), format!("{kind} storage needs \"iops\""), "Set it."));
        }
        remarks
    }

    fn replicas(&self) -> Vec<Remark> {
        let head = &self.source.head;
        let mut remarks = Vec::new();
        if !self.is_aurora() && !self.models.is_empty() && self.primary.backup_retention_period() == Some(0) {
            remarks.push(error(
                head,
                "it has no automated backups, without which the new instance can have no read replicas",
                "Set its backup retention period, or set \"read_replicas\" to 0.",
            ));
        }
        for replica in self.source.replicas.iter().take(self.models.len()) {
            let own = [
                ("parameter group", group_of(replica), group_of(self.primary)),
                ("subnet group", shape::subnet_group(replica), shape::subnet_group(self.primary)),
            ];
            for (what, name, _) in own.into_iter().filter(|(_, own, primary)| own != primary) {
                remarks.push(warning(
                    Resource::from(replica),
                    format!("it has its own {what} \"{}\", which its successor will not have", text(name)),
                    format!("The new replicas get the primary's {what}. Change them before the switchover."),
                ));
            }
        }
        let distant = self.source.distant_replicas();
        if !distant.is_empty() {
            remarks.push(warning(
                head,
                format!(
                    "indirect replicas and those in other regions are not carried over: {}",
                    distant.join(", ")
                ),
                "Create their successors yourself. The old cluster cannot be removed while they exist.",
            ));
        }
        remarks
    }

    fn omissions(&self) -> Vec<Remark> {
        let (primary, cluster) = (self.primary, self.source.cluster.as_ref());
        let has = |test: fn(&DbCluster) -> bool| cluster.is_some_and(test);
        let streams =
            [primary.activity_stream_status(), cluster.and_then(|one| one.activity_stream_status())];
        let omitted = present([
            (
                "IAM roles",
                !primary.associated_roles().is_empty() || has(|one| !one.associated_roles().is_empty()),
            ),
            (
                "directory membership",
                !primary.domain_memberships().is_empty() || has(|one| !one.domain_memberships().is_empty()),
            ),
            (
                "master password in Secrets Manager",
                primary.master_user_secret().is_some() || has(|one| one.master_user_secret().is_some()),
            ),
            ("replication of backups", !primary.db_instance_automated_backups_replications().is_empty()),
            (
                "advanced Database Insights",
                primary.database_insights_mode() == Some(&DatabaseInsightsMode::Advanced),
            ),
            ("activity stream", streams.contains(&Some(&ActivityStreamStatus::Started))),
            ("custom endpoints", has(|one| !one.custom_endpoints().is_empty())),
            ("Data API", has(|one| one.http_endpoint_enabled() == Some(true))),
        ]);
        if omitted.is_empty() {
            return vec![];
        }
        let message = format!("the new cluster will not have its {}", omitted.join(", "));
        vec![warning(
            &self.source.head,
            message,
            "Add what you need to the new cluster before the switchover.",
        )]
    }
}

fn present<const N: usize>(items: [(&str, bool); N]) -> Vec<&str> {
    items.into_iter().filter(|(_, is_present)| *is_present).map(|(name, _)| name).collect()
}

fn connect_to(real: &[Endpoint]) -> String {
    if real.is_empty() {
        return "Remove the node from the fleet file.".to_owned();
    }
    format!("Set its connection to {}.", real.iter().map(show).collect::<Vec<_>>().join(" or "))
}

#[cfg(test)]
mod tests {
    use aws_sdk_rds::types;
    use aws_sdk_rds::types::builders::DbInstanceBuilder;

    use super::*;

    fn shop() -> DbInstanceBuilder {
        DbInstance::builder()
            .db_instance_identifier("shop")
            .engine("postgres")
            .db_instance_status("available")
            .endpoint(types::Endpoint::builder().address("shop.abc.example").port(5432).build())
            .storage_type("gp3")
            .allocated_storage(100)
    }

    fn database(primary: DbInstanceBuilder) -> Database {
        let primary = primary.build();
        Database { head: Resource::from(&primary), primary: Some(primary), ..Database::default() }
    }

    fn at(host: &str, port: u32) -> Endpoint {
        Endpoint { host: host.to_owned(), port }
    }

    fn errors(primary: DbInstanceBuilder, edit: impl Fn(&mut Instances, &mut Choices)) -> usize {
        let mut instances = Instances {
            target: "new".to_owned(),
            old_endpoints: vec![at("SHOP.abc.example", 5432)],
            new_endpoints: vec![at("new.abc.example", 5433)],
            ..Instances::default()
        };
        let mut choices = Choices::default();
        edit(&mut instances, &mut choices);
        let source = &database(primary);
        let primary = source.primary().unwrap();
        let (models, names) =
            (&shape::replica_models(source, primary, &choices), &Names::new(&instances, ""));
        let subject = Subject { source, primary, models, instances: &instances, choices: &choices, names };
        subject.remarks().iter().filter(|remark| remark.severity() == Severity::Error).count()
    }

    #[test]
    fn each_mistake_is_one_error() {
        assert_eq!(errors(shop(), |_, _| {}), 0);
        assert_eq!(errors(shop(), |_, choices| choices.allocated_storage = Some(110)), 0);
        let mistakes: [fn(&mut Instances, &mut Choices); 8] = [
            |instances, _| instances.old_endpoints[0].port = 1,
            |instances, _| instances.old_endpoints.push(at("other.abc.example", 5432)),
            |instances, _| instances.new_endpoints[0] = at("new.xyz.example", 5432),
            |instances, _| instances.new_endpoints.push(at("new-replica-1.abc.example", 5432)),
            |_, choices| choices.allocated_storage = Some(99),
            |_, choices| choices.allocated_storage = Some(109),
            |_, choices| choices.iops = Some(12000),
            |_, choices| choices.storage_type = Some("io2".to_owned()),
        ];
        for (index, mistake) in mistakes.into_iter().enumerate() {
            assert_eq!(errors(shop(), mistake), 1, "{index}");
        }
        assert_eq!(errors(shop().db_instance_status("stopped"), |_, _| {}), 1);
        assert_eq!(
            errors(shop().backup_retention_period(0), |_, choices| choices.read_replicas = Some(1)),
            1
        );
    }

    #[test]
    fn only_a_postgresql_primary_is_a_source() {
        assert_eq!(unsupported(&database(shop())), None);
        for other in [
            shop().engine("mysql"),
            shop().db_cluster_identifier("multi-az"),
            shop().read_replica_source_db_instance_identifier("primary"),
        ] {
            assert!(unsupported(&database(other)).is_some());
        }
    }
}
