//! Checks the filter rules that a standby's rsync sends to the primary's. PURE.
//!
//! rsync reads these rules from its standard input and not from its arguments. A merge rule (`. FILE`,
//! `: FILE`) makes the sender open any file that its user can read. The resulting error shows whether the
//! file exists, and with an older rsync also what it contains. pgleap's client sends only excludes that start
//! at the top of the transfer, so this module accepts nothing else.
//!
//! Format (main.c, compat.c, io.c, exclude.c; protocol 30 and later): first four bytes of protocol version,
//! then frames with a header of four bytes and data. The data starts with the rules, each after its length,
//! and a length of 0 ends them. With the capability `v` the client would name its checksums before the first
//! frame; [`super::arguments`] removes that capability.

/// Number of bytes of the version.
const VERSION_BYTES: usize = 4;
/// Oldest protocol that sends rules in frames (rsync 3.0).
const MIN_PROTOCOL: u32 = 30;
/// `MPLEX_BASE + MSG_DATA`, the header's highest byte.
const DATA: u32 = 7;
/// Longest rule in bytes: a path and its sign.
const MAX_RULE_BYTES: usize = 4352;
/// Maximum number of bytes that all rules may have.
const MAX_TOTAL_BYTES: usize = 64 * 1024;

/// Holds back what a client sends until it is certain that its filter rules are harmless.
#[derive(Debug, Default)]
pub struct RuleFilter {
    sent: Vec<u8>,
    /// Number of bytes of `sent` that were passed on. The version goes first, because the client waits for
    /// the reply to it.
    passed: usize,
    open: bool,
}

impl RuleFilter {
    /// Takes bytes from the client, and returns those that may go to the sender now.
    ///
    /// # Errors
    /// Says what is refused, and names a rule. Nothing may be passed on after an error.
    pub fn pass(&mut self, bytes: Vec<u8>) -> Result<Vec<u8>, String> {
        if self.open {
            return Ok(bytes);
        }
        self.sent.extend(bytes);
        self.open = evaluate(&self.sent)? == Rules::Safe;
        let end = if self.open { self.sent.len() } else { VERSION_BYTES.min(self.sent.len()) };
        let now = self.sent[self.passed..end].to_vec();
        self.passed = end;
        if self.open {
            self.sent = Vec::new();
        }
        Ok(now)
    }
}

/// What is known of the rules after the first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rules {
    /// There may be more rules.
    Incomplete,
    /// All rules are harmless.
    Safe,
}

/// Evaluates everything that the client has sent so far.
fn evaluate(sent: &[u8]) -> Result<Rules, String> {
    let Some((version, mut rest)) = sent.split_first_chunk() else { return Ok(Rules::Incomplete) };
    let version = u32::from_le_bytes(*version);
    if version < MIN_PROTOCOL {
        return Err(format!("protocol {version} is too old; {MIN_PROTOCOL} or later is expected"));
    }
    let mut data = Vec::new();
    while let Some((header, after)) = rest.split_first_chunk() {
        let header = u32::from_le_bytes(*header);
        if header >> 24 != DATA {
            return Err("filter rules are expected first".to_owned());
        }
        let length = usize::try_from(header & 0x00FF_FFFF).unwrap_or(usize::MAX).min(after.len());
        data.extend_from_slice(&after[..length]);
        rest = &after[length..];
        if rules(&data)? == Rules::Safe {
            return Ok(Rules::Safe);
        }
    }
    if sent.len() > MAX_TOTAL_BYTES {
        return Err(format!("filter rules of more than {MAX_TOTAL_BYTES} bytes"));
    }
    Ok(Rules::Incomplete)
}

fn rules(mut data: &[u8]) -> Result<Rules, String> {
    while let Some((length, after)) = data.split_first_chunk() {
        let length = usize::try_from(i32::from_le_bytes(*length)).unwrap_or(usize::MAX);
        if length == 0 {
            return Ok(Rules::Safe);
        }
        if length > MAX_RULE_BYTES {
            return Err("a filter rule is too long".to_owned());
        }
        let Some((rule, after)) = after.split_at_checked(length) else { break };
        if !rule.starts_with(b"- /") || rule.iter().any(u8::is_ascii_control) {
            return Err(format!(
                "filter rule \"{}\": only anchored excludes are served",
                String::from_utf8_lossy(rule).escape_debug()
            ));
        }
        data = after;
    }
    Ok(Rules::Incomplete)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn list(rules: &[&str]) -> Vec<u8> {
        let mut data = Vec::new();
        for rule in rules {
            data.extend((rule.len() as u32).to_le_bytes());
            data.extend(rule.as_bytes());
        }
        data.extend([0; 4]);
        data
    }

    /// Puts data into frames of at most `size` bytes.
    fn sent(version: u32, data: &[u8], size: usize) -> Vec<u8> {
        let mut sent = version.to_le_bytes().to_vec();
        for piece in data.chunks(size) {
            sent.extend((DATA << 24 | piece.len() as u32).to_le_bytes());
            sent.extend(piece);
        }
        sent
    }

    #[test]
    fn excludes_pass_with_any_frame_size() {
        let data = list(&["- /15/pg_wal", "- /15/pg_tblspc/*", "- /18/standby.signal"]);
        for size in [1, 3, 4, 7, 1000] {
            let sent = sent(31, &data, size);
            assert_eq!(evaluate(&sent), Ok(Rules::Safe), "{size}");
            for end in 0..sent.len() {
                assert_eq!(evaluate(&sent[..end]), Ok(Rules::Incomplete), "{size} {end}");
            }
            // Bytes after the rules do not matter.
            let more = [&sent[..], &[0xFF; 100]].concat();
            assert_eq!(evaluate(&more), Ok(Rules::Safe), "{size}");
        }
        assert_eq!(evaluate(&sent(32, &list(&[]), 4)), Ok(Rules::Safe));
    }

    #[test]
    fn only_the_version_passes_before_the_rules_are_checked() {
        let whole = [sent(31, &list(&["- /a", "- /b"]), 5), b"file list".to_vec()].concat();
        for size in [1, 4, 6, 1000] {
            let mut filter = RuleFilter::default();
            let mut passed = Vec::new();
            for piece in whole.chunks(size) {
                passed.extend(filter.pass(piece.to_vec()).unwrap());
                assert!(filter.open || passed.len() <= VERSION_BYTES, "{size}");
            }
            assert_eq!(passed, whole, "{size}");
        }
        let mut filter = RuleFilter::default();
        assert_eq!(filter.pass(31_u32.to_le_bytes().to_vec()).unwrap(), 31_u32.to_le_bytes());
        let bad = sent(31, &list(&[". /etc/passwd"]), 100);
        assert!(filter.pass(bad[VERSION_BYTES..].to_vec()).is_err());
        assert_eq!(filter.passed, VERSION_BYTES);
    }

    #[test]
    fn other_rules_are_refused() {
        for rule in [
            ". /etc/passwd",
            ".- /etc/passwd",
            ": .rsync-filter",
            ":- /etc/passwd",
            "+ /15/x",
            "- x",
            "-s /15/x",
            "-! /15/x",
            "P /15/x",
            "! ",
            "merge /etc/passwd",
            "- /a\n. /etc/passwd",
        ] {
            let error = evaluate(&sent(31, &list(&["- /15/pg_wal", rule]), 9)).unwrap_err();
            assert!(error.contains("only anchored excludes"), "{rule}: {error}");
        }
    }

    #[test]
    fn malformed_input_is_refused() {
        assert!(evaluate(&sent(29, &list(&[]), 4)).unwrap_err().contains("too old"));
        // Names of checksums, as the client sends them with the capability `v`.
        let named = [&31_u32.to_le_bytes()[..], b"\x12xxh128 xxh3 xxh64 md5"].concat();
        assert!(evaluate(&named).unwrap_err().contains("expected first"));
        assert!(evaluate(&sent(31, &i32::MAX.to_le_bytes(), 4)).unwrap_err().contains("too long"));
        assert!(evaluate(&sent(31, &(-1_i32).to_le_bytes(), 4)).unwrap_err().contains("too long"));
        let many = list(&vec!["- /15/pg_wal"; 5000]);
        assert!(evaluate(&sent(31, &many[..many.len() - 4], 4096)).unwrap_err().contains("more than"));
    }

    proptest! {
        /// The result is the same however the bytes are split, and passing them on changes nothing.
        #[test]
        fn result_does_not_depend_on_read_boundaries(
            rules in prop::collection::vec(prop_oneof![3 => Just("- /15/pg_wal".to_owned()), 1 => "[-+.:!] ?/?[a-z/]{0,6}"], 0..5),
            tail in prop::collection::vec(any::<u8>(), 0..20),
            size in 1_usize..30,
            cut in 1_usize..30,
            noise in prop::option::of(0_usize..60),
        ) {
            let rules: Vec<&str> = rules.iter().map(String::as_str).collect();
            let mut bytes = sent(31, &list(&rules), size);
            bytes.extend(&tail);
            if let Some(at) = noise.filter(|at| *at < bytes.len()) {
                bytes[at] ^= 0x41;
            }
            let pass = |size: usize| {
                let mut filter = RuleFilter::default();
                let passed: Result<Vec<Vec<u8>>, String> = bytes.chunks(size).map(|piece| filter.pass(piece.to_vec())).collect();
                passed.map(|passed| passed.concat())
            };
            let (whole, cut) = (pass(bytes.len()), pass(cut));
            prop_assert_eq!(whole.is_ok(), cut.is_ok());
            if let (Ok(whole), Ok(cut)) = (whole, cut) {
                prop_assert_eq!(&whole, &cut);
                prop_assert!(bytes.starts_with(&whole));
            }
        }
    }
}
