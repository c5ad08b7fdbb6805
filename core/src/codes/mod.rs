//! Chooses the code to show for an error, and explains each code. `catalogue.toml` has the explanations.
//!
//! An error gets its [`Code`] where it is raised.

#[cfg(test)]
mod runbook;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{CheckSummary, Finding};
use pgleap_proto::{Code, Diagnostic};
use serde::Deserialize;

/// The context of an error. The same error needs a different fix in a step than in a switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion<'a> {
    /// A finding of this check.
    Check(&'a str),
    /// This command was refused.
    Command(&'a str),
    /// This step waits or has failed.
    Step(&'a str),
    /// A step of `cancel` or `finish` waits or has failed.
    Ending,
    /// The whole operation waits, needs attention or has stopped.
    Operation,
    /// A switchover attempt has failed.
    Attempt,
    /// Aborting an attempt waits for a host.
    Undoing,
    /// A decided switchover waits for a host.
    Decided,
}

/// One table of the runbook.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    /// The heading above it.
    pub section: String,
    /// Its occasions.
    on: Vec<String>,
    /// Occasions to which it applies if their own tables have no entry for the error.
    #[serde(default)]
    also: Vec<String>,
    /// What to inspect.
    #[serde(rename = "look")]
    pub inspect: String,
    entry: Vec<Entry>,
}

/// One code. Its prose is Markdown.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Entry {
    /// `PGL-2101`.
    pub code: String,
    /// It is shown for errors that have no other code on its occasions.
    general: bool,
    /// Codes that are shown as this one on its occasions.
    replaces: Vec<Code>,
    /// The cause.
    pub why: String,
    /// The checks whose findings it explains.
    pub checks: Vec<String>,
    /// It applies only to these steps. `*`: to no command.
    pub steps: Vec<String>,
    /// It applies only to these commands.
    verbs: Vec<String>,
    /// With `checks`: it applies only to what is raised with this code, also by a step. Otherwise it is the code of
    /// all other findings of those checks, and of nothing else.
    specific: bool,
    /// Nothing raises it any more, but records may have it.
    retired: bool,
    /// For a step: the checks that predict the error.
    #[serde(rename = "asked")]
    predicted_by: Vec<String>,
    /// Or why no check can: one of the reasons in `docs/design/steps.md`.
    #[serde(rename = "unasked")]
    why_unpredictable: String,
    /// What clients notice.
    pub clients: String,
    /// What to do.
    #[serde(rename = "do")]
    pub hint: String,
}

#[derive(Debug, Default, Deserialize)]
struct Catalogue {
    table: Vec<Table>,
}

const SOURCE: &str = include_str!("catalogue.toml");

/// A test proves that it parses.
static CATALOGUE: LazyLock<Catalogue> = LazyLock::new(|| toml::from_str(SOURCE).unwrap_or_default());

/// Every code, in the order of the runbook.
pub fn entries() -> impl Iterator<Item = (&'static Table, &'static Entry)> {
    CATALOGUE.table.iter().flat_map(|table| table.entry.iter().map(move |entry| (table, entry)))
}

/// The code to show for a diagnostic: [`specific`], or else the general code of the occasion. Empty if the
/// message is empty.
pub fn shown(occasion: Occasion<'_>, diagnostic: &Diagnostic) -> String {
    if !diagnostic.is_unspecified() && diagnostic.code().is_none() {
        // The command line may not know every code of the coordinator.
        return diagnostic.code.clone();
    }
    let general = || best(occasion, |entry| entry.is_general().then_some(0));
    let code = specific(occasion, diagnostic).or_else(general);
    code.filter(|_| !diagnostic.message.is_empty()).map(String::from).unwrap_or_default()
}

/// The code with which a diagnostic was raised, or the one that replaces it on this occasion. `None` if it
/// has no code that applies.
pub fn specific(occasion: Occasion<'_>, diagnostic: &Diagnostic) -> Option<Code> {
    let code = diagnostic.code()?;
    best(occasion, |entry| {
        if entry.replaces.contains(&code) { Some(0) } else { (entry.code == code.to_string()).then_some(1) }
    })
}

/// A message followed by its code.
pub fn with_code(message: &str, code: &str) -> String {
    if code.is_empty() { message.to_owned() } else { format!("{message}  [{code}]") }
}

/// The best entry that applies to the occasion and has a score. The occasion's own tables rank first, then
/// entries for particular steps, then the score.
fn best(occasion: Occasion<'_>, score: impl Fn(&Entry) -> Option<usize>) -> Option<Code> {
    let ranked = entries().filter_map(|(table, entry)| {
        let own = has(&table.on, occasion.name());
        if !(own || has(&table.also, occasion.name())) || !entry.applies_to(occasion) {
            return None;
        }
        Some(((own, !entry.steps.is_empty(), score(entry)?, !entry.verbs.is_empty()), entry))
    });
    ranked.max_by_key(|(rank, _)| *rank)?.1.code.parse().ok()
}

fn has(names: &[String], name: &str) -> bool {
    names.iter().any(|one| one == name)
}

impl Occasion<'_> {
    fn name(self) -> &'static str {
        match self {
            Occasion::Check(_) => "check",
            Occasion::Command(_) => "command",
            Occasion::Step(_) => "step",
            Occasion::Ending => "ending",
            Occasion::Operation => "operation",
            Occasion::Attempt => "try",
            Occasion::Undoing => "undoing",
            Occasion::Decided => "decided",
        }
    }
}

impl Table {
    /// Whether its messages may come from any step.
    pub fn serves_every_step(&self) -> bool {
        has(&self.on, "step") && has(&self.also, "ending")
    }

    /// Its location, relative to the documentation directory.
    pub fn link(&self) -> String {
        format!("runbook.md#{}", anchor(&self.section))
    }
}

/// The anchor that Markdown renderers generate for a heading.
fn anchor(heading: &str) -> String {
    let slug = heading.to_lowercase().replace(' ', "-");
    slug.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

impl Entry {
    /// Whether it is the code for everything that has no other on its occasion.
    fn is_general(&self) -> bool {
        self.general || self.is_only_for_checks()
    }

    fn is_only_for_checks(&self) -> bool {
        !self.specific && !self.checks.is_empty()
    }

    fn applies_to(&self, occasion: Occasion<'_>) -> bool {
        match occasion {
            Occasion::Check(check) => has(&self.checks, check),
            _ if self.is_only_for_checks() => false,
            Occasion::Command(command) => {
                self.steps.is_empty() && (self.verbs.is_empty() || has(&self.verbs, command))
            }
            _ if !self.verbs.is_empty() => false,
            Occasion::Step(id) => {
                self.steps.is_empty() || has(&self.steps, id.split('/').next().unwrap_or(id))
            }
            _ => true,
        }
    }
}

/// Gives a finding its code, and counts it.
pub fn tally(summary: &mut CheckSummary, finding: &mut Finding) {
    if finding.severity() != Severity::Ok && finding.code.is_empty() {
        finding.code = shown(Occasion::Check(&finding.check), &Diagnostic::unspecified(&finding.message));
    }
    let CheckSummary { ok, notes, warnings, errors, .. } = summary;
    *match finding.severity() {
        Severity::Ok => ok,
        Severity::Note => notes,
        Severity::Warning => warnings,
        Severity::Error => errors,
    } += 1;
}
