//! Password authentication for a [`crate::wire::Wire`], and for testing the passwords of other roles.

use std::io;

use bytes::{BufMut, BytesMut};
use md5::{Digest, Md5};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{ErrorResponseBody, Message};
use postgres_protocol::message::frontend;
use tokio::io::AsyncReadExt;
use tokio_postgres::fallible_iterator::FallibleIterator;

use crate::socket::{Socket, send};

const MAX_MESSAGE_BYTES: u32 = 1 << 16;

/// What a role can be authenticated with.
#[derive(Clone, Copy)]
pub(crate) enum Secret<'a> {
    Plain(&'a str),
    /// The hexadecimal digits of an MD5 verifier, which suffice to log in.
    Md5(&'a str),
    /// The `ITERATIONS:SALT` of a SCRAM verifier. Nobody can log in with it, but every new password gets a new salt, and
    /// the server sends that before it asks for the proof.
    Scram(&'a str),
}

/// Answers the server after the startup message, and returns whether it has asked for the secret. It reads nothing beyond
/// `AuthenticationOk`, or beyond the salt for [`Secret::Scram`].
pub(crate) async fn log_in(socket: &mut Socket, user: &str, secret: Secret<'_>) -> io::Result<bool> {
    let password = if let Secret::Plain(password) = secret { password.as_bytes() } else { &[] };
    let (mut scram, mut was_asked) = (ScramSha256::new(password, ChannelBinding::unsupported()), false);
    loop {
        let mut reply = BytesMut::new();
        match (receive(socket).await?, secret) {
            (Message::AuthenticationOk, _) => return Ok(was_asked),
            (Message::ErrorResponse(body), _) => return Err(io::Error::other(field(&body, b'M'))),
            (Message::AuthenticationCleartextPassword, Secret::Plain(_)) => {
                frontend::password_message(password, &mut reply)?;
            }
            (Message::AuthenticationMd5Password(body), Secret::Plain(_)) => {
                let hash = md5_hash(user.as_bytes(), password, body.salt());
                frontend::password_message(hash.as_bytes(), &mut reply)?;
            }
            (Message::AuthenticationMd5Password(body), Secret::Md5(digits)) => {
                let hash = Md5::new().chain_update(digits).chain_update(body.salt()).finalize();
                let hash = format!("md5{:032x}", u128::from_be_bytes(hash.into()));
                frontend::password_message(hash.as_bytes(), &mut reply)?;
            }
            (Message::AuthenticationSasl(_), Secret::Plain(_) | Secret::Scram(_)) => {
                frontend::sasl_initial_response(SCRAM_SHA_256, scram.message(), &mut reply)?;
            }
            (Message::AuthenticationSaslContinue(body), Secret::Plain(_)) => {
                scram.update(body.data())?;
                frontend::sasl_response(scram.message(), &mut reply)?;
            }
            (Message::AuthenticationSaslContinue(body), Secret::Scram(parameters))
                if has_parameters(body.data(), parameters) =>
            {
                return Ok(true);
            }
            (Message::AuthenticationSaslFinal(body), _) => scram.finish(body.data())?,
            (_, Secret::Plain(_)) => {
                return Err(io::Error::other("the server requires an unsupported authentication method"));
            }
            _ => return Err(io::Error::other("the server does not use this verifier")),
        }
        was_asked = true;
        send(socket, &reply).await?;
    }
}

fn has_parameters(challenge: &[u8], parameters: &str) -> bool {
    let (iterations, salt) = parameters.split_once(':').unwrap_or_default();
    challenge.ends_with(format!(",s={salt},i={iterations}").as_bytes())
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
