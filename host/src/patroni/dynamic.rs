//! Computes patches for Patroni's dynamic configuration: what it needs while an operation lasts, and
//! how to remove that again.
//!
//! The configuration itself records pgleap's changes under the key `pgleap`, since Patroni ignores unknown
//! keys. So the record is written together with the change, survives the loss of any host, and every later
//! leader finds it.

use pgleap_proto::traffic::Consumer;
use pgleap_system::error::{Code, Result, StepError};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

/// The key with the records of the operations.
const KEY: &str = "pgleap";

/// What one operation has changed.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
struct Record {
    /// Entries of `ignore_slots` that this operation has added.
    #[serde(default)]
    ignore_slots: Vec<Value>,
    /// Whether there was an `ignore_slots` before, even an empty one.
    #[serde(default)]
    had_ignore_slots: bool,
    /// The rules for clients, as they were before this operation removed them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pg_hba: Option<Vec<Value>>,
}

/// State of the rules for clients.
#[derive(Debug, Clone, PartialEq)]
pub enum Rules {
    /// Patroni has no rules that it would write.
    Gone,
    /// The rules are untouched, or an administrator has written new ones.
    There,
    /// A comment of this operation follows the rules. Contains all of them, including the comment.
    Marked(Vec<Value>),
}

/// The rules for clients in this configuration, if there are any.
pub fn rules(config: &Value) -> Option<Vec<Value>> {
    config["postgresql"]["pg_hba"].as_array().filter(|rules| !rules.is_empty()).cloned()
}

/// Whether an operation has removed the rules for clients.
pub fn is_released(config: &Value) -> bool {
    let records = config[KEY].as_object().into_iter().flatten();
    records.into_iter().any(|(_, record)| !record["pg_hba"].is_null())
}

/// State of the rules for this operation.
pub fn stage(config: &Value, operation: &str) -> Rules {
    match rules(config) {
        None => Rules::Gone,
        Some(rules) if rules.last() == Some(&mark(operation)) => Rules::Marked(rules),
        Some(_) => Rules::There,
    }
}

fn mark(operation: &str) -> Value {
    json!(format!("# taken out by pgleap for operation {operation}, which puts it back"))
}

fn record(config: &Value, operation: &str) -> Result<Option<Record>> {
    match &config[KEY][operation] {
        Value::Null => Ok(None),
        record => serde_json::from_value(record.clone()).map(Some).map_err(|error| {
            StepError::new(
                Code::PatroniConfigurationChanged,
                format!("invalid value of {KEY}.{operation} in Patroni's configuration: {error}"),
            )
            .with_detail("The value was edited outside pgleap.")
            .with_hint("Correct it with \"patronictl edit-config\", then retry.")
        }),
    }
}

fn ignored_slots(config: &Value) -> Result<Vec<Value>> {
    match &config["ignore_slots"] {
        Value::Null => Ok(Vec::new()),
        Value::Array(entries) => Ok(entries.clone()),
        other => Err(StepError::new(
            Code::PatroniConfigurationChanged,
            format!("ignore_slots in Patroni's configuration is not a list: {other}"),
        )
        .with_detail("With this value Patroni ignores no slot.")
        .with_hint("Correct it with \"patronictl edit-config\", then retry.")),
    }
}

/// Whether Patroni leaves this slot alone. It drops those that it does not know.
pub fn keeps_logical_slot(config: &Value, slot: &Consumer) -> bool {
    let facts = [
        ("name", slot.slot.as_str()),
        ("type", "logical"),
        ("database", &slot.database),
        ("plugin", &slot.plugin),
    ];
    let matches =
        |entry: &Value| facts.iter().all(|(key, value)| entry[key].is_null() || entry[key] == *value);
    let permanent = &config["slots"][&slot.slot];
    config["postgresql"]["use_slots"] == false
        || !permanent["plugin"].is_null() && matches(permanent)
        || config["ignore_slots"].as_array().is_some_and(|entries| entries.iter().any(matches))
}

/// The patch that makes Patroni ignore these slots; `None` if it already does.
pub fn spare(config: &Value, operation: &str, slots: &[Value]) -> Result<Option<Value>> {
    let (mut entries, found) = (ignored_slots(config)?, record(config, operation)?);
    let missing: Vec<Value> = slots.iter().filter(|slot| !entries.contains(slot)).cloned().collect();
    if missing.is_empty() && found.is_some() {
        return Ok(None);
    }
    let mut record = found.unwrap_or_else(|| Record {
        had_ignore_slots: !config["ignore_slots"].is_null(),
        ..Record::default()
    });
    record.ignore_slots.extend(
        missing.iter().filter(|slot| !record.ignore_slots.contains(slot)).cloned().collect::<Vec<_>>(),
    );
    entries.extend(missing);
    Ok(Some(json!({"ignore_slots": entries, KEY: {operation: record}})))
}

/// The patch that adds a comment after the rules, and records the rules without it. If the comment arrives in
/// the file, Patroni takes its rules from here.
pub fn mark_rules(config: &Value, operation: &str) -> Result<Value> {
    let rules = rules(config).unwrap_or_default();
    let mut record = record(config, operation)?.unwrap_or_default();
    record.pg_hba = Some(rules.clone());
    let marked: Vec<Value> = rules.into_iter().chain([mark(operation)]).collect();
    Ok(json!({"postgresql": {"pg_hba": marked}, KEY: {operation: record}}))
}

/// The patch that makes Patroni stop writing rules. The file stays as it is.
pub fn release_rules() -> Value {
    json!({"postgresql": {"pg_hba": null}})
}

/// The patch that restores the rules; `None` if that is not necessary. The note reports a change that an
/// administrator made in the meantime.
pub fn restore_rules(config: &Value, operation: &str) -> Result<Option<(Value, Option<String>)>> {
    let Some(Record { pg_hba: Some(before), .. }) = record(config, operation)? else { return Ok(None) };
    let forget = json!({operation: {"pg_hba": null}});
    Ok(Some(match stage(config, operation) {
        Rules::There => {
            let note = Code::PatroniHbaSetAgain.annotate(format!(
                "postgresql.pg_hba was set again after pgleap had removed it, and is left unchanged; the \
                 original value was {}",
                json!(before)
            ));
            (json!({KEY: forget}), Some(note))
        }
        Rules::Gone | Rules::Marked(_) => (json!({"postgresql": {"pg_hba": before}, KEY: forget}), None),
    }))
}

/// The patch after which Patroni stops ignoring the slots; `None` if this operation has changed
/// nothing. Keeps the recorded rules if they are not restored yet.
pub fn unspare(config: &Value, operation: &str) -> Result<Option<Value>> {
    let Some(record) = record(config, operation)? else { return Ok(None) };
    let mut entries = ignored_slots(config)?;
    entries.retain(|entry| !record.ignore_slots.contains(entry));
    let mut patch = Map::new();
    if !config["ignore_slots"].is_null() {
        let nothing = entries.is_empty() && !record.had_ignore_slots;
        patch.insert("ignore_slots".to_owned(), if nothing { Value::Null } else { json!(entries) });
    }
    let others = config[KEY].as_object().map_or(0, |records| records.len()) > 1;
    let own = match &record.pg_hba {
        Some(rules) if record.ignore_slots.is_empty() && !record.had_ignore_slots && !rules.is_empty() => {
            return Ok(None);
        }
        Some(rules) => json!({operation: {"pg_hba": rules, "ignore_slots": [], "had_ignore_slots": false}}),
        None if others => json!({operation: null}),
        None => Value::Null,
    };
    patch.insert(KEY.to_owned(), own);
    Ok(Some(Value::Object(patch)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const OPERATION: &str = "ledger-1";

    /// Merges a patch as Patroni does (its utils.py, `patch_config`).
    fn apply(config: &mut Value, patch: &Value) {
        for (name, value) in patch.as_object().unwrap() {
            let config = config.as_object_mut().unwrap();
            match value {
                Value::Null => drop(config.remove(name)),
                Value::Object(_) if config.get(name).is_some_and(Value::is_object) => {
                    apply(config.get_mut(name).unwrap(), value);
                }
                // Patroni takes a new dictionary as it is, including nulls.
                _ => drop(config.insert(name.clone(), value.clone())),
            }
        }
    }

    fn slot(name: &str) -> Value {
        json!({"name": name, "type": "logical"})
    }

    fn protect(config: &mut Value, slots: &[Value]) {
        if let Some(patch) = spare(config, OPERATION, slots).unwrap() {
            apply(config, &patch);
        }
        assert_eq!(spare(config, OPERATION, slots).unwrap(), None, "idempotent");
        if rules(config).is_some() {
            apply(config, &mark_rules(config, OPERATION).unwrap());
            assert!(matches!(stage(config, OPERATION), Rules::Marked(_)));
            apply(config, &release_rules());
        }
        assert_eq!(stage(config, OPERATION), Rules::Gone);
    }

    fn undo(config: &mut Value) -> Option<String> {
        let mut warning = None;
        if let Some((patch, note)) = restore_rules(config, OPERATION).unwrap() {
            apply(config, &patch);
            warning = note;
        }
        if let Some(patch) = unspare(config, OPERATION).unwrap() {
            apply(config, &patch);
        }
        assert_eq!(restore_rules(config, OPERATION).unwrap(), None);
        assert_eq!(unspare(config, OPERATION).unwrap(), None);
        warning
    }

    #[test]
    fn appends_to_existing_entries_and_removes_only_its_own() {
        let theirs = json!({"type": "logical", "plugin": "wal2json"});
        let mut config = json!({"ttl": 30, "ignore_slots": [theirs, slot("a")]});
        protect(&mut config, &[slot("a"), slot("b")]);
        assert_eq!(config["ignore_slots"], json!([theirs, slot("a"), slot("b")]));
        // An administrator adds an entry during the operation.
        config["ignore_slots"].as_array_mut().unwrap().push(slot("c"));
        undo(&mut config);
        assert_eq!(config, json!({"ttl": 30, "ignore_slots": [theirs, slot("a"), slot("c")]}));
    }

    #[test]
    fn rules_set_in_the_meantime_are_preserved() {
        let mut config = json!({"postgresql": {"pg_hba": ["local all all peer"]}});
        protect(&mut config, &[slot("a")]);
        config["postgresql"]["pg_hba"] = json!(["theirs"]);
        assert_eq!(stage(&config, OPERATION), Rules::There);
        let note = undo(&mut config).unwrap();
        assert!(note.contains("local all all peer"), "{note}");
        assert_eq!(config, json!({"postgresql": {"pg_hba": ["theirs"]}}));
    }

    #[test]
    fn at_the_end_the_rules_may_stay_out_and_are_remembered() {
        let mut config = json!({"postgresql": {"pg_hba": ["local all all peer"]}});
        protect(&mut config, &[slot("a")]);
        let patch = unspare(&config, OPERATION).unwrap().unwrap();
        apply(&mut config, &patch);
        assert_eq!(unspare(&config, OPERATION).unwrap(), None, "done");
        assert!(config.get("ignore_slots").is_none() && rules(&config).is_none());
        assert_eq!(config[KEY][OPERATION]["pg_hba"], json!(["local all all peer"]));
        assert!(is_released(&config));
    }

    #[test]
    fn only_permanent_and_ignored_slots_are_kept() {
        let cdc = Consumer {
            slot: "cdc".into(),
            database: "app".into(),
            plugin: "pgoutput".into(),
            ..Consumer::default()
        };
        for (config, expected) in [
            (json!({}), false),
            (
                json!({"ignore_slots": [{"name": "other"}, {"plugin": "wal2json"}, {"type": "physical"}]}),
                false,
            ),
            (json!({"ignore_slots": [{"type": "logical", "database": "app"}]}), true),
            (json!({"slots": {"cdc": {"database": "app", "plugin": "pgoutput"}}}), true),
            (json!({"slots": {"cdc": {"database": "app", "plugin": "wal2json"}}}), false),
            (json!({"postgresql": {"use_slots": false}}), true),
        ] {
            assert_eq!(keeps_logical_slot(&config, &cdc), expected, "{config}");
        }
    }

    #[test]
    fn ignore_slots_must_be_a_list() {
        let config = json!({"ignore_slots": {"name": "a"}});
        let error = spare(&config, OPERATION, &[slot("b")]).unwrap_err();
        assert!(error.is(Code::PatroniConfigurationChanged) && error.message.contains("ignore_slots"));
    }

    proptest! {
        #[test]
        fn undo_restores_the_exact_configuration(
            had in prop::option::of(prop::collection::vec("[abc]", 0..3)),
            rules in prop::option::of(prop::collection::vec("local [a-z]{1,3}", 0..3)),
            slots in prop::collection::vec("[a-e]", 1..4),
            other in any::<bool>(),
        ) {
            let mut config = json!({"ttl": 20, "postgresql": {"parameters": {"wal_level": "logical"}}});
            if let Some(had) = had {
                let mut names = had; names.sort(); names.dedup();
                config["ignore_slots"] = names.iter().map(|name| slot(name)).collect();
            }
            if let Some(rules) = rules {
                config["postgresql"]["pg_hba"] = json!(rules);
            }
            if other {
                config[KEY] = json!({"other-1": {"ignore_slots": [], "had_ignore_slots": true}});
            }
            let before = config.clone();
            let mut slots: Vec<Value> = slots.iter().map(|name| slot(name)).collect();
            slots.dedup();
            protect(&mut config, &slots);
            for wanted in &slots {
                prop_assert!(config["ignore_slots"].as_array().unwrap().contains(wanted));
            }
            undo(&mut config);
            prop_assert_eq!(config, before);
        }
    }
}
