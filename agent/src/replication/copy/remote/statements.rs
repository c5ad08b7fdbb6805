//! Splits a dump into statements. All names in it are quoted, so every other word is a keyword.

use crate::replication::copy::script::token_length;

pub struct Statement<'a> {
    /// The comment `-- Name: …; Type: …; Schema: …; Owner: …` of its entry. Empty: it belongs to none.
    pub header: &'a str,
    /// With its semicolon.
    pub text: &'a str,
    /// Without comments and white space.
    pub tokens: Vec<&'a str>,
}

/// The comment that follows the last entry.
pub const END: &str = "-- PostgreSQL database dump complete\n";

impl Statement<'_> {
    /// No name that precedes it in the header can imitate it.
    pub fn owner(&self) -> Option<&str> {
        let (_, rest) = self.header.trim_end_matches('\n').rsplit_once("; Owner: ")?;
        rest.split("; Tablespace: ").next().filter(|owner| !owner.is_empty())
    }

    /// The role of a grant, a revocation or a change of owner.
    pub fn recipient(&self) -> Option<String> {
        match self.tokens[..] {
            ["GRANT" | "REVOKE", ..] | ["ALTER", "DEFAULT", ..] | ["ALTER", .., "OWNER", "TO", _, ";"] => {
                let at = self.tokens.iter().rposition(|token| ["TO", "FROM"].contains(token))?;
                unquoted(self.tokens.get(at + 1)?)
            }
            _ => None,
        }
    }
}

pub fn unquoted(token: &str) -> Option<String> {
    Some(token.strip_prefix('"')?.strip_suffix('"')?.replace("\"\"", "\""))
}

fn next_token(script: &str) -> &str {
    let mut length = script.find(|c: char| !c.is_ascii_alphabetic() && c != '_').unwrap_or(script.len());
    while length == 0 || script.starts_with('"') && script[length..].starts_with('"') {
        length += token_length(&script[length..]);
    }
    &script[..length]
}

pub fn split(script: &str) -> Vec<Statement<'_>> {
    let (mut statements, mut tokens, mut header) = (Vec::new(), Vec::new(), "");
    let (mut start, mut at, mut depth) = (0, 0, 0);
    while at < script.len() {
        let token = next_token(&script[at..]);
        at += token.len();
        if token.starts_with("--") || token.trim().is_empty() {
            if tokens.is_empty() {
                start = at;
                if token.starts_with("-- Name: ") || token == END {
                    header = if token == END { "" } else { token };
                }
            }
            continue;
        }
        tokens.push(token);
        match token {
            // Rules and SQL functions contain statements.
            "(" | "ATOMIC" | "CASE" => depth += 1,
            ")" | "END" => depth -= 1,
            ";" if depth == 0 => {
                // This precedes the header of the entry for which it is meant.
                let header = if script[start..].starts_with("SET default_") { "" } else { header };
                statements.push(Statement {
                    header,
                    text: &script[start..at],
                    tokens: std::mem::take(&mut tokens),
                });
                start = at;
            }
            _ => {}
        }
    }
    statements.extend((!tokens.is_empty()).then(|| Statement { header, text: &script[start..], tokens }));
    statements
}
