//! Creates the read replicas of an RDS instance, and the instances of an Aurora cluster.

use aws_sdk_rds::types::DbInstance;
use pgleap_proto::Code;

use crate::endpoints;
use crate::halt::{Halt, Result};
use crate::resource::{Kind, Resource};
use crate::run::Run;
use crate::shape::{self, Monitoring, Storage, listed, signed};

pub async fn create(run: &mut Run<'_>) -> Result {
    let (source, target) = (run.source().await?, run.target().await?);
    let models = shape::replica_models(&source, source.primary()?, &run.choices);
    let declared = &run.instances.new_endpoints;
    let mut replicas = Vec::new();
    for (index, (name, model)) in run.names.replicas(models.len()).iter().zip(&models).enumerate() {
        let Some(replica) = run.api.instance(name).await? else {
            target.usable()?;
            if target.cluster.is_some() {
                return create_member(run, name, model, &run.names.target.clone()).await;
            }
            let port = endpoints::declared_port(declared, &run.names, name, index);
            return create_replica(run, name, model, target.primary()?, port).await;
        };
        run.own(&Resource::from(&replica))?;
        replicas.push(replica);
    }
    replicas.iter().try_for_each(|replica| Resource::from(replica).usable())?;
    let real: Vec<_> = replicas.iter().filter_map(endpoints::of_instance).collect();
    match declared.iter().skip(1).find(|node| !real.iter().any(|real| endpoints::is_same(real, node))) {
        None => Ok(()),
        Some(node) => {
            let real: Vec<_> = real.iter().map(endpoints::show).collect();
            Err(Halt::failed(
                Code::ProviderRefused,
                format!("no replica of {} has the endpoint {}", target.head, endpoints::show(node)),
                format!("Cancel the operation, and give the further new nodes these: {}.", real.join(", ")),
            ))
        }
    }
}

/// It gets the subnet group, the parameter group and the key of its primary.
async fn create_replica(
    run: &mut Run<'_>,
    name: &str,
    model: &DbInstance,
    primary: &DbInstance,
    port: Option<u32>,
) -> Result {
    let choices = &run.choices;
    let size = model.allocated_storage().max(primary.allocated_storage()).unwrap_or_default();
    let storage = Storage::new(model, choices, size);
    let is_multi_az = model.multi_az().unwrap_or_default();
    let monitoring = Monitoring::of(model);
    let call = run
        .rds
        .create_db_instance_read_replica()
        .db_instance_identifier(name)
        .source_db_instance_identifier(&run.names.target)
        .set_db_instance_class(shape::class(model, choices))
        .set_port(port.map(signed))
        .set_vpc_security_group_ids(shape::security_groups(model.vpc_security_groups(), choices))
        .set_publicly_accessible(model.publicly_accessible())
        .set_network_type(model.network_type.clone())
        .multi_az(is_multi_az)
        .set_availability_zone(shape::zone(model, choices, is_multi_az))
        .set_storage_type(storage.kind)
        .allocated_storage(storage.size)
        .set_max_allocated_storage(Storage::limit(model, storage.size))
        .set_iops(storage.iops)
        .set_storage_throughput(storage.throughput)
        .set_enable_iam_database_authentication(model.iam_database_authentication_enabled())
        .set_enable_cloudwatch_logs_exports(listed(model.enabled_cloudwatch_logs_exports()))
        .set_ca_certificate_identifier(model.ca_certificate_identifier.clone())
        .set_deletion_protection(model.deletion_protection())
        .set_copy_tags_to_snapshot(model.copy_tags_to_snapshot())
        .set_auto_minor_version_upgrade(model.auto_minor_version_upgrade())
        .set_monitoring_interval(monitoring.interval)
        .set_monitoring_role_arn(monitoring.role)
        .set_enable_performance_insights(monitoring.insights)
        .set_performance_insights_retention_period(monitoring.insights_days)
        .set_performance_insights_kms_key_id(monitoring.insights_key)
        .set_tags(run.tags(model.tag_list()));
    run.change(&format!("create read replica \"{name}\" of {}", Resource::from(primary)), call.send()).await
}

/// Adds an instance to the new Aurora cluster. The first one becomes its writer.
pub async fn create_member(run: &mut Run<'_>, name: &str, model: &DbInstance, group: &str) -> Result {
    let monitoring = Monitoring::of(model);
    let call = run
        .rds
        .create_db_instance()
        .db_instance_identifier(name)
        .db_cluster_identifier(&run.names.target)
        .engine(run.engine())
        .db_parameter_group_name(group)
        .set_db_instance_class(shape::class(model, &run.choices))
        .set_availability_zone(shape::zone(model, &run.choices, false))
        .set_publicly_accessible(model.publicly_accessible())
        .set_promotion_tier(model.promotion_tier())
        .set_ca_certificate_identifier(model.ca_certificate_identifier.clone())
        .set_auto_minor_version_upgrade(model.auto_minor_version_upgrade())
        .set_preferred_maintenance_window(model.preferred_maintenance_window.clone())
        .set_monitoring_interval(monitoring.interval)
        .set_monitoring_role_arn(monitoring.role)
        .set_enable_performance_insights(monitoring.insights)
        .set_performance_insights_retention_period(monitoring.insights_days)
        .set_performance_insights_kms_key_id(monitoring.insights_key)
        .set_tags(run.tags(model.tag_list()));
    let what = format!("create {} in {}", Kind::Member.named(name), Kind::Cluster.named(&run.names.target));
    run.change(&what, call.send()).await
}
