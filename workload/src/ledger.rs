//! What a node has run during an operation. `pg_stat_statements` evicts entries and can be reset, so its readings are added
//! up here.

use std::collections::BTreeMap;

use pgleap_proto::workload::{LoggedError, Statement, Work};
use serde::{Deserialize, Serialize};

use crate::message::{RAISED, masked};
use crate::statement::{is_pgleaps, key_of, normalized};
use crate::tokens::{Kind, may_escape_quote, read};

/// A window ends when it has this many calls.
pub const WINDOW_CALLS: f64 = 30.0;
/// Beyond this, the statements with the fewest calls go. An application that gives each temporary table a new name has no
/// end of them.
pub const MAX_STATEMENTS: usize = 50_000;
const MAX_ERRORS: usize = 1_000;
/// How the messages begin that say nothing about the version. A log in plain text has no SQLSTATE.
const ORDINARY: [&str; 15] = [
    "canceling ",
    "deadlock ",
    "could not serialize ",
    "could not obtain lock",
    "duplicate key ",
    "new row ",
    "null value ",
    "insert or update ",
    "update or delete ",
    "current transaction is aborted",
    "cannot execute ",
    "prepared statement ",
    "invalid input ",
    "value too long",
    "division by zero",
];

/// The sums of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ledger {
    /// The latest reading of each entry, with the id of its statement. That is empty if the entry is ignored.
    entries: BTreeMap<String, (String, Work)>,
    /// By id, each with the work of its unfinished window.
    statements: BTreeMap<String, (Statement, Work)>,
    errors: BTreeMap<String, LoggedError>,
    has_readings: bool,
}

/// An entry of `pg_stat_statements`.
#[derive(Debug, Clone)]
pub struct Reading {
    /// Identifies it on this server.
    pub key: String,
    /// Its counters.
    pub work: Work,
    /// Needed only for an entry that the ledger does not know: its statement, and those within it. Empty: ignore it.
    pub statements: Vec<Statement>,
}

/// `a + factor * b`.
pub(crate) fn sum(a: Work, factor: f64, b: Work) -> Work {
    Work {
        calls: a.calls + factor * b.calls,
        rows: a.rows + factor * b.rows,
        buffers: a.buffers + factor * b.buffers,
        ms: a.ms + factor * b.ms,
        jit_ms: a.jit_ms + factor * b.jit_ms,
    }
}

impl Ledger {
    /// Whether the text of an entry is not needed.
    pub fn knows(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    /// Adds what has happened since the last reading of all entries.
    pub fn read(&mut self, readings: Vec<Reading>, now: i64) {
        let mut former = std::mem::take(&mut self.entries);
        for Reading { key, work, statements } in readings {
            let (id, before) = former.remove(&key).unwrap_or_else(|| {
                let ids = Vec::from_iter(statements.into_iter().map(|one| self.add(one)));
                (ids.into_iter().next().unwrap_or_default(), Work::default())
            });
            if let Some((statement, window)) = self.statements.get_mut(&id) {
                // A counter that went back was evicted or reset meanwhile.
                let added = if work.calls < before.calls { work } else { sum(work, -1.0, before) };
                statement.total = Some(sum(statement.total.unwrap_or_default(), 1.0, added));
                statement.watched_calls += if self.has_readings { added.calls } else { 0.0 };
                *window = sum(*window, 1.0, added);
            }
            self.entries.insert(key, (id, work));
        }
        self.has_readings = true;
        for (statement, window) in
            self.statements.values_mut().filter(|(_, window)| window.calls >= WINDOW_CALLS)
        {
            statement.peak_buffers = statement.peak_buffers.max(window.buffers / window.calls);
            statement.recent = Some(std::mem::take(window));
            statement.recent_at = now;
        }
        if self.statements.len() > MAX_STATEMENTS {
            let calls = |statement: &Statement| statement.total.map_or(f64::MAX, |total| total.calls);
            let mut all = Vec::from_iter(std::mem::take(&mut self.statements));
            all.sort_by(|(_, (a, _)), (_, (b, _))| calls(b).total_cmp(&calls(a)));
            self.statements = all.into_iter().take(MAX_STATEMENTS).collect();
        }
    }

    /// Adds a statement without work, and returns its id.
    pub fn add(&mut self, statement: Statement) -> String {
        let id = statement.id.clone();
        let is_nested = statement.is_nested;
        let (known, _) = self.statements.entry(id.clone()).or_insert((statement, Work::default()));
        known.is_nested &= is_nested;
        id
    }

    /// Counts an error of the server's log.
    pub fn add_error(&mut self, sql: &str, message: &str, context: &str, now: i64) {
        let tokens = read(sql);
        if is_pgleaps(&tokens) || context.contains("pgleap_") {
            return;
        }
        let Some(text) = crate::tokens::statements(&tokens).next().map(normalized) else { return };
        let key = key_of(&text);
        if self.errors.len() >= MAX_ERRORS && !self.errors.contains_key(&key) {
            let oldest =
                self.errors.iter().min_by_key(|(_, error)| error.last_at).map(|(key, _)| key.clone());
            oldest.and_then(|key| self.errors.remove(&key));
        }
        let is_raised = context.contains("RAISE") || context.contains("ASSERT") || context.contains("PL/P");
        let function = context.lines().find_map(|line| {
            let name =
                line.strip_prefix("PL/pgSQL function ").or_else(|| line.strip_prefix("SQL function \""))?;
            name.split(['(', '"']).next().filter(|name| !name.starts_with("inline_code_block"))
        });
        // A verbose log has the SQLSTATE first.
        let message =
            message.split_once(": ").filter(|(code, _)| code.len() == 5).map_or(message, |(_, rest)| rest);
        let count = self.errors.get(&key).map_or(0.0, |known| known.count) + 1.0;
        // A quote that the client has not escaped turns the rest of a constant into words.
        let is_garbled = tokens.iter().any(|token| token.kind == Kind::String)
            && context.is_empty()
            && [" at or near ", " at end of input"].iter().any(|place| message.contains(place));
        let error = LoggedError {
            key: key.clone(),
            text: if is_garbled || may_escape_quote(&tokens) { String::new() } else { text },
            message: match () {
                () if is_raised => RAISED.to_owned(),
                () if is_garbled => "syntax error".to_owned(),
                () => masked(message),
            },
            function: function.unwrap_or_default().to_owned(),
            is_ordinary: is_raised || ORDINARY.iter().any(|start| message.starts_with(start)),
            count,
            last_at: now,
        };
        self.errors.insert(key, error);
    }

    /// All that it has.
    pub fn into_parts(self) -> (Vec<Statement>, Vec<LoggedError>) {
        (
            self.statements.into_values().map(|(statement, _)| statement).collect(),
            self.errors.into_values().collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(key: &str, calls: f64, buffers: f64) -> Reading {
        let statement = crate::statement::of("shop", "app", &read("SELECT a FROM t WHERE b IN ($1)"));
        Reading {
            key: key.into(),
            work: Work { calls, buffers, ..Work::default() },
            statements: vec![statement],
        }
    }

    #[test]
    fn work_outlasts_evictions_and_resets() {
        let mut ledger = Ledger::default();
        ledger.read(vec![reading("a", 90.0, 900.0), reading("b", 10.0, 100.0)], 1);
        ledger.read(vec![reading("a", 5.0, 10.0)], 2);
        ledger.read(Vec::new(), 3);
        ledger.read(vec![reading("a", 25.0, 50.0)], 4);
        let (statements, _) = ledger.into_parts();
        let [one] = &statements[..] else { panic!("{statements:?}") };
        assert_eq!((one.total.unwrap().calls, one.watched_calls, one.peak_buffers), (130.0, 30.0, 10.0));
        assert_eq!((one.recent.unwrap().buffers, one.recent_at), (60.0, 4));
    }

    #[test]
    fn logged_errors_have_no_values() {
        let mut ledger = Ledger::default();
        for name in ["ann", "bob"] {
            let context = "PL/pgSQL function s.pay(text) line 3 at RAISE";
            ledger.add_error(&format!("SELECT s.pay('{name}')"), &format!("{name} is broke"), context, 1);
        }
        ledger.add_error("SELECT FROM pgleap_0123ab.ddl", "x", "", 1);
        let (_, errors) = ledger.into_parts();
        let [one] = &errors[..] else { panic!("{errors:?}") };
        assert_eq!(
            (&*one.text, &*one.message, &*one.function, one.count),
            ("SELECT s.pay($1)", RAISED, "s.pay", 2.0)
        );

        let mut ledger = Ledger::default();
        ledger.add_error(
            "SELECT FROM t WHERE a = 'O'Brien' AND b = 'ann'",
            "syntax error at or near \"Brien\"",
            "",
            1,
        );
        ledger.add_error(r"SELECT 'it\'s ann'", "deadlock detected", "", 1);
        let errors = format!("{:?}", ledger.into_parts().1);
        assert!(
            errors.contains("syntax error") && !errors.contains("Brien") && !errors.contains("ann"),
            "{errors}"
        );
    }
}
