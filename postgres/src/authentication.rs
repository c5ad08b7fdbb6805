//! Password authentication for a [`crate::wire::Wire`].

use std::io;

use bytes::{BufMut, BytesMut};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use postgres_protocol::message::frontend;
use tokio::io::AsyncReadExt;
use tokio_postgres::fallible_iterator::FallibleIterator;

use crate::socket::{Socket, send};

const MAX_MESSAGE_BYTES: u32 = 1 << 16;

/// Answers the server after the startup message. It reads nothing beyond `AuthenticationOk`.
pub(crate) async fn log_in(socket: &mut Socket, user: &str, password: &[u8]) -> io::Result<()> {
    let mut scram = ScramSha256::new(password, ChannelBinding::unsupported());
    loop {
        let mut reply = BytesMut::new();
        match receive(socket).await? {
            Message::AuthenticationOk => return Ok(()),
            Message::AuthenticationCleartextPassword => frontend::password_message(password, &mut reply)?,
            Message::AuthenticationMd5Password(body) => {
                frontend::password_message(
                    md5_hash(user.as_bytes(), password, body.salt()).as_bytes(),
                    &mut reply,
                )?;
            }
            Message::AuthenticationSasl(_) => {
                frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut reply)?;
            }
            Message::AuthenticationSaslContinue(body) => {
                scram.update(body.data())?;
                frontend::sasl_response(scram.message(), &mut reply)?;
            }
            Message::AuthenticationSaslFinal(body) => scram.finish(body.data())?,
            Message::ErrorResponse(body) => return Err(io::Error::other(field(&body, b'M'))),
            _ => return Err(io::Error::other("the server requires an unsupported authentication method")),
        }
        send(socket, &reply).await?;
    }
}

async fn receive(socket: &mut Socket) -> io::Result<Message> {
    let mut message = BytesMut::new();
    message.put_u8(socket.read_u8().await?);
    let length = socket.read_u32().await?;
    if !(4..=MAX_MESSAGE_BYTES).contains(&length) {
        return Err(io::ErrorKind::InvalidData.into());
    }
    message.put_u32(length);
    message.resize(1 + length as usize, 0);
    socket.read_exact(&mut message[5..]).await?;
    Message::parse(&mut message)?.ok_or(io::ErrorKind::InvalidData.into())
}

/// One field of an error.
pub(crate) fn field(error: &ErrorResponseBody, kind: u8) -> String {
    let field = error.fields().find(|field| Ok(field.type_() == kind)).ok().flatten();
    field.map(|field| String::from_utf8_lossy(field.value_bytes()).into_owned()).unwrap_or_default()
}
