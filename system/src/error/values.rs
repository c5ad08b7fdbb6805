//! Removes the content of rows from texts that leave the host: keys and rows in the messages of servers, and
//! literals in statements.
//!
//! Names of tables, columns and constraints remain, and so do counts. The removed text can still be read on
//! the host: in the server's log, and in the agent's state directory.

use pgleap_common::sql_text::{Kind, tokens};

/// Replaces what was removed from a message.
const MASK: &str = "…";
/// Replaces a literal of a statement.
const LITERAL: &str = "?";

/// Words before a row or its key. In a DETAIL every parenthesis may contain one, whatever the language.
const ROWS: [&str; 4] = ["contains (", " row (", " tuple (", "key ("];
/// Words before a value, which follows after the next colon (elog messages of the input functions, and their
/// contexts).
const BEFORE_VALUES: [&str; 5] =
    ["input syntax for type ", "input value for enum ", "out of range: ", "JSON data, line ", "COPY "];
/// Words before a value in quotes.
const BEFORE_QUOTED: [&str; 2] = ["value \"", "Token \""];
/// Words before a statement or its parameters.
const BEFORE_STATEMENTS: [&str; 7] =
    ["STATEMENT: ", "QUERY: ", "SQL statement ", " statement: ", " execute ", "parameters: ", "parameter $"];

/// The text without values.
pub fn withheld(text: &str) -> String {
    let lines = text.split('\n').map(line);
    lines.collect::<Vec<_>>().join("\n")
}

fn line(text: &str) -> String {
    if let Some(at) = statement_in(text) {
        let (before, after) = text.split_at(at);
        return format!("{}{}", line_of_message(before), statement(after));
    }
    line_of_message(text)
}

/// Where a statement begins.
fn statement_in(text: &str) -> Option<usize> {
    let named = BEFORE_STATEMENTS.iter().filter_map(|words| Some(text.find(words)? + words.len()));
    // DETAIL of a deadlock: "Process 12: UPDATE …".
    let process = text.match_indices("Process ").find_map(|(at, words)| {
        let rest = text.get(at + words.len()..)?;
        let digits = rest.find(|c: char| !c.is_ascii_digit())?;
        (digits > 0 && rest.get(digits..)?.starts_with(": ")).then_some(at + words.len() + digits + 2)
    });
    named.chain(process).min()
}

fn line_of_message(text: &str) -> String {
    let mut text = text.to_owned();
    if let Some(from) = row_in(&text) {
        let to = text.rfind(')').filter(|to| *to >= from).unwrap_or(text.len());
        text.replace_range(from..to, MASK);
    }
    for words in BEFORE_QUOTED {
        if let Some(from) = text.find(words).map(|at| at + words.len()) {
            let to = text.rfind('"').filter(|to| *to >= from).unwrap_or(text.len());
            text.replace_range(from..to, MASK);
        }
    }
    let behind = |words: &&str| {
        let at = text.find(*words)? + words.len();
        // The words may already end with the colon.
        if words.ends_with(": ") { Some(at) } else { Some(at + text.get(at..)?.find(": ")? + 2) }
    };
    if let Some(from) = BEFORE_VALUES.iter().filter_map(behind).min() {
        text.replace_range(from.., MASK);
    }
    text
}

/// Where the values of a key or a row begin, after their parenthesis.
fn row_in(text: &str) -> Option<usize> {
    let keyed = text.find("=(").map(|at| at + 2);
    // The values of a key follow after the names of its columns.
    let names = |at: usize| {
        let rest = text.get(at..).unwrap_or_default();
        rest.find(')').is_some_and(|end| rest.get(end..).is_some_and(|rest| rest.starts_with(")=(")))
    };
    let detail = text.find("DETAIL: ").map(|at| at + 8);
    let any = detail.and_then(|from| {
        let groups = text.get(from..)?.match_indices('(');
        groups.map(|(at, _)| from + at + 1).find(|at| !names(*at))
    });
    let rows = ROWS.iter().flat_map(|words| text.match_indices(words).map(|(at, words)| at + words.len()));
    rows.filter(|at| !names(*at)).chain(keyed).chain(any).min()
}

/// A statement without its literals and comments. A truncated statement may end in the middle of one.
pub fn statement(sql: &str) -> String {
    let mut previous = Kind::Space;
    let shown = |(kind, text)| match (std::mem::replace(&mut previous, kind), kind) {
        (_, Kind::Comment) | (Kind::Number, Kind::Word) => "",
        (_, Kind::String | Kind::Number) => LITERAL,
        _ => text,
    };
    tokens(sql).map(shown).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn values_are_masked_and_names_stay() {
        let cases = [
            ("DETAIL:  Key (email)=(ann@x.org) already exists.", "DETAIL:  Key (email)=(…) already exists."),
            (
                "DETAIL:  Key (a, b)=(1, x)) is not present in table \"t\".",
                "DETAIL:  Key (a, b)=(…) is not present in table \"t\".",
            ),
            ("DETAIL:  Failing row contains (1, ann, null).", "DETAIL:  Failing row contains (…)."),
            (
                "DETAIL:  Fehlgeschlagene Zeile enthält (1, ann).",
                "DETAIL:  Fehlgeschlagene Zeile enthält (…).",
            ),
            (
                "DETAIL:  Existing local row (1, ann); remote row (1, bob); replica identity (id)=(1).",
                "DETAIL:  Existing local row (…).",
            ),
            (
                "shop: public.t: 1 rows: key (7): missing on the new leader",
                "shop: public.t: 1 rows: key (…): missing on the new leader",
            ),
            (
                "db error: ERROR: invalid input syntax for type integer: \"ann\"",
                "db error: ERROR: invalid input syntax for type integer: …",
            ),
            (
                "ERROR:  value \"12345678901\" is out of range for type integer",
                "ERROR:  value \"…\" is out of range for type integer",
            ),
            ("CONTEXT:  COPY t, line 1, column a: \"ann\"", "CONTEXT:  COPY t, line 1, column a: …"),
            ("CONTEXT:  JSON data, line 1: {\"name\": ann...", "CONTEXT:  JSON data, line 1: …"),
            ("DETAIL:  Token \"ann\" is invalid.", "DETAIL:  Token \"…\" is invalid."),
            (
                "DETAIL:  Process 12: UPDATE t SET a = 'ann' WHERE id = 5",
                "DETAIL:  Process 12: UPDATE t SET a = ? WHERE id = ?",
            ),
            (
                "LOG:  duration: 5.1 ms  statement: SELECT 'ann'",
                "LOG:  duration: 5.1 ms  statement: SELECT ?",
            ),
            (
                "ERROR: duplicate key\nDETAIL: Key (id)=(1) already exists.\nHINT: none",
                "ERROR: duplicate key\nDETAIL: Key (id)=(…) already exists.\nHINT: none",
            ),
        ];
        for (text, expected) in cases {
            assert_eq!(withheld(text), expected);
        }
        for text in [
            "ERROR:  duplicate key value violates unique constraint \"t_pkey\"",
            "processing remote data for replication origin \"pg_16401\" during message type \"INSERT\" for replication target relation \
             \"public.t\" in transaction 741, finished at 0/1A2B3C",
            "connecting to the agent of host db1 at 10.0.0.1:7420 (is pgleap-agent running there?): timed out",
            "FATAL:  could not open file \"global/pg_filenode.map\": Permission denied",
            "table public.t of database \"app\" has another replica identity while the operation lasts",
        ] {
            assert_eq!(withheld(text), text);
        }
    }

    #[test]
    fn statements_lose_their_literals() {
        let cases = [
            ("UPDATE t2 SET a = 'x''y', b=-1.5e3 WHERE id = $1", "UPDATE t2 SET a = ?, b=-? WHERE id = $1"),
            ("SELECT E'it\\'s', $$a'b$$, $t$ $$ $t$, \"1'a\", c1", "SELECT ?, ?, ?, \"1'a\", c1"),
            ("SELECT 1 -- for ann\n, 2 /* and bob */ + 3", "SELECT ? \n, ?  + ?"),
            ("INSERT INTO t VALUES ('cut of", "INSERT INTO t VALUES (?"),
        ];
        for (sql, expected) in cases {
            assert_eq!(statement(sql), expected);
        }
    }

    proptest! {
        #[test]
        fn no_value_of_a_key_or_a_literal_is_left(
            before in "[a-z(\")=: ]{0,12}",
            value in "[a-z'\\\\()$, \"]{0,8}canary[a-z()$, \"]{0,8}",
        ) {
            let detail = format!("{before} DETAIL:  Key (a)=({value}) already exists.");
            prop_assert!(!withheld(&detail).contains("canary"), "{}", withheld(&detail));
            let sql = format!("SELECT * FROM t WHERE a = '{}' AND b", value.replace('\'', "''"));
            prop_assert!(!statement(&sql).contains("canary"), "{}", statement(&sql));
        }
    }
}
