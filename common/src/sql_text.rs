//! Splits SQL into tokens, as PostgreSQL does with `standard_conforming_strings = on`. Any text is accepted: a token that
//! lacks its end takes the rest.

/// The kinds of tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// White space.
    Space,
    /// Of either form.
    Comment,
    /// A keyword, or an identifier without quotes.
    Word,
    /// An identifier in double quotes.
    Quoted,
    /// A string constant of any form, with its prefix.
    String,
    /// A numeric constant.
    Number,
    /// Such as `$1`.
    Parameter,
    /// Such as `<=`.
    Operator,
    /// Any other character, or one of `::`, `:=` and `..`.
    Punctuation,
}

const OPERATORS: &str = "+-*/<>=~!@#%^&|`?";

/// The tokens, which together are the whole text.
pub fn tokens(mut sql: &str) -> impl Iterator<Item = (Kind, &str)> {
    std::iter::from_fn(move || {
        let (kind, length) = first(sql)?;
        let (token, rest) = sql.split_at(length);
        sql = rest;
        Some((kind, token))
    })
}

fn first(sql: &str) -> Option<(Kind, usize)> {
    let run = |from: usize, belongs: fn(char) -> bool| {
        sql[from..].find(|c| !belongs(c)).map_or(sql.len(), |end| from + end)
    };
    Some(match sql.as_bytes() {
        [] => return None,
        [b'-', b'-', ..] => (Kind::Comment, run(0, |c| c != '\n' && c != '\r')),
        [b'/', b'*', ..] => (Kind::Comment, comment(sql)),
        [b'\'', ..] => (Kind::String, quoted(sql, 0, false)),
        [b'e' | b'E', b'\'', ..] => (Kind::String, quoted(sql, 1, true)),
        [b'b' | b'B' | b'x' | b'X' | b'n' | b'N', b'\'', ..] => (Kind::String, quoted(sql, 1, false)),
        [b'u' | b'U', b'&', b'\'', ..] => (Kind::String, quoted(sql, 2, false)),
        [b'"', ..] => (Kind::Quoted, quoted(sql, 0, false)),
        [b'$', b'0'..=b'9', ..] => (Kind::Parameter, run(1, |c| c.is_ascii_digit())),
        [b'$', ..] => dollar_quoted(sql).map_or((Kind::Punctuation, 1), |length| (Kind::String, length)),
        [b'0', b'x' | b'X' | b'o' | b'O' | b'b' | b'B', digit, ..] if digit.is_ascii_hexdigit() => {
            (Kind::Number, run(2, |c| c.is_ascii_hexdigit() || c == '_'))
        }
        [b'0'..=b'9', ..] | [b'.', b'0'..=b'9', ..] => (Kind::Number, number(sql.as_bytes())),
        [b':', b':' | b'=', ..] | [b'.', b'.', ..] => (Kind::Punctuation, 2),
        [c, ..] if c.is_ascii_whitespace() => (Kind::Space, run(0, |c| c.is_ascii_whitespace())),
        [c, ..] if is_in_word(char::from(*c)) => (Kind::Word, run(0, |c| is_in_word(c) || c == '$')),
        [c, ..] if OPERATORS.contains(char::from(*c)) => {
            (Kind::Operator, operator(&sql[..run(0, |c| OPERATORS.contains(c))]))
        }
        _ => (Kind::Punctuation, 1),
    })
}

fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || !c.is_ascii()
}

/// Comments nest.
fn comment(sql: &str) -> usize {
    let (mut depth, mut at) = (0, 0);
    while let Some(pair) = sql.as_bytes().get(at..at + 2) {
        match pair {
            b"/*" => depth += 1,
            b"*/" if depth == 1 => return at + 2,
            b"*/" => depth -= 1,
            _ => {
                at += 1;
                continue;
            }
        }
        at += 2;
    }
    sql.len()
}

/// The quote is at `start`. Doubled quotes belong to the token.
fn quoted(sql: &str, start: usize, has_escapes: bool) -> usize {
    let bytes = sql.as_bytes();
    let mut at = start + 1;
    while let Some(byte) = bytes.get(at) {
        let is_quote = *byte == bytes[start];
        if is_quote && bytes.get(at + 1) != Some(byte) {
            return at + 1;
        }
        at += if is_quote || has_escapes && *byte == b'\\' { 2 } else { 1 };
    }
    sql.len()
}

fn dollar_quoted(sql: &str) -> Option<usize> {
    let tag = sql[1..].trim_start_matches(is_in_word).strip_prefix('$').map(|rest| sql.len() - rest.len())?;
    Some(sql[tag..].find(&sql[..tag]).map_or(sql.len(), |end| tag + end + tag))
}

fn number(sql: &[u8]) -> usize {
    let mut at = 0;
    loop {
        at += match &sql[at..] {
            [b'.', b'.', ..] => return at,
            [b'0'..=b'9' | b'.', ..] | [b'_' | b'e' | b'E', b'0'..=b'9', ..] => 1,
            [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => 2,
            _ => return at,
        };
    }
}

/// An operator ends before a comment. One of SQL's own characters alone cannot end with a sign.
fn operator(characters: &str) -> usize {
    let end = ["--", "/*"].iter().filter_map(|start| characters.find(start)).min();
    let operator = &characters[..end.unwrap_or(characters.len())];
    if operator.contains(|c| "~!@#%^&|`?".contains(c)) {
        return operator.len();
    }
    operator.trim_end_matches(['+', '-']).len().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_end_where_the_server_ends_them() {
        for expected in [
            &["a", "=", "-", "1.5e-3", "AND", " ", "b", "::", "int"][..],
            &["/* a /* b */ c */", "E'x\\'y'", ",", "'it''s'", "--c", "\r", "\"a\"\"b\""],
            &["$t$ $$ $t$", "$1", "OR", " ", "é$1", "->>", "U&'x'"],
            &["1", "..", "10", "<", "/* cut"],
        ] {
            assert_eq!(Vec::from_iter(tokens(&expected.concat()).map(|(_, token)| token)), expected);
        }
    }
}
