//! Takes the snapshot of an RDS instance.

use aws_sdk_rds::types::DbSnapshot;

use crate::halt::Result;
use crate::resource::{Kind, Resource};
use crate::run::Run;

pub async fn take(run: &mut Run<'_>) -> Result {
    if available(run).await?.is_some() {
        return Ok(());
    }
    let source = run.source().await?;
    source.usable()?;
    let what = format!("take {} of {}", Kind::Snapshot.named(&run.names.temporary), source.head);
    let call = run
        .rds
        .create_db_snapshot()
        .db_instance_identifier(&run.names.source)
        .db_snapshot_identifier(&run.names.temporary)
        .set_tags(run.tags(&[]));
    run.change(&what, call.send()).await
}

/// The operation's snapshot of the source, if there is one. Waits until it is complete.
pub async fn available(run: &Run<'_>) -> Result<Option<DbSnapshot>> {
    let snapshot = run.api.snapshot(&run.names.temporary).await?;
    if let Some(resource) = snapshot.as_ref().map(Resource::from) {
        run.own(&resource)?;
        resource.usable()?;
        run.verify_source(&resource)?;
    }
    Ok(snapshot)
}
