//! A connection over a node's own socket, for what `tokio-postgres` lacks: the replication protocol, and `COPY` without
//! passing each row between tasks. Clients of the replication protocol cannot run SQL before they start to stream.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_proto::traffic::CopyData;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use postgres_protocol::message::backend::{ErrorResponseBody, Header, Message};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_postgres::error::SqlState;
use tokio_postgres::fallible_iterator::FallibleIterator;

use crate::connector::Connector;

const COPY_BYTES: usize = 128 << 10;
const READ_BYTES: usize = 64 << 10;
/// Longer messages are skipped without being kept in memory.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The kind, two positions and a time.
const DATA_HEADER_BYTES: usize = 25;
const COPY_BOTH_RESPONSE: u8 = b'W';

/// One connection.
pub struct Wire {
    socket: UnixStream,
    received: BytesMut,
    /// What is left of a message that is being skipped or passed on.
    skip: usize,
    /// Of the login and the commands, how many have not ended.
    pending: usize,
}

impl Wire {
    /// Sends the commands, of which the last starts to stream. [`Wire::receive`] returns their errors.
    pub async fn stream_changes(node: &Node, database: &str, commands: &[&str]) -> Result<Wire> {
        // A frozen agent must not retain WAL.
        let settings = [
            ("replication", "database"),
            ("application_name", "pgleap_prefetch"),
            ("wal_sender_timeout", "60s"),
        ];
        Wire::start(node, database, &settings, commands).await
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
        let (mut status, mut message) = (vec![b'r'], BytesMut::new());
        // Written, flushed, applied, the time, and whether a reply is wanted.
        [lsn.0, lsn.0, lsn.0, 0].into_iter().for_each(|field| status.put_u64(field));
        status.put_u8(0);
        frontend::CopyData::new(Bytes::from(status))?.write(&mut message);
        self.socket.write_all(&message).await
    }
}

fn field(error: &ErrorResponseBody, kind: u8) -> String {
    let field = error.fields().find(|field| Ok(field.type_() == kind)).ok().flatten();
    field.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned()).unwrap_or_default()
}
