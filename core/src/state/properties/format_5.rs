//! Snapshots and log entries of format 5 lack the fields that were added since.

use serde_json::Value;

use super::*;

fn remove_later_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, value| match name.as_str() {
                "durability" | "former_primaries" | "new_timeline" | "rehearsal" | "trailing_slots" => false,
                // Older fields have the same names, but other types.
                "failover" => value.is_boolean(),
                "writer" => value.is_string(),
                _ => true,
            });
            fields.values_mut().for_each(remove_later_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_later_fields),
        _ => {}
    }
}

fn in_format_5(bytes: &[u8], version: u32) -> String {
    let mut value: Value = serde_json::from_slice(bytes).unwrap();
    remove_later_fields(&mut value);
    value["version"] = version.into();
    value.to_string()
}

fn ready(start: &Envelope) -> State {
    let mut state = State::default();
    state.apply(position(1), start).unwrap();
    run_to_rest(&mut state, "c-1");
    state
}

#[test]
fn snapshot_and_log_open_whole() {
    let plan = plan("c", crate::plan::tests::move_plan_on_17().steps);
    let start = envelope(1, Command::StartOperation { id: "c-1".into(), plan, generation: 0 });
    let entry = in_format_5(&start.encode().unwrap(), 7);
    let snapshot = in_format_5(&ready(&start).snapshot().unwrap(), 4);

    let restored = State::restore(snapshot.as_bytes()).unwrap();
    assert_eq!(in_format_5(&restored.snapshot().unwrap(), 4), snapshot);
    assert_eq!(restored, ready(&Envelope::decode(entry.as_bytes()).unwrap()));
    let operation = &restored.operations["c-1"];
    assert!(operation.status == Status::Ready && !operation.has_adopted() && !operation.rehearsal);
}
