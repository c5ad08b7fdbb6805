//! Finds names in the text of statements and functions.

use std::collections::BTreeSet;

use pgleap_proto::workload::Collision;
use pgleap_proto::workload::collision::Kind as Collides;

use crate::statement::query;
use crate::tokens::{Kind, Token, enclosing, is_at, is_before};

/// Whether the text has the name in a place where the server would take it for something else.
pub fn uses(tokens: &[Token], collision: &Collision) -> bool {
    (0..tokens.len()).any(|at| {
        let is_call = is_at(tokens, at + 1, "(");
        let is_affected = match collision.kind() {
            Collides::Keyword => tokens[at].kind == Kind::Word && !is_call && !is_before(tokens, at, "as"),
            Collides::Function => is_call,
            // Its symbol says nothing about the types of its operands.
            Collides::Operator | Collides::View => false,
        };
        is_affected && !is_before(tokens, at, ".") && tokens[at].name().as_ref() == Some(&collision.name)
    })
}

/// The names of the functions that the text may call.
pub fn calls(tokens: &[Token]) -> impl Iterator<Item = String> {
    tokens.windows(2).filter(|pair| pair[1].is("(")).filter_map(|pair| pair[0].name())
}

/// The built-in settings that a function's body sets, or reads without allowing for their absence.
pub fn settings(tokens: &[Token]) -> BTreeSet<String> {
    let named = (0..tokens.len()).filter_map(|at| {
        let is_first = at == 0 || is_before(tokens, at, "; begin then else loop");
        if is_first && tokens[at].is_any("set show reset") {
            let name = at + 1 + usize::from(is_at(tokens, at + 1, "local session"));
            return tokens.get(name)?.name().filter(|_| !is_at(tokens, name + 1, "."));
        }
        let is_call = is_at(tokens, at + 1, "(")
            && (tokens[at].is("current_setting") && is_at(tokens, at + 3, ")")
                || tokens[at].is("set_config") && is_at(tokens, at + 3, ","));
        tokens.get(at + 2).filter(|_| is_call)?.string()
    });
    named.filter(|name| !name.contains('.')).collect()
}

/// Whether a function's body tests the server's version, or handles the lack of a column or function.
pub fn adapts_to_version(tokens: &[Token]) -> bool {
    let signs = "server_version_num server_version 'server_version_num' 'server_version' undefined_column undefined_function";
    tokens.iter().any(|token| token.is_any(signs))
}

/// Whether it is a query that names a user's table and no catalog, unlike those with which pgleap inspects a server.
pub fn is_about_users_data(tokens: &[Token]) -> bool {
    let names_catalog = (0..tokens.len()).any(|at| is_catalog(&tokens[at]) && !is_before(tokens, at, "as"));
    query(tokens).is_some() && !is_at(tokens, 0, "copy") && names_users_table(tokens) && !names_catalog
}

fn is_catalog(token: &Token) -> bool {
    token.name().is_some_and(|name| name.starts_with("pg_") || name == "information_schema")
}

/// Whether `pg_dump`, `psql` or Patroni may have sent it, which adapt to the server's version.
pub(crate) fn is_in_the_style_of_tools(tokens: &[Token], includes_ddl: bool) -> bool {
    match query(tokens) {
        Some(_) => {
            tokens.iter().any(|token| token.is_any("pg_catalog tableoid")) && !names_users_table(tokens)
        }
        None => includes_ddl || is_at(tokens, 0, "set show reset"),
    }
}

fn names_users_table(tokens: &[Token]) -> bool {
    let brackets = enclosing(tokens);
    let is_common_table = |name: &Token| {
        (0..tokens.len()).any(|at| {
            tokens[at].is(&name.text)
                && is_before(tokens, at, "with recursive ,")
                && is_at(tokens, at + 1, "as (")
        })
    };
    (1..tokens.len()).any(|at| {
        // As opposed to the FROM of EXTRACT or SUBSTRING.
        let is_in_query =
            brackets[at].is_none_or(|open| is_at(tokens, open + 1, "select with update delete"));
        let follows_clause =
            is_before(tokens, at, "from join update") && !is_before(tokens, at - 1, "distinct for do");
        let is_table = follows_clause && !is_at(tokens, at + 1, "(") || is_before(tokens, at, "into");
        is_in_query
            && is_table
            && tokens[at].name().is_some()
            && !tokens[at].is_any("only lateral rows")
            && !is_catalog(&tokens[at])
            && !is_common_table(&tokens[at])
    })
}

/// Whether it creates an unlogged partitioned table. Version 18 refuses that only while it executes the statement, so no
/// server can be asked.
pub fn creates_unlogged_partitioned_table(tokens: &[Token]) -> bool {
    crate::tokens::statements(tokens).any(|statement| {
        let create = (0..statement.len())
            .find(|at| statement[*at].is("unlogged") && is_before(statement, *at, "create"));
        let partition = create.and_then(|at| crate::tokens::find(statement, at, "as by"));
        partition.is_some_and(|at| statement[at].is("by") && is_before(statement, at, "partition"))
    })
}

/// A name that needs no quoting in a shell, and has no separator of `--accept`.
pub(crate) fn id(database: &str, qualified_name: &str) -> String {
    let escape = |c: char| {
        if c.is_alphanumeric() || "_.".contains(c) { c.into() } else { format!("-{:x}-", u32::from(c)) }
    };
    format!("{database}.{qualified_name}").chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tokens::read;

    #[test]
    fn only_plain_queries_are_about_users_data() {
        let texts = [
            "UPDATE t SET a = $1",
            "SELECT FROM pg_class",
            "COPY (TABLE t) TO STDOUT",
            "SELECT current_setting($1)",
        ];
        assert_eq!(texts.map(|sql| is_about_users_data(&read(sql))), [true, false, false, false]);
    }

    #[test]
    fn a_body_needs_the_settings_that_it_names() {
        let body = "BEGIN SET LOCAL a = 1; UPDATE t SET b = current_setting('c') || current_setting('d', true); \
            SET app.e TO 1; PERFORM set_config('f', 'g', true); END";
        assert_eq!(Vec::from_iter(settings(&read(body))), ["a", "c", "f"]);
    }

    #[test]
    fn a_statement_about_users_tables_is_no_tools() {
        for (sql, is_tools) in [
            (
                "SELECT c.relhasoids FROM pg_catalog.pg_class c JOIN pg_am a ON a.oid IS DISTINCT FROM relam",
                true,
            ),
            ("WITH w AS (SELECT tableoid FROM pg_depend) SELECT extract(epoch FROM at) FROM w", true),
            ("SHOW wal_keep_segments", true),
            ("SELECT pg_catalog.count(*) FROM (SELECT FROM shop.item) AS q", false),
            ("INSERT INTO item (at) VALUES (pg_catalog.now())", false),
            ("SELECT checkpoints_timed FROM pg_stat_bgwriter", false),
            ("CREATE TABLE t () WITH OIDS", false),
        ] {
            assert_eq!(is_in_the_style_of_tools(&read(sql), false), is_tools, "{sql}");
        }
    }

    #[test]
    fn qualified_and_quoted_names_keep_their_meaning() {
        let column = Collision { name: "system_user".into(), ..Collision::default() };
        let function =
            Collision { kind: Collides::Function.into(), name: "array_sort".into(), ..Collision::default() };
        let used = |sql| [&column, &function].map(|collision| uses(&read(sql), collision));
        assert_eq!(used("SELECT \"array_sort\"(a) WHERE System_User <> $1"), [true, true]);
        assert_eq!(
            used("SELECT public.array_sort(t.system_user), \"system_user\" AS system_user, array_sort"),
            [false, false]
        );
    }
}
