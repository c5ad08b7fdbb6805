//! Real, declared and predicted endpoints.

use aws_sdk_rds::types::DbInstance;
use pgleap_proto::snapshot::Endpoint;

use crate::names::Names;
use crate::resource::Database;

pub fn show(endpoint: &Endpoint) -> String {
    format!("{}:{}", endpoint.host, endpoint.port)
}

pub fn is_same_host(a: &str, b: &str) -> bool {
    a.trim_end_matches('.').eq_ignore_ascii_case(b.trim_end_matches('.'))
}

pub fn is_same(a: &Endpoint, b: &Endpoint) -> bool {
    is_same_host(&a.host, &b.host) && a.port == b.port
}

pub fn of_instance(instance: &DbInstance) -> Option<Endpoint> {
    let endpoint = instance.endpoint()?;
    Some(Endpoint { host: endpoint.address()?.to_owned(), port: endpoint.port()?.unsigned_abs() })
}

/// That of the instance, or the cluster's writer endpoint.
pub fn of_head(database: &Database) -> Option<Endpoint> {
    match &database.cluster {
        Some(cluster) => {
            Some(Endpoint { host: cluster.endpoint()?.to_owned(), port: cluster.port()?.unsigned_abs() })
        }
        None => of_instance(database.primary.as_ref()?),
    }
}

pub fn of_replicas(database: &Database) -> Vec<Endpoint> {
    database.replicas.iter().filter_map(of_instance).collect()
}

/// The endpoints that the target and its replicas will have, with the source's port. `None`: the source's
/// endpoints do not begin with its identifiers.
pub fn predict(source: &Database, names: &Names, replicas: usize) -> Option<Vec<Endpoint>> {
    let renamed = |endpoint: Endpoint, old: &str, new: &str| {
        let (label, suffix) = endpoint.host.split_once('.')?;
        is_same_host(label, old).then(|| Endpoint { host: format!("{new}.{suffix}"), port: endpoint.port })
    };
    // An Aurora cluster has another suffix than its instances.
    let primary = source.primary.as_ref()?;
    let mut endpoints = vec![renamed(of_head(source)?, &source.head.name, &names.target)?];
    for name in names.replicas(replicas) {
        endpoints.push(renamed(of_instance(primary)?, primary.db_instance_identifier()?, &name)?);
    }
    Some(endpoints)
}

/// The port that the fleet file gives the replica at `index`. Hosts that name no replica count by position.
pub fn declared_port(declared: &[Endpoint], names: &Names, name: &str, index: usize) -> Option<u32> {
    let label = |endpoint: &Endpoint| endpoint.host.split('.').next().unwrap_or_default().to_lowercase();
    let by_name = declared.iter().skip(1).find(|endpoint| label(endpoint) == name);
    let by_position = declared.get(index + 1).filter(|endpoint| !names.is_replica(&label(endpoint)));
    by_name.or(by_position).map(|endpoint| endpoint.port)
}

#[cfg(test)]
mod tests {
    use aws_sdk_rds::types::{self, DbCluster};
    use pgleap_proto::snapshot::Instances;

    use super::*;
    use crate::resource::Resource;

    fn names() -> Names {
        Names::new(&Instances { target: "new".into(), ..Instances::default() }, "")
    }

    fn aurora(host: &str) -> Database {
        let cluster = DbCluster::builder().db_cluster_identifier("old").endpoint(host).port(5432).build();
        let endpoint = types::Endpoint::builder().address("old-1.abc.example").port(5432).build();
        let primary = DbInstance::builder().db_instance_identifier("old-1").endpoint(endpoint).build();
        Database {
            head: Resource::from(&cluster),
            cluster: Some(cluster),
            primary: Some(primary),
            replicas: vec![],
        }
    }

    #[test]
    fn readers_have_the_suffix_of_instances() {
        let predicted = predict(&aurora("old.cluster-abc.example"), &names(), 1).unwrap();
        let predicted: Vec<_> = predicted.iter().map(show).collect();
        assert_eq!(predicted, ["new.cluster-abc.example:5432", "new-replica-1.abc.example:5432"]);
        assert_eq!(predict(&aurora("127.0.0.1"), &names(), 1), None);
    }

    #[test]
    fn a_replica_gets_the_port_of_its_own_node() {
        let declared = |host: &str| {
            [("new.example", 1), (host, 2)].map(|(host, port)| Endpoint { host: host.into(), port })
        };
        let port = |host, name, index| declared_port(&declared(host), &names(), name, index);
        assert_eq!(port("new-replica-2.example", "new-replica-1", 0), None);
        assert_eq!(port("new-replica-2.example", "new-replica-2", 1), Some(2));
        assert_eq!(port("127.0.0.1", "new-replica-1", 0), Some(2));
    }
}
