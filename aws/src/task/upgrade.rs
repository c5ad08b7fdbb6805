//! Gives the copy its new version, and explains a failure in the provider's words.

use std::time::Duration;

use pgleap_proto::{Code, Diagnostic};

use super::settings;
use super::watch::{Next, Sight, Watch, is_failure};
use crate::halt::{Halt, Result};
use crate::resource::{Database, Kind, Resource, State};
use crate::run::Run;
use crate::version;

const PRECHECK_LOG: &str = "pg_upgrade_precheck.log";

/// The failure is reported without the log if that takes longer.
const LOG_TIMEOUT: Duration = Duration::from_secs(30);

/// How many characters of the log, and how many events, an error quotes.
const QUOTED_CHARACTERS: usize = 1500;
const QUOTED_EVENTS: usize = 3;

pub async fn upgrade(run: &mut Run<'_>) -> Result {
    let wanted = run.choices.engine_version.clone().ok_or_else(|| Halt::bad_request("engine_version"))?;
    let target = run.target().await?;
    if !version::has_reached(&target.head.version, &wanted) {
        return pursue(run, &target, &wanted).await;
    }
    target.usable()?;
    settings::attach_groups(run, &target).await?;
    settings::inherit(run, &target).await?;
    log_kept_snapshots(run).await;
    Ok(())
}

/// Aurora takes a manual snapshot before an upgrade, which outlives the cluster.
pub async fn log_kept_snapshots(run: &mut Run<'_>) {
    if run.head_kind() == Kind::Cluster {
        let snapshots = run.api.snapshots_of(&run.names.target).await.unwrap_or_default();
        for snapshot in snapshots.iter().filter(|snapshot| snapshot.name.starts_with("preupgrade")) {
            run.log(format!("AWS has taken {snapshot}, which pgleap does not delete"));
        }
    }
}

async fn pursue(run: &mut Run<'_>, target: &Database, wanted: &str) -> Result {
    let (head, primary) = (&target.head, Resource::from(target.primary()?));
    let mut events = run.api.events(head).await?;
    let pending = match &target.cluster {
        Some(cluster) => {
            events.extend(run.api.events(&primary).await?);
            cluster.pending_modified_values().and_then(|values| values.engine_version())
        }
        None => target.primary()?.pending_modified_values().and_then(|values| values.engine_version()),
    };
    let shown = if head.state() == State::Usable { &primary } else { head };
    let sight = Sight {
        state: shown.state(),
        is_upgrading: shown.status == "upgrading",
        is_pending: pending == Some(wanted),
    };
    let watch = run.journal.memo.upgrade.get_or_insert_with(|| Watch::new(&events));
    let news = watch.news(&events);
    match watch.next(&sight, &news, run.now) {
        Next::Ask => {
            let result = request(run, target, wanted).await;
            if let (Err(Halt::Acted(_)), Some(watch)) = (&result, &mut run.journal.memo.upgrade) {
                watch.asked();
            }
            result
        }
        Next::Wait => {
            let progress = match sight.state {
                State::Usable => format!("waiting for AWS to upgrade {head} to {wanted}"),
                _ => shown.progress(),
            };
            let event = news.last().map(|event| format!(": {}", event.trim_end_matches('.')));
            Err(Halt::waiting(progress + &event.unwrap_or_default()))
        }
        Next::Fail => {
            let log = tokio::time::timeout(LOG_TIMEOUT, run.api.log(&primary.name, PRECHECK_LOG)).await;
            let log = log.ok().and_then(std::result::Result::ok).flatten();
            Err(failure(shown, head, wanted, &news, log.as_deref()).into())
        }
    }
}

async fn request(run: &mut Run<'_>, target: &Database, wanted: &str) -> Result {
    let what = format!("upgrade {} from {} to {wanted}", target.head, target.head.version);
    let name = &run.names.target;
    let is_major = version::major(&target.head.version) != version::major(wanted);
    if target.cluster.is_some() {
        let call = run
            .rds
            .modify_db_cluster()
            .db_cluster_identifier(name)
            .engine_version(wanted)
            .allow_major_version_upgrade(is_major)
            .db_cluster_parameter_group_name(name)
            .set_db_instance_parameter_group_name(is_major.then(|| name.clone()))
            .apply_immediately(true);
        run.change(&what, call.send()).await
    } else {
        let call = run
            .rds
            .modify_db_instance()
            .db_instance_identifier(name)
            .engine_version(wanted)
            .allow_major_version_upgrade(is_major)
            .db_parameter_group_name(name)
            .apply_immediately(true);
        run.change(&what, call.send()).await
    }
}

fn failure(shown: &Resource, head: &Resource, wanted: &str, news: &[&str], log: Option<&str>) -> Diagnostic {
    let mut message = format!("AWS did not upgrade {head} to {wanted}");
    let mut detail = format!("It has version {} and is in state \"{}\".", head.version, shown.status);
    if let Some(event) = news.iter().find(|event| is_failure(event)) {
        message = format!("{message}: {}", event.trim_end_matches('.'));
    } else {
        for event in &news[news.len().saturating_sub(QUOTED_EVENTS)..] {
            detail = format!("{detail} An event says: {}.", event.trim_end_matches('.'));
        }
    }
    if let Some(findings) = log.map(findings).filter(|findings| !findings.is_empty()) {
        detail = format!("{detail} {PRECHECK_LOG} says: {}.", findings.trim_end_matches('.'));
    }
    Diagnostic::new(Code::ProviderUpgradeFailed, message).with_detail(detail).with_hint(
        "If the cause is in the data, remove it on the old cluster, cancel the operation and start again. \
         Otherwise remove the cause and retry.",
    )
}

/// The log without its banners, as one line.
fn findings(log: &str) -> String {
    let lines =
        log.lines().map(str::trim).filter(|line| !line.starts_with("---") && !line.starts_with("***"));
    let words: Vec<_> = lines.flat_map(str::split_whitespace).collect();
    words.join(" ").chars().take(QUOTED_CHARACTERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_quotes_the_event_and_the_log() {
        let head = Resource::default();
        let news = ["Backing up DB instance", "PreUpgrade checks failed.", "DB instance restarted"];
        let log =
            "------\nUpgrade could not be run\n------\n\n- It has reg* data types.\n---- END OF LOG ----\n";
        let error = failure(&head, &head, "18.1", &news, Some(log));
        assert!(error.message.ends_with(": PreUpgrade checks failed"));
        assert!(error.detail.ends_with("says: Upgrade could not be run - It has reg* data types."));
        assert!(failure(&head, &head, "18.1", &news[2..], None).detail.contains("DB instance restarted"));
    }
}
