//! Decides from a stream of pgoutput messages how far a slot certainly has no local write. Whatever it cannot rule out
//! is left to [`super::local_writes`].

use std::collections::{HashMap, HashSet};

use bytes::Buf;
use pgleap_postgres::pgoutput::{Malformed, Parsed};
use pgleap_proto::Lsn;

#[derive(Debug, Clone, Copy, Default)]
struct Transaction {
    is_applied: bool,
    is_suspect: bool,
}

#[derive(Debug, Default)]
pub(super) struct Screen {
    /// pgleap's schema, whose rows are not local writes.
    schema: String,
    /// The OIDs of pgleap's subscriptions.
    subscriptions: Vec<u32>,
    own_tables: HashSet<u32>,
    current: Transaction,
    /// The ID of the current transaction, if it is sent while in progress.
    streamed: Option<u32>,
    in_progress: HashMap<u32, Transaction>,
    /// No local write has committed up to here.
    pub clean: Lsn,
    /// The end of the first transaction that may be a local write.
    pub suspect: Option<Lsn>,
}

impl Screen {
    pub fn new(schema: &str, subscriptions: &[u32]) -> Screen {
        Screen { schema: schema.to_owned(), subscriptions: subscriptions.to_vec(), ..Screen::default() }
    }

    /// The server has sent every commit up to this position.
    pub fn reach(&mut self, position: Lsn) {
        if self.suspect.is_none() {
            self.clean = self.clean.max(position);
        }
    }

    /// Takes the start of a message of protocol version 1 or 2.
    pub fn take(&mut self, mut message: &[u8]) -> Parsed<()> {
        match message.try_get_u8()? {
            b'I' | b'U' | b'D' | b'T' if self.current.is_applied => {}
            b'I' | b'U' | b'D' => {
                self.current.is_suspect |= !self.own_tables.contains(&self.body(message)?.try_get_u32()?);
            }
            b'T' => self.current.is_suspect = true,
            b'R' => {
                let mut body = self.body(message)?;
                let table = body.try_get_u32()?;
                self.own_tables.remove(&table);
                self.own_tables.extend((text(body) == Some(&self.schema)).then_some(table));
            }
            b'O' => {
                self.current.is_applied = message.get(8..).and_then(text).is_some_and(|it| self.is_own(it));
            }
            b'B' => self.current = Transaction::default(),
            b'C' => self.commit(self.current, message)?,
            b'S' => {
                let xid = message.try_get_u32()?;
                self.current = self.in_progress.remove(&xid).unwrap_or_default();
                self.streamed = Some(xid);
            }
            b'E' => {
                self.in_progress.insert(self.streamed.take().ok_or(Malformed)?, self.current);
            }
            b'c' => {
                let transaction = self.in_progress.remove(&message.try_get_u32()?).ok_or(Malformed)?;
                self.commit(transaction, message)?;
            }
            b'A' => {
                let xid = message.try_get_u32()?;
                // Otherwise only a subtransaction was aborted.
                if message.try_get_u32()? == xid {
                    self.in_progress.remove(&xid);
                }
            }
            b'Y' => {}
            _ => return Err(Malformed),
        }
        Ok(())
    }

    /// The messages of a transaction in progress begin with its ID.
    fn body<'m>(&self, message: &'m [u8]) -> Parsed<&'m [u8]> {
        message.get(if self.streamed.is_some() { 4 } else { 0 }..).ok_or(Malformed)
    }

    /// Not `repair`: a transaction in progress has the origin of its first change, which an operator may reset.
    fn is_own(&self, origin: &str) -> bool {
        let mut parts = origin.split('_');
        match (parts.next(), parts.next()) {
            (Some("pgleap"), Some(_)) => true,
            (Some("pg"), Some(oid)) => oid.parse().is_ok_and(|oid| self.subscriptions.contains(&oid)),
            _ => false,
        }
    }

    /// The message has flags, and the start and end of the commit record.
    fn commit(&mut self, transaction: Transaction, message: &[u8]) -> Parsed<()> {
        let end = Lsn(message.get(9..).ok_or(Malformed)?.try_get_u64()?);
        self.suspect = self.suspect.or(transaction.is_suspect.then_some(end));
        self.reach(end);
        Ok(())
    }
}

fn text(bytes: &[u8]) -> Option<&str> {
    std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()
}
