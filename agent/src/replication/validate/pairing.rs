//! PURE: decides which tables of the two clusters are compared and in which way, and finds differences between
//! the lists of tables.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_proto::agent::TableFacts;

/// Up to this many pages stay in the cache, however they are read.
const SMALL_TABLE_PAGES: u64 = 1024;

/// How a table is compared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Strategy {
    /// In ranges of this key.
    Key(Vec<String>),
    /// By buckets. `why` is empty for a table that simply has no key.
    Buckets {
        /// Why the table is not compared by its key.
        why: String,
    },
}

/// One table to compare.
#[derive(Debug, Clone, PartialEq)]
pub struct Pair {
    /// Schema.
    pub schema: String,
    /// Table.
    pub table: String,
    /// How to compare the table.
    pub strategy: Strategy,
    /// The key that both clusters have, in whatever order. Empty if there is none.
    pub common_key: Vec<String>,
    /// Planner's estimate on the publisher; at least 0.
    pub estimated_rows: f64,
    /// Values of the first key column that cut a large table.
    pub splits: Vec<String>,
    /// Columns that the subscriber computes itself.
    pub generated: Vec<String>,
    /// Extension that the table belongs to; empty if there is none.
    pub extension: String,
    /// About the larger number of pages.
    pub pages: u64,
    /// Whether reading by key follows the order of the pages on the publisher.
    pub is_in_key_order: bool,
}

impl Pair {
    /// The table as it is read by pages, for which the order of its key does not matter.
    pub fn for_pages(mut self) -> Pair {
        if !self.common_key.is_empty() {
            self.strategy = Strategy::Key(self.common_key.clone());
        }
        self
    }

    /// Whether to read it in the order of its pages. A sample needs ranges of the key.
    pub fn suits_pages(&self, is_sample: bool) -> bool {
        let suits_key = matches!(self.strategy, Strategy::Key(_)) && (is_sample || self.is_in_key_order);
        !suits_key && self.is_large()
    }

    /// Whether it matters how and where it is read.
    pub fn is_large(&self) -> bool {
        self.pages > SMALL_TABLE_PAGES
    }
}

/// The result of pairing the two lists.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Paired {
    /// Tables to compare, largest first.
    pub pairs: Vec<Pair>,
    /// (schema.table, what is wrong): differences between the lists.
    pub differences: Vec<(String, String)>,
    /// Tables that are in neither list, because DDL on them may not have been replicated yet.
    pub pending: Vec<String>,
    /// Notes for the operator about how tables are compared or left out.
    pub notes: Vec<String>,
    /// How both agents write a row as text before they hash it.
    pub row_text: u32,
}

/// The tables of one cluster, with the name of its node for messages.
#[derive(Debug, Clone, Copy)]
pub struct Listed<'a> {
    /// Name of the node.
    pub node: &'a str,
    /// What its agent says of the tables.
    pub tables: &'a [TableFacts],
}

/// Pairs the published tables of the publisher with those of the subscriber. `subscribed` has the tables that the
/// subscription knows (schema, table). `None` if that is not to be compared.
pub fn pair(
    database: &str,
    publisher: Listed<'_>,
    subscriber: Listed<'_>,
    subscribed: Option<&BTreeSet<(String, String)>>,
) -> Paired {
    let (on_publisher, on_subscriber) = (publisher.node, subscriber.node);
    let mut paired = Paired::default();
    let mut there: BTreeMap<(String, String), TableFacts> = subscriber
        .tables
        .iter()
        .map(|facts| ((facts.schema.clone(), facts.table.clone()), facts.clone()))
        .collect();
    for facts in publisher.tables.iter().cloned() {
        let name = format!("{}.{}", facts.schema, facts.table);
        let id = (facts.schema.clone(), facts.table.clone());
        let Some(counterpart) = there.remove(&id) else {
            paired.differences.push((
                name,
                format!(
                    "the table is missing on {on_subscriber}: it was dropped there, or its creation or renaming on \
                     {on_publisher} was not replicated"
                ),
            ));
            continue;
        };
        if facts.column_names != counterpart.column_names {
            paired.differences.push((name, "its columns differ: it was altered in only one cluster".into()));
            continue;
        }
        if subscribed.is_some_and(|known| !known.contains(&id)) {
            paired.differences.push((
                name.clone(),
                "the table is not in the subscription, so its changes are skipped; \
                 ALTER SUBSCRIPTION ... REFRESH PUBLICATION would replicate only later changes"
                    .into(),
            ));
        }
        if facts.generated != counterpart.generated {
            paired.notes.push(format!(
                "{database}: {name}: the generated columns differ between {on_subscriber} and {on_publisher}"
            ));
        }
        let strategy = strategy((on_publisher, &facts), (on_subscriber, &counterpart));
        if let Strategy::Buckets { why } = &strategy
            && !why.is_empty()
        {
            paired.notes.push(format!("{database}: {name}: compared by full scans instead of by key: {why}"));
        }
        paired.pairs.push(Pair {
            schema: facts.schema,
            table: facts.table,
            splits: if matches!(strategy, Strategy::Key(_)) { facts.splits } else { Vec::new() },
            strategy,
            common_key: if facts.key == counterpart.key { facts.key } else { Vec::new() },
            estimated_rows: facts.estimated_rows.max(0.0),
            generated: facts.generated,
            extension: facts.extension,
            pages: facts.pages.max(counterpart.pages),
            is_in_key_order: facts.is_in_key_order,
        });
    }
    for ((schema, table), facts) in there {
        let name = format!("{schema}.{table}");
        if facts.extension.is_empty() {
            let what = format!(
                "the table is on {on_subscriber} only: it was created there, or dropped or unpublished on {on_publisher}"
            );
            paired.differences.push((name, what));
        } else {
            paired.notes.push(format!(
                "{database}: {name}: on {on_subscriber} only; the newer version of extension {} added it, \
                 or it cannot be published",
                facts.extension
            ));
        }
    }
    paired.pairs.sort_by(|a, b| b.estimated_rows.total_cmp(&a.estimated_rows));
    paired
}

/// Gives the subscriber's tables the publisher's columns where those have changed since the `earlier` listing. The
/// subscriber may have any state in between. Its rows are still compared with all their columns.
pub fn ignore_altered_columns(
    earlier: &[TableFacts],
    publisher: &[TableFacts],
    subscriber: &mut [TableFacts],
) {
    let [earlier, publisher] = [earlier, publisher]
        .map(|tables| BTreeMap::from_iter(tables.iter().map(|facts| ((&facts.schema, &facts.table), facts))));
    for facts in subscriber {
        let id = (&facts.schema, &facts.table);
        if let (Some(earlier), Some(now)) = (earlier.get(&id), publisher.get(&id))
            && earlier.column_names != now.column_names
        {
            facts.column_names.clone_from(&now.column_names);
        }
    }
}

/// Ranges need the same order of keys on both clusters, and an index in that order on both. If the operating
/// systems have different versions of a collation, a range of keys contains other rows on each cluster, whatever
/// the state of the index.
fn strategy(
    (on_publisher, publisher): (&str, &TableFacts),
    (on_subscriber, subscriber): (&str, &TableFacts),
) -> Strategy {
    if publisher.key.is_empty() {
        return Strategy::Buckets { why: String::new() };
    }
    if publisher.key != subscriber.key {
        return Strategy::Buckets { why: format!("{on_subscriber} has no such primary key or unique index") };
    }
    if publisher.key_order != subscriber.key_order {
        return Strategy::Buckets {
            why: format!(
                "the collation version of its key differs between {on_subscriber} ({}) and {on_publisher} ({}), so key \
                 ranges are not comparable",
                subscriber.key_order, publisher.key_order
            ),
        };
    }
    Strategy::Key(publisher.key.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(name: &str, key: &[&str]) -> TableFacts {
        TableFacts {
            schema: "public".into(),
            table: name.into(),
            key: key.iter().map(|&k| k.to_owned()).collect(),
            column_names: "c".into(),
            estimated_rows: -1.0,
            ..Default::default()
        }
    }

    /// Pairs the tables of nodes o1 and n1.
    fn pair(
        publisher: &[TableFacts],
        subscriber: &[TableFacts],
        subscribed: Option<&BTreeSet<(String, String)>>,
    ) -> Paired {
        let listed = |node, tables| Listed { node, tables };
        super::pair("d", listed("o1", publisher), listed("n1", subscriber), subscribed)
    }

    #[test]
    fn missing_on_either_side_differs() {
        let paired = pair(&[table("a", &["id"]), table("b", &[])], &[table("b", &[]), table("c", &[])], None);
        let names: Vec<_> = paired.differences.iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(names, ["public.a", "public.c"]);
        assert_eq!(paired.pairs.len(), 1);
    }

    #[test]
    fn a_new_table_of_an_extension_is_a_note() {
        let new = TableFacts { extension: "postgis".into(), ..table("spatial_ref_sys", &[]) };
        let paired = pair(&[], &[new], None);
        assert!(paired.differences.is_empty());
        assert_eq!(paired.notes.len(), 1);
    }

    #[test]
    fn altered_columns_differ() {
        let new = TableFacts { column_names: "other".into(), ..table("a", &[]) };
        assert_eq!(pair(&[table("a", &[])], &[new], None).differences.len(), 1);
    }

    #[test]
    fn an_unsubscribed_table_differs_even_when_its_rows_do_not() {
        let known = BTreeSet::from([("public".to_owned(), "a".to_owned())]);
        let both = [table("a", &["id"]), table("b", &["id"])];
        let paired = pair(&both, &both, Some(&known));
        assert_eq!(paired.differences.len(), 1);
        assert_eq!(paired.pairs.len(), 2, "rows are compared all the same");
    }

    #[test]
    fn key_is_used_only_with_equal_sort_order() {
        let ordered = |order: &str| TableFacts { key_order: order.into(), ..table("a", &["name"]) };
        let strategy =
            |old: &str, new: &str| pair(&[ordered(old)], &[ordered(new)], None).pairs[0].strategy.clone();
        assert_eq!(strategy("c en_US 2.36", "c en_US 2.36"), Strategy::Key(vec!["name".into()]));
        assert!(
            matches!(strategy("c en_US 2.36", "c en_US 2.43"), Strategy::Buckets { why } if why.contains("2.43"))
        );
    }
}
