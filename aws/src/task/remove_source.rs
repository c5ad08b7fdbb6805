//! Deletes the old cluster, the only thing that pgleap deletes without having tagged it.

use pgleap_proto::{Code, Diagnostic};

use crate::halt::{Halt, Result};
use crate::resource::{Database, Kind, Resource, State};
use crate::run::Run;

pub async fn remove(run: &mut Run<'_>) -> Result {
    let planned = &run.instances.source_id;
    if planned.is_empty() {
        return Err(Halt::bad_request("source_id"));
    }
    let source = run.api.database(run.service, &run.names.source).await?;
    // Read after the source, so that a source that is gone has its snapshot.
    let kind = if run.head_kind() == Kind::Cluster { Kind::ClusterSnapshot } else { Kind::Snapshot };
    let snapshot = run.api.find(kind, &run.names.final_snapshot).await?;
    let Some(source) = source.filter(|source| source.head.id == *planned) else {
        return confirm_gone(run, snapshot).await;
    };
    let head = &source.head;
    if head.state() == State::Deleting {
        return snapshot.as_ref().filter(|snapshot| snapshot.state() == State::Busy).unwrap_or(head).wait();
    }
    if let Some(snapshot) = snapshot {
        if snapshot.id == *planned && snapshot.state() == State::Busy {
            return snapshot.wait();
        }
        let message = format!("cannot take the final snapshot of {head}, because {snapshot} exists");
        return Err(Halt::failed(Code::ForeignResource, message, "Delete that snapshot, and retry."));
    }
    let target = run.api.find(run.head_kind(), &run.names.target).await?;
    permit(&source, target.as_ref(), &run.names.target)?;
    // In other states, AWS deletes only without a final snapshot.
    head.usable()?;

    // Aurora would promote a reader if the writer went first.
    let dependents = source.dependents();
    let (replicas, writer) = dependents.split_at(source.replicas.len());
    delete_instances(run, replicas).await?;
    delete_instances(run, writer).await?;
    let name = &run.names.final_snapshot;
    let what = format!("delete {head} and keep {}", kind.named(name));
    if source.cluster.is_some() {
        let call = run.rds.delete_db_cluster().db_cluster_identifier(&head.name).skip_final_snapshot(false);
        run.remove(&what, call.final_db_snapshot_identifier(name).delete_automated_backups(false).send())
            .await
    } else {
        let call = run.rds.delete_db_instance().db_instance_identifier(&head.name).skip_final_snapshot(false);
        run.remove(&what, call.final_db_snapshot_identifier(name).delete_automated_backups(false).send())
            .await
    }
}

async fn delete_instances(run: &mut Run<'_>, instances: &[Resource]) -> Result {
    let Some(instance) = instances.iter().find(|instance| instance.state() != State::Deleting) else {
        return instances.first().map_or(Ok(()), Resource::wait);
    };
    let call = run.rds.delete_db_instance().db_instance_identifier(&instance.name).skip_final_snapshot(true);
    run.remove(&format!("delete {instance}"), call.send()).await
}

/// The source's identifier is free, or has passed to another resource.
async fn confirm_gone(run: &mut Run<'_>, snapshot: Option<Resource>) -> Result {
    let planned = &run.instances.source_id;
    let all = run.api.everything(run.service).await?;
    match all.iter().find(|resource| resource.id == *planned) {
        Some(source) if source.state() == State::Deleting => return source.wait(),
        Some(source) => {
            let message = format!(
                "the old cluster has been renamed from \"{}\" to \"{}\"",
                run.names.source, source.name
            );
            return Err(Diagnostic::new(Code::ForeignResource, message)
                .with_detail(format!(
                    "pgleap deletes it only under its planned name. Its resource ID is {planned}."
                ))
                .with_hint("Delete it yourself, with a final snapshot, and retry.")
                .into());
        }
        None => {}
    }
    match snapshot {
        Some(snapshot) => {
            snapshot.usable()?;
            run.log(format!("the old cluster is deleted, and {snapshot} is available"));
        }
        None => {
            run.log(format!("the old cluster was deleted without snapshot \"{}\"", run.names.final_snapshot))
        }
    }
    Ok(())
}

/// Everything that forbids the deletion, so that it does not stop halfway. The target may have lost its tag.
fn permit(source: &Database, target: Option<&Resource>, target_name: &str) -> Result {
    let head = &source.head;
    let refuse = |reason: String, hint: &str| {
        Err(Halt::failed(Code::ProviderRefused, format!("will not delete {head}, because {reason}"), hint))
    };
    let hint = "Make the new cluster available under that name and retry, or delete the old one yourself.";
    match target.filter(|target| target.id != head.id) {
        None => return refuse(format!("{} does not exist", head.kind.named(target_name)), hint),
        Some(target) if matches!(target.state(), State::Deleting | State::Broken) => {
            return refuse(target.progress(), hint);
        }
        Some(_) => {}
    }
    if let Some(protected) = source.dependents().iter().chain([head]).find(|one| one.is_protected) {
        return refuse(format!("{protected} has deletion protection"), "Turn it off yourself, and retry.");
    }
    if let Some(global) = source.global_cluster() {
        return refuse(
            format!("it is part of global database \"{global}\""),
            "Remove it from there, and retry.",
        );
    }
    let distant = source.distant_replicas();
    if !distant.is_empty() {
        let reason =
            format!("it has indirect replicas, or replicas in other regions: {}", distant.join(", "));
        return refuse(reason, "Delete or promote them, and retry.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use aws_sdk_rds::types::DbInstance;
    use aws_sdk_rds::types::builders::DbInstanceBuilder;

    use super::*;

    fn instance(id: &str) -> DbInstanceBuilder {
        DbInstance::builder().dbi_resource_id(id).db_instance_status("available")
    }

    fn permits(
        primary: DbInstanceBuilder,
        replica: DbInstanceBuilder,
        target: Option<DbInstanceBuilder>,
    ) -> bool {
        let head = Resource::from(&primary.build());
        let source = Database { head, replicas: vec![replica.build()], ..Database::default() };
        permit(&source, target.map(|target| Resource::from(&target.build())).as_ref(), "new").is_ok()
    }

    #[test]
    fn nothing_is_deleted_unless_everything_can_be() {
        let (old, replica, new) = (|| instance("old"), || instance("replica"), || Some(instance("new")));
        assert!(permits(old(), replica(), new()));
        assert!(!permits(old(), replica(), None));
        assert!(!permits(old(), replica(), Some(old())));
        assert!(!permits(old(), replica(), Some(instance("new").db_instance_status("deleting"))));
        assert!(!permits(old().deletion_protection(true), replica(), new()));
        assert!(!permits(old(), replica().deletion_protection(true), new()));
        assert!(!permits(old().read_replica_db_instance_identifiers("arn:aws:rds:far"), replica(), new()));
        assert!(!permits(old(), replica().read_replica_db_instance_identifiers("cascaded"), new()));
    }
}
