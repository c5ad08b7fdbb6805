//! `pgleap explain`: what a code means, what to look at, and what to type.

use std::collections::BTreeSet;

use clap::Args;
use serde_json::json;

use super::output::{Out, Tone};
use super::status::label;
use super::{Failure, Outcome};
use pgleap_core::codes::{self, Entry, Table};
use pgleap_core::plan::table::rows;

#[derive(Debug, Args)]
pub struct Explain {
    /// A code such as PGL-2302, the name of a step or check, or a quoted message. If omitted, all codes are
    /// listed
    code: Option<String>,
}

impl Explain {
    pub(super) fn run(self, out: &mut Out) -> Outcome {
        let found = self.code.as_deref().map_or_else(|| codes::entries().collect(), meant);
        if found.is_empty() {
            return Err(Failure::Refused(
                "no such code, step, check or message is known; `pgleap explain` lists all codes".to_owned(),
            ));
        }
        for (at, (table, entry)) in found.into_iter().enumerate() {
            let Entry { code, why, clients, cure, .. } = entry;
            if out.json {
                let texts: Vec<String> = entry.texts().collect();
                out.value(&json!({ "code": code, "why": why, "texts": texts, "clients": clients, "look": table.look, "do": cure, "more": table.link() }))?;
            } else if self.code.is_none() {
                out.line(&format!("{code}  {}: {}", table.section, plain(why)))?;
            } else {
                out.fitted(&format!("{}{}", if at == 0 { "" } else { "\n" }, render(out, table, entry)))?;
            }
        }
        Ok(())
    }
}

/// The names of all steps.
pub(super) fn steps() -> impl Iterator<Item = String> {
    rows().map(|row| format!("{}.{}", row.phase, row.name)).collect::<BTreeSet<_>>().into_iter()
}

fn meant(typed: &str) -> Vec<(&'static Table, &'static Entry)> {
    let those = |fits: &dyn Fn(&Table, &Entry) -> bool| -> Vec<_> {
        codes::entries().filter(|(table, entry)| fits(table, entry)).collect()
    };
    let (name, upper) = (typed.split('/').next().unwrap_or(typed).to_owned(), typed.to_uppercase());
    let words: Vec<&str> = upper.split([' ', '[', ']', '\n']).collect();
    let named = those(&|_, entry| {
        words.contains(&entry.code.as_str())
            || entry.code == format!("PGL-{typed}")
            || entry.steps.contains(&name)
            || entry.checks.contains(&name)
    });
    if !named.is_empty() {
        return named;
    }
    if steps().any(|step| step == name) {
        return those(&|table, _| table.serves_every_step());
    }
    let message = typed.replace('`', "");
    let most = codes::entries().filter_map(|(_, entry)| entry.knows(&message)).max();
    those(&|_, entry| most.is_some() && entry.knows(&message) == most)
}

fn render(out: &Out, table: &Table, entry: &Entry) -> String {
    let mut rows = vec![("why", plain(&entry.why)), ("findings", entry.checks.join(", "))];
    rows.extend(entry.texts().map(|text| ("says", text)));
    rows.extend([
        ("clients", plain(&entry.clients)),
        ("look at", table.look.clone()),
        ("do", plain(&entry.cure)),
        ("more", table.link()),
    ]);
    let mut text = format!("{}  {}", out.paint(Tone::Strong, &entry.code), table.section);
    text.extend(
        rows.iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("\n  {} {value}", label(out, name))),
    );
    text
}

/// Markdown without its emphasis, and with the target of each link behind its words.
fn plain(markdown: &str) -> String {
    let mut text = markdown.replace("**", "").replace("](#", "](runbook.md#");
    while let Some((before, target)) = text.split_once("](") {
        let (before, words) = before.rsplit_once('[').unwrap_or(("", before));
        text = format!("{before}{words} ({target}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(typed: &str) -> Result<String, Failure> {
        let mut out = Out::kept(false);
        Explain { code: Some(typed.to_owned()) }.run(&mut out).map(|()| out.data())
    }

    #[test]
    fn a_code_is_found_however_it_is_typed() {
        let text = explained("PGL-2001").unwrap();
        assert!(text.contains("\n  do       Bring the agent back: Agents (runbook.md#agents)\n"), "{text}");
        for typed in
            ["2001", "pgl-2001", "it waits  [PGL-2001]", "agent of host a at b does not answer since noon"]
        {
            assert_eq!(explained(typed).unwrap(), text, "{typed}");
        }
        assert!(steps().all(|step| explained(&format!("{step}/n1")).is_ok()));
        assert!(["PGL-9999", "PGL-20011", ""].iter().all(|typed| explained(typed).is_err()));
    }
}
