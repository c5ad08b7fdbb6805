//! Decides the class, the place and the storage of a new instance, from its model and the fleet file's choices.

use aws_sdk_rds::types::{DbInstance, VpcSecurityGroupMembership};
use pgleap_proto::snapshot::Choices;

use crate::resource::Database;

/// Below this size in GiB, the performance of gp3 storage is fixed, and the API refuses to be told it.
const GP3_THRESHOLD: i32 = 400;

/// The API's integers are signed.
pub fn signed(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// In a request, an empty list is not the same as none.
pub fn listed(items: &[String]) -> Option<Vec<String>> {
    (!items.is_empty()).then(|| items.to_vec())
}

pub fn class(model: &DbInstance, choices: &Choices) -> Option<String> {
    choices.instance_class.clone().or_else(|| model.db_instance_class.clone())
}

pub fn subnet_group(instance: &DbInstance) -> Option<&str> {
    instance.db_subnet_group()?.db_subnet_group_name()
}

pub fn security_groups(model: &[VpcSecurityGroupMembership], choices: &Choices) -> Option<Vec<String>> {
    let kept = model.iter().filter(|group| group.status() != Some("removing"));
    let inherited: Vec<_> = kept.filter_map(|group| group.vpc_security_group_id.clone()).collect();
    listed(&choices.security_groups).or_else(|| listed(&inherited))
}

/// AWS chooses the zone for Multi-AZ, and in another subnet group, which may lack the model's.
pub fn zone(model: &DbInstance, choices: &Choices, is_multi_az: bool) -> Option<String> {
    let moves = choices.subnet_group.as_deref().is_some_and(|chosen| Some(chosen) != subnet_group(model));
    model.availability_zone.clone().filter(|_| !is_multi_az && !moves)
}

/// The model of each new replica: its counterpart, or for an additional one the primary in one arbitrary zone.
pub fn replica_models(source: &Database, primary: &DbInstance, choices: &Choices) -> Vec<DbInstance> {
    let mut additional = primary.clone();
    (additional.availability_zone, additional.multi_az) = (None, Some(false));
    let counterparts = source.replicas.iter().cloned().map(|mut model| {
        // A new replica is in its primary's network.
        if subnet_group(&model) != subnet_group(primary) {
            model.availability_zone = None;
            model.vpc_security_groups.clone_from(&primary.vpc_security_groups);
        }
        model
    });
    let count = choices.read_replicas.map_or(source.replicas.len(), |count| count as usize);
    counterparts.chain(std::iter::repeat(additional)).take(count).collect()
}

/// The storage of an RDS instance, with only the values that the API permits for its type and size.
#[derive(Debug, PartialEq, Eq)]
pub struct Storage {
    pub kind: Option<String>,
    pub size: i32,
    pub iops: Option<i32>,
    pub throughput: Option<i32>,
}

impl Storage {
    /// `least` is the size of the volume that is copied.
    pub fn new(model: &DbInstance, choices: &Choices, least: i32) -> Storage {
        let kind = choices.storage_type.clone().or_else(|| model.storage_type.clone());
        let size = choices.allocated_storage.map_or(least, signed).max(least);
        let (iops, throughput) = (choices.iops.map(signed), choices.storage_throughput.map(signed));
        let (iops, throughput) = match kind.as_deref() {
            Some("io1" | "io2") => (iops.or(model.iops()), None),
            Some("gp3") if size >= GP3_THRESHOLD => {
                // The values of other storage may be below the baseline of this one.
                let is_alike =
                    model.storage_type() == Some("gp3") && model.allocated_storage() >= Some(GP3_THRESHOLD);
                let model = is_alike.then_some(model);
                (
                    iops.or(model.and_then(DbInstance::iops)),
                    throughput.or(model.and_then(DbInstance::storage_throughput)),
                )
            }
            _ => (None, None),
        };
        Storage { kind, size, iops, throughput }
    }

    /// The model's limit of autoscaling, if it leaves the room that the API demands.
    pub fn limit(model: &DbInstance, size: i32) -> Option<i32> {
        model.max_allocated_storage().filter(|&limit| is_a_tenth_more(limit, size))
    }
}

/// Storage grows by at least 10 percent.
pub fn is_a_tenth_more(larger: i32, size: i32) -> bool {
    i64::from(larger) * 10 >= i64::from(size) * 11
}

/// Enhanced Monitoring and Performance Insights. What is off is absent.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Monitoring {
    pub interval: Option<i32>,
    pub role: Option<String>,
    pub insights: Option<bool>,
    pub insights_days: Option<i32>,
    pub insights_key: Option<String>,
}

impl Monitoring {
    pub fn of(model: &DbInstance) -> Monitoring {
        let interval = model.monitoring_interval().filter(|&seconds| seconds > 0);
        let insights = model.performance_insights_enabled().filter(|&is_on| is_on);
        Monitoring {
            interval,
            role: interval.and(model.monitoring_role_arn.clone()),
            insights,
            insights_days: insights.and(model.performance_insights_retention_period()),
            insights_key: insights.and(model.performance_insights_kms_key_id.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn storage(kind: &str, size: i32, choices: Choices) -> (i32, Option<i32>, Option<i32>) {
        let model = DbInstance::builder().storage_type(kind).allocated_storage(size);
        let storage = Storage::new(&model.iops(3000).storage_throughput(125).build(), &choices, size);
        (storage.size, storage.iops, storage.throughput)
    }

    #[test]
    fn performance_is_passed_only_where_the_api_permits_it() {
        let none = Choices::default;
        assert_eq!(storage("gp3", 399, none()), (399, None, None));
        assert_eq!(storage("gp3", 400, none()), (400, Some(3000), Some(125)));
        assert_eq!(storage("gp2", 400, none()), (400, None, None));
        assert_eq!(storage("io2", 100, none()), (100, Some(3000), None));
        assert_eq!(
            storage("gp3", 100, Choices { allocated_storage: Some(500), ..none() }),
            (500, None, None)
        );
        assert_eq!(
            storage("io1", 500, Choices { storage_type: Some("gp3".into()), ..none() }),
            (500, None, None)
        );
        assert_eq!(storage("gp2", 500, Choices { allocated_storage: Some(450), ..none() }).0, 500);
    }

    #[test]
    fn additional_replicas_are_like_the_primary_in_any_one_zone() {
        let instance = |class| {
            DbInstance::builder().db_instance_class(class).availability_zone("a").multi_az(true).build()
        };
        let source = Database { replicas: vec![instance("small")], ..Database::default() };
        let models = |read_replicas| {
            replica_models(&source, &instance("large"), &Choices { read_replicas, ..Choices::default() })
        };
        assert_eq!(models(None), source.replicas);
        assert_eq!(models(Some(0)), []);
        let additional = &models(Some(2))[1];
        assert_eq!(additional.db_instance_class(), Some("large"));
        assert_eq!((additional.multi_az(), additional.availability_zone()), (Some(false), None));
    }
}
