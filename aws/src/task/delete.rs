//! Deletes what the operation has created.
//!
//! A resource needs both its fixed name and the tag, because AWS copies tags to snapshots that others take.

use pgleap_proto::Code;

use super::upgrade;
use crate::halt::{Halt, Result};
use crate::names::TAG;
use crate::resource::{Kind, Resource, State, group_of};
use crate::run::Run;

pub async fn snapshot(run: &mut Run<'_>) -> Result {
    if run.head_kind() == Kind::Cluster {
        return Ok(());
    }
    let snapshot = run.api.find(Kind::Snapshot, &run.names.temporary).await?;
    let snapshot = only_own(run, snapshot);
    delete_all(run, &snapshot).await
}

pub async fn groups(run: &mut Run<'_>, name: &str) -> Result {
    for &kind in run.group_kinds() {
        let group = run.api.find(kind, name).await?;
        let Some(group) = only_own(run, group).pop() else { continue };
        // AWS would answer with an invalid state, for ever.
        if let Some(user) = users(run, &group).await?.iter().find(|user| is_foreign(run, user)) {
            let message = format!("cannot delete {group}, because {user} uses it");
            return Err(Halt::failed(Code::ForeignResource, message, "Give it another group, and retry."));
        }
        delete_all(run, &[group]).await?;
    }
    Ok(())
}

/// They are found by their names, whatever the source has by now and even if they have been promoted.
pub async fn replicas(run: &mut Run<'_>) -> Result {
    let all = run.api.instances(None).await?;
    let named: Vec<_> =
        all.iter().map(Resource::from).filter(|one| run.names.is_replica(&one.name)).collect();
    let replicas = only_own(run, named);
    for replica in &replicas {
        refuse_followers(replica, &replica.followers)?;
    }
    delete_all(run, &replicas).await
}

pub async fn target(run: &mut Run<'_>) -> Result {
    let target = run.api.database(run.service, &run.names.target).await?;
    let head = only_own(run, target.as_ref().map(|target| target.head.clone()));
    let mut dependents = Vec::new();
    if let Some(target) = target.filter(|_| !head.is_empty()) {
        dependents = target.dependents();
        let has_our_name = |name: &str| name == run.names.writer || run.names.is_replica(name);
        let staying = dependents.iter().filter(|one| one.state() != State::Deleting);
        let foreign = staying.filter(|one| is_foreign(run, one) || !has_our_name(&one.name));
        let foreign: Vec<_> = foreign.map(|one| one.name.clone()).chain(target.distant_replicas()).collect();
        refuse_followers(&target.head, &foreign)?;
        unprotect(run, &target.head).await?;
    }
    replicas(run).await?;
    // What remains is Aurora's writer, and what others are deleting.
    delete_all(run, &dependents).await?;
    delete_all(run, &head).await?;
    upgrade::log_kept_snapshots(run).await;
    Ok(())
}

fn is_foreign(run: &Run<'_>, resource: &Resource) -> bool {
    !resource.belongs_to(run.operation) && resource.state() != State::Deleting
}

fn only_own(run: &mut Run<'_>, resources: impl IntoIterator<Item = Resource>) -> Vec<Resource> {
    let (own, foreign): (Vec<_>, _) = resources.into_iter().partition(|one| one.belongs_to(run.operation));
    for resource in foreign {
        run.log(format!("left {resource} alone: it lacks the tag {TAG} = {}", run.operation));
    }
    own
}

async fn users(run: &Run<'_>, group: &Resource) -> Result<Vec<Resource>> {
    let name = Some(group.name.as_str());
    Ok(if group.kind == Kind::ClusterGroup {
        let all = run.api.clusters(None).await?;
        all.iter()
            .filter(|cluster| cluster.db_cluster_parameter_group() == name)
            .map(Resource::from)
            .collect()
    } else {
        let all = run.api.instances(None).await?;
        all.iter().filter(|instance| group_of(instance) == name).map(Resource::from).collect()
    })
}

/// Deleting an instance promotes its replicas.
fn refuse_followers(resource: &Resource, followers: &[String]) -> Result {
    if followers.is_empty() {
        return Ok(());
    }
    Err(Halt::failed(
        Code::ForeignResource,
        format!("{resource} has replicas that this operation has not created: {}", followers.join(", ")),
        "Delete or promote them, and retry.",
    ))
}

async fn unprotect(run: &mut Run<'_>, resource: &Resource) -> Result {
    if !resource.is_protected || resource.state() == State::Deleting {
        return Ok(());
    }
    let what = format!("turn off the deletion protection of {resource}");
    if resource.kind == Kind::Cluster {
        let call = run.rds.modify_db_cluster().db_cluster_identifier(&resource.name);
        run.change(&what, call.deletion_protection(false).apply_immediately(true).send()).await
    } else {
        let call = run.rds.modify_db_instance().db_instance_identifier(&resource.name);
        run.change(&what, call.deletion_protection(false).apply_immediately(true).send()).await
    }
}

/// Deletes them side by side, without keeping any backup, and waits until they are gone.
async fn delete_all(run: &mut Run<'_>, resources: &[Resource]) -> Result {
    let Some(resource) = resources.iter().find(|resource| resource.state() != State::Deleting) else {
        return resources.first().map_or(Ok(()), Resource::wait);
    };
    run.own(resource)?;
    unprotect(run, resource).await?;
    let (what, name) = (format!("delete {resource}"), &resource.name);
    match resource.kind {
        Kind::Instance | Kind::Member => {
            // The backups of a member are its cluster's.
            let backups = (resource.kind == Kind::Instance).then_some(true);
            let call = run.rds.delete_db_instance().db_instance_identifier(name).skip_final_snapshot(true);
            run.remove(&what, call.set_delete_automated_backups(backups).send()).await
        }
        Kind::Cluster => {
            let call = run.rds.delete_db_cluster().db_cluster_identifier(name).skip_final_snapshot(true);
            run.remove(&what, call.delete_automated_backups(true).send()).await
        }
        Kind::Snapshot => {
            run.remove(&what, run.rds.delete_db_snapshot().db_snapshot_identifier(name).send()).await
        }
        Kind::Group => {
            run.remove(&what, run.rds.delete_db_parameter_group().db_parameter_group_name(name).send()).await
        }
        Kind::ClusterGroup => {
            let call = run.rds.delete_db_cluster_parameter_group().db_cluster_parameter_group_name(name);
            run.remove(&what, call.send()).await
        }
        // No operation takes one that it would delete.
        Kind::ClusterSnapshot => Ok(()),
    }
}
