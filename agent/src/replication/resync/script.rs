//! Decides how each statement of a maintenance script runs.

use pgleap_system::error::{Code, Result, StepError};

/// Parameters that would hide a statement from pgleap, or change how the script is read.
const RESERVED: [&str; 9] = [
    "ALL",
    "APPLICATION_NAME",
    "AUTHORIZATION",
    "CLIENT_ENCODING",
    "EVENT_TRIGGERS",
    "PGLEAP",
    "SESSION_REPLICATION_ROLE",
    "STANDARD_CONFORMING_STRINGS",
    "TRANSACTION",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// Shares a transaction with its neighbors.
    Atomic,
    /// Cannot run in a transaction.
    Alone,
    /// `CREATE INDEX CONCURRENTLY` that may have a string constant. Parsing one runs the checks of a user's domain as the
    /// session's role, so the index is built in the sandbox instead, in a transaction of its own.
    Sandboxed,
    /// `SET` or `RESET`.
    Setting,
    Begin,
    Commit,
}

#[derive(Debug)]
pub(super) struct Statement {
    pub text: String,
    pub kind: Kind,
}

/// Takes the text and the outline of each statement, as `split` of `text.sql` returns them.
pub(super) fn plan<'a>(statements: impl IntoIterator<Item = (&'a str, &'a str)>) -> Result<Vec<Statement>> {
    let mut planned = Vec::new();
    let mut is_open = false;
    for (text, outline) in statements {
        let refuse = |hint| refusal(format!("cannot run {}", label(planned.len(), text)), hint);
        let kind = classify(text, outline).map_err(refuse)?;
        match kind {
            Kind::Alone | Kind::Sandboxed if is_open => return Err(refuse("Move it behind the COMMIT.")),
            Kind::Begin => is_open = true,
            Kind::Commit => is_open = false,
            _ => {}
        }
        planned.push(Statement { text: text.to_owned(), kind });
    }
    if is_open {
        return Err(refusal("the script ends within a transaction".into(), "Add COMMIT."));
    }
    if !planned.iter().any(|one| matches!(one.kind, Kind::Atomic | Kind::Alone | Kind::Sandboxed)) {
        return Err(refusal("the script has no statement to run".into(), "See docs/maintenance.md."));
    }
    Ok(planned)
}

/// Names a statement by its number and its first words. Every viewer may see that, so it has no constants.
pub(super) fn label(index: usize, text: &str) -> String {
    let start = text.split(['\'', '$', '(']).next().unwrap_or_default();
    format!("statement {} ({:.80})", index + 1, Vec::from_iter(start.split_whitespace().take(5)).join(" "))
}

pub(super) fn refusal(message: String, hint: &str) -> StepError {
    StepError::new(Code::MaintenanceFailed, message).with_hint(hint)
}

/// The error is a hint.
fn classify(text: &str, outline: &str) -> Result<Kind, &'static str> {
    let outline = outline.to_ascii_uppercase();
    if outline.starts_with('\\') {
        return Err("Remove psql's meta-commands. The script always stops at the first error.");
    }
    let words = outline.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty());
    match Vec::from_iter(words.take(4))[..] {
        ["BEGIN" | "START", ..] => Ok(Kind::Begin),
        ["COMMIT" | "END"] | ["COMMIT" | "END", "WORK" | "TRANSACTION"] => Ok(Kind::Commit),
        ["SET" | "RESET", "SESSION" | "LOCAL", name, ..] | ["SET" | "RESET", name, ..]
            if RESERVED.contains(&name) =>
        {
            Err("pgleap needs its own value of this parameter. To choose a role, use SET ROLE.")
        }
        ["SET" | "RESET", ..] => Ok(Kind::Setting),
        ["VACUUM" | "ANALYZE" | "ANALYSE" | "CLUSTER" | "REINDEX" | "REPACK", ..]
        | ["DROP", "INDEX", "CONCURRENTLY", ..] => Ok(Kind::Alone),
        ["CREATE", "INDEX", "CONCURRENTLY", ..] | ["CREATE", "UNIQUE", "INDEX", "CONCURRENTLY"] => {
            Ok(if text.contains(['\'', '$']) { Kind::Sandboxed } else { Kind::Alone })
        }
        [
            "CREATE" | "ALTER" | "DROP",
            "DATABASE" | "TABLESPACE" | "ROLE" | "USER" | "GROUP" | "SYSTEM" | "EVENT" | "SUBSCRIPTION"
            | "PUBLICATION",
            ..,
        ] => Err("Maintenance covers the schema of one database; see docs/ddl.md for other objects."),
        [
            "CREATE" | "ALTER" | "DROP" | "COMMENT" | "GRANT" | "REVOKE" | "REFRESH" | "LOCK" | "DO" | "CALL"
            | "SELECT",
            ..,
        ] => Ok(Kind::Atomic),
        ["INSERT" | "UPDATE" | "DELETE" | "MERGE" | "TRUNCATE" | "COPY" | "WITH", ..] => {
            Err("Both clusters must have the same rows. Write them on the cluster that accepts writes.")
        }
        _ => Err("See docs/maintenance.md for the statements that a script can have."),
    }
}

#[cfg(test)]
mod tests {
    use super::Kind::{Alone, Atomic, Begin, Commit, Setting};
    use super::*;

    fn kinds(script: &str) -> Result<Vec<Kind>> {
        Ok(plan(script.split("; ").map(|text| (text, text)))?.iter().map(|one| one.kind).collect())
    }

    #[test]
    fn statements_are_classified() {
        let script = "set role app; begin; alter table t alter id type bigint; commit; VACUUM(____) t; \
            create unique\nindex concurrently on t (_); refresh materialized view concurrently v";
        assert_eq!(kinds(script).unwrap(), [Setting, Begin, Atomic, Commit, Alone, Alone, Atomic]);
    }

    #[test]
    fn a_script_is_refused_as_a_whole() {
        for (script, expected) in [
            ("drop index a; delete from t where name = 'secret'", "statement 2 (delete from t where name)"),
            ("begin; drop index a; rollback", "statement 3"),
            ("begin; drop index a", "within a transaction"),
            ("begin; vacuum; commit", "statement 2"),
            ("set local pgleap.local = internal; drop index a", "statement 1"),
            ("set session authorization app; drop index a", "statement 1"),
            ("alter role a password 'secret'", "(alter role a password)"),
            ("\\set ON_ERROR_STOP on\ndrop index a", "statement 1"),
            ("set work_mem = 1000", "no statement"),
        ] {
            let error = kinds(script).unwrap_err();
            assert!(error.message.contains(expected), "{script}: {error}");
        }
    }
}
