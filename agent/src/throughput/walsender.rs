//! A logical replication connection over a node's own socket. The clients for this protocol cannot run SQL before they
//! start to stream, which a temporary copy of a slot needs. So this uses the messages of `postgres-protocol`.

use std::io;
use std::path::Path;

use bytes::{BufMut, Bytes, BytesMut};
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use postgres_protocol::message::backend::{Header, Message};
use postgres_protocol::message::frontend;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio_postgres::fallible_iterator::FallibleIterator;

const READ_BYTES: usize = 64 << 10;
/// Longer messages are skipped without being kept in memory.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The kind, two positions and a time.
const DATA_HEADER_BYTES: usize = 25;
const COPY_BOTH_RESPONSE: u8 = b'W';

pub(super) struct WalSender {
    socket: UnixStream,
    received: BytesMut,
    /// What is left of a message that is being skipped.
    skip: usize,
}

impl WalSender {
    /// Sends the commands, of which the last starts to stream. [`WalSender::receive`] returns their errors.
    pub async fn start(node: &Node, database: &str, commands: &[&str]) -> io::Result<WalSender> {
        let mut socket =
            UnixStream::connect(Path::new(&node.socket_dir).join(format!(".s.PGSQL.{}", node.port))).await?;
        let parameters = [
            ("user", node.superuser.as_str()),
            ("database", database),
            ("replication", "database"),
            ("application_name", "pgleap_prefetch"),
            ("client_encoding", "UTF8"),
            ("search_path", ""),
            ("role", "none"),
            // A frozen agent must not retain WAL.
            ("wal_sender_timeout", "60s"),
        ];
        let mut messages = BytesMut::new();
        frontend::startup_message(parameters, &mut messages)?;
        commands.iter().try_for_each(|command| frontend::query(command, &mut messages))?;
        socket.write_all(&messages).await?;
        Ok(WalSender { socket, received: BytesMut::new(), skip: 0 })
    }

    /// Waits for data, and returns the complete messages of the output plugin. Safe to cancel.
    pub async fn receive(&mut self) -> io::Result<Vec<Vec<u8>>> {
        self.received.reserve(READ_BYTES);
        if self.socket.read_buf(&mut (&mut self.received).limit(READ_BYTES)).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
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
                Some(Message::ErrorResponse(body)) => {
                    let message = body.fields().find(|field| Ok(field.type_() == b'M'))?;
                    return Err(io::Error::other(
                        message
                            .map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned())
                            .unwrap_or_default(),
                    ));
                }
                Some(_) => {}
            }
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
