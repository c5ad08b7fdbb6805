//! The periodic checks of [`pgleap_host::fence`], and what a reboot needs.

use std::time::Duration;

use async_trait::async_trait;
use pgleap_host::fence::early_guard::{self, NewNode};
use pgleap_host::fence::{GuardRecord, remote, repair_backup, rewind};
use pgleap_host::task::{Scope, Task, table};
use pgleap_host::upgrade::{config_file, one_server};
use pgleap_proto::step::KeepTraffic;
use pgleap_system::error::Result;

pub(in crate::monitor) fn start(host: &Scope) {
    let guard =
        |scope: Scope| async move { early_guard::check(&scope.config, &scope.operation, &scope.name).await };
    host.for_each::<NewNode>(move |scope| scope.repeat(&table::EARLY_GUARD, guard));
    let admit =
        |scope: Scope| async move { rewind::check(&scope.config, &scope.operation, &scope.name).await };
    host.for_each::<GuardRecord>(move |scope| scope.repeat(&table::REWIND_ACCESS, admit));
    host.for_each::<KeepTraffic>(|scope| scope.repeat(&table::FILES, check_files));
    host.spawn(&table::START_SERVERS, |scope| StartServers { scope, is_done: false });
}

/// Keeps the files right that a new member or a reboot would use, or the triggers of a remote node's fence.
async fn check_files(scope: Scope) -> Result<()> {
    let Some(KeepTraffic { node: Some(node), leader, .. }) = scope.load()? else { return Ok(()) };
    if leader && node.is_remote() {
        let databases = || {
            let cluster = scope.load::<KeepTraffic>()?.and_then(|record| record.cluster).unwrap_or_default();
            Ok(cluster.databases.into_iter().map(|one| one.database).collect())
        };
        return remote::readers::maintain(&node, databases).await;
    }
    if leader {
        config_file::start_at_boot_if_open(&scope.operation, &node)?;
    }
    repair_backup(&node).await
}

struct StartServers {
    scope: Scope,
    is_done: bool,
}

#[async_trait]
impl Task for StartServers {
    async fn round(&mut self) -> Result<()> {
        one_server::start_new(&self.scope.config).await.map(|()| self.is_done = true)
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        (!self.is_done).then_some(period)
    }
}
