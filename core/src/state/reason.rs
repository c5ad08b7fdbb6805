//! The stored form of an error.

use std::fmt::{self, Display};

use pgleap_proto::{Code, Diagnostic};

/// Why something failed or waits, as the log and snapshots store it.
///
/// It is flattened into its record as two keys: the whole text under the key that every release reads, and
/// the optional `diagnostic`, which releases 66cae84 and d7a66c2 neither write nor read.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Reason {
    text: String,
    diagnostic: Option<Box<Diagnostic>>,
}

impl Reason {
    /// Message, detail and hint as one text.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Whether there is no reason.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty()
    }

    /// Whether it was raised with this code.
    pub fn is(&self, code: Code) -> bool {
        self.diagnostic.as_ref().is_some_and(|diagnostic| diagnostic.is(code))
    }

    /// The diagnostic, or the text of an earlier release as one.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::or_text(self.diagnostic.as_deref(), &self.text)
    }

    /// Puts `context: ` before the message.
    pub(super) fn context(&self, context: impl Display) -> Reason {
        self.diagnostic().context(context).into()
    }

    pub(super) fn into_parts(self) -> (String, Option<Box<Diagnostic>>) {
        (self.text, self.diagnostic)
    }
}

impl From<Diagnostic> for Reason {
    fn from(diagnostic: Diagnostic) -> Reason {
        let text = diagnostic.to_string();
        Reason { text, diagnostic: (!diagnostic.is_legacy()).then(|| Box::new(diagnostic)) }
    }
}

impl Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Defines a module for `#[serde(flatten, with = "…")]` that stores a [`Reason`]'s text under a key.
macro_rules! stored_under {
    ($module:ident, $key:ident) => {
        pub(super) mod $module {
            use serde::{Deserialize, Deserializer, Serialize, Serializer};

            use super::{Diagnostic, Reason};

            #[derive(Serialize, Deserialize)]
            struct Stored {
                $key: String,
                #[serde(default, skip_serializing_if = "Option::is_none")]
                diagnostic: Option<Box<Diagnostic>>,
            }

            pub fn serialize<S: Serializer>(reason: &Reason, serializer: S) -> Result<S::Ok, S::Error> {
                let (text, diagnostic) = reason.clone().into_parts();
                Stored { $key: text, diagnostic }.serialize(serializer)
            }

            pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Reason, D::Error> {
                let Stored { $key: text, diagnostic } = Stored::deserialize(deserializer)?;
                Ok(Reason { text, diagnostic })
            }
        }
    };
}

stored_under!(as_reason, reason);
stored_under!(as_message, message);

/// Stores an optional [`Reason`] under the key `blocked`.
pub(super) mod as_blocked {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::{Diagnostic, Reason};

    #[derive(Serialize, Deserialize)]
    struct Stored {
        blocked: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        diagnostic: Option<Box<Diagnostic>>,
    }

    pub fn serialize<S: Serializer>(reason: &Option<Reason>, serializer: S) -> Result<S::Ok, S::Error> {
        let (blocked, diagnostic) = reason.clone().map(Reason::into_parts).unzip();
        Stored { blocked, diagnostic: diagnostic.flatten() }.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Reason>, D::Error> {
        let Stored { blocked, diagnostic } = Stored::deserialize(deserializer)?;
        Ok(blocked.map(|text| Reason { text, diagnostic }))
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;
    use crate::state::samples::{self, envelope};
    use crate::state::{Command, Outcome, Position, State, Status, StepState, Verb};

    const RELEASED_TEXT: &str = "PostgreSQL of node n1 did not start in /data";

    fn reworded() -> Diagnostic {
        Diagnostic::new(Code::ServerDown, RELEASED_TEXT).with_hint("Any wording.")
    }

    /// Asserts that a record is written again as it was read.
    fn read<T: Serialize + DeserializeOwned>(record: Value) -> T {
        let value = serde_json::from_str(&record.to_string()).unwrap();
        assert_eq!(serde_json::to_value(&value).unwrap(), record);
        value
    }

    /// The codes of the stop and of its event after `failure`, read from a snapshot.
    fn codes_after(failure: Command) -> [String; 2] {
        let plan = samples::plan("c", vec![samples::step("s", "h1", "h1:1", &[])]);
        let start = Command::StartOperation { id: "c-1".into(), plan, generation: 0 };
        let mut state = State::default();
        for (index, command) in (1..).zip([start, samples::start_step("c-1", "s", Verb::Do), failure]) {
            let command = read(serde_json::to_value(command).unwrap());
            state.apply(Position { index, term: 1 }, &envelope(index, command)).unwrap();
        }
        let restored = State::restore(&state.snapshot().unwrap()).unwrap();
        assert_eq!(restored, state);
        let operation = &restored.operations["c-1"];
        let Status::Stopped(stop) = &operation.status else { panic!("{:?}", operation.status) };
        [
            crate::codes::shown(crate::codes::Occasion::Step("s"), &stop.reason.diagnostic()),
            operation.events.code(operation.events.iter().next_back().unwrap()),
        ]
    }

    #[test]
    fn released_record_gets_its_code_by_text() {
        let failure = read(json!({
            "kind": "step-finished", "operation": "c-1", "step": "s", "attempt": 1, "agent": null,
            "outcome": { "failed": { "message": RELEASED_TEXT, "evidence": [] } },
        }));
        assert_eq!(codes_after(failure), ["PGL-2106", "PGL-2106"]);
    }

    #[test]
    fn new_record_gets_its_code_whatever_its_wording() {
        let outcome = Outcome::Failed { message: reworded().into(), evidence: Vec::new() };
        assert_eq!(serde_json::to_value(&outcome).unwrap()["failed"]["message"], reworded().to_string());
        assert_eq!(codes_after(samples::end_step("c-1", "s", 1, outcome)), ["PGL-2101", "PGL-2101"]);
    }

    #[test]
    fn records_keep_their_released_keys() {
        let run = |blocked: Value| {
            let at = "2026-01-01T00:00:00Z";
            json!({ "started": { "verb": "do", "attempt": 1, "term": 1, "at": at, "blocked": blocked } })
        };
        let blocked = |record: Value| match read(record) {
            StepState::Started(run) => run.blocked.map(|reason| reason.diagnostic()),
            other => panic!("{other:?}"),
        };
        assert_eq!(blocked(run(Value::Null)), None);
        assert_eq!(blocked(run(json!("x"))), Some(Diagnostic::or_text(None, "x")));
        let mut typed = run(json!(reworded().to_string()));
        typed["started"]["diagnostic"] = serde_json::to_value(reworded()).unwrap();
        assert_eq!(blocked(typed), Some(reworded()));

        assert_eq!(read::<Status>(json!("at-gate")), Status::Ready);
        read::<StepState>(json!({ "failed": { "verb": "undo", "message": "x" } }));
        read::<Command>(json!({ "kind": "not-ready", "operation": "c-1", "reason": "x", "evidence": [] }));
        read::<Status>(json!({ "stopped": {
            "step": null, "reason": "x", "evidence": [],
            "cancelling": false, "finishing": false, "failover": false,
        } }));
    }
}
