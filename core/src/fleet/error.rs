//! The errors of a fleet file: all of them at once, each with its position, key and hint.

use pgleap_proto::{Code, Diagnostic};
use std::fmt;
use std::ops::Range;

/// Why a fleet file cannot be used: all its errors, in the order of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FleetError {
    /// Name of the file.
    pub source: String,
    /// The faults; at least one.
    pub faults: Vec<Fault>,
}

/// One fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// Its line, counted from 1.
    pub line: usize,
    /// Its column in characters, counted from 1.
    pub column: usize,
    /// The dotted key as in the reference, for example `cluster.new.node.seed_dir`. Empty: the fault concerns
    /// the file itself.
    pub key: String,
    /// What is wrong, as a lower-case clause.
    pub message: String,
    /// What to do, in complete sentences.
    pub hint: String,
}
impl FleetError {
    /// All faults as one error, one in each line.
    pub fn diagnostic(&self) -> Diagnostic {
        Diagnostic::new(Code::InvalidFleetFile, self.to_string())
    }
}

impl fmt::Display for FleetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            let newline = if index == 0 { "" } else { "\n" };
            let key = if fault.key.is_empty() { String::new() } else { format!("{}: ", fault.key) };
            let Fault { line, column, message, hint, .. } = fault;
            write!(f, "{newline}{}:{line}:{column}: {key}{message}. {hint}", self.source)?;
        }
        Ok(())
    }
}

impl std::error::Error for FleetError {}

/// The line and column of a byte offset, both counted from 1.
pub(super) fn place(text: &str, span: &Range<usize>) -> (usize, usize) {
    let before = text.get(..span.start).unwrap_or(text);
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    let line = before.matches('\n').count() + 1;
    (line, before.get(line_start..).unwrap_or_default().chars().count() + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_count_characters_not_bytes() {
        assert_eq!(place("a\n☃b", &(5..6)), (2, 2));
        assert_eq!(place("", &(0..0)), (1, 1));
        assert_eq!(place("ab", &(9..9)), (1, 3));
    }
}
