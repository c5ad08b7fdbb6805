//! Definitions of two majors, compared as `pg_dump --schema-only` prints them. The scenarios with whole
//! fleets use it, too.

/// The lines of a dump by the newer `pg_dump`, without what differs between majors: names of NOT NULL
/// constraints, and names of tables in front of the columns of views.
pub fn comparable(dump: &str) -> Vec<String> {
    let noise =
        |line: &str| ["--", "\\", "SET ", "SELECT pg_catalog"].iter().any(|start| line.starts_with(start));
    let (mut lines, mut view) = (Vec::new(), false);
    for line in dump.lines().filter(|line| !(line.is_empty() || noise(line))) {
        view |= ["CREATE VIEW", "CREATE OR REPLACE VIEW", "CREATE MATERIALIZED VIEW"]
            .iter()
            .any(|start| line.starts_with(start));
        lines.push(if view { unqualified(line) } else { without_names_of_not_null(line) });
        view &= !line.ends_with(';');
    }
    lines
}

fn without_names_of_not_null(line: &str) -> String {
    let words: Vec<&str> = line.split(' ').collect();
    let named = |at: usize| words.get(at) == Some(&"CONSTRAINT") && words.get(at + 2) == Some(&"NOT");
    let kept = (0..words.len()).filter(|at| !(named(*at) || *at > 0 && named(*at - 1)));
    kept.map(|at| words.get(at).copied().unwrap_or_default()).collect::<Vec<_>>().join(" ")
}

/// `orders.total` becomes `total`.
fn unqualified(line: &str) -> String {
    let mut parts = line.split('.').peekable();
    let mut text = String::new();
    while let Some(part) = parts.next() {
        let of_a_name = |c: char| c.is_alphanumeric() || c == '_' || c == '"';
        let qualifies =
            parts.peek().is_some_and(|next| next.starts_with(|c| of_a_name(c) && !c.is_numeric()));
        text += if qualifies { part.trim_end_matches(of_a_name) } else { part };
    }
    text
}

/// Lines that only one of both has, with a sign which one: `-` only here, `+` only there.
pub fn difference(here: &[String], there: &[String]) -> Vec<String> {
    let only = |sign: char, some: &[String], others: &[String]| -> Vec<String> {
        some.iter().filter(|line| !others.contains(line)).map(|line| format!("{sign} {line}")).collect()
    };
    [only('-', here, there), only('+', there, here)].concat()
}
