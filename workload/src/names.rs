//! Finds names in the text of statements and functions.

use pgleap_proto::workload::Collision;
use pgleap_proto::workload::collision::Kind as Collides;

use crate::tokens::{Kind, Token, is_at, is_before};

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

/// Whether it is a utility statement, or reads the catalogs in the way of `pg_dump`, `psql` and Patroni.
pub(crate) fn is_in_the_style_of_tools(tokens: &[Token]) -> bool {
    crate::statement::query(tokens).is_none()
        || tokens.iter().any(|token| token.is_any("pg_catalog tableoid"))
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
