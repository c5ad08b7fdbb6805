//! A hash over everything that happened: two runs of a seed that differ anywhere have different hashes. With
//! `TRACE=1` the events are printed, too.

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Mutex;

#[derive(Default)]
struct Written {
    hasher: DefaultHasher,
    counts: BTreeMap<&'static str, u64>,
}

/// Everything recorded so far.
pub(super) struct Trace {
    written: Mutex<Written>,
    print: bool,
}

impl Trace {
    pub(super) fn new(print: bool) -> Trace {
        Trace { written: Mutex::default(), print }
    }

    /// Records an event at this number of milliseconds of simulated time.
    pub(super) fn note(&self, at: u128, what: fmt::Arguments<'_>) {
        let text = what.to_string();
        if self.print {
            eprintln!("{:>9.3} {text}", at as f64 / 1000.0);
        }
        let hasher = &mut self.written.lock().unwrap().hasher;
        hasher.write_u128(at);
        hasher.write(text.as_bytes());
    }

    /// Counts an event of this kind.
    pub(super) fn count(&self, kind: &'static str) {
        *self.written.lock().unwrap().counts.entry(kind).or_default() += 1;
    }

    /// The hash over all events.
    pub(super) fn hash(&self) -> u64 {
        self.written.lock().unwrap().hasher.finish()
    }

    /// How often each kind of event happened.
    pub(super) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.written.lock().unwrap().counts.clone()
    }
}
