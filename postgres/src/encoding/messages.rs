//! Finds and converts the text in the messages between `tokio-postgres` and the server. The data of `COPY` and values
//! of other types stay as they are.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::Arc;

use bytes::{Buf, BufMut, BytesMut};
use tokio_postgres::types::{Kind, Type};

use super::Charset;

const TEXT_TYPES: [Type; 7] =
    [Type::TEXT, Type::NAME, Type::VARCHAR, Type::BPCHAR, Type::UNKNOWN, Type::JSON, Type::JSONB];

/// Where a value in binary format has text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Text,
    TextArray,
    Opaque,
}

impl Layout {
    fn of(oid: u32) -> Layout {
        let Some(known) = Type::from_oid(oid) else { return Layout::Opaque };
        match known.kind() {
            Kind::Array(element) if TEXT_TYPES.contains(element) => Layout::TextArray,
            _ if TEXT_TYPES.contains(&known) => Layout::Text,
            _ => Layout::Opaque,
        }
    }
}

#[derive(Default)]
struct Statement {
    parameters: Vec<Layout>,
    columns: Arc<[Layout]>,
}

/// The messages that one ReadyForQuery answers.
#[derive(Default)]
struct Request {
    /// The statement that it prepares. Without one, a RowDescription is that of a simple query, which returns text.
    prepares: Option<Vec<u8>>,
    columns: Arc<[Layout]>,
}

/// The state of one connection.
#[derive(Default)]
pub(super) struct Converter {
    charset: Charset,
    statements: HashMap<Vec<u8>, Statement>,
    /// The one that is being sent.
    unfinished: Request,
    /// The next Sync follows the data of `COPY`, whose request already had one.
    ends_copy: bool,
    unanswered: VecDeque<Request>,
}

impl Converter {
    /// Appends the body of a message for the server.
    pub fn send(&mut self, tag: u8, mut body: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let body = &mut body;
        match tag {
            // Query
            b'Q' => {
                self.put_sql(string(body)?, out);
                self.unanswered.push_back(Request::default());
            }
            // Parse
            b'P' => {
                let name = string(body)?;
                out.put_slice(name);
                self.put_sql(string(body)?, out);
                self.statements
                    .insert(name.to_vec(), Statement { parameters: layouts(body)?, ..Statement::default() });
                self.unfinished.prepares = Some(name.to_vec());
            }
            // Bind
            b'B' => {
                let (portal, name, formats) = (string(body)?, string(body)?, body.try_get_u16()?);
                out.put_slice(portal);
                out.put_slice(name);
                out.put_u16(formats);
                out.put_slice(take(body, 2 * usize::from(formats))?);
                let statement = self.statements.get(name).ok_or(ErrorKind::InvalidData)?;
                // The server rejects NUL in every encoding.
                let encode =
                    |text: &[u8]| self.charset.encode(&String::from_utf8_lossy(text)).unwrap_or(vec![0]);
                put_values(body, &statement.parameters, &encode, out)?;
                self.unfinished.columns = statement.columns.clone();
            }
            // Close
            b'C' => {
                if let Some(name) = body.strip_prefix(b"S") {
                    self.statements.remove(name);
                }
            }
            // CopyDone and CopyFail
            b'c' | b'f' => self.ends_copy = true,
            // Sync
            b'S' if self.ends_copy => self.ends_copy = false,
            b'S' => self.unanswered.push_back(std::mem::take(&mut self.unfinished)),
            _ => {}
        }
        out.put_slice(body);
        Ok(())
    }

    /// A statement with a character that the encoding lacks is replaced by one for which the server says so.
    fn put_sql(&self, sql: &[u8], out: &mut BytesMut) {
        if sql.is_ascii() {
            return out.put_slice(sql);
        }
        let failing = |character: char| {
            format!("SELECT E'\\U{:08X}'::pg_catalog.int4\0", u32::from(character)).into_bytes()
        };
        out.put_slice(&self.charset.encode(&String::from_utf8_lossy(sql)).unwrap_or_else(failing));
    }

    /// Appends the body of a message for the client.
    pub fn receive(&mut self, tag: u8, mut body: &[u8], out: &mut BytesMut) -> io::Result<()> {
        let body = &mut body;
        if let (b'S', Some([name @ .., 0])) = (tag, body.strip_prefix(b"client_encoding\0")) {
            self.charset = Charset::named(&String::from_utf8_lossy(name));
        }
        let decode = |text: &[u8]| self.charset.decode(text).into_bytes();
        match (tag, self.unanswered.front_mut()) {
            // DataRow
            (b'D', Some(request)) if !body.is_ascii() => put_values(body, &request.columns, &decode, out)?,
            // ErrorResponse, NoticeResponse and ParameterStatus
            (b'E' | b'N' | b'S', _) if !body.is_ascii() => out.put_slice(&decode(std::mem::take(body))),
            // ParameterDescription
            (b't', Some(Request { prepares: Some(name), .. })) => {
                if let Some(statement) = self.statements.get_mut(name) {
                    statement.parameters = layouts(body)?;
                }
            }
            // RowDescription
            (b'T', Some(request)) => {
                let (count, mut columns) = (body.try_get_u16()?, Vec::new());
                out.put_u16(count);
                for _ in 0..count {
                    out.put_slice(&decode(string(body)?));
                    let fields = take(body, 18)?;
                    out.put_slice(fields);
                    let oid = (&fields[6..]).try_get_u32()?;
                    columns.push(if request.prepares.is_some() { Layout::of(oid) } else { Layout::Text });
                }
                request.columns = columns.into();
                if let Some(statement) =
                    request.prepares.as_ref().and_then(|name| self.statements.get_mut(name))
                {
                    statement.columns = request.columns.clone();
                }
            }
            // ReadyForQuery
            (b'Z', _) => drop(self.unanswered.pop_front()),
            _ => {}
        }
        out.put_slice(body);
        Ok(())
    }
}

fn take<'a>(body: &mut &'a [u8], length: usize) -> io::Result<&'a [u8]> {
    body.split_off(..length).ok_or_else(|| ErrorKind::InvalidData.into())
}

/// With its terminator.
fn string<'a>(body: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let length = std::ffi::CStr::from_bytes_until_nul(body).map_err(io::Error::other)?.count_bytes();
    take(body, length + 1)
}

/// Reads a list of types.
fn layouts(mut body: &[u8]) -> io::Result<Vec<Layout>> {
    (0..body.try_get_u16()?).map(|_| Ok(Layout::of(body.try_get_u32()?))).collect()
}

type Convert<'a> = &'a dyn Fn(&[u8]) -> Vec<u8>;

fn put_values(body: &mut &[u8], layouts: &[Layout], convert: Convert, out: &mut BytesMut) -> io::Result<()> {
    let count = body.try_get_u16()?;
    out.put_u16(count);
    (0..usize::from(count))
        .try_for_each(|at| put_value(body, layouts.get(at).copied().unwrap_or(Layout::Opaque), convert, out))
}

fn put_value(body: &mut &[u8], layout: Layout, convert: Convert, out: &mut BytesMut) -> io::Result<()> {
    let Ok(length) = usize::try_from(body.try_get_i32()?) else {
        out.put_i32(-1);
        return Ok(());
    };
    let mut value = take(body, length)?;
    with_length(out, 0, |out| {
        if layout == Layout::Opaque || value.is_ascii() {
            out.put_slice(value);
        } else if layout == Layout::Text {
            out.put_slice(&convert(value));
        } else {
            let dimensions = { value }.try_get_u32()? as usize;
            out.put_slice(take(&mut value, 12 + 8 * dimensions)?);
            while !value.is_empty() {
                put_value(&mut value, Layout::Text, convert, out)?;
            }
        }
        Ok(())
    })
}

/// Precedes what `put` appends with its length plus `more`.
pub(super) fn with_length(
    out: &mut BytesMut,
    more: usize,
    put: impl FnOnce(&mut BytesMut) -> io::Result<()>,
) -> io::Result<()> {
    out.put_i32(0);
    let start = out.len();
    put(out)?;
    let length = i32::try_from(out.len() - start + more).map_err(io::Error::other)?;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    Ok(())
}
