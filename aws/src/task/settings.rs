//! Gives the upgraded copy its own parameter groups, and the source's settings that a restore does not take.

use aws_sdk_rds::types::{DbCluster, DbInstance};
use pgleap_proto::Code;

use crate::halt::{Halt, Result};
use crate::resource::{Database, Kind, Resource};
use crate::run::Run;
use crate::shape::{Monitoring, Storage};

/// Waits while parameters are being applied.
fn needs_reboot(database: &Database) -> Result<bool> {
    let own = database.primary()?.db_parameter_groups().iter().map(|group| group.parameter_apply_status());
    let members = database.cluster.iter().flat_map(DbCluster::db_cluster_members);
    let writer = members.filter(|member| member.is_cluster_writer() == Some(true));
    let mut needs_reboot = false;
    for status in own.chain(writer.map(|member| member.db_cluster_parameter_group_status())).flatten() {
        let message = format!("parameters of {} are in state \"{status}\"", database.head);
        match status {
            "in-sync" => {}
            "pending-reboot" => needs_reboot = true,
            "failed-to-apply" => {
                return Err(Halt::failed(
                    Code::ProviderRefused,
                    message,
                    "Correct the parameter group and retry.",
                ));
            }
            _ => return Err(Halt::waiting(message)),
        }
    }
    Ok(needs_reboot)
}

/// A major upgrade has done this already.
pub async fn attach_groups(run: &mut Run<'_>, target: &Database) -> Result {
    let name = run.names.target.clone();
    let primary = Resource::from(target.primary()?);
    if target.cluster.is_some() && target.group(Kind::ClusterGroup) != Some(&name) {
        let call = run.rds.modify_db_cluster().db_cluster_identifier(&name).apply_immediately(true);
        let what = format!("give {} {}", target.head, Kind::ClusterGroup.named(&name));
        return run.change(&what, call.db_cluster_parameter_group_name(&name).send()).await;
    }
    if target.group(Kind::Group) != Some(&name) {
        let call = run.rds.modify_db_instance().db_instance_identifier(&primary.name).apply_immediately(true);
        let what = format!("give {primary} {}", Kind::Group.named(&name));
        return run.change(&what, call.db_parameter_group_name(&name).send()).await;
    }
    if needs_reboot(target)? {
        let call = run.rds.reboot_db_instance().db_instance_identifier(&primary.name);
        return run.change(&format!("reboot {primary}"), call.send()).await;
    }
    Ok(())
}

pub async fn inherit(run: &mut Run<'_>, target: &Database) -> Result {
    let source = run.source().await?;
    let what = format!("give {} the remaining settings of {}", target.head, source.head);
    if let (Some(source), Some(target)) = (&source.cluster, &target.cluster) {
        let wanted = Settings::of_cluster(source).lacking_in(&Settings::of_cluster(target));
        if wanted == Settings::default() {
            return Ok(());
        }
        let call = run
            .rds
            .modify_db_cluster()
            .db_cluster_identifier(&run.names.target)
            .apply_immediately(true)
            .set_backup_retention_period(wanted.backup_days)
            .set_preferred_backup_window(wanted.backup_window)
            .set_preferred_maintenance_window(wanted.maintenance_window);
        return run.change(&what, call.send()).await;
    }
    let target = target.primary()?;
    let size = target.allocated_storage().unwrap_or_default();
    let wanted =
        Settings::of_instance(source.primary()?, size).lacking_in(&Settings::of_instance(target, size));
    if wanted == Settings::default() {
        return Ok(());
    }
    let call = run
        .rds
        .modify_db_instance()
        .db_instance_identifier(&run.names.target)
        .apply_immediately(true)
        .set_backup_retention_period(wanted.backup_days)
        .set_preferred_backup_window(wanted.backup_window)
        .set_preferred_maintenance_window(wanted.maintenance_window)
        .set_max_allocated_storage(wanted.storage_limit)
        .set_monitoring_interval(wanted.monitoring.interval)
        .set_monitoring_role_arn(wanted.monitoring.role)
        .set_enable_performance_insights(wanted.monitoring.insights)
        .set_performance_insights_retention_period(wanted.monitoring.insights_days)
        .set_performance_insights_kms_key_id(wanted.monitoring.insights_key);
    run.change(&what, call.send()).await
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Settings {
    backup_days: Option<i32>,
    backup_window: Option<String>,
    maintenance_window: Option<String>,
    storage_limit: Option<i32>,
    monitoring: Monitoring,
}

impl Settings {
    fn of_instance(instance: &DbInstance, size: i32) -> Settings {
        Settings {
            backup_days: instance.backup_retention_period(),
            backup_window: instance.preferred_backup_window.clone(),
            maintenance_window: instance.preferred_maintenance_window.clone(),
            storage_limit: Storage::limit(instance, size),
            monitoring: Monitoring::of(instance),
        }
    }

    fn of_cluster(cluster: &DbCluster) -> Settings {
        Settings {
            backup_days: cluster.backup_retention_period(),
            backup_window: cluster.preferred_backup_window.clone(),
            maintenance_window: cluster.preferred_maintenance_window.clone(),
            ..Settings::default()
        }
    }

    fn lacking_in(self, present: &Settings) -> Settings {
        fn lacking<T: PartialEq>(wanted: Option<T>, present: &Option<T>) -> Option<T> {
            wanted.filter(|wanted| Some(wanted) != present.as_ref())
        }
        // The parts of each feature are only valid together.
        let (wanted, has) = (self.monitoring, &present.monitoring);
        let interval = lacking(wanted.interval, &has.interval);
        let insights = lacking(wanted.insights, &has.insights);
        Settings {
            backup_days: lacking(self.backup_days, &present.backup_days),
            backup_window: lacking(self.backup_window, &present.backup_window),
            maintenance_window: lacking(self.maintenance_window, &present.maintenance_window),
            storage_limit: lacking(self.storage_limit, &present.storage_limit),
            monitoring: Monitoring {
                interval,
                role: interval.and(wanted.role),
                insights,
                insights_days: insights.and(wanted.insights_days),
                insights_key: insights.and(wanted.insights_key),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lacking_settings_are_requested() {
        let plain = DbInstance::builder().backup_retention_period(7).monitoring_interval(0);
        let source =
            plain.clone().max_allocated_storage(105).monitoring_interval(60).monitoring_role_arn("r").build();
        let lacking = |target: &DbInstance, size| {
            Settings::of_instance(&source, size).lacking_in(&Settings::of_instance(target, size))
        };
        assert_eq!(lacking(&source, 50), Settings::default());
        let plain = plain.build();
        let wanted = lacking(&plain, 50);
        assert_eq!((wanted.backup_days, wanted.storage_limit), (None, Some(105)));
        assert_eq!(wanted.monitoring.role.as_deref(), Some("r"));
        assert_eq!(lacking(&plain, 100).storage_limit, None);
    }
}
