//! Collects the faults of a file without stopping at the first one, and remembers the place of each key.
//! [`super::section`] reads the values.
//!
//! `serde` would stop at the first fault and not keep the places of valid keys. But an operator who corrects
//! a file wants to see all faults, and the rules that check the complete specification need the places, too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use pgleap_proto::bounds::MAX_FLEET_BYTES;
use toml::Spanned;
use toml::de::DeTable;

use super::error::{Fault, place};

/// The most faults that are reported at once.
const MAX_FAULTS: usize = 100;

/// Collects faults and places while one file is read.
pub(super) struct Reader<'t> {
    text: &'t str,
    places: RefCell<BTreeMap<String, Range<usize>>>,
    faults: RefCell<Vec<(Range<usize>, Fault)>>,
    /// Paths that already have a fault. One fault for each key is enough, because later ones are mostly
    /// consequences.
    faulty: RefCell<BTreeSet<String>>,
    /// How many faults were left out.
    more: Cell<usize>,
}

impl<'t> Reader<'t> {
    pub(super) fn new(text: &'t str) -> Self {
        Reader {
            text,
            places: RefCell::default(),
            faults: RefCell::default(),
            faulty: RefCell::default(),
            more: Cell::default(),
        }
    }

    /// The top of the file. None: it is not TOML, which is recorded as a fault.
    pub(super) fn tree(&self) -> Option<Spanned<DeTable<'t>>> {
        if self.text.len() > MAX_FLEET_BYTES {
            let message =
                format!("the file has {} bytes, but the maximum is {MAX_FLEET_BYTES}", self.text.len());
            self.push(0..0, "", message, "Split the fleet.".to_owned());
            return None;
        }
        let (tree, errors) = DeTable::parse_recoverable(self.text);
        if errors.is_empty() {
            return Some(tree);
        }
        let mut reported = BTreeSet::new();
        for error in errors {
            let span = error.span().unwrap_or(0..0);
            if let Some((at, character)) = lookalike_in_line(self.text, span.start) {
                // One such character causes several syntax errors.
                if reported.insert(at) {
                    let (name, hint) = character;
                    self.push(at..at, "", format!("invalid TOML: {name}"), hint.to_owned());
                }
                continue;
            }
            let message = format!("invalid TOML: {}", error.message().trim().replace('\n', ", "));
            self.push(span, "", message, "Correct the syntax at this position.".to_owned());
        }
        None
    }

    /// Records a fault of the key at `path`. Its place is that of the key or of the nearest ancestor that is
    /// in the file.
    pub(super) fn fault(&self, path: &str, message: impl Into<String>, hint: impl Into<String>) {
        if !self.faulty.borrow_mut().insert(path.to_owned()) {
            return;
        }
        let places = self.places.borrow();
        let mut at = path;
        let span = loop {
            if let Some(span) = places.get(at) {
                break span.clone();
            }
            match at.rfind(['.', '[']) {
                Some(end) => at = at.get(..end).unwrap_or_default(),
                None => break 0..0,
            }
        };
        self.push(span, path, message.into(), hint.into());
    }

    /// Whether this key already has a fault. Rules about its value would only repeat it.
    pub(super) fn is_faulty(&self, path: &str) -> bool {
        self.faulty.borrow().contains(path)
    }

    /// The line of a key (`line 12`), for faults that refer to another place.
    pub(super) fn line(&self, path: &str) -> String {
        // Finding a line means searching the whole file. Save that if the fault will not be reported anyway.
        if self.is_full() {
            return "another line".to_owned();
        }
        let places = self.places.borrow();
        let span = places.get(path).cloned().unwrap_or(0..0);
        format!("line {}", place(self.text, &span).0)
    }

    /// All faults, in the order of the file.
    pub(super) fn into_faults(self) -> Vec<Fault> {
        let mut faults = self.faults.into_inner();
        faults.sort_by_key(|(span, _)| span.start);
        let more = self.more.get();
        if let Some((_, last)) = faults.last_mut().filter(|_| more > 0) {
            last.hint.push_str(&format!(" Further errors are not shown ({more}); correct these first."));
        }
        faults.into_iter().map(|(_, fault)| fault).collect()
    }

    fn is_full(&self) -> bool {
        self.faults.borrow().len() >= MAX_FAULTS
    }

    fn push(&self, span: Range<usize>, path: &str, message: String, hint: String) {
        if self.is_full() {
            self.more.set(self.more.get() + 1);
            return;
        }
        let (line, column) = place(self.text, &span);
        let key = without_indices(path);
        self.faults.borrow_mut().push((span, Fault { line, column, key, message, hint }));
    }

    pub(super) fn remember(&self, path: &str, span: Range<usize>) {
        self.places.borrow_mut().insert(path.to_owned(), span);
    }
}
/// The first character in the line at `offset` that looks like TOML syntax but is not, outside strings and
/// comments: its offset, its description and a hint. Word processors and web pages insert such characters.
fn lookalike_in_line(text: &str, offset: usize) -> Option<(usize, (String, &'static str))> {
    let start = text.get(..offset)?.rfind('\n').map_or(0, |at| at + 1);
    let (mut quote, mut escaped) = (None, false);
    for (at, c) in text.get(start..)?.lines().next()?.char_indices() {
        let (name, hint) = match (quote, c) {
            (Some(open), _) => {
                quote = quote.filter(|_| escaped || c != open);
                escaped = !escaped && open == '"' && c == '\\';
                continue;
            }
            (None, '"' | '\'') => {
                quote = Some(c);
                continue;
            }
            (None, '#') => return None,
            (None, '\u{a0}' | '\u{202f}') => ("non-breaking space", "Replace it with an ordinary space."),
            (None, _) if c.is_whitespace() && !c.is_ascii() => {
                ("Unicode space", "Replace it with an ordinary space.")
            }
            // A byte order mark at the start of the file is valid.
            (None, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
                if start + at > 0 || c != '\u{feff}' =>
            {
                ("invisible character", "Remove it.")
            }
            (None, '\u{2018}'..='\u{201f}' | '«' | '»') => {
                ("typographic quotation mark", "Replace it with \".")
            }
            (None, _) => continue,
        };
        return Some((start + at, (format!("{name} (U+{:04X})", u32::from(c)), hint)));
    }
    None
}

/// The key as the reference writes it: `cluster[0].new.node[1].port` becomes `cluster.new.node.port`.
pub(super) fn without_indices(path: &str) -> String {
    let mut depth = 0;
    let keep = |c: &char| {
        depth += i32::from(*c == '[');
        let keep = depth == 0;
        depth -= i32::from(*c == ']');
        keep
    };
    path.chars().filter(keep).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_lose_their_indices() {
        assert_eq!(without_indices("cluster[0].new.node[12].port"), "cluster.new.node.port");
    }
}
