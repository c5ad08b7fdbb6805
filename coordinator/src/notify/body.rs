//! The body of a notification in each format.

use std::time::Duration;

use jiff::Timestamp;
use pgleap_core::fleet::{NotifyFormat, NotifySpec};
use serde_json::{Value, json};

use super::due::Notification;

/// Alertmanager resolves an alert unless it is sent again.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Outlasts the election of a Raft leader, and the time until that has found the condition again.
const CONDITION_LIFETIME: Duration = Duration::from_secs(180);
/// An event is sent once, and must still be firing when Alertmanager next flushes its group: by default, up to five
/// minutes later.
const EVENT_LIFETIME: Duration = Duration::from_secs(900);

pub(super) fn of(receiver: &NotifySpec, notification: &Notification, now: Timestamp) -> Value {
    let Notification { id, event, fleet, cluster, text, next, code, rehearsal, .. } = notification;
    if receiver.format == NotifyFormat::Alertmanager {
        let lifetime = if notification.index.is_some() { EVENT_LIFETIME } else { CONDITION_LIFETIME };
        return json!([{
            // They identify the alert, so none of them may change while it lasts.
            "labels": { "alertname": "pgleap", "event": event, "fleet": fleet, "cluster": cluster, "id": id },
            "annotations": { "summary": text, "next": next, "code": code, "rehearsal": rehearsal.to_string() },
            // Its default is the end. Alertmanager keeps the earliest one.
            "startsAt": notification.at.min(now),
            "endsAt": now + lifetime,
        }]);
    }
    let mut body = json!(notification);
    body["plain_text"] = json!(text);
    // Any URL may lead to Slack, where these characters start mentions and links.
    if receiver.program.is_none() {
        body["text"] = json!(text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"));
        body["mrkdwn"] = json!(false);
    }
    body
}
