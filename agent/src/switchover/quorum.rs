//! Waits for the target's synchronous standbys. Apply workers and the agent commit without them, so the last
//! transactions before a switchover could otherwise exist on the target's primary alone.
//!
//! The agent polls instead of committing synchronously, because a cancelled synchronous commit reports success.

use std::time::Duration;

use pgleap_common::synchronous::{confirms, required};
use pgleap_common::units::count;
use pgleap_postgres::sql::Session;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::wait::Wait;

use super::sessions::{flushed, make_durable};
use crate::replication::view::View;

/// How long the standbys may take before the pause.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

const NAMES: &str = "SELECT current_setting('synchronous_standby_names')";
const FLUSHED_BY: &str = "SELECT current_setting('synchronous_standby_names'), \
    ARRAY(SELECT sync_state FROM pg_stat_replication WHERE flush_lsn >= $1::text::pg_lsn)";

/// Whether the server is configured to wait for a standby.
pub(super) async fn is_configured(session: &Session) -> Result<bool> {
    let row = session.fetch_one(NAMES, &[]).await;
    let row = row.with_context(|| "could not read synchronous_standby_names")?;
    Ok(required(row.get(0)) > 0)
}

/// Proves that the quorum confirms a new write. A frozen standby is still listed as connected.
pub(super) async fn probe(view: &View, session: &Session) -> Result<()> {
    make_durable(session, "position").await?;
    wait(view, session, Wait::quick(PROBE_TIMEOUT)).await
}

/// Waits until the quorum has flushed everything that the primary has.
pub(super) async fn wait(view: &View, session: &Session, limit: Wait) -> Result<()> {
    let position = flushed(session).await?.to_string();
    loop {
        let row = session.fetch_one(FLUSHED_BY, &[&position]).await;
        let row = row.with_context(|| "could not read the positions of the synchronous standbys")?;
        let (names, states): (String, Vec<String>) = (row.get(0), row.get(1));
        // Unless it is strict, Patroni clears the setting when the last standby is lost.
        let needed = required(&names).max(1);
        let confirmed = states.iter().filter(|state| confirms(state)).count();
        if confirmed >= needed {
            return Ok(());
        }
        if !limit.again().await {
            let accept = if names.is_empty() { "no-synchronous-standby" } else { "no-quorum" };
            return Err(StepError::timeout(
                Code::SynchronizedStandbyWait,
                format!("node {} is waiting for a synchronous standby", view.node().name),
            )
            .with_detail(format!(
                "{confirmed} of {} flushed WAL up to {position} within {} ms \
                 (synchronous_standby_names = '{names}').",
                count(needed, "required standby", "required standbys"),
                limit.elapsed().as_millis()
            ))
            .with_hint(format!("Restore the standbys and retry, or use --accept {accept}."))
            .with_accept(accept));
        }
    }
}
