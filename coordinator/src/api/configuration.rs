//! Blockers of a switchover for differences in the configuration of the two primaries.

use pgleap_core::configuration;
use pgleap_core::state::audit::shortened;
use pgleap_proto::agent::{ConfigurationItem, ServerFacts};
use pgleap_proto::fleet::Blocker;
use pgleap_proto::{Code, Diagnostic};

use super::blockers::{blocker, first_items};

const MAX_LINE_BYTES: usize = 300;

pub(super) const AUTHENTICATION: &str = "authentication";
pub(super) const SETTINGS: &str = "settings";
pub(super) const PATRONI_SETTINGS: &str = "patroni-settings";

/// A part of the configuration.
struct Part {
    /// The value of `--accept`.
    accept: &'static str,
    what: &'static str,
    hint: &'static str,
    compare: fn(&[ConfigurationItem], &[ConfigurationItem]) -> Vec<String>,
}

const PARTS: [Part; 3] = [
    Part {
        accept: AUTHENTICATION,
        what: "client authentication rules",
        hint: "Give all nodes the same rules. On the fenced primary, they are in pg_hba.conf.pgleap-open.",
        compare: configuration::authentication,
    },
    Part {
        accept: SETTINGS,
        what: "settings",
        hint: "Give both clusters the same values, in their files or with \"patronictl edit-config\", and reload.",
        compare: configuration::settings,
    },
    Part {
        accept: PATRONI_SETTINGS,
        what: "dynamic settings of Patroni",
        hint: "Give both clusters the same values with \"patronictl edit-config\".",
        compare: configuration::patroni,
    },
];

/// The configuration of a remote node cannot be read, and is not compared.
pub(super) fn blockers(old: &ServerFacts, new: &ServerFacts) -> Vec<Blocker> {
    let (Some(old), Some(new)) = (&old.configuration, &new.configuration) else { return Vec::new() };
    let [old, new] = [old, new].map(|all| [&all.authentication, &all.settings, &all.patroni]);
    let found = PARTS.iter().zip(old.into_iter().zip(new)).filter_map(|(part, (old, new))| {
        let (old, new) = (old.as_ref()?, new.as_ref()?);
        let (message, hint, lines) =
            match [&old.error, &new.error].into_iter().find(|error| !error.is_empty()) {
                Some(error) => {
                    (format!("could not compare the {}", part.what), "Fix that error.", vec![error.clone()])
                }
                None => (
                    format!("the clusters have different {}", part.what),
                    part.hint,
                    (part.compare)(&old.items, &new.items),
                ),
            };
        let items =
            first_items(lines.iter().map(|line| shortened(line.clone(), MAX_LINE_BYTES)), lines.len());
        let error = Diagnostic::new(Code::ConfigurationsDiffer, message).with_hint(hint);
        (!items.is_empty()).then(|| blocker(error, Some(part.accept), items))
    });
    found.collect()
}
