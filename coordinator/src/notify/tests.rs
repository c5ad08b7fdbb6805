use std::os::unix::fs::PermissionsExt as _;

use pgleap_common::tls::Role;
use serde_json::Value;

use super::*;
use crate::driver::Agents;
use crate::raft::audit::Auditor;
use crate::testing::{Pki, open_raft};

/// Rejects the bodies that contain a line of the file `rejects`.
const PROGRAM: &str = "#!/bin/sh\ngrep -vFf rejects >>received\n";

async fn with_notifier(format: NotifyFormat, test: impl AsyncFnOnce(&Notifier, &NotifySpec)) {
    let (temporary, pki) = (tempfile::tempdir().unwrap(), Pki::new());
    let directory = temporary.path().to_owned();
    std::fs::write(directory.join("program"), PROGRAM).unwrap();
    std::fs::set_permissions(directory.join("program"), std::fs::Permissions::from_mode(0o700)).unwrap();
    let (raft, _thread) = open_raft(&directory.join("data"));
    raft.watch().wait_for(|view| view.leading.is_some()).await.unwrap();
    let agents = Arc::new(Agents::new(pki.identity(Role::Coordinator, "c1"), raft.clone()));
    let api = Arc::new(Api::new(
        raft.clone(),
        Auditor::new(raft.clone()),
        agents,
        Arc::default(),
        Default::default(),
    ));
    let notifier = Notifier { api, raft, by: "c1".into(), directory };
    let receiver =
        NotifySpec { name: "r".into(), program: Some("program".into()), format, ..Default::default() };
    notifier.record(&receiver, None, &Sent::default()).await.unwrap();
    test(&notifier, &receiver).await;
}

/// The bodies that the receiver accepts in one round.
async fn round(
    (notifier, receiver): (&Notifier, &NotifySpec),
    rejects: &str,
    due: &[Notification],
    memory: &mut ReceiverState,
) -> Vec<Value> {
    std::fs::write(notifier.directory.join("rejects"), rejects).unwrap();
    std::fs::write(notifier.directory.join("received"), "").unwrap();
    notifier.serve("f", receiver, due, memory).await.unwrap();
    std::fs::read_to_string(notifier.directory.join("received"))
        .unwrap()
        .lines()
        .map(|line| line.parse().unwrap())
        .collect()
}

#[tokio::test]
async fn rejected_message_blocks_nothing_and_an_outage_keeps_the_order() {
    with_notifier(NotifyFormat::Json, async |notifier, receiver| {
        let events = [1, 2, 3, 4].map(|index| Notification {
            id: format!("op/{index}"),
            index: Some(index),
            ..Default::default()
        });
        let ids = async |rejects, count: usize, memory: &mut ReceiverState| {
            Vec::from_iter(
                round((notifier, receiver), rejects, &events[..count], memory)
                    .await
                    .iter()
                    .map(|body| body["id"].clone()),
            )
        };
        assert_eq!(ids("op/1", 2, &mut ReceiverState::default()).await, ["op/2"]);
        let next_leader = &mut ReceiverState::default();
        assert!(ids("op/", 3, next_leader).await.is_empty());
        next_leader.failed = Some((Instant::now(), MAX_RETRY_DELAY));
        assert!(ids("", 3, next_leader).await.is_empty(), "the delay is not over");
        assert_eq!(ids("", 4, next_leader).await, ["op/1", "op/3", "op/4"]);
        assert_eq!(notifier.raft.latest().state.notified["r"], Sent { index: 4, ..Sent::default() });
    })
    .await;
}

#[tokio::test]
async fn alert_is_repeated_while_its_condition_lasts() {
    with_notifier(NotifyFormat::Alertmanager, async |notifier, receiver| {
        let (lasting, mut memory) =
            ([Notification { id: "op/unknown".into(), ..Default::default() }], ReceiverState::default());
        let mut alerts = Vec::new();
        for (conditions, elapsed, expected) in [(1, 0, 1), (1, 0, 0), (1, 1, 1), (0, 1, 0)] {
            memory.repeated = Some(Instant::now() - body::REPEAT_INTERVAL * elapsed);
            let received = round((notifier, receiver), "", &lasting[..conditions], &mut memory).await;
            assert_eq!(received.len(), expected);
            alerts.extend(received.iter().map(|body| {
                (
                    body[0]["labels"].clone(),
                    body[0]["endsAt"].as_str().unwrap().parse::<jiff::Timestamp>().unwrap(),
                )
            }));
        }
        assert!(alerts[0].0 == alerts[1].0 && alerts[0].1 < alerts[1].1, "{alerts:?}");
    })
    .await;
}

#[test]
fn event_outlasts_the_default_group_interval_of_alertmanager() {
    let receiver = NotifySpec { format: NotifyFormat::Alertmanager, ..Default::default() };
    for (index, end) in [(Some(1), "1970-01-01T00:15:00Z"), (None, "1970-01-01T00:03:00Z")] {
        let notification = Notification { index, ..Default::default() };
        assert_eq!(body::of(&receiver, &notification, jiff::Timestamp::UNIX_EPOCH)[0]["endsAt"], end);
    }
}

#[test]
fn table_name_mentions_nobody_in_slack() {
    let notification = Notification { text: "<!channel> &lt;".into(), ..Default::default() };
    let body = body::of(&NotifySpec::default(), &notification, notification.at);
    assert_eq!([&body["text"], &body["plain_text"]], ["&lt;!channel&gt; &amp;lt;", "<!channel> &lt;"]);
}
