//! Parses the messages of pgoutput, version 1, with values as text.

use bytes::{Buf, TryGetError};
use pgleap_proto::Lsn;

use crate::encoding::Charset;

/// A message ended too early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid pgoutput message")]
pub struct Malformed;

impl From<TryGetError> for Malformed {
    fn from(_: TryGetError) -> Malformed {
        Malformed
    }
}

/// The result of parsing.
pub type Parsed<T> = Result<T, Malformed>;

/// One message of the output plugin.
pub enum Message<'m> {
    /// With the position of the commit record.
    Begin(Lsn),
    /// Describes a table before its first change.
    Relation(Relation),
    /// An insert has no `old` row, and a delete no `new` one. Neither has an update that keeps its key an `old` one.
    Change {
        /// The table's OID.
        relation: u32,
        /// Otherwise it is an update or a delete.
        is_insert: bool,
        /// The replica identity before the change.
        old: Option<Vec<Cell<'m>>>,
        /// The row after the change.
        new: Option<Vec<Cell<'m>>>,
    },
    /// The OIDs of the truncated tables.
    Truncate(Vec<u32>),
    /// Any other kind.
    Other,
}

/// A table on the publisher.
pub struct Relation {
    /// Its OID.
    pub oid: u32,
    /// Its schema.
    pub schema: String,
    /// Its name.
    pub name: String,
    /// As `pg_class.relreplident`.
    pub identity: u8,
    /// The published columns, in order.
    pub columns: Vec<Column>,
}

/// A published column.
pub struct Column {
    /// Its name.
    pub name: String,
    /// The OID of its type.
    pub type_oid: u32,
    /// Whether it is a part of the replica identity.
    pub is_in_identity: bool,
}

/// The value of one column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cell<'m> {
    /// NULL.
    Null,
    /// A TOASTed value that an update has left as it was.
    Unchanged,
    /// The value in text format.
    Text(&'m [u8]),
}

/// Parses one message.
pub fn parse<'m>(mut message: &'m [u8], charset: &Charset) -> Parsed<Message<'m>> {
    let message = &mut message;
    Ok(match message.try_get_u8()? {
        b'B' => Message::Begin(Lsn(message.try_get_u64()?)),
        b'R' => Message::Relation(Relation {
            oid: message.try_get_u32()?,
            schema: text(message, charset)?,
            name: text(message, charset)?,
            identity: message.try_get_u8()?,
            columns: (0..message.try_get_u16()?).map(|_| column(message, charset)).collect::<Parsed<_>>()?,
        }),
        kind @ (b'I' | b'U' | b'D') => Message::Change {
            relation: message.try_get_u32()?,
            is_insert: kind == b'I',
            old: (message.first() != Some(&b'N')).then(|| row(message)).transpose()?,
            new: (kind != b'D').then(|| row(message)).transpose()?,
        },
        b'T' => {
            let (count, _options) = (message.try_get_u32()?, message.try_get_u8()?);
            Message::Truncate((0..count).map(|_| message.try_get_u32()).collect::<Result<_, _>>()?)
        }
        _ => Message::Other,
    })
}

fn column(message: &mut &[u8], charset: &Charset) -> Parsed<Column> {
    let (flags, name, type_oid, _modifier) =
        (message.try_get_u8()?, text(message, charset)?, message.try_get_u32()?, message.try_get_u32()?);
    Ok(Column { name, type_oid, is_in_identity: flags & 1 == 1 })
}

fn text(message: &mut &[u8], charset: &Charset) -> Parsed<String> {
    let end = message.iter().position(|byte| *byte == 0).ok_or(Malformed)?;
    let text = message.split_off(..end).ok_or(Malformed)?;
    message.try_get_u8()?;
    Ok(charset.decode(text))
}

fn row<'m>(message: &mut &'m [u8]) -> Parsed<Vec<Cell<'m>>> {
    let (_kind, count) = (message.try_get_u8()?, message.try_get_u16()?);
    let cell = |_| {
        Ok(match message.try_get_u8()? {
            b'n' => Cell::Null,
            b'u' => Cell::Unchanged,
            _ => {
                let length = message.try_get_u32()? as usize;
                Cell::Text(message.split_off(..length).ok_or(Malformed)?)
            }
        })
    };
    (0..count).map(cell).collect()
}
