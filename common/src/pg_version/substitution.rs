//! Lets a server run SQL that names functions and catalogs which it does not have under these names. Text of users is
//! always quoted, and quoted text is never changed.

use std::borrow::Cow;

/// What a name of the newest version stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Substitute {
    /// Another name of the function.
    Function(&'static str),
    /// A query that replaces the catalog or view where it is read.
    Query(Cow<'static, str>),
}

/// The words that can follow a relation without an alias.
const CLAUSES: [&str; 17] = [
    "WHERE",
    "JOIN",
    "LEFT",
    "RIGHT",
    "FULL",
    "INNER",
    "CROSS",
    "NATURAL",
    "ON",
    "USING",
    "GROUP",
    "HAVING",
    "ORDER",
    "LIMIT",
    "UNION",
    "EXCEPT",
    "INTERSECT",
];

fn is_in_word(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// The word, quoted text, comment or other character with which this begins.
fn first_token(sql: &str, has_escapes: bool) -> &str {
    let mut characters = sql.char_indices();
    let end = match characters.next() {
        Some((_, quote @ ('\'' | '"'))) => loop {
            match characters.next() {
                Some((_, '\\')) if has_escapes => _ = characters.next(),
                Some((at, found)) if found == quote && sql[at + 1..].starts_with(quote) => {
                    _ = characters.next()
                }
                Some((at, found)) if found == quote => break Some(at + 1),
                Some(_) => {}
                None => break None,
            }
        },
        Some(_) if sql.starts_with("--") => sql.find('\n'),
        Some((_, first)) if is_in_word(first) => sql.find(|character| !is_in_word(character)),
        first => first.map(|(_, character)| character.len_utf8()),
    };
    &sql[..end.unwrap_or(sql.len())]
}

/// Replaces every name for which `find` has a substitute. The substitutes themselves are not searched.
pub fn substitute(sql: &str, find: impl Fn(&str) -> Option<Substitute>) -> String {
    let (mut result, mut rest, mut previous) = (String::with_capacity(sql.len()), sql, "");
    while !rest.is_empty() {
        let qualified = rest.strip_prefix("pg_catalog.").unwrap_or(rest);
        let token = first_token(qualified, previous.eq_ignore_ascii_case("E"));
        let (whole, after) = rest.split_at(rest.len() - qualified.len() + token.len());
        let next = first_token(after.trim_start(), false);
        match find(token) {
            Some(Substitute::Function(name)) if next == "(" => result.extend(["pg_catalog.", name]),
            Some(Substitute::Query(query)) if matches!(previous, "FROM" | "JOIN" | ",") && next != "." => {
                let has_alias = next.starts_with(is_in_word) && !CLAUSES.contains(&next);
                result.extend(["(", &query, ")"]);
                result.extend([" AS ", token].into_iter().filter(|_| !has_alias));
            }
            _ => result.push_str(whole),
        }
        if !token.trim().is_empty() {
            previous = token;
        }
        rest = after;
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(sql: &str) -> String {
        substitute(sql, |name| match name {
            "f" => Some(Substitute::Function("g")),
            "v" => Some(Substitute::Query("SELECT f()".into())),
            _ => None,
        })
    }

    #[test]
    fn relation_keeps_its_name_or_alias() {
        for (sql, expected) in [
            ("SELECT v.a, f FROM v", "SELECT v.a, f FROM (SELECT f()) AS v"),
            (
                "SELECT a, v.b FROM t, pg_catalog.v WHERE f (1)",
                "SELECT a, v.b FROM t, (SELECT f()) AS v WHERE pg_catalog.g (1)",
            ),
            (
                "FROM v a JOIN v AS b ON pg_catalog.f()",
                "FROM (SELECT f()) a JOIN (SELECT f()) AS b ON pg_catalog.g()",
            ),
            ("EXISTS (SELECT FROM\n  v)", "EXISTS (SELECT FROM\n  (SELECT f()) AS v)"),
        ] {
            assert_eq!(run(sql), expected);
        }
    }

    #[test]
    fn quoted_text_and_longer_names_stay() {
        for sql in [
            r"SELECT 'f() '' FROM v', E'\' f() \\', E'''\' f()', '\', 'f()'",
            "SELECT \"f()\"\" FROM v\" FROM vv, éf(), f_f() -- it's f()\n, 'f()'",
            "SELECT 'unfinished f()",
        ] {
            assert_eq!(run(sql), sql);
        }
    }
}
