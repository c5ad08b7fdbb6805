//! Cuts a client authentication file into lines, fields and names, as hba.c does (`next_token`,
//! `next_field_expand`).

use pgleap_common::pg_version::{Feature, PgVersion};

/// A name in a list, or the only word of a field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Token {
    /// The text in the file, including quotes. A quote that the line leaves open is closed.
    pub raw: String,
    /// The text that PostgreSQL compares.
    pub text: String,
    /// Whether the name begins with a quote. Then keywords, `+` and `@` lose their special meaning, and `/`
    /// keeps it.
    pub quoted: bool,
}

impl Token {
    pub(super) fn is_keyword(&self, word: &str) -> bool {
        !self.quoted && self.text == word
    }

    /// The file whose names this one stands for: `@file`.
    pub(super) fn file(&self) -> Option<&str> {
        self.text.strip_prefix('@').filter(|file| !self.quoted && !file.is_empty())
    }
}

/// A line that is neither empty nor a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Line {
    /// Number of its first line in the file, counted from 1.
    pub number: usize,
    /// The first fields: type, databases, users. An incomplete line or an include has fewer.
    pub fields: Vec<Vec<Token>>,
    /// The rest of the line, as written. A quote that it leaves open is closed.
    pub rest: String,
}

/// The lines with their numbers, as this major reads them. From 14 on, a backslash at the end joins a line
/// with the next, even within a comment.
pub(super) fn lines(text: &str, major: u32) -> Vec<Line> {
    let mut lines = Vec::new();
    let mut open = String::new();
    let mut begun = 1;
    for (at, line) in text.lines().enumerate() {
        if open.is_empty() {
            begun = at + 1;
        }
        // PostgreSQL removes all of them (`pg_strip_crlf`).
        let line = line.trim_end_matches('\r');
        if let Some(part) =
            line.strip_suffix('\\').filter(|_| PgVersion(major).has(Feature::HbaContinuations))
        {
            open.push_str(part);
            continue;
        }
        open.push_str(line);
        lines.extend(cut(begun, &std::mem::take(&mut open)));
    }
    lines.extend(cut(begun, &open));
    lines
}

/// All names in a file that `@` refers to.
pub(super) fn names(text: &str, major: u32) -> Vec<Token> {
    let mut names = Vec::new();
    for line in lines(text, major) {
        let mut scanner = Scanner { rest: &line.rest };
        names.extend(line.fields.into_iter().flatten());
        names.extend(std::iter::from_fn(|| scanner.token()));
    }
    names
}

fn cut(number: usize, line: &str) -> Option<Line> {
    let mut scanner = Scanner { rest: line };
    let mut fields = Vec::new();
    while fields.len() < 3 {
        match scanner.field() {
            Some(field) => fields.push(field),
            None => break,
        }
    }
    let rest = scanner.rest.trim_start();
    let rest = match rest.trim_end() {
        _ if ends_in_quote(rest) => format!("{rest}\""),
        // At the end of a line, a backslash would join it with the next.
        trimmed if trimmed.ends_with('\\') => format!("{trimmed} "),
        trimmed => trimmed.to_owned(),
    };
    (!fields.is_empty()).then_some(Line { number, fields, rest })
}

/// Whether a line ends within quotes. Then everything to its end belongs to the last name.
pub(super) fn ends_in_quote(line: &str) -> bool {
    let mut in_quote = false;
    for c in line.chars() {
        match c {
            '"' => in_quote = !in_quote,
            '#' if !in_quote => return false,
            _ => {}
        }
    }
    in_quote
}

struct Scanner<'l> {
    rest: &'l str,
}

impl Scanner<'_> {
    /// Reads a list of names. A comma after a name continues the list, even if blanks follow.
    fn field(&mut self) -> Option<Vec<Token>> {
        let mut tokens = Vec::new();
        while let Some(token) = self.token() {
            tokens.push(token);
            if !self.rest.starts_with(',') {
                break;
            }
        }
        (!tokens.is_empty()).then_some(tokens)
    }

    fn token(&mut self) -> Option<Token> {
        self.rest = self.rest.trim_start_matches([' ', '\t', '\r', ',']);
        let (mut text, mut saw_quote, mut in_quote, mut was_quote) = (String::new(), false, false, false);
        let quoted = self.rest.starts_with('"');
        let mut end = self.rest.len();
        for (at, c) in self.rest.char_indices() {
            if !in_quote && (matches!(c, ' ' | '\t' | '\r' | ',')) {
                end = at;
                break;
            }
            if !in_quote && c == '#' {
                // The rest of the line is a comment.
                let raw = self.rest.get(..at).unwrap_or_default().to_owned();
                self.rest = "";
                return (saw_quote || !text.is_empty()).then_some(Token { raw, text, quoted });
            }
            // Two quotes within quotes stand for one.
            if c != '"' || was_quote {
                text.push(c);
            }
            was_quote = in_quote && c == '"' && !was_quote;
            if c == '"' {
                in_quote = !in_quote;
                saw_quote = true;
            }
        }
        let (raw, rest) = self.rest.split_at(end);
        self.rest = rest;
        let raw = if in_quote { format!("{raw}\"") } else { raw.to_owned() };
        (saw_quote || !text.is_empty()).then_some(Token { raw, text, quoted })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<Vec<String>> {
        let line = lines(line, 16).remove(0);
        line.fields.iter().map(|field| field.iter().map(|token| token.text.clone()).collect()).collect()
    }

    #[test]
    fn lists_quotes_and_comments_are_cut_as_postgres_cuts_them() {
        assert_eq!(texts(r#"host a,b "c d" md5"#), [vec!["host"], vec!["a", "b"], vec!["c d"]]);
        assert_eq!(texts("host a, b c 1.2.3.4/32 md5"), [vec!["host"], vec!["a", "b"], vec!["c"]]);
        assert_eq!(texts("host a ,b c"), [vec!["host"], vec!["a"], vec!["b"]]);
        assert_eq!(
            texts(r#"host "we""ird,☃" "/^a\d{2,4}$" x"#)[1..],
            [vec!["we\"ird,☃"], vec!["/^a\\d{2,4}$"]]
        );
        assert_eq!(texts("local all all#x"), [["local"], ["all"], ["all"]]);
        assert!(lines("# local all all\n\n  \n", 16).is_empty());
    }

    #[test]
    fn lines_go_on_after_a_backslash_and_keep_their_number() {
        let text = "# c\nlocal all \\\npostgres peer map=x\nhost a b 0.0.0.0/0 trust # no\n";
        let found = lines(text, 14);
        assert_eq!((found[0].number, found[0].rest.as_str()), (2, "peer map=x"));
        assert_eq!((found[1].number, found[1].rest.as_str()), (4, "0.0.0.0/0 trust # no"));
        let commented = "# comment \\\nlocal all all trust";
        assert!(lines(commented, 14).is_empty(), "the comment continues");
        assert_eq!(lines(commented, 13).len(), 1, "and does not before 14");
    }

    #[test]
    fn a_comment_that_ends_in_a_backslash_and_a_blank_joins_nothing() {
        let rest = &lines("local all all peer # C:\\ \nlocal all all md5", 16)[0].rest;
        assert_eq!(rest, "peer # C:\\ ");
    }

    #[test]
    fn a_quote_takes_its_meaning_from_a_keyword() {
        let found = lines(r#"local "all" all peer"#, 16).remove(0);
        assert!(!found.fields[1][0].is_keyword("all") && found.fields[2][0].is_keyword("all"));
        assert_eq!(found.fields[1][0].raw, r#""all""#);
    }
}
