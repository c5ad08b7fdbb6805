//! Converts log entries up to version 19 and snapshots up to version 15 to the current form, as they are read.
//!
//! Entries stay in the log as they were written, and a leader sends them so. Every member converts them for itself,
//! so the result depends on nothing but their bytes.
//!
//! Releases up to 0.4 wrote the lowest version that could represent the data. The number therefore does not tell the
//! form, and each conversion looks at the keys. A field that was only added needs none: it has a serde default.

use std::collections::BTreeMap;
use std::sync::Arc;

use pgleap_proto::{Code, Diagnostic};
use serde::Deserialize;
use serde_json::{Error, Map, Value, json};

use super::{COMMAND_VERSION, Envelope, Operation, State};

/// Releases 0.1 and 0.2 stored errors without a code. These are their words for the errors after which the subscriber
/// may have rows of its own. Without the code, those rows could be deleted without the operator's consent.
const CODES_BY_TEXT: [(&str, Code); 5] = [
    (" cluster, while it follows ", Code::LocalWrites),
    (" itself while it followed", Code::AttemptLocalWrites),
    (" let clients in although the ", Code::FenceRestored),
    (" launches jobs in it, which no fence keeps out", Code::SubscriberSchedulerEnabled),
    ("the new cluster is ahead: it has applied database ", Code::SubscriberAhead),
];

/// Reads a log entry of an earlier version.
pub(super) fn entry(bytes: &[u8]) -> Result<Envelope, Error> {
    let mut entry: Value = serde_json::from_slice(bytes)?;
    if let Some(command) = object(&mut entry, "/command") {
        convert_command(command);
    }
    Ok(Envelope { version: COMMAND_VERSION, ..serde_json::from_value(entry)? })
}

/// Reads a snapshot of an earlier version.
pub(super) fn snapshot(bytes: &[u8]) -> Result<State, Error> {
    #[derive(Deserialize)]
    struct Snapshot {
        state: StoredState,
    }
    #[derive(Deserialize)]
    struct StoredState {
        operations: BTreeMap<String, Converted>,
        #[serde(flatten)]
        rest: Map<String, Value>,
    }
    let StoredState { operations, mut rest } = serde_json::from_slice::<Snapshot>(bytes)?.state;
    let operations = operations.into_iter().map(|(id, Converted(operation))| (id, operation)).collect();
    rest.insert("operations".into(), json!({}));
    Ok(State { operations, ..serde_json::from_value(rest.into())? })
}

/// An operation that is converted as soon as it is read. All of them as JSON values would take many times the memory
/// of the state.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Converted(Arc<Operation>);

impl TryFrom<Value> for Converted {
    type Error = Error;

    fn try_from(mut operation: Value) -> Result<Converted, Error> {
        convert_operation(&mut operation);
        serde_json::from_value(operation).map(Converted)
    }
}

fn convert_command(command: &mut Map<String, Value>) {
    match command.get("kind").and_then(Value::as_str) {
        Some("step-blocked" | "switchover-failed" | "disturbed" | "slots-released" | "not-ready") => {
            convert_error(Some(command), "reason");
        }
        Some("step-finished") => {
            convert_error(
                command.get_mut("outcome").and_then(|outcome| object(outcome, "/failed")),
                "message",
            );
        }
        // Format 6 adopted failovers only once an operation was ready, and only between steps. Its log also has the
        // attempts that were rejected for that.
        Some("failover-adopted") if !command.contains_key("readiness") => {
            command.insert("readiness".into(), "reached".into());
            command.insert("awaits_steps".into(), true.into());
        }
        _ => {}
    }
}

fn convert_operation(operation: &mut Value) {
    for path in ["/status/stopped", "/doubted", "/traffic/switchover", "/traffic/last"] {
        convert_error(object(operation, path), "reason");
    }
    for switchover in objects(operation, "/traffic/earlier") {
        convert_error(Some(switchover), "reason");
    }
    for step in object(operation, "/steps").into_iter().flat_map(Map::values_mut) {
        convert_error(object(step, "/state/failed"), "message");
        convert_error(object(step, "/state/started"), "blocked");
    }
    objects(operation, "/events").for_each(convert_event);

    // Release 0.1 did not record the token with which an attempt started. It differs from the present one only
    // after a change of the leader, and serves only to measure the pause.
    if let Some(switchover) = object(operation, "/traffic/switchover")
        && number(switchover.get("tried")) == 0
    {
        let attempt = number(switchover.get("ticket").and_then(|token| token.get("attempt")));
        switchover.insert("tried".into(), attempt.into());
    }
    // In format 6, only the new cluster's timeline shows that a failover was adopted.
    if let Some(traffic) = object(operation, "/traffic")
        && number(traffic.get("new_timeline")) > 0
    {
        traffic.entry("adopted").or_insert("reached".into());
    }
}

/// Replaces the text of an error under `key` by its diagnostic. From release 0.3 on, that is stored beside the text.
fn convert_error(record: Option<&mut Map<String, Value>>, key: &str) {
    let Some(record) = record else { return };
    let Some(text) = record.get(key).and_then(Value::as_str) else { return };
    let diagnostic = record.get("diagnostic").cloned().unwrap_or_else(|| json!(diagnostic_of(text)));
    record.insert(key.into(), diagnostic);
}

/// Adds the fields for what only the text of an event told.
fn convert_event(event: &mut Map<String, Value>) {
    let message = event.get("message").and_then(Value::as_str).unwrap_or_default();
    let (key, value) = match event.get("kind").and_then(Value::as_str).unwrap_or_default() {
        "switchover" => {
            let Some((_, accepted)) = message.split_once("; accepted: ") else { return };
            ("accepted", accepted.split(", ").collect())
        }
        "done" => ("has_remark", json!(!["", "already done"].contains(&message))),
        // The further lines are evidence.
        "try-failed" | "decision-taken-back" => {
            ("diagnostic", json!(diagnostic_of(message.lines().next().unwrap_or_default())))
        }
        "blocked" | "failed" | "switchover-undone" | "disturbed" | "not-ready" | "journal-lost"
        | "agent-forked" => ("diagnostic", json!(diagnostic_of(message))),
        _ => return,
    };
    event.entry(key).or_insert(value);
}

fn diagnostic_of(text: &str) -> Diagnostic {
    let Some(first_line) = text.lines().next() else { return Diagnostic::default() };
    match CODES_BY_TEXT.iter().find(|(words, _)| first_line.contains(words)) {
        Some((_, code)) => Diagnostic::new(*code, text),
        None => Diagnostic::unspecified(text),
    }
}

fn object<'v>(value: &'v mut Value, path: &str) -> Option<&'v mut Map<String, Value>> {
    value.pointer_mut(path)?.as_object_mut()
}

fn objects<'v>(value: &'v mut Value, path: &str) -> impl Iterator<Item = &'v mut Map<String, Value>> {
    let items = value.pointer_mut(path).and_then(Value::as_array_mut);
    items.into_iter().flatten().filter_map(Value::as_object_mut)
}

fn number(value: Option<&Value>) -> u64 {
    value.and_then(Value::as_u64).unwrap_or_default()
}
