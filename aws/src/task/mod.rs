//! The tasks. Each function returns `Ok` when there is nothing left to do.

mod delete;
mod groups;
mod remove_source;
mod replicas;
mod restore;
mod settings;
mod snapshot;
mod upgrade;
mod watch;

use pgleap_proto::snapshot::Task;

pub use self::groups::source_catalogues;
pub use self::watch::Watch;
use crate::halt::{Halt, Result};
use crate::names::TAG;
use crate::resource::{Kind, State};
use crate::run::Run;

pub async fn act(run: &mut Run<'_>, task: Task) -> Result {
    match task {
        Task::Unspecified => Err(Halt::bad_request("task")),
        Task::CreateParameters => groups::create(run).await,
        Task::TakeSnapshot => snapshot::take(run).await,
        Task::Restore => restore::restore(run).await,
        Task::Upgrade => upgrade::upgrade(run).await,
        Task::DropTemporary => {
            delete::snapshot(run).await?;
            delete::groups(run, &run.names.temporary.clone()).await
        }
        Task::CreateReplicas => replicas::create(run).await,
        Task::RemoveSource => remove_source::remove(run).await,
    }
}

pub async fn undo(run: &mut Run<'_>, task: Task) -> Result {
    match task {
        Task::Unspecified => Err(Halt::bad_request("task")),
        Task::CreateParameters => {
            delete::groups(run, &run.names.temporary.clone()).await?;
            delete::groups(run, &run.names.target.clone()).await
        }
        Task::TakeSnapshot => delete::snapshot(run).await,
        Task::Restore => delete::target(run).await,
        Task::CreateReplicas => delete::replicas(run).await,
        Task::Upgrade | Task::DropTemporary | Task::RemoveSource => Ok(()),
    }
}

/// Instances and clusters are found by their tag, because they may have been renamed.
pub async fn release(run: &mut Run<'_>) -> Result {
    let mut resources = run.api.everything(run.service).await?;
    if run.head_kind() == Kind::Instance {
        resources.extend(run.api.find(Kind::Snapshot, &run.names.temporary).await?);
    }
    for &kind in run.group_kinds() {
        resources.extend(run.api.find(kind, &run.names.temporary).await?);
        resources.extend(run.api.find(kind, &run.names.target).await?);
    }
    resources.retain(|resource| resource.belongs_to(run.operation) && resource.state() != State::Deleting);
    let Some(resource) = resources.first() else { return Ok(()) };
    let call = run.rds.remove_tags_from_resource().resource_name(&resource.arn).tag_keys(TAG);
    run.remove(&format!("remove the tag {TAG} from {resource}"), call.send()).await
}
