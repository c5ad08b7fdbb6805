//! Reads files that people have written, in the encodings in which their editors save them.

use std::path::Path;

use encoding_rs::{Encoding, UTF_8};
use pgleap_proto::Diagnostic;

/// Reads a file in UTF-8, or in UTF-16 with a byte order mark, as Windows saves it. Comment lines may have any
/// encoding.
pub fn read(path: &Path) -> Result<String, Diagnostic> {
    let bytes = std::fs::read(path).map_err(|error| unreadable(path, &error))?;
    decode(&bytes).map_err(|line| {
        let error = Diagnostic::unspecified(format!("{}:{line}: invalid UTF-8", path.display()));
        error.with_hint("Save the file with encoding UTF-8.")
    })
}

/// The error for a file that cannot be read.
pub fn unreadable(path: &Path, error: &std::io::Error) -> Diagnostic {
    Diagnostic::unspecified(format!("could not read file \"{}\": {error}", path.display()))
}

/// The text, or the number of the first line that is not in the file's encoding.
fn decode(bytes: &[u8]) -> Result<String, usize> {
    let (encoding, mark) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let text = bytes.get(mark..).unwrap_or_default();
    if let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(text) {
        return Ok(text.into_owned());
    }
    let (shown, _) = encoding.decode_without_bom_handling(text);
    let is_unknown =
        |line: &str| line.contains(char::REPLACEMENT_CHARACTER) && !line.trim_start().starts_with('#');
    shown.lines().position(is_unknown).map_or_else(|| Ok(shown.to_string()), |at| Err(at + 1))
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn files_of_other_editors_are_read() {
        let text = "name = \"Zürich\"\r\n";
        let utf16 = |bytes: fn(u16) -> [u8; 2]| {
            "\u{feff}".encode_utf16().chain(text.encode_utf16()).flat_map(bytes).collect()
        };
        let (little, big): (Vec<u8>, Vec<u8>) = (utf16(u16::to_le_bytes), utf16(u16::to_be_bytes));
        let marked = [b"\xef\xbb\xbf", text.as_bytes()].concat();
        for bytes in [text.as_bytes(), &little, &big, &marked] {
            assert_eq!(decode(bytes).as_deref(), Ok(text));
        }
        assert_eq!(decode(b"[fleet]\n# fine\nname = \"Z\xfcrich\"\n"), Err(3));
        assert_eq!(decode(b"# Z\xfcrich\na = 1").as_deref(), Ok("# Z\u{fffd}rich\na = 1"));
        assert_eq!(decode(b""), Ok(String::new()));
    }
}
