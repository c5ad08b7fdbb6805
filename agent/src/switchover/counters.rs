//! Makes sure that the target's [counters](pgleap_postgres::counters) are not behind the source's.

use pgleap_postgres::counters;
use pgleap_proto::agent::Counters;
use pgleap_system::error::{Code, Result, StepError};
use pgleap_system::wait::Wait;

use super::RETRY_HINT;
use super::prepare::Target;
use super::sessions::make_durable;

/// Before the pause: puts them ahead, and returns them.
pub(super) async fn put_ahead(target: &Target, source: Counters, limit: Wait) -> Result<Counters> {
    let own = counters::of_primary(target.sessions.any()?).await?;
    let Some(goal) = counters::goal(own, source, source) else { return Ok(own) };
    let goal = counters::attainable(target.sessions.any()?, own, goal);
    advance(target, own, goal, limit, Code::TargetLagging).await
}

/// In the pause: consumes what the source has consumed beyond that lead. `source` is from after its fence.
pub(super) async fn catch_up(target: &Target, source: Counters, limit: Wait) -> Result<()> {
    let session = target.sessions.any()?;
    let source = counters::attainable(session, target.counters, source);
    if !counters::is_behind(target.counters, source) {
        return Ok(());
    }
    advance(
        target,
        counters::of_primary(target.sessions.any()?).await?,
        source,
        limit,
        Code::PauseLimitExceeded,
    )
    .await?;
    make_durable(target.sessions.any()?, "counters").await.map(drop)
}

async fn advance(
    target: &Target,
    mut own: Counters,
    goal: Counters,
    limit: Wait,
    code: Code,
) -> Result<Counters> {
    loop {
        own = counters::advance(target.sessions.any()?, own, goal).await?;
        if !counters::is_behind(own, goal) {
            return Ok(own);
        }
        if limit.is_over() {
            let node = &target.view.node().name;
            let message =
                format!("the transaction IDs or OIDs of node {node} are behind those of the publisher");
            return Err(StepError::timeout(code, message)
                .with_detail(format!(
                    "They are at {} and {} instead of {} and {}, and the agent keeps advancing them.",
                    own.xid, own.oid, goal.xid, goal.oid
                ))
                .with_hint(RETRY_HINT));
        }
    }
}
