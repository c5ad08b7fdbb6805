//! Reads a file of statements or a server log. The constants stay on this machine.

use std::collections::BTreeMap;
use std::path::Path;

use pgleap_host::pg::log_entries::{self, Entry};
use pgleap_host::pg::log_files::Format;
use pgleap_proto::Diagnostic;
use pgleap_proto::workload::Statement;
use pgleap_system::text_file;
use pgleap_workload::{statement, tokens};

/// The different statements have to fit into one request.
const MAX_BYTES: usize = 12 << 20;

/// The different statements of a file. `database` and `role` are for those whose own the file does not name.
pub(super) fn read(path: &Path, database: &str, role: &str) -> Result<Vec<Statement>, Diagnostic> {
    let bytes = std::fs::read(path).map_err(|error| text_file::unreadable(path, &error))?;
    // A log has the bytes of every client's encoding.
    let text = encoding_rs::UTF_8.decode(&bytes).0;
    let refuse = |what: &str, hint: &str| {
        Err(Diagnostic::unspecified(format!("file \"{}\" {what}", path.display())).with_hint(hint))
    };
    let Some(found) = statements(&text, database, role) else {
        return refuse(
            "ends within a string, a quoted name or a comment",
            "Look for a quote that is not doubled.",
        );
    };
    if found.is_empty() {
        return refuse(
            "contains no statement",
            "A server logs them with log_statement or log_min_duration_statement.",
        );
    }
    if found.iter().any(|one| one.database.is_empty()) {
        return refuse("does not name the database of its statements", "Use --database, and --role.");
    }
    if found.iter().map(|one| one.text.len() + one.database.len() + one.role.len()).sum::<usize>() > MAX_BYTES
    {
        return refuse(
            "has more than 12 MB of different statements",
            "Split it. pgleap adds up the files that it is given.",
        );
    }
    Ok(found)
}

/// None: a script has unbalanced quotes.
fn statements(text: &str, database: &str, role: &str) -> Option<Vec<Statement>> {
    let is_log = |entries: &Vec<Entry>| {
        entries.iter().any(|entry| entry.part("LOG").or(entry.part("ERROR")).is_some())
    };
    let log = [Format::Json, Format::Csv, Format::Text]
        .into_iter()
        .map(|format| log_entries::parse(text, format))
        .find(is_log);
    let mut found = BTreeMap::new();
    let mut add = |sql: &str, own_database: &str, own_role: &str| {
        let database = if own_database.is_empty() { database } else { own_database };
        let role = if own_role.is_empty() { role } else { own_role };
        for one in tokens::statements(&tokens::read(sql)).filter(|one| !statement::is_pgleaps(one)) {
            let all = statement::with_nested(database, role, one);
            found.extend(all.into_iter().map(|statement| (statement.id.clone(), statement)));
        }
    };
    match log {
        Some(entries) => {
            for entry in entries.iter().filter(|entry| !entry.is_failure()) {
                let sql = entry.statement().filter(|sql| tokens::is_complete(sql));
                add(sql.unwrap_or_default(), &entry.database, &entry.role);
            }
        }
        None => add(&Some(sql_of_script(text)).filter(|sql| tokens::is_complete(sql))?, "", ""),
    }
    Some(found.into_values().collect())
}

/// A script for psql has its commands, and the rows of `COPY`, on lines of their own.
fn sql_of_script(text: &str) -> String {
    let mut sql = String::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        // Some of psql's commands send the statement before them.
        let sent = line
            .rsplit_once("\\g")
            .filter(|(_, rest)| !rest.contains(['\'', '"', '$']))
            .map(|(sent, _)| sent);
        match sent {
            _ if line.starts_with('\\') => sql.push(';'),
            Some(sent) => sql.extend([sent, ";"]),
            None => sql += line,
        }
        sql.push('\n');
        let code = line.split("--").next().unwrap_or_default().to_ascii_lowercase();
        let words = Vec::from_iter(code.split([' ', '\t', ';', '(']).filter(|word| !word.is_empty()));
        if words.windows(2).any(|pair| pair == ["from", "stdin"])
            && words[0].trim_start_matches('\\') == "copy"
        {
            lines.by_ref().take_while(|row| *row != "\\.").for_each(drop);
            sql.push(';');
        }
    }
    sql
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_and_stray_quotes_do_not_become_statements() {
        let found = statements(
            "COPY t (a) FROM stdin;\nann's row\n\\.\nSELECT 'bob' \\gset\nSELECT 'cy';",
            "shop",
            "app",
        )
        .unwrap();
        let texts = std::collections::BTreeSet::from_iter(found.iter().map(|one| one.text.as_str()));
        assert_eq!(texts, ["COPY t (a) FROM stdin", "SELECT $1"].into());
        assert_eq!(statements("SELECT 'O'Brien', 'ann';", "shop", "app"), None);
    }

    #[test]
    fn scripts_and_logs_give_the_same_statement() {
        let csv = format!(
            "2027-01-09 10:00:00 UTC,\"app\",\"shop\",,,,,,,,,LOG,00000,\"statement: SELECT a -- x\nFROM t WHERE b = 'ann'\"{}\n",
            ",".repeat(12)
        );
        for (text, database, role) in [
            (
                "\\timing\r\nSELECT a FROM t WHERE b = 'ann';\r\nSELECT a FROM t WHERE b = 'bob'",
                "shop",
                "app",
            ),
            (
                "10:00 [1] app@shop LOG:  duration: 1.0 ms  execute S_1: SELECT a -- x\n\tFROM t WHERE b = $1\n",
                "",
                "",
            ),
            (
                r#"{"user":"app","dbname":"shop","error_severity":"LOG","message":"statement: SELECT a FROM t WHERE b = 1"}"#,
                "",
                "",
            ),
            (&csv, "other", ""),
        ] {
            let found = statements(text, database, role).unwrap();
            let found = Vec::from_iter(found.iter().map(|one| (&*one.database, &*one.role, &*one.text)));
            assert_eq!(found, [("shop", "app", "SELECT a FROM t WHERE b = $1")], "{text}");
        }
    }
}
