//! Applies messages of pgoutput (version 1, values as text) in memory. The result is the rows that were
//! inserted, with their later changes, and the number of changes to rows that existed before.

use std::collections::HashMap;

use pgleap_postgres::encoding::Charset;
use pgleap_postgres::pgoutput::{self, Cell, Malformed, Message, Parsed, Relation};
use pgleap_proto::agent::{OfferedRow, OfferedTable, OfferedValue};

/// PostgreSQL's own types have oids below this one (transam.h, `FirstNormalObjectId`). Their equality
/// operators need no search path.
const FIRST_NORMAL_OID: u32 = 16_384;

/// The values of a row. `None` stands for a large value that a change left as it was.
type Cells = Vec<Option<OfferedValue>>;

/// The result of all messages so far.
#[derive(Debug, Default)]
pub(super) struct Changes {
    charset: Charset,
    tables: Vec<Table>,
    /// Index of a table in `tables`, by its oid.
    at: HashMap<u32, usize>,
}

#[derive(Debug, Default)]
struct Table {
    offered: OfferedTable,
    /// Columns that identify a row; all columns if the table has no key.
    identity: Vec<usize>,
    rows: Vec<Option<OfferedRow>>,
    by_key: HashMap<Vec<Option<Vec<u8>>>, Vec<usize>>,
    touched: u64,
}

impl Changes {
    pub fn new(charset: Charset) -> Changes {
        Changes { charset, ..Changes::default() }
    }

    /// Applies the next message.
    pub fn take(&mut self, message: &[u8]) -> Parsed<()> {
        match pgoutput::parse(message, &self.charset)? {
            Message::Relation(relation) => self.relation(relation),
            Message::Change { relation, is_insert, old, new } => {
                let [old, new] = [old, new].map(|row| row.map(|row| cells(row, &self.charset)));
                let table = self.table(relation)?;
                match (old, new) {
                    (_, Some(new)) if is_insert => {
                        table.add(new.into_iter().map(Option::unwrap_or_default).collect())
                    }
                    (old, Some(new)) => table.change(old, new),
                    (old, None) => table.remove(&old.ok_or(Malformed)?),
                }
            }
            Message::Truncate(relations) => {
                for relation in relations {
                    self.table(relation)?.touched += 1;
                }
            }
            Message::Begin(_) | Message::Other => {}
        }
        Ok(())
    }

    fn relation(&mut self, Relation { oid, schema, name, identity, columns }: Relation) {
        let mut table = Table::default();
        let mut comparable = true;
        for (at, column) in columns.into_iter().enumerate() {
            table.offered.columns.push(column.name);
            if column.is_in_identity {
                table.identity.push(at);
                comparable &= column.type_oid < FIRST_NORMAL_OID;
            }
        }
        let keyed = matches!(identity, b'd' | b'i') && !table.identity.is_empty() && comparable;
        if keyed {
            table.offered.key = table.identity.iter().filter_map(|at| u32::try_from(*at).ok()).collect();
        }
        if table.identity.is_empty() {
            table.identity = (0..table.offered.columns.len()).collect();
        }
        (table.offered.schema, table.offered.name) = (schema, name);
        // The server describes a table again after its definition has changed. Rows from before the change
        // keep the old columns.
        let known = self.at.get(&oid).and_then(|at| self.tables.get(*at));
        if known.is_none_or(|known| {
            known.offered.columns != table.offered.columns || known.identity != table.identity
        }) {
            self.at.insert(oid, self.tables.len());
            self.tables.push(table);
        }
    }

    fn table(&mut self, oid: u32) -> Parsed<&mut Table> {
        let at = self.at.get(&oid).ok_or(Malformed)?;
        self.tables.get_mut(*at).ok_or(Malformed)
    }

    /// Returns the added rows by table. The second list has the tables in which rows from before were changed
    /// or deleted, with the number of changes. Both leave out pgleap's own schema.
    pub fn end(self, own_schema: &str) -> (Vec<OfferedTable>, Vec<(OfferedTable, u64)>) {
        let (mut added, mut touched) = (Vec::new(), Vec::new());
        for table in self.tables.into_iter().filter(|table| table.offered.schema != own_schema) {
            let Table { mut offered, rows, touched: count, .. } = table;
            if count > 0 {
                touched.push((offered.clone(), count));
            }
            offered.rows = rows.into_iter().flatten().collect();
            if !offered.rows.is_empty() {
                added.push(offered);
            }
        }
        (added, touched)
    }
}

impl Table {
    /// The key of a row; `None` if the message lacks a part of the key.
    fn key(&self, cells: &Cells) -> Option<Vec<Option<Vec<u8>>>> {
        self.identity.iter().map(|at| Some(cells.get(*at)?.as_ref()?.text.clone())).collect()
    }

    fn add(&mut self, values: Vec<OfferedValue>) {
        let cells = values.iter().cloned().map(Some).collect();
        if let Some(key) = self.key(&cells) {
            self.by_key.entry(key).or_default().push(self.rows.len());
        }
        self.rows.push(Some(OfferedRow { values }));
    }

    /// Removes and returns a row that an earlier message added.
    fn take(&mut self, cells: &Cells) -> Option<OfferedRow> {
        let key = self.key(cells)?;
        let at = self.by_key.get_mut(&key)?.pop()?;
        self.rows.get_mut(at)?.take()
    }

    fn change(&mut self, before: Option<Cells>, after: Cells) {
        match self.take(before.as_ref().unwrap_or(&after)) {
            None => self.touched += 1,
            Some(row) => {
                let values = row.values.into_iter().zip(after);
                self.add(values.map(|(before, after)| after.unwrap_or(before)).collect());
            }
        }
    }

    fn remove(&mut self, before: &Cells) {
        if self.take(before).is_none() {
            self.touched += 1;
        }
    }
}

fn cells(row: Vec<Cell<'_>>, charset: &Charset) -> Cells {
    let cell = |cell| match cell {
        Cell::Null => Some(OfferedValue { text: None }),
        Cell::Unchanged => None,
        Cell::Text(text) => Some(OfferedValue { text: Some(charset.decode(text).into_bytes()) }),
    };
    row.into_iter().map(cell).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Describes table `s.t (id, v)`, with a key or without one.
    fn relation(identity: u8) -> Vec<u8> {
        let flag = |key: bool| u8::from(key || identity == b'f');
        let mut message = vec![b'R', 0, 0, 0, 9];
        message.extend(b"s\0t\0");
        message.extend([identity, 0, 2]);
        for (name, key) in [("id", true), ("v", false)] {
            message.push(flag(key));
            message.extend(name.bytes().chain([0]));
            message.extend([0, 0, 0, 23, 255, 255, 255, 255]);
        }
        message
    }

    fn tuple(kind: u8, cells: [Option<&str>; 2]) -> Vec<u8> {
        let mut message = vec![kind, 0, 2];
        for cell in cells {
            match cell {
                Some("unchanged") => message.push(b'u'),
                Some(text) => {
                    message.extend([b't', 0, 0, 0, text.len() as u8]);
                    message.extend(text.bytes());
                }
                None => message.push(b'n'),
            }
        }
        message
    }

    fn change(kind: u8, tuples: &[Vec<u8>]) -> Vec<u8> {
        [vec![kind, 0, 0, 0, 9], tuples.concat()].concat()
    }

    fn rows(messages: &[Vec<u8>]) -> (Vec<String>, u64) {
        let mut changes = Changes::default();
        messages.iter().for_each(|message| changes.take(message).unwrap());
        let (added, touched) = changes.end("own");
        let cell = |value: &OfferedValue| match &value.text {
            Some(text) => String::from_utf8(text.clone()).unwrap(),
            None => "NULL".to_owned(),
        };
        let row = |row: &OfferedRow| row.values.iter().map(cell).collect::<Vec<_>>().join(" ");
        let rows = added.iter().flat_map(|table| table.rows.iter().map(row)).collect();
        (rows, touched.iter().map(|(_, count)| count).sum())
    }

    #[test]
    fn inserted_rows_include_their_later_changes() {
        let insert = |id, v| change(b'I', &[tuple(b'N', [Some(id), v])]);
        let messages = [
            relation(b'd'),
            insert("1", Some("begun")),
            insert("2", None),
            insert("3", Some("gone")),
            // A job writes into its row that it has ended.
            change(b'U', &[tuple(b'N', [Some("1"), Some("ended")])]),
            // The key changes, and a large value stays as it was.
            change(b'U', &[tuple(b'K', [Some("1"), None]), tuple(b'N', [Some("7"), Some("unchanged")])]),
            change(b'D', &[tuple(b'K', [Some("3"), None])]),
        ];
        assert_eq!(rows(&messages), (vec!["2 NULL".to_owned(), "7 ended".to_owned()], 0));
    }

    #[test]
    fn rows_that_were_there_before_are_counted_only() {
        let messages = [
            relation(b'd'),
            change(b'U', &[tuple(b'N', [Some("1"), Some("x")])]),
            change(b'D', &[tuple(b'K', [Some("2"), None])]),
            vec![b'T', 0, 0, 0, 1, 0, 0, 0, 0, 9],
        ];
        assert_eq!(rows(&messages), (vec![], 3));
    }

    #[test]
    fn equal_rows_without_a_key_are_tracked_separately() {
        let same = [Some("1"), Some("a")];
        let insert = change(b'I', &[tuple(b'N', same)]);
        let delete = change(b'D', &[tuple(b'O', same)]);
        let messages = [relation(b'f'), insert.clone(), insert, delete];
        assert_eq!(rows(&messages), (vec!["1 a".to_owned()], 0));
    }

    #[test]
    fn truncated_message_is_rejected_at_any_length() {
        let whole = change(b'I', &[tuple(b'N', [Some("1"), Some("a")])]);
        for end in 0..whole.len() {
            let mut changes = Changes::default();
            changes.take(&relation(b'd')).unwrap();
            assert_eq!(changes.take(&whole[..end]), Err(Malformed), "{end}");
        }
    }
}
