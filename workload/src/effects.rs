//! Decides which reads may be executed, and whose answers can be compared. A read-only transaction still lets a statement
//! take advisory locks, signal sessions and reach other servers.
//!
//! It goes by names alone, so it errs towards leaving a statement out.

use std::collections::HashSet;

use crate::tokens::{Kind, Token, closing, is_at, is_before, read};

/// A function, relation, type or operator.
#[derive(Debug, Clone)]
pub struct Object {
    /// Without its schema.
    pub name: String,
    /// It is built in, so its name counts only as that of a function.
    pub is_built_in: bool,
    /// It may write, or act outside the transaction.
    pub acts: bool,
    /// Its contents are not replicated.
    pub varies: bool,
    /// What runs when it is used: a body, a view's query, policies, or the names of other objects.
    pub text: String,
}

/// The names that matter in one database.
#[derive(Debug, Default)]
pub struct Effects {
    acting: Names,
    /// Even the number of rows may differ between two servers.
    varying: Names,
    /// The rows may differ in their choice or order of values.
    unordered: Names,
}

#[derive(Debug, Default)]
struct Names {
    anywhere: HashSet<String>,
    called: HashSet<String>,
}

/// What can be compared of two answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparable {
    /// Neither.
    Nothing,
    /// Only the number of rows.
    Count,
    /// The rows in any order, if there are fewer than the statement's `LIMIT`. Otherwise their number.
    RowsBelow(u64),
}

const ACTING: &str = "insert update delete merge execute call share lock notify copy";
const VARYING: &str = "now current_date current_time current_timestamp localtime localtimestamp statement_timestamp \
    transaction_timestamp age version current_setting tablesample information_schema ctid xmin xmax tableoid oid \
    inet_server_addr inet_server_port";
const UNORDERED: &str = "limit fetch offset over array_agg string_agg json_agg jsonb_agg json_object_agg \
    jsonb_object_agg xmlagg any_value";
/// Strings that stand for the present time.
const TIMES: [&str; 4] = ["'now'", "'today'", "'yesterday'", "'tomorrow'"];

impl Names {
    fn of(words: &str) -> Names {
        Names { anywhere: words.split_whitespace().map(str::to_owned).collect(), called: HashSet::new() }
    }

    fn are_in(&self, tokens: &[Token]) -> bool {
        tokens.iter().enumerate().any(|(at, token)| {
            let name = if token.kind == Kind::Operator { Some(token.text.clone()) } else { token.name() };
            // A function of one argument can be written like a field.
            let may_be_call = is_at(tokens, at + 1, "(") || is_before(tokens, at, ".");
            name.is_some_and(|name| {
                self.anywhere.contains(&name) || may_be_call && self.called.contains(&name)
            })
        })
    }

    /// Adds the objects that have the property, and all that use them.
    fn with(mut self, objects: &[(&Object, Vec<Token>)], has: impl Fn(&Object, &[Token]) -> bool) -> Names {
        let mut rest = Vec::from_iter(objects);
        loop {
            let found =
                Vec::from_iter(rest.extract_if(.., |(object, text)| has(object, text) || self.are_in(text)));
            if found.is_empty() {
                return self;
            }
            for (object, _) in found {
                if object.is_built_in { &mut self.called } else { &mut self.anywhere }
                    .insert(object.name.clone());
            }
        }
    }
}

fn varies(tokens: &[Token]) -> bool {
    tokens.iter().any(|token| {
        TIMES.iter().any(|time| token.is(time))
            || token
                .name()
                .is_some_and(|name| name.starts_with("pg_") && name != "pg_catalog" && name != "pg_typeof")
    })
}

fn chooses_rows(tokens: &[Token]) -> bool {
    let is_sorted = |open| {
        closing(tokens, open)
            .is_some_and(|end| is_before(tokens, end, "1") && is_before(tokens, end - 1, "by"))
    };
    tokens.windows(2).enumerate().any(|(at, pair)| {
        pair[0].is("distinct") && pair[1].is("on")
            || pair[0].is("array") && pair[1].is("(") && !is_sorted(at + 1)
    })
}

impl Effects {
    /// Follows the objects' texts.
    pub fn of(objects: &[Object]) -> Effects {
        let objects = Vec::from_iter(objects.iter().map(|object| (object, read(&object.text))));
        Effects {
            acting: Names::of(ACTING).with(&objects, |object, _| object.acts),
            varying: Names::of(VARYING).with(&objects, |object, text| object.varies || varies(text)),
            unordered: Names::of(UNORDERED).with(&objects, |_, text| chooses_rows(text)),
        }
    }

    /// None: the statement must not be executed.
    pub fn comparable(&self, tokens: &[Token]) -> Option<Comparable> {
        let is_read = is_read(tokens) && !self.acting.are_in(tokens);
        let (unlimited, limit) = match tokens {
            [rest @ .., word, number] if word.is("limit") => (rest, number.text.parse().unwrap_or(0)),
            _ => (tokens, u64::MAX),
        };
        is_read.then(|| match () {
            () if varies(tokens) || self.varying.are_in(tokens) => Comparable::Nothing,
            () if chooses_rows(unlimited) || self.unordered.are_in(unlimited) => Comparable::Count,
            () => Comparable::RowsBelow(limit),
        })
    }
}

/// Whether it is one complete query with all its values, as far as its own text shows.
pub fn is_read(tokens: &[Token]) -> bool {
    let depth = tokens.iter().try_fold(0_usize, |depth, token| match token.text.as_str() {
        "(" => Some(depth + 1),
        ")" => depth.checked_sub(1),
        _ => Some(depth),
    });
    // The escapes of U&"…" would hide a name.
    let hides_name = tokens.windows(2).any(|pair| pair[0].is("u") && pair[1].is("&"));
    is_at(tokens, 0, "select with table values (")
        && depth == Some(0)
        && !hides_name
        && !tokens
            .iter()
            .any(|token| token.kind == Kind::Parameter || token.is_any("; into") || token.is_any(ACTING))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effects_are_followed_through_views_and_functions() {
        let object = |name: &str, text: &str| Object {
            name: name.into(),
            is_built_in: name == "random",
            acts: text.is_empty(),
            varies: false,
            text: text.into(),
        };
        let effects = Effects::of(&[
            object("report", "SELECT wrapper(a) FROM t"),
            object("wrapper", "SELECT dblink_exec('x')"),
            object("dblink_exec", ""),
            object("random", ""),
            object("recent", "SELECT FROM t WHERE at > now()"),
            object("total", "SELECT sum(a) FROM t"),
        ]);
        for (sql, expected) in [
            ("SELECT * FROM report", None),
            ("SELECT random()", None),
            ("SELECT FROM t FOR UPDATE", None),
            ("WITH gone AS (DELETE FROM t RETURNING a) TABLE gone", None),
            ("SELECT 1) AS a, (SELECT 2", None),
            ("SELECT U&\"r\\0061ndom\"()", None),
            ("SELECT FROM recent", Some(Comparable::Nothing)),
            ("SELECT ARRAY(SELECT a FROM t)", Some(Comparable::Count)),
            ("SELECT ARRAY[a] FROM t LIMIT 21", Some(Comparable::RowsBelow(21))),
            ("SELECT random, total() FROM t", Some(Comparable::RowsBelow(u64::MAX))),
        ] {
            assert_eq!(effects.comparable(&read(sql)), expected, "{sql}");
        }
    }
}
