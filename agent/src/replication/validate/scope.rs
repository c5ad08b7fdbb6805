//! Which tables a comparison covers, and which share of their rows.

use pgleap_common::glob::matches;
use pgleap_proto::agent::TableFacts;
use pgleap_proto::step::Validate;
use serde::{Deserialize, Serialize};

/// What a comparison covers. The default is everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope {
    /// Patterns for `schema.table` or `table`, with `*` for any text. Empty: all tables.
    pub tables: Vec<String>,
    /// Share of the rows of each large table, in percent. 0: all.
    pub sample_percent: u32,
    /// Compare only the lists of tables and columns.
    #[serde(default)]
    pub skips_rows: bool,
}

impl Scope {
    /// What the request covers.
    pub fn of(params: &Validate) -> Scope {
        Scope {
            tables: params.tables.clone(),
            sample_percent: params.sample_percent,
            skips_rows: params.skips_rows,
        }
    }

    /// Whether the table, or a partitioned table to which it belongs, matches a pattern.
    pub fn includes(&self, facts: &TableFacts) -> bool {
        self.tables.is_empty() || self.tables.iter().any(|pattern| names(pattern, facts))
    }

    /// Whether rows of the table `schema.table` are compared, if it is no partition.
    pub fn has_rows_of(&self, name: &str) -> bool {
        let (schema, table) = name.split_once('.').unwrap_or_default();
        !self.skips_rows
            && self.includes(&TableFacts {
                schema: schema.into(),
                table: table.into(),
                ..TableFacts::default()
            })
    }

    /// The first pattern that none of these tables matches.
    pub fn unmatched<'s>(&'s self, tables: &[TableFacts]) -> Option<&'s String> {
        self.tables.iter().find(|pattern| !tables.iter().any(|facts| names(pattern, facts)))
    }

    /// Whether to compare the next chunk of a table. Takes other chunks in each comparison.
    pub fn takes_chunk(&self) -> bool {
        self.is_without_sample() || rand::random_range(0..100) < self.sample_percent
    }

    /// Whether every row of the tables is compared.
    pub fn is_without_sample(&self) -> bool {
        !self.skips_rows && matches!(self.sample_percent, 0 | 100..)
    }

    /// The scope in words. Empty if it is everything.
    pub fn text(&self) -> String {
        if self.skips_rows {
            return "no rows, only the lists of tables".to_owned();
        }
        let tables = match self.tables.len() {
            0 => None,
            1..=10 => Some(format!("tables {}", self.tables.join(", "))),
            many => Some(format!("{many} tables")),
        };
        let sample = (!self.is_without_sample()).then(|| format!("{}% of the rows", self.sample_percent));
        tables.into_iter().chain(sample).collect::<Vec<_>>().join(", ")
    }
}

/// Whether the pattern matches the table or a partitioned table to which it belongs.
fn names(pattern: &str, facts: &TableFacts) -> bool {
    let full = format!("{}.{}", facts.schema, facts.table);
    let bare = |name: &str| name.split_once('.').map(|(_, table)| table.to_owned());
    let parents = facts.partition_of.iter();
    matches(pattern, &full)
        || matches(pattern, &facts.table)
        || parents.clone().any(|parent| matches(pattern, parent))
        || parents.filter_map(|parent| bare(parent)).any(|parent| matches(pattern, &parent))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(schema: &str, table: &str) -> TableFacts {
        TableFacts { schema: schema.into(), table: table.into(), ..TableFacts::default() }
    }

    fn scope(tables: &[&str]) -> Scope {
        Scope { tables: tables.iter().map(|&table| table.to_owned()).collect(), ..Scope::default() }
    }

    #[test]
    fn a_pattern_names_a_table_with_or_without_its_schema() {
        let orders = table("public", "orders");
        for pattern in ["orders", "public.orders", "*", "public.*", "*.orders", "o*r*s", "public.orders*"] {
            assert!(scope(&[pattern]).includes(&orders), "{pattern}");
        }
        for pattern in ["order", "Orders", "audit.*", "*.order", "rders", ""] {
            assert!(!scope(&[pattern]).includes(&orders), "{pattern}");
        }
        assert!(scope(&[]).includes(&orders));
    }

    #[test]
    fn a_partitioned_table_names_its_partitions() {
        let part = TableFacts { partition_of: vec!["public.events".into()], ..table("parts", "p1") };
        assert!(scope(&["events"]).includes(&part) && scope(&["public.events"]).includes(&part));
        assert!(!scope(&["parts.events"]).includes(&part));
    }

    #[test]
    fn a_pattern_without_a_table_is_found() {
        let tables = [table("public", "a"), table("public", "b")];
        assert_eq!(scope(&["a", "bb"]).unmatched(&tables).map(String::as_str), Some("bb"));
        assert_eq!(scope(&["a", "b"]).unmatched(&tables), None);
    }

    #[test]
    fn only_a_partial_scope_has_a_description() {
        assert_eq!(Scope::default().text(), "");
        assert_eq!(
            Scope { sample_percent: 5, ..scope(&["a", "b.*"]) }.text(),
            "tables a, b.*, 5% of the rows"
        );
    }
}
