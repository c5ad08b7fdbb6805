//! One form for a statement, whichever version, log or file it comes from: without constants and comments.

use std::collections::HashMap;
use std::ops::Range;

use pgleap_proto::workload::Statement;
use sha2::{Digest, Sha256};

use crate::names::adapts_to_version;
use crate::plpgsql::{self, Scope};
use crate::tokens::{Kind, Token, closing, enclosing, find, is_at, is_before, read, write};

const QUERIES: &str = "select insert update delete merge with values table (";
/// The types and functions whose parentheses take only numbers as they are written.
const WITH_MODIFIERS: &str = "numeric decimal varchar char character varying bpchar bit varbit float time timetz \
    timestamp timestamptz interval second current_time current_timestamp localtime localtimestamp";
pub(crate) const AFTER_ORDERING: &str = "select from where having window limit offset fetch for union intersect except rows \
    range groups returning on";
/// A name follows, which drivers make up for each use.
const WITH_OWN_NAME: &str = "savepoint release deallocate";

/// The statement of a role, in the common form.
pub fn of(database: &str, role: &str, tokens: &[Token]) -> Statement {
    let text = normalized(tokens);
    let id = digest(&[database, role, &fingerprint(&text)]);
    Statement { id, database: database.to_owned(), role: role.to_owned(), text, ..Statement::default() }
}

/// The statement, and after it those within it, if it is a `DO` block.
pub fn with_nested(database: &str, role: &str, tokens: &[Token]) -> Vec<Statement> {
    let is_plpgsql = find(tokens, 0, "language").is_none_or(|at| is_at(tokens, at + 1, "plpgsql 'plpgsql'"));
    let body = tokens.iter().filter_map(Token::string).find(|text| text != "plpgsql");
    let body = read(&body.filter(|_| is_at(tokens, 0, "do") && is_plpgsql).unwrap_or_default());
    let parts = plpgsql::parts(&body, &Scope::default()).into_iter().filter(|_| !adapts_to_version(&body));
    let nested = parts.filter(|part| !part.is_guessed).map(|part| of(database, role, &read(&part.sql)));
    std::iter::once(of(database, role, tokens))
        .chain(nested.map(|one| Statement { is_nested: true, ..one }))
        .collect()
}

/// Identifies a normalized text, whoever has sent it.
pub(crate) fn key_of(normalized: &str) -> String {
    digest(&[&fingerprint(normalized)])
}

/// Ten hexadecimal digits.
pub fn digest(parts: &[&str]) -> String {
    Sha256::digest(parts.join("\0")).iter().take(5).map(|byte| format!("{byte:02x}")).collect()
}

/// Splits a list into parts for one message each. `size` is that of an item's text.
pub fn in_parts<T>(items: Vec<T>, size: impl Fn(&T) -> usize, part_bytes: usize) -> Vec<Vec<T>> {
    /// For the names and figures of an item.
    const OVERHEAD: usize = 300;
    let mut parts: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let own = size(&item) + OVERHEAD;
        bytes += own;
        match parts.last_mut().filter(|_| bytes <= part_bytes) {
            Some(last) => last.push(item),
            None => {
                parts.push(vec![item]);
                bytes = own;
            }
        }
    }
    parts
}

/// `pg_stat_statements` of 9.6 writes a question mark for each constant.
pub fn with_numbered_parameters(text: &str) -> String {
    let mut parts = text.split('?');
    let first = parts.next().unwrap_or_default().to_owned();
    parts.zip(10_000..).fold(first, |text, (part, number)| format!("{text}${number} {part}"))
}

/// The part that can be prepared: all of a query, or the query within a utility statement.
pub(crate) fn query(tokens: &[Token]) -> Option<Range<usize>> {
    let first = tokens.first()?;
    let start = match first.text.to_ascii_lowercase().as_str() {
        _ if first.is_any(QUERIES) => 0,
        "prepare" => find(tokens, 0, "as")? + 1,
        "declare" => find(tokens, 0, "for")? + 1,
        "explain" => find(tokens, 0, QUERIES.trim_end_matches(" ("))?,
        "copy" if is_at(tokens, 1, "(") => return Some(2..closing(tokens, 1)?),
        "create" if find(tokens, 0, "table").is_some_and(|at| at < 4) => find(tokens, 0, "as")? + 1,
        _ => return None,
    };
    let end = find(tokens, start + 1, "with").filter(|at| is_at(tokens, at + 1, "no data"));
    is_at(tokens, start, QUERIES).then_some(start..end.unwrap_or(tokens.len()))
}

/// The text without constants.
pub fn normalized(tokens: &[Token]) -> String {
    let Some(range) = query(tokens) else { return write(&utility(tokens)) };
    let inner = numbered(without_repetitions(&with_parameters(&tokens[range.clone()])));
    // Clients send the same statement with and without PREPARE.
    if is_at(tokens, 0, "prepare") {
        return write(&inner);
    }
    write(&[utility(&tokens[..range.start]), inner, utility(&tokens[range.end..])].concat())
}

/// These have no parameters, so they get constants that every grammar takes.
fn utility(tokens: &[Token]) -> Vec<Token> {
    let names_itself =
        is_at(tokens, 0, WITH_OWN_NAME) || is_at(tokens, 0, "rollback") && is_at(tokens, 1, "to");
    let value = find(tokens, 0, "to =").filter(|_| is_at(tokens, 0, "set"));
    if let Some(at) = value {
        return [&tokens[..=at], &read(" ''")].concat();
    }
    let masked = tokens.iter().enumerate().map(|(at, token)| match token.kind {
        _ if names_itself && at > 0 && at + 1 == tokens.len() => token.replaced(Kind::Word, "name"),
        Kind::String | Kind::Parameter => token.replaced(Kind::String, "''"),
        Kind::Number => token.replaced(Kind::Number, "1"),
        _ => token.clone(),
    });
    masked.collect()
}

/// Numbers that are part of the syntax stay: positions of columns, and type modifiers.
fn with_parameters(tokens: &[Token]) -> Vec<Token> {
    let brackets = enclosing(tokens);
    let mut is_ordering = HashMap::new();
    let mut found: Vec<Token> = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        if token.is("by") && is_before(tokens, at, "group order") || token.is_any(AFTER_ORDERING) {
            is_ordering.insert(brackets[at], token.is("by"));
        }
        let takes_numbers = |open: usize| {
            let name = open.saturating_sub(1);
            is_before(tokens, open, WITH_MODIFIERS)
                || is_before(tokens, name, "::")
                || is_before(tokens, name, "distinct") && is_at(tokens, name, "on")
        };
        let is_syntax = token.kind == Kind::Number
            && token.text.len() <= 5
            && is_before(tokens, at, "by , (")
            && tokens.get(at + 1).is_none_or(|next| next.kind == Kind::Word || next.is_any(", )"))
            && (is_ordering.get(&brackets[at]) == Some(&true) || brackets[at].is_some_and(takes_numbers));
        if is_syntax || !matches!(token.kind, Kind::String | Kind::Number) {
            // Only a number may not touch the next word.
            let is_spaced =
                token.is_spaced || token.kind == Kind::Word && at > 0 && tokens[at - 1].kind == Kind::String;
            found.push(Token { is_spaced, ..token.clone() });
        } else {
            let is_spaced = token.is_spaced || found.last().is_some_and(|last| last.kind == Kind::Word);
            found.push(Token { kind: Kind::Parameter, text: "$".to_owned(), is_spaced });
        }
    }
    found
}

/// Of the items of `IN`, `ARRAY` and `VALUES` that differ only in their parameters, the first stays.
fn without_repetitions(tokens: &[Token]) -> Vec<Token> {
    let is_same =
        |a: &Token, b: &Token| a.text == b.text || a.kind == Kind::Parameter && b.kind == Kind::Parameter;
    let mut kept = Vec::new();
    // The item of each open list, and where the next comma or its end is.
    let mut lists: Vec<(Range<usize>, usize)> = Vec::new();
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        if let Some((item, end)) = lists.pop_if(|(_, end)| *end == at) {
            let next = end + 1..end + 1 + item.len();
            let repeats = token.is(",")
                && tokens
                    .get(next.clone())
                    .is_some_and(|next| next.iter().zip(&tokens[item.clone()]).all(|(a, b)| is_same(a, b)))
                && (tokens[item.start].is("(") || is_at(tokens, next.end, ", ) ]"));
            if repeats {
                at = next.end;
                lists.push((item, at));
                continue;
            }
        }
        let end = if token.is("values") && is_at(tokens, at + 1, "(") {
            closing(tokens, at + 1).map(|end| end + 1)
        } else if token.is_any("( [")
            && is_before(tokens, at, "in array")
            && !is_at(tokens, at + 1, "select with")
        {
            find(tokens, at + 1, ",")
        } else {
            None
        };
        lists.extend(end.filter(|end| *end > at + 1).map(|end| (at + 1..end, end)));
        kept.push(token.clone());
        at += 1;
    }
    kept
}

/// A server refuses gaps in the numbers.
pub(crate) fn numbered(mut tokens: Vec<Token>) -> Vec<Token> {
    let mut known = HashMap::new();
    let mut count = 0;
    for token in tokens.iter_mut().filter(|token| token.kind == Kind::Parameter) {
        let mut next = || {
            count += 1;
            count
        };
        let number = match token.parameter() {
            Some(former) => *known.entry(former).or_insert_with(next),
            None => next(),
        };
        token.text = format!("${number}");
    }
    tokens
}

/// What is equal for a statement as a client wrote it, and as any version of `pg_stat_statements` has it.
pub fn fingerprint(normalized: &str) -> String {
    let tokens = read(normalized);
    let mut parts: Vec<&str> = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        let is_field = at > 1 && tokens[at - 2].is("extract") && tokens[at - 1].is("(");
        let is_value = token.is_constant() || token.is_any("true false null") || is_field;
        let is_sign = token.is("-") && tokens.get(at + 1).is_some_and(Token::is_constant);
        if is_value {
            parts.push("?");
        } else if !is_sign {
            parts.push(&token.text);
        }
        // Later versions refuse a number that touches a word.
        if is_value && tokens.get(at + 1).is_some_and(|next| next.kind == Kind::Word && !next.is_spaced) {
            parts.push("!");
        }
    }
    let folded = parts
        .iter()
        .map(|part| if part.starts_with('"') { (*part).to_owned() } else { part.to_ascii_lowercase() });
    Vec::from_iter(folded).join(" ")
}

/// Whether it names one of pgleap's objects or settings.
pub fn is_pgleaps(tokens: &[Token]) -> bool {
    let body = tokens
        .iter()
        .filter(|_| is_at(tokens, 0, "do"))
        .filter_map(Token::string)
        .flat_map(|body| read(&body));
    tokens
        .iter()
        .filter_map(Token::name)
        .chain(body.filter_map(|token| token.name()))
        .any(|name| name == "pgleap" || name.starts_with("pgleap_"))
}

/// A logged statement with the values of its `DETAIL`, as in `parameters: $1 = '5', $2 = NULL`. None: a value is missing.
pub fn with_values(tokens: &[Token], detail: &str) -> Option<Vec<Token>> {
    let detail = read(detail);
    let pairs = detail.windows(3).filter(|three| three[1].is("=") && !three[2].text.ends_with("...'"));
    let values: HashMap<usize, &Token> =
        pairs.filter_map(|three| Some((three[0].parameter()?, &three[2]))).collect();
    let filled = tokens.iter().map(|token| match token.parameter() {
        Some(number) => values.get(&number).map(|value| token.replaced(value.kind, &value.text)),
        None => Some(token.clone()),
    });
    filled.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn normal(sql: &str) -> String {
        normalized(&read(sql))
    }

    #[test]
    fn constants_go_and_syntax_stays() {
        for (sql, expected) in [
            (
                "/* ann */ SELECT a\n FROM t WHERE b = 'x'AND c = 1AND d = $7",
                "SELECT a FROM t WHERE b = $1 AND c = $2AND d = $3",
            ),
            (
                "SELECT 5, a::numeric(10, 2) FROM t GROUP BY 1, 2 ORDER BY 2 DESC, f(3) LIMIT 4",
                "SELECT $1, a::numeric(10, 2) FROM t GROUP BY 1, 2 ORDER BY 2 DESC, f($2) LIMIT $3",
            ),
            (
                "SELECT FROM t WHERE a IN (1, 2, 3) AND b IN ($1::int, $2::int, c)",
                "SELECT FROM t WHERE a IN ($1) AND b IN ($2::int, c)",
            ),
            (
                "INSERT INTO t VALUES (1, ARRAY[1,2]), (2, ARRAY[3,4]) RETURNING a",
                "INSERT INTO t VALUES ($1, ARRAY[$2]) RETURNING a",
            ),
            ("PREPARE p(int) AS SELECT $1, $1", "SELECT $1, $1"),
            ("COPY (SELECT 'x') TO '/secret'", "COPY (SELECT $1) TO ''"),
            (
                "ALTER ROLE r PASSWORD 'secret' CONNECTION LIMIT 77",
                "ALTER ROLE r PASSWORD '' CONNECTION LIMIT 1",
            ),
            ("SET app.tenant TO acme", "SET app.tenant TO ''"),
            ("RELEASE SAVEPOINT \"s140_x1\"", "RELEASE SAVEPOINT name"),
        ] {
            assert_eq!(normal(sql), expected);
            assert_eq!(normal(expected), expected);
        }
    }

    #[test]
    fn every_version_has_the_same_id() {
        let id = |sql: &str| of("shop", "app", &read(sql)).id;
        let typed = id("select a from t where b in (1, 2) and c = -1 and d = true");
        assert_eq!(id("/* web */ SELECT a FROM t WHERE b IN ($1, $2, $3) AND c = $4 AND d = $5"), typed);
        assert_eq!(id("SELECT a FROM t WHERE b IN ($1 /*, ... */) AND c = $2 AND d = $3"), typed);
        assert_eq!(
            id(&with_numbered_parameters("SELECT a FROM t WHERE b IN (?, ?) AND c=? AND d = ?")),
            typed
        );
        assert_eq!(id("SELECT extract(year FROM a)"), id("SELECT extract($1 FROM a)"));
        assert_ne!(id("SELECT \"A\" FROM t"), id("SELECT \"a\" FROM t"));
    }

    #[test]
    fn a_block_has_statements_within_it() {
        let block = "DO $x$ DECLARE n int; BEGIN PERFORM consrc FROM pg_constraint WHERE conname = 'ann' AND oid > n; END $x$";
        let texts = Vec::from_iter(with_nested("shop", "app", &read(block)).into_iter().map(|one| one.text));
        assert_eq!(
            texts,
            ["DO ''", "SELECT consrc FROM pg_constraint WHERE conname = $1 AND oid > (NULL::int)"]
        );
    }

    #[test]
    fn logged_values_must_be_complete() {
        let filled = |detail| with_values(&read("SELECT $1, $2"), detail).map(|tokens| write(&tokens));
        assert_eq!(
            filled("parameters: $1 = 'a, $2 = ''b', $2 = NULL").unwrap(),
            "SELECT 'a, $2 = ''b', NULL"
        );
        assert_eq!(filled("parameters: $1 = 'cut...', $2 = '1'"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_constant_survives_in_any_text(words in prop::collection::vec(prop::sample::select(vec![
            "select", "copy", "explain", "set", "create table", "as", "with", "in", "values", "array", "order by", "(", ")",
            "[", "]", ",", "=", "::", "a", "$1", "'canary'", "$$canary$$", "/* canary */", "8675309",
        ]), 0..16)) {
            let text = normal(&words.join(" "));
            prop_assert!(!text.contains("canary") && !text.contains("8675309"), "{text}");
        }
    }
}
