//! A socket whose messages pass through a [`Converter`].

use std::io::{self, ErrorKind};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::{poll_read_buf, poll_write_buf};

use super::messages::{Converter, with_length};
use crate::socket::Socket;

const READ_BYTES: usize = 16 << 10;

/// For `tokio-postgres`, which writes whole messages.
pub(crate) struct Converting {
    socket: Socket,
    converter: Converter,
    /// The startup message, which has no tag, has been written.
    has_started: bool,
    from_server: BytesMut,
    for_client: BytesMut,
    for_server: BytesMut,
}

impl Converting {
    pub fn new(socket: Socket) -> Converting {
        let [from_server, for_client, for_server] = Default::default();
        Converting {
            socket,
            converter: Converter::default(),
            has_started: false,
            from_server,
            for_client,
            for_server,
        }
    }
}

/// Converts the complete messages, and returns their size.
fn convert(
    input: &[u8],
    out: &mut BytesMut,
    mut put_body: impl FnMut(u8, &[u8], &mut BytesMut) -> io::Result<()>,
) -> io::Result<usize> {
    let mut rest = input;
    while let [tag, a, b, c, d, after @ ..] = rest {
        let length = u32::from_be_bytes([*a, *b, *c, *d]).checked_sub(4).ok_or(ErrorKind::InvalidData)?;
        let Some((body, after)) = after.split_at_checked(length as usize) else { break };
        out.put_u8(*tag);
        with_length(out, 4, |out| put_body(*tag, body, out))?;
        rest = after;
    }
    Ok(input.len() - rest.len())
}

impl AsyncRead for Converting {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Converting { socket, converter, from_server, for_client, .. } = self.get_mut();
        while for_client.is_empty() {
            from_server.reserve(READ_BYTES);
            if ready!(poll_read_buf(Pin::new(&mut *socket), cx, from_server))? == 0 {
                break;
            }
            let size = convert(from_server, for_client, |tag, body, out| converter.receive(tag, body, out))?;
            from_server.advance(size);
        }
        let size = for_client.len().min(buffer.remaining());
        buffer.put_slice(&for_client[..size]);
        for_client.advance(size);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Converting {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, input: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        let Converting { converter, has_started, for_server, .. } = self.get_mut();
        if !std::mem::replace(has_started, true) {
            for_server.put_slice(input);
            return Poll::Ready(Ok(input.len()));
        }
        Poll::Ready(convert(input, for_server, |tag, body, out| converter.send(tag, body, out)))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Converting { socket, for_server, .. } = self.get_mut();
        while !for_server.is_empty() {
            if ready!(poll_write_buf(Pin::new(&mut *socket), cx, for_server))? == 0 {
                return Poll::Ready(Err(ErrorKind::WriteZero.into()));
            }
        }
        Pin::new(socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
