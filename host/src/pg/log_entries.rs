//! Parses messages of a server's log, in its three formats.
//!
//! The text format has a prefix that every operator configures differently (`log_line_prefix`), so only a
//! role and a database are read from it. A message begins at its severity. DETAIL, HINT and CONTEXT follow in separate lines (elog.c,
//! `send_message_to_server_log`).

use serde_json::Value;

use super::log_files::Format;

/// One message.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Entry {
    /// "ERROR", "DETAIL", "CONTEXT" …, each with its text. The severity comes first.
    pub parts: Vec<(String, String)>,
    /// Empty unless the log has it: in `csvlog`, in `jsonlog`, or with `log_error_verbosity = verbose`.
    pub sqlstate: String,
    /// Of the session. Empty unless the log has them: in its own fields, or as `%u@%d` in the prefix.
    pub role: String,
    /// See `role`.
    pub database: String,
}

/// Labels that begin a message: PostgreSQL's own, and ERROR in the most used translations. Every other label
/// belongs to the message above it.
const SEVERITIES: [&str; 12] = [
    "LOG",
    "ERROR",
    "FATAL",
    "PANIC",
    "WARNING",
    "NOTICE",
    "INFO",
    "FEHLER",
    "ERREUR",
    "ERRO",
    "ERRORE",
    "ОШИБКА",
];
/// Severities that do not mean a failure.
const HARMLESS: [&str; 3] = ["LOG", "NOTICE", "INFO"];
/// Parts of a message besides its severity and text, with their columns in csvlog.
const EXTRA_PARTS: [(&str, usize); 4] = [("DETAIL", 14), ("HINT", 15), ("CONTEXT", 18), ("STATEMENT", 19)];
/// Columns of csvlog (elog.c, `write_csvlog`).
const CSV_ROLE: usize = 1;
const CSV_DATABASE: usize = 2;
const CSV_SEVERITY: usize = 11;
const CSV_SQLSTATE: usize = 12;
const CSV_MESSAGE: usize = 13;

impl Entry {
    /// The text of the part with this label.
    pub fn part(&self, label: &str) -> Option<&str> {
        self.parts.iter().find(|(own, _)| own == label).map(|(_, text)| text.as_str())
    }

    /// The statement that was logged, or that has caused the error.
    pub fn statement(&self) -> Option<&str> {
        let Some(message) = self.part("LOG") else { return self.part("STATEMENT") };
        let timed = message.strip_prefix("duration: ").and_then(|rest| rest.split_once(" ms  "));
        let (kind, statement) = timed.map_or(message, |(_, rest)| rest).split_once(": ")?;
        (kind == "statement" || kind.starts_with("execute ")).then_some(statement)
    }

    /// Whether any part contains this text.
    pub fn mentions(&self, text: &str) -> bool {
        self.parts.iter().any(|(_, part)| part.contains(text))
    }

    /// Whether any part contains this as a separate word: `pg_164` is not in `pg_16401`.
    pub fn mentions_word(&self, word: &str) -> bool {
        let is_word = |c: char| c.is_alphanumeric() || c == '_';
        self.parts.iter().any(|(_, part)| {
            part.match_indices(word).any(|(at, _)| {
                let before = part.get(..at).and_then(|part| part.chars().next_back());
                let after = part.get(at + word.len()..).and_then(|part| part.chars().next());
                !before.is_some_and(is_word) && !after.is_some_and(is_word)
            })
        })
    }

    /// Whether the message reports a failure.
    pub fn is_failure(&self) -> bool {
        let severity = self.parts.first().map_or("", |(label, _)| label.as_str());
        !HARMLESS.contains(&severity) && !severity.starts_with("DEBUG")
    }

    /// The first relation that the message names.
    pub fn table(&self) -> Option<&str> {
        let named = self.parts.iter().find_map(|(_, part)| part.split_once("relation \""));
        // A name may contain quotes. None of the messages has a letter right after the closing quote.
        let (_, rest) = named?;
        let end = rest.match_indices('"').map(|(at, _)| at).find(|at| {
            let next = rest.get(at + 1..).and_then(|rest| rest.chars().next());
            next.is_none_or(|next| !next.is_alphanumeric() && next != '"' && next != '_')
        })?;
        rest.get(..end)
    }

    /// One line for each part. Leaves out statements, because they contain what users wrote.
    pub fn lines(&self) -> Vec<String> {
        let parts = self.parts.iter().filter(|(label, _)| !matches!(label.as_str(), "STATEMENT" | "QUERY"));
        parts.map(|(label, text)| format!("{label}: {}", text.replace('\n', " "))).collect()
    }
}

/// The messages at the end of a file, the oldest first. The first lines may belong to a message that began
/// earlier.
pub fn parse(text: &str, format: Format) -> Vec<Entry> {
    match format {
        Format::Text => parse_text(text),
        Format::Csv => parse_csv(text),
        Format::Json => text.lines().filter_map(parse_json).collect(),
    }
}

fn parse_text(text: &str) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    for line in text.lines() {
        if let Some(more) = line.strip_prefix('\t') {
            if let Some((_, part)) = entries.last_mut().and_then(|entry| entry.parts.last_mut()) {
                part.push('\n');
                part.push_str(more);
            }
            continue;
        }
        let Some((label, rest)) = labelled(line) else { continue };
        let part = (label.to_owned(), rest.trim().to_owned());
        match entries.last_mut() {
            Some(entry) if !SEVERITIES.contains(&label) && !label.starts_with("DEBUG") => {
                entry.parts.push(part);
            }
            _ => {
                let prefix = line.split(label).next().unwrap_or_default();
                let (role, database) =
                    prefix.split(' ').find_map(|word| word.split_once('@')).unwrap_or_default();
                entries.push(Entry {
                    parts: vec![part],
                    sqlstate: leading_sqlstate(rest).to_owned(),
                    role: role.to_owned(),
                    database: database.to_owned(),
                });
            }
        }
    }
    entries
}

/// The code in `42703: column …`, as a verbose text log has it.
fn leading_sqlstate(message: &str) -> &str {
    let is_code = |code: &&str| {
        code.len() == 5
            && code.bytes().all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
            && code.bytes().any(|byte| byte.is_ascii_digit())
    };
    message.split_once(": ").map(|(code, _)| code).filter(is_code).unwrap_or_default()
}

/// The first word in capitals before a colon and two blanks, and the text after them.
fn labelled(line: &str) -> Option<(&str, &str)> {
    line.match_indices(":  ").find_map(|(at, colon)| {
        let label = line.get(..at)?.rsplit(|c: char| !c.is_alphanumeric()).next()?;
        let capitals = !label.contains(char::is_lowercase);
        let begins = label.chars().next().is_some_and(char::is_alphabetic);
        (capitals && begins).then_some((label, line.get(at + colon.len()..)?))
    })
}

fn parse_csv(text: &str) -> Vec<Entry> {
    // Each record begins with its time. The text before the first one may be the rest of a field.
    let dated = |line: &str| {
        let year = line.bytes().take(5).collect::<Vec<_>>();
        year.len() == 5 && year.iter().take(4).all(u8::is_ascii_digit) && year.last() == Some(&b'-')
    };
    let mut from = 0;
    for line in text.split_inclusive('\n') {
        if dated(line) {
            break;
        }
        from += line.len();
    }
    let mut entries = Vec::new();
    let (mut fields, mut field, mut quoted) = (Vec::new(), String::new(), false);
    let mut characters = text.get(from..).unwrap_or_default().chars().peekable();
    while let Some(c) = characters.next() {
        match (c, quoted) {
            ('"', true) if characters.peek() == Some(&'"') => {
                characters.next();
                field.push('"');
            }
            ('"', _) => quoted = !quoted,
            (',', false) => fields.push(std::mem::take(&mut field)),
            ('\n', false) => {
                fields.push(std::mem::take(&mut field));
                entries.extend(of_csv(&fields));
                fields.clear();
            }
            _ => field.push(c),
        }
    }
    entries
}

fn of_csv(fields: &[String]) -> Option<Entry> {
    let field = |at: usize| fields.get(at).cloned();
    let first = (field(CSV_SEVERITY)?, field(CSV_MESSAGE)?);
    let parts = EXTRA_PARTS.iter().filter_map(|(label, at)| Some(((*label).to_owned(), field(*at)?)));
    let parts = parts.filter(|(_, text)| !text.is_empty());
    Some(Entry {
        parts: std::iter::once(first).chain(parts).collect(),
        sqlstate: field(CSV_SQLSTATE)?,
        role: field(CSV_ROLE)?,
        database: field(CSV_DATABASE)?,
    })
}

fn parse_json(line: &str) -> Option<Entry> {
    let value: Value = serde_json::from_str(line).ok()?;
    let text = |key: &str| value.get(key).and_then(Value::as_str).map(str::to_owned);
    let first = (text("error_severity")?, text("message")?);
    let parts =
        EXTRA_PARTS.iter().filter_map(|(label, _)| Some(((*label).to_owned(), text(&label.to_lowercase())?)));
    let [sqlstate, role, database] =
        ["state_code", "user", "dbname"].map(|key| text(key).unwrap_or_default());
    Some(Entry { parts: std::iter::once(first).chain(parts).collect(), sqlstate, role, database })
}

#[cfg(test)]
#[path = "log_entries_tests.rs"]
mod tests;
