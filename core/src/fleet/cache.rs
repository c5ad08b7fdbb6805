//! Caches the parsed form of the active fleet file.

use std::sync::{Arc, Mutex, PoisonError};

use super::{FleetError, FleetSpec, parse};

/// The active fleet file, parsed from its text in the state.
pub fn parse_cached(toml: &Arc<str>) -> Result<Arc<FleetSpec>, FleetError> {
    LAST.read(toml)
}

/// The fleet file that was parsed last. A file of a thousand hosts takes a tenth of a second to parse.
/// Hundreds of `start` at once would keep the runtime so busy with it that the leader hears no follower and
/// steps down.
static LAST: LastRead = LastRead(Mutex::new(None));

/// A fleet file's text and its parsed form.
struct LastRead(Mutex<Option<(Arc<str>, Arc<FleetSpec>)>>);

impl LastRead {
    fn read(&self, toml: &Arc<str>) -> Result<Arc<FleetSpec>, FleetError> {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((text, spec)) = last.as_ref()
            && text == toml
        {
            return Ok(spec.clone());
        }
        // Parse under the lock, so that callers who wait for the same text do not parse it as well.
        let spec = Arc::new(parse(toml, "the active fleet file")?);
        *last = Some((toml.clone(), spec.clone()));
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_each_text_once() {
        let last = LastRead(Mutex::new(None));
        let text: Arc<str> = crate::fleet::samples::LEDGER.into();
        let other: Arc<str> = text.replace("production", "staging").into();
        let first = last.read(&text).unwrap();
        // Another copy of the same text, as after a snapshot.
        assert!(Arc::ptr_eq(&first, &last.read(&Arc::from(&*text)).unwrap()));
        assert_eq!(last.read(&other).unwrap().name, "staging");
        assert!(last.read(&"[fleet".into()).is_err());
        assert_eq!(last.read(&text).unwrap().name, "production");
    }
}
