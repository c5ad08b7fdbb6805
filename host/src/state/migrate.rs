//! Converts a state directory that an earlier release wrote, when the agent opens its journal.
//!
//! | format | releases | difference from the next format |
//! | --- | --- | --- |
//! | 2 | 0.1 to 0.4 | The journal says whether other agents need an offer to read. From 0.3 on, the write owner of a balancer is a record of its own. |
//!
//! All other records only lack fields whose defaults mean "unknown".
//!
//! The journal gets its new format first, so that no earlier release opens a partly converted directory. The records
//! are checked at every start, which completes an interrupted conversion.

use std::path::Path;

use pgleap_proto::side::Side;
use pgleap_system::error::Result;
use redb::{Database, ReadableTable};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::journal::{FORMAT, META};
use super::records::{self, KeptBalancer, Record};

/// Converts the journal. Leaves one of an unknown format as it is.
pub(super) fn journal(database: &Database) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    let mut meta = transaction.open_table(META)?;
    if meta.get("format")?.is_none_or(|format| format.value() != "2") {
        return Ok(());
    }
    meta.remove("offers")?;
    meta.insert("format", FORMAT)?;
    drop(meta);
    Ok(transaction.commit()?)
}

/// Converts the records. A damaged one is only logged, because the agent must still guard disks and end pauses.
pub(super) fn records(state_dir: &Path) {
    for (operation, name) in records::list::<WriteOwner>(state_dir) {
        if let Err(error) = move_write_owner(state_dir, &operation, &name) {
            tracing::error!(%error, operation, balancer = name, "could not migrate the record of a balancer");
        }
    }
    // Fails if the directory is missing or not empty, which is intended.
    let _ = std::fs::remove_dir(state_dir.join(WriteOwner::DIRECTORY));
}

#[derive(Serialize, Deserialize)]
struct WriteOwner {
    side: Option<Side>,
}

impl Record for WriteOwner {
    const DIRECTORY: &'static str = "write-owners";
}

/// A [`KeptBalancer`] of any format.
#[derive(Serialize, Deserialize)]
struct BalancerFields(Map<String, Value>);

impl Record for BalancerFields {
    const DIRECTORY: &'static str = KeptBalancer::DIRECTORY;
}

fn move_write_owner(state_dir: &Path, operation: &str, name: &str) -> Result<()> {
    // A balancer that has the field was written after the separate record.
    if let Some(BalancerFields(mut fields)) = records::load(state_dir, operation, name)?
        && !fields.contains_key("writer")
        && let Some(WriteOwner { side }) = records::load(state_dir, operation, name)?
    {
        fields.insert("writer".to_owned(), json!(side));
        records::save(state_dir, operation, name, &BalancerFields(fields))?;
    }
    records::remove::<WriteOwner>(state_dir, operation, name)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use pgleap_proto::agent::{FencingToken, finished};
    use pgleap_system::error::Code;
    use redb::{ReadableDatabase, TableDefinition};

    use super::*;
    use crate::state::journal::{Accepted, FILE_NAME, Journal, Start};

    /// As 0.1 to 0.4 wrote it.
    const BALANCER: &str = r#"{"balancer": {"name": "reads", "socket": "/run/haproxy.sock", "backend": "reads",
        "old_servers": ["o2"], "new_servers": ["n2"]}, "percent": 30, "found": {"n2": 0, "o2": 100}, "ending": false}"#;
    /// As 0.1 and 0.2 wrote it, without a diagnostic.
    const FAILED_STEP: &str = r#"{"term":4,"attempt":1,"undo":false,"state":"failed",
        "outcome":{"outcome":{"Failed":{"message":"disk full","evidence":[]}}}}"#;

    fn write_journal(state_dir: &Path, format: &str) {
        let database = Database::create(state_dir.join(FILE_NAME)).unwrap();
        let transaction = database.begin_write().unwrap();
        for (key, value) in [
            ("journal_id", "j-1"),
            ("format", format),
            ("generation", "7"),
            ("group", "g-1"),
            ("offers", "no"),
        ] {
            transaction.open_table(META).unwrap().insert(key, value).unwrap();
        }
        let operations = TableDefinition::<&str, u64>::new("operations");
        transaction.open_table(operations).unwrap().insert("op-1", 4).unwrap();
        let steps = TableDefinition::<(&str, &str), &[u8]>::new("steps");
        transaction.open_table(steps).unwrap().insert(("op-1", "s"), FAILED_STEP.as_bytes()).unwrap();
        transaction.commit().unwrap();
    }

    fn meta(state_dir: &Path, key: &str) -> Option<String> {
        let database = Database::open(state_dir.join(FILE_NAME)).unwrap();
        let table = database.begin_read().unwrap().open_table(META).unwrap();
        table.get_owned(key).unwrap().map(|value| value.value().to_owned())
    }

    fn write_record(state_dir: &Path, kind: &str, name: &str, text: &str) {
        let directory = state_dir.join(kind).join("op-1");
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(format!("{name}.json")), text).unwrap();
    }

    fn balancer(state_dir: &Path, name: &str) -> KeptBalancer {
        records::load(state_dir, "op-1", name).unwrap().unwrap()
    }

    #[test]
    fn journal_keeps_its_identity_tokens_and_outcomes() {
        let directory = tempfile::tempdir().unwrap();
        write_journal(directory.path(), "2");
        for _ in 0..2 {
            let journal = Journal::open(directory.path()).unwrap();
            assert_eq!(journal.identity().journal, "j-1");
            assert_eq!(journal.identity().generation, 7);
            assert_eq!(journal.group().as_deref(), Some("g-1"));
            let start = |term| Start {
                operation: "op-1",
                step: "s",
                token: FencingToken { term, attempt: 1 },
                undo: false,
            };
            assert!(journal.check(start(3)).is_err());
            let Accepted::Ended(ended) = journal.check(start(4)).unwrap() else { panic!("not ended") };
            let Some(finished::Outcome::Failed(failed)) = ended.outcome else { panic!("not failed") };
            assert_eq!(failed.diagnostic().message, "disk full");
        }
        assert_eq!(meta(directory.path(), "format").as_deref(), Some(FORMAT));
        assert_eq!(meta(directory.path(), "offers"), None);
    }

    #[test]
    fn directory_of_an_unknown_format_is_refused_and_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        write_journal(directory.path(), "99");
        write_record(directory.path(), "write-owners", "reads", r#"{"side": "new"}"#);
        let error = Journal::open(directory.path()).unwrap_err().diagnostic();
        assert!(error.is(Code::JournalFailure) && error.message.contains("format 99"), "{error}");
        assert_eq!(meta(directory.path(), "format").as_deref(), Some("99"));
        assert_eq!(records::list::<WriteOwner>(directory.path()).len(), 1);
    }

    #[test]
    fn write_owner_moves_into_the_record_of_its_balancer() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        write_journal(at, "2");
        for name in ["reads", "switching", "unrouted"] {
            write_record(at, "balancers", name, BALANCER);
        }
        write_record(at, "write-owners", "reads", r#"{"side": "new"}"#);
        write_record(at, "write-owners", "switching", r#"{"side": null}"#);
        write_record(at, "write-owners", "unstaged", r#"{"side": "old"}"#);
        Journal::open(at).unwrap();
        let unrouted = balancer(at, "unrouted");
        assert_eq!((unrouted.writer, unrouted.percent), (None, 30));
        assert_eq!(balancer(at, "switching"), unrouted);
        assert_eq!(balancer(at, "reads"), KeptBalancer { writer: Some(Side::New), ..unrouted });
        assert_eq!(records::list::<KeptBalancer>(at).len(), 3);
        assert!(!at.join("write-owners").exists());
    }

    #[test]
    fn leftover_write_owner_does_not_replace_a_later_one() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        write_record(at, "balancers", "reads", BALANCER);
        records::save(at, "op-1", "reads", &balancer(at, "reads")).unwrap();
        write_record(at, "write-owners", "reads", r#"{"side": "old"}"#);
        Journal::open(at).unwrap();
        assert_eq!(balancer(at, "reads").writer, None);
        assert!(!at.join("write-owners").exists());
    }

    #[test]
    fn damaged_record_stops_neither_the_agent_nor_the_other_records() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        for (name, owner) in [("damaged", "{"), ("reads", r#"{"side": "old"}"#)] {
            write_record(at, "balancers", name, BALANCER);
            write_record(at, "write-owners", name, owner);
        }
        Journal::open(at).unwrap();
        assert_eq!(balancer(at, "damaged").writer, None);
        assert_eq!(balancer(at, "reads").writer, Some(Side::Old));
    }
}
