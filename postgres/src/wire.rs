//! A connection to a node, for what `tokio-postgres` lacks: the replication protocol, and `COPY` without
//! passing each row between tasks. Clients of the replication protocol cannot run SQL before they start to stream.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::FutureExt;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::CopyData;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use postgres_protocol::message::backend::{Header, Message};
use postgres_protocol::message::frontend;
use tokio::io::AsyncReadExt;
use tokio_postgres::error::SqlState;
use tokio_postgres::fallible_iterator::FallibleIterator;

use crate::authentication::field;
use crate::connector::Connector;
use crate::socket::{Socket, send};

const COPY_BYTES: usize = 128 << 10;
const READ_BYTES: usize = 64 << 10;
/// Longer messages are skipped without being kept in memory.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The kind, two positions and a time.
const DATA_HEADER_BYTES: usize = 25;
const COPY_BOTH_RESPONSE: u8 = b'W';
/// Enough for the fixed fields of a pgoutput message and a name.
const HEAD_BYTES: usize = 256;

/// What a logical WAL sender sends.
pub enum Event<'a> {
    /// The start of a message of the output plugin.
    Data(&'a [u8]),
    /// Its progress.
    Keepalive {
        /// Every commit up to here has been sent.
        position: Lsn,
        /// It waits for a [report](Wire::report).
        wants_reply: bool,
    },
}

/// One connection.
pub struct Wire {
    socket: Socket,
    received: BytesMut,
    /// What is left of a message that is being skipped or passed on.
    skip: usize,
    /// Of the login and the commands, how many have not ended.
    pending: usize,
}

impl Wire {
    /// Sends the commands, of which the last starts to stream. [`Wire::receive`] returns their errors.
    pub async fn stream_changes(
        node: &Node,
        database: &str,
        encoding: &str,
        commands: &[&str],
    ) -> Result<Wire> {
        // A frozen agent must not retain WAL.
        let settings = [
            ("replication", "database"),
            ("application_name", "pgleap_prefetch"),
            ("wal_sender_timeout", "60s"),
        ];
        let set_encoding = format!(
            "SELECT set_config('client_encoding', \
               CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE {} END, false)",
            crate::sql::literal(encoding)
        );
        Wire::start(node, database, &settings, &[&[set_encoding.as_str()], commands].concat()).await
    }

    /// Connects with these settings, and sends the commands.
    pub async fn start(
        node: &Node,
        database: &str,
        settings: &[(&str, &str)],
        commands: &[&str],
    ) -> Result<Wire> {
        let socket = Connector::new(node, database)?.socket(settings, commands).await?;
        Ok(Wire { socket, received: BytesMut::new(), skip: 0, pending: 1 + commands.len() })
    }

    /// Waits for data, and returns the complete messages of the output plugin. Safe to cancel.
    pub async fn receive(&mut self) -> io::Result<Vec<Vec<u8>>> {
        self.read().await?;
        let mut messages = Vec::new();
        loop {
            self.skip -= self.received.split_to(self.skip.min(self.received.len())).len();
            let Some(header) = Header::parse(&self.received)? else { return Ok(messages) };
            if header.tag() == COPY_BOTH_RESPONSE || header.len() as usize > MAX_MESSAGE_BYTES {
                self.skip = 1 + header.len() as usize;
                continue;
            }
            match Message::parse(&mut self.received)? {
                None => return Ok(messages),
                Some(Message::CopyData(body)) if body.data().starts_with(b"w") => {
                    messages.extend(body.data().get(DATA_HEADER_BYTES..).map(<[u8]>::to_vec))
                }
                Some(Message::ErrorResponse(body)) => return Err(io::Error::other(field(&body, b'M'))),
                Some(_) => {}
            }
        }
    }

    /// Waits until `START_REPLICATION` has acquired its slot.
    pub async fn until_streaming(&mut self) -> Result<()> {
        while self.received.first() != Some(&COPY_BOTH_RESPONSE) {
            self.next_or_read().await?;
        }
        Ok(())
    }

    /// Waits for data. Unlike [`Wire::receive`], this omits no message, however long it is. Safe to cancel.
    pub async fn events(&mut self, mut each: impl FnMut(Event<'_>) -> io::Result<()>) -> io::Result<()> {
        self.read().await?;
        let mut rest = &self.received[..];
        while let Some(next @ [tag, a, b, c, d, ..]) = rest.get(self.skip..) {
            let length = 1 + u32::from_be_bytes([*a, *b, *c, *d]) as usize;
            let needed = if *tag == b'd' { length.min(HEAD_BYTES) } else { length };
            let Some(body) = next.get(5..needed) else { break };
            match (tag, body) {
                (b'd', [b'w', ..]) => each(Event::Data(body.get(DATA_HEADER_BYTES..).unwrap_or_default()))?,
                (b'd', [b'k', fields @ .., reply]) => {
                    let position = Lsn({ fields }.try_get_u64()?);
                    each(Event::Keepalive { position, wants_reply: *reply != 0 })?;
                }
                // Also notices and changed parameters.
                (&COPY_BOTH_RESPONSE | b'N' | b'S', _) => {}
                _ => {
                    return Err(match Message::parse(&mut next.into())? {
                        Some(Message::ErrorResponse(body)) => io::Error::other(field(&body, b'M')),
                        _ => io::ErrorKind::UnexpectedEof.into(),
                    });
                }
            }
            rest = next;
            self.skip = length;
        }
        let skipped = self.skip.min(rest.len());
        self.skip -= skipped;
        self.received.advance(self.received.len() - rest.len() + skipped);
        Ok(())
    }

    /// The next bytes of `COPY TO STDOUT`, which need not end with a row. `None`: all commands have succeeded.
    pub async fn copy_data(&mut self) -> Result<Option<CopyData>> {
        let mut batch = CopyData { data: Vec::with_capacity(COPY_BYTES + READ_BYTES), rows: 0 };
        while self.pending > 0 && batch.data.len() < COPY_BYTES {
            let mut rest = &self.received[..];
            loop {
                let (data, after) = rest.split_at(self.skip.min(rest.len()));
                batch.data.extend_from_slice(data);
                (self.skip, rest) = (self.skip - data.len(), after);
                let [b'd', a, b, c, d, after @ ..] = rest else { break };
                (self.skip, rest) =
                    ((u32::from_be_bytes([*a, *b, *c, *d]) as usize).saturating_sub(4), after);
                batch.rows += 1;
            }
            self.received.advance(self.received.len() - rest.len());
            self.next_or_read().await?;
        }
        Ok((!batch.data.is_empty()).then_some(batch))
    }

    /// The last row, when all commands have succeeded.
    pub async fn row(&mut self) -> Result<Vec<String>> {
        let mut row = Vec::new();
        while self.pending > 0 {
            if let Some(Message::DataRow(body)) = self.next_or_read().await? {
                let texts = body.ranges().map(|range| {
                    Ok(String::from_utf8_lossy(&body.buffer()[range.unwrap_or_default()]).into_owned())
                });
                row = texts.collect().with_context(|| "could not read a row")?;
            }
        }
        Ok(row)
    }

    /// The next message if it is complete. Otherwise this waits for more bytes.
    async fn next_or_read(&mut self) -> Result<Option<Message>> {
        let lost = |error: io::Error| {
            StepError::new(Code::CopyInterrupted, format!("lost the connection to the server: {error}"))
        };
        let message = Message::parse(&mut self.received).map_err(lost)?;
        match &message {
            None => self.read().await.map_err(lost)?,
            Some(Message::ReadyForQuery(_)) => self.pending -= 1,
            Some(Message::ErrorResponse(body)) => {
                return Err(StepError::unspecified(field(body, b'M'))
                    .with_sqlstate(&SqlState::from_code(&field(body, b'C'))));
            }
            Some(_) => {}
        }
        Ok(message)
    }

    async fn read(&mut self) -> io::Result<()> {
        self.received.reserve(READ_BYTES);
        match self.socket.read_buf(&mut (&mut self.received).limit(READ_BYTES)).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Advances the slot.
    pub async fn confirm(&mut self, lsn: Lsn) -> io::Result<()> {
        let mut message = BytesMut::new();
        status([lsn; 3], false, &mut message)?;
        send(&mut self.socket, &message).await
    }

    /// Reports what was received, for which a shutdown waits, and perhaps advances the slot. The connection is left
    /// without a flush position, so that `synchronous_standby_names = '*'` does not choose it (syncrep.c).
    pub async fn report(
        &mut self,
        received: Lsn,
        confirmed: Option<Lsn>,
        wants_reply: bool,
    ) -> io::Result<()> {
        let mut messages = BytesMut::new();
        if let Some(lsn) = confirmed {
            status([lsn; 3], false, &mut messages)?;
        }
        status([received, Lsn::INVALID, Lsn::INVALID], wants_reply, &mut messages)?;
        send(&mut self.socket, &messages).await
    }

    /// Announces the end of the connection, if that is possible without waiting.
    pub fn terminate(&mut self) {
        let mut message = BytesMut::new();
        frontend::terminate(&mut message);
        let _ = send(&mut self.socket, &message).now_or_never();
    }
}

/// The positions are those written, flushed and applied.
fn status(positions: [Lsn; 3], wants_reply: bool, messages: &mut BytesMut) -> io::Result<()> {
    let mut status = vec![b'r'];
    positions.into_iter().for_each(|lsn| status.put_u64(lsn.0));
    // The time.
    status.put_u64(0);
    status.put_u8(wants_reply.into());
    frontend::CopyData::new(Bytes::from(status))?.write(messages);
    Ok(())
}
