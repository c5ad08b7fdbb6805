//! Restores the snapshot, or clones the Aurora cluster. Whatever a call omits would get AWS's default.

use aws_sdk_rds::types::{DbCluster, DbInstance, ServerlessV2ScalingConfiguration};
use pgleap_proto::snapshot::Endpoint;
use pgleap_proto::{Code, Diagnostic};

use super::{replicas, snapshot};
use crate::halt::{Halt, Result};
use crate::resource::{Database, Kind, Resource};
use crate::run::{Run, missing};
use crate::shape::{self, Storage, listed, signed};
use crate::{endpoints, version};

pub async fn restore(run: &mut Run<'_>) -> Result {
    let declared = run.instances.new_endpoints.first().ok_or_else(|| Halt::bad_request("new_endpoints"))?;
    let Some(target) = run.find_target().await? else {
        let source = run.source().await?;
        for &kind in run.group_kinds() {
            let group = run.api.find(kind, &run.names.temporary).await?;
            run.own(&group.ok_or_else(|| missing(kind, &run.names.temporary))?)?;
        }
        return match &source.cluster {
            Some(cluster) => clone_cluster(run, cluster, signed(declared.port)).await,
            None => restore_instance(run, source.primary()?, signed(declared.port)).await,
        };
    };
    target.head.usable()?;
    if target.cluster.is_some() {
        let (name, group) = (run.names.writer.clone(), run.names.temporary.clone());
        let Some(writer) = run.api.find(Kind::Member, &name).await? else {
            let source = run.source().await?;
            return replicas::create_member(run, &name, source.primary()?, &group).await;
        };
        run.own(&writer)?;
        writer.usable()?;
        if target.primary.is_none() {
            return Err(Halt::waiting(format!("{writer} is not yet the writer of {}", target.head)));
        }
    }
    verify(run, &target, declared)
}

fn verify(run: &Run<'_>, target: &Database, declared: &Endpoint) -> Result {
    let head = &target.head;
    let real =
        endpoints::of_head(target).ok_or_else(|| Halt::waiting(format!("{head} has no endpoint yet")))?;
    if !endpoints::is_same(&real, declared) {
        let (real, declared) = (endpoints::show(&real), endpoints::show(declared));
        return Err(Halt::failed(
            Code::ProviderRefused,
            format!("{head} has the endpoint {real}, but the fleet file has {declared}"),
            "Cancel the operation, and correct the connection of the first new node.",
        ));
    }
    if version::major(&head.version) != run.instances.old_major {
        return Err(Halt::failed(
            Code::ProviderRefused,
            format!("{head} was restored with version {}, which is not the source's", head.version),
            "Cancel the operation. Enable Extended Support for the source, or use method \"copy\".",
        ));
    }
    let is_attached = run.group_kinds().iter().all(|&kind| target.group(kind) == Some(&run.names.temporary));
    // The agent asks the server whether they are in effect. A reboot would come too late.
    if !is_attached {
        let message = format!("{} is not attached to {head}", Kind::Group.named(&run.names.temporary));
        return Err(Diagnostic::new(Code::ProviderRefused, message)
            .with_detail("Jobs or subscriptions may have run on the copy.")
            .with_hint("Cancel the operation and start again.")
            .into());
    }
    Ok(())
}

async fn restore_instance(run: &mut Run<'_>, source: &DbInstance, port: i32) -> Result {
    let snapshot =
        snapshot::available(run).await?.ok_or_else(|| missing(Kind::Snapshot, &run.names.temporary))?;
    let choices = &run.choices;
    let size = snapshot.allocated_storage().or(source.allocated_storage()).unwrap_or_default();
    let storage = Storage::new(source, choices, size);
    let is_multi_az = choices.multi_az.or(source.multi_az()).unwrap_or_default();
    let subnet_group = choices.subnet_group.as_deref().or(shape::subnet_group(source));
    // The key of the encryption is always the snapshot's.
    let call = run
        .rds
        .restore_db_instance_from_db_snapshot()
        .db_instance_identifier(&run.names.target)
        .db_snapshot_identifier(&run.names.temporary)
        .db_parameter_group_name(&run.names.temporary)
        .set_db_instance_class(shape::class(source, choices))
        .port(port)
        .set_db_subnet_group_name(subnet_group.map(str::to_owned))
        .set_vpc_security_group_ids(shape::security_groups(source.vpc_security_groups(), choices))
        .set_publicly_accessible(source.publicly_accessible())
        .set_network_type(source.network_type.clone())
        .multi_az(is_multi_az)
        .set_availability_zone(shape::zone(source, choices, is_multi_az))
        .set_storage_type(storage.kind)
        .allocated_storage(storage.size)
        .set_iops(storage.iops)
        .set_storage_throughput(storage.throughput)
        .set_dedicated_log_volume(source.dedicated_log_volume().filter(|&is_on| is_on))
        .set_enable_iam_database_authentication(source.iam_database_authentication_enabled())
        .set_enable_cloudwatch_logs_exports(listed(source.enabled_cloudwatch_logs_exports()))
        .set_ca_certificate_identifier(source.ca_certificate_identifier.clone())
        .set_deletion_protection(source.deletion_protection())
        .set_copy_tags_to_snapshot(source.copy_tags_to_snapshot())
        .set_auto_minor_version_upgrade(source.auto_minor_version_upgrade())
        .set_engine_lifecycle_support(source.engine_lifecycle_support.clone())
        .set_tags(run.tags(source.tag_list()));
    let what =
        format!("restore {} as {}", Resource::from(&snapshot), Kind::Instance.named(&run.names.target));
    run.change(&what, call.send()).await
}

async fn clone_cluster(run: &mut Run<'_>, source: &DbCluster, port: i32) -> Result {
    let head = Resource::from(source);
    head.usable()?;
    let choices = &run.choices;
    let scaling = source.serverless_v2_scaling_configuration().map(|scaling| {
        ServerlessV2ScalingConfiguration::builder()
            .set_min_capacity(scaling.min_capacity())
            .set_max_capacity(scaling.max_capacity())
            .set_seconds_until_auto_pause(scaling.seconds_until_auto_pause())
            .build()
    });
    let storage_type = choices.storage_type.clone().or_else(|| source.storage_type.clone());
    let call = run
        .rds
        .restore_db_cluster_to_point_in_time()
        .db_cluster_identifier(&run.names.target)
        .source_db_cluster_identifier(&run.names.source)
        .restore_type("copy-on-write")
        .use_latest_restorable_time(true)
        .db_cluster_parameter_group_name(&run.names.temporary)
        .port(port)
        .set_db_subnet_group_name(choices.subnet_group.clone().or_else(|| source.db_subnet_group.clone()))
        .set_vpc_security_group_ids(shape::security_groups(source.vpc_security_groups(), choices))
        .set_network_type(source.network_type.clone())
        .set_storage_type(storage_type.filter(|kind| !kind.is_empty()))
        .set_serverless_v2_scaling_configuration(scaling)
        .set_kms_key_id(source.kms_key_id.clone().filter(|_| source.storage_encrypted() == Some(true)))
        .set_enable_iam_database_authentication(source.iam_database_authentication_enabled())
        .set_enable_cloudwatch_logs_exports(listed(source.enabled_cloudwatch_logs_exports()))
        .set_deletion_protection(source.deletion_protection())
        .set_copy_tags_to_snapshot(source.copy_tags_to_snapshot())
        .set_engine_lifecycle_support(source.engine_lifecycle_support.clone())
        .set_tags(run.tags(source.tag_list()));
    run.change(&format!("clone {head} as {}", Kind::Cluster.named(&run.names.target)), call.send()).await
}
