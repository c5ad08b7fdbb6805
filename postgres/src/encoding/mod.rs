//! Converts between a database's text and Rust's strings, whatever bytes that text has.
//!
//! The server refuses to send text that it cannot convert to UTF-8, and passes on the bytes of other databases
//! unchecked. So an agent's sessions use the database's own encoding, and convert here. A byte that is no part of a
//! Unicode character becomes a private-use character, its *escape*, which is sent to a server as that byte.

mod messages;
pub(crate) mod stream;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};

use tokio_postgres::{Client, Error};

/// Plus a byte from 0x80 on. No escape stands for ASCII, so none can end a quoted string.
const ESCAPE_BASE: u32 = 0x10_FE00;

static TABLES: Mutex<BTreeMap<String, Charset>> = Mutex::new(BTreeMap::new());

/// The characters of an encoding. The default serves UTF8 and SQL_ASCII.
#[derive(Debug, Clone, Default)]
pub struct Charset(Option<Arc<Table>>);

#[derive(Debug, Default)]
struct Table {
    to_unicode: HashMap<Vec<u8>, String>,
    from_unicode: HashMap<String, Vec<u8>>,
    /// The most bytes in one character.
    longest: usize,
}

fn escape(byte: &u8) -> char {
    char::from_u32(ESCAPE_BASE + u32::from(*byte)).unwrap_or(char::REPLACEMENT_CHARACTER)
}

fn unescape(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).checked_sub(ESCAPE_BASE)?).ok().filter(|byte| !byte.is_ascii())
}

pub(crate) fn has_escapes(text: &str) -> bool {
    text.chars().any(|character| unescape(character).is_some())
}

impl Charset {
    /// That of an encoding for which [`Charset::load`] has succeeded, or else the default.
    fn named(encoding: &str) -> Charset {
        TABLES.lock().unwrap_or_else(PoisonError::into_inner).get(encoding).cloned().unwrap_or_default()
    }

    /// Gets the characters of the database's encoding from its server, once in this process.
    pub(crate) async fn load(client: &Client, encoding: &str) -> Result<Charset, Error> {
        let known = Charset::named(encoding);
        if known.0.is_some() || matches!(encoding, "UTF8" | "SQL_ASCII") {
            return Ok(known);
        }
        client.batch_execute(include_str!("characters.sql")).await?;
        let sql = "SELECT decode(split_part(one, ' ', 1), 'hex'), decode(split_part(one, ' ', 2), 'hex'), one ~ '=' \
            FROM unnest(string_to_array(current_setting('pgleap.characters'), ',')) AS one";
        let mut table = Table::default();
        for row in client.query(sql, &[]).await? {
            table.add(row.get(0), &String::from_utf8_lossy(row.get(1)), row.get(2));
        }
        let charset = Charset(Some(Arc::new(table)));
        TABLES.lock().unwrap_or_else(PoisonError::into_inner).insert(encoding.to_owned(), charset.clone());
        Ok(charset)
    }

    /// Reads any bytes.
    pub fn decode(&self, bytes: &[u8]) -> String {
        if let Some(table) = &self.0 {
            return table.decode(bytes);
        }
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            let mut rest = chunk.valid();
            // A character that looks like an escape is escaped itself.
            while let Some(at) = rest.find(|character| unescape(character).is_some()) {
                text.push_str(&rest[..at]);
                text.extend(rest.as_bytes()[at..at + 4].iter().map(escape));
                rest = &rest[at + 4..];
            }
            text.push_str(rest);
            text.extend(chunk.invalid().iter().map(escape));
        }
        text
    }

    /// The reverse of [`Charset::decode`]. The error is a character that the encoding lacks.
    pub fn encode(&self, mut text: &str) -> Result<Vec<u8>, char> {
        let mut bytes = Vec::with_capacity(text.len());
        while let Some(character) = text.chars().next() {
            let mut taken = &text[..character.len_utf8()];
            match (unescape(character), &self.0) {
                (Some(byte), _) => bytes.push(byte),
                (None, Some(table)) if !character.is_ascii() => {
                    // Some characters of EUC_JIS_2004 are two in Unicode.
                    let pair = &text[..text.chars().take(2).map(char::len_utf8).sum::<usize>()];
                    if table.from_unicode.contains_key(pair) {
                        taken = pair;
                    }
                    bytes.extend_from_slice(table.from_unicode.get(taken).ok_or(character)?);
                }
                (None, _) => bytes.extend_from_slice(taken.as_bytes()),
            }
            text = &text[taken.len()..];
        }
        Ok(bytes)
    }
}

impl Table {
    fn add(&mut self, bytes: &[u8], unicode: &str, converts_back: bool) {
        // A quote that appeared in the conversion would change the meaning of SQL or JSON.
        if unicode.is_ascii() {
            return;
        }
        self.longest = self.longest.max(bytes.len());
        self.to_unicode.insert(bytes.to_vec(), unicode.to_owned());
        if converts_back || !self.from_unicode.contains_key(unicode) {
            self.from_unicode.insert(unicode.to_owned(), bytes.to_vec());
        }
    }

    fn decode(&self, mut bytes: &[u8]) -> String {
        let mut text = String::with_capacity(bytes.len());
        while let [first, rest @ ..] = bytes {
            if first.is_ascii() {
                text.push(char::from(*first));
                bytes = rest;
                continue;
            }
            let length = match (self.longest, *first) {
                (..=1, _) => 1,
                (4, 0x8E) => 4,
                (_, 0x8F) => 3,
                _ => 2,
            };
            let length = bytes.iter().take(length).take_while(|byte| !byte.is_ascii()).count();
            let (character, rest) = bytes.split_at(length);
            match self.to_unicode.get(character) {
                Some(unicode) => text.push_str(unicode),
                None => text.extend(character.iter().map(escape)),
            }
            bytes = rest;
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_one_character(bytes: &[u8], unicode: &str) -> Charset {
        let mut table = Table::default();
        table.add(bytes, unicode, true);
        Charset(Some(Arc::new(table)))
    }

    #[test]
    fn any_bytes_come_back() {
        let pieces: [&[u8]; 8] = [
            b"'",
            b"\xe9",
            b"\xc3\xa9",
            b"\xa4",
            b"\xa2",
            b"\x8f",
            "\u{10FEE9}".as_bytes(),
            "\u{10FE27}".as_bytes(),
        ];
        for charset in
            [Charset::default(), with_one_character(b"\xe9", "é"), with_one_character(b"\xa4\xa2", "あ")]
        {
            for choice in 0..8_usize.pow(4) {
                let bytes = [0, 3, 6, 9].map(|shift| pieces[(choice >> shift) & 7]).concat();
                let text = charset.decode(&bytes);
                assert_eq!(text.matches('\'').count(), bytes.iter().filter(|byte| **byte == b'\'').count());
                assert_eq!(charset.encode(&text), Ok(bytes));
            }
        }
    }

    #[test]
    fn characters_are_converted_or_refused() {
        let charset = with_one_character(b"\xe9", "é");
        assert_eq!(charset.decode(b"caf\xe9\x81"), "café\u{10FE81}");
        assert_eq!(charset.encode("é€"), Err('€'));
    }
}
