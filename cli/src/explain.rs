//! `pgleap explain`: what a code means, what to inspect, and how to fix it.

use std::collections::BTreeSet;

use clap::Args;
use pgleap_core::check::describe;
use pgleap_core::codes::{self, Entry, Table};
use pgleap_core::plan::table::rows;
use pgleap_proto::Diagnostic;
use serde_json::{Value, json};

use super::Outcome;
use super::output::{Out, Tone};
use super::status::label;

/// Words that users may search for, and the terms that the catalogue uses for them.
const SYNONYMS: [(&str, &str); 5] = [
    ("gate", "ready for switchover"),
    ("way back", "reverse replication"),
    ("strays", "subscriber"),
    ("definitions", "schema"),
    ("try", "attempt"),
];

#[derive(Debug, Args)]
pub struct Explain {
    /// A code such as PGL-2302, the name of a step or check, a message with a code, or words to search for.
    /// If omitted, all codes are listed
    code: Vec<String>,
}

type Entries = Vec<(&'static Table, &'static Entry)>;

impl Explain {
    pub(super) fn run(self, out: &mut Out) -> Outcome {
        let query = self.code.join(" ");
        let exact = lookup(&query);
        let is_exact = !exact.is_empty();
        let entries = match (self.code.is_empty(), is_exact) {
            (true, _) => codes::entries().collect(),
            (false, true) => exact,
            (false, false) => search(out, &query),
        };
        if entries.is_empty() {
            let error = Diagnostic::unspecified(format!("no code, step or check matches \"{query}\""));
            return Err(error.with_hint("Run \"pgleap explain\" to list all codes.").into());
        }
        let in_full = is_exact || entries.len() == 1;
        for (index, (table, entry)) in entries.into_iter().enumerate() {
            if out.json {
                out.value(&to_json(table, entry, &query))?;
            } else if in_full {
                let separator = if index == 0 { "" } else { "\n" };
                out.print_wrapped(&format!("{separator}{}", render(out, table, entry, &query)))?;
            } else {
                out.line(&format!("{}  {}: {}", entry.code, table.section, plain(&entry.why)))?;
            }
        }
        Ok(())
    }
}

/// The names of all steps.
pub(super) fn steps() -> impl Iterator<Item = String> {
    rows().map(|row| format!("{}.{}", row.phase, row.name)).collect::<BTreeSet<_>>().into_iter()
}

fn entries_where(matches: impl Fn(&Table, &Entry) -> bool) -> Entries {
    codes::entries().filter(|(table, entry)| matches(table, entry)).collect()
}

/// The entries for the codes in a text, or for a step or check.
fn lookup(query: &str) -> Entries {
    let (name, upper) = (query.split('/').next().unwrap_or(query).to_owned(), query.to_uppercase());
    let words: Vec<&str> = upper.split(|c: char| !c.is_alphanumeric() && c != '-').collect();
    let named = entries_where(|_, entry| {
        words.contains(&entry.code.as_str())
            || entry.code == format!("PGL-{query}")
            || entry.steps.contains(&name)
            || entry.checks.contains(&name)
    });
    if !named.is_empty() {
        return named;
    }
    if steps().any(|step| step == name) {
        return entries_where(|table, _| table.serves_every_step());
    }
    Vec::new()
}

/// The entries whose explanation has, for each word of the query, a word that starts with it.
fn search(out: &Out, query: &str) -> Entries {
    let words = |text: &str| -> Vec<String> {
        let words = text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty());
        words.map(str::to_lowercase).collect()
    };
    let term = SYNONYMS.iter().find(|(word, _)| word.eq_ignore_ascii_case(query)).map(|(_, term)| *term);
    if let Some(term) = term {
        out.notice(&format!("searching for \"{term}\", the manual's term for \"{query}\""));
    }
    let wanted = words(term.unwrap_or(query));
    entries_where(|table, entry| {
        let checks: Vec<&str> = checks(entry, "").iter().map(|(_, verifies, _)| *verifies).collect();
        let text = words(&format!("{} {} {}", table.section, entry.why, checks.join(" ")));
        !wanted.is_empty() && wanted.iter().all(|wanted| text.iter().any(|word| word.starts_with(wanted)))
    })
}

/// Name, purpose and hint of the check that `query` names, or else of every check that has this code.
fn checks<'e>(entry: &'e Entry, query: &str) -> Vec<(&'e str, &'static str, &'static str)> {
    let is_named = entry.checks.iter().any(|name| name == query);
    let names = entry.checks.iter().filter(|name| !is_named || *name == query);
    names
        .map(|name| {
            let (verifies, hint) = describe(name).unwrap_or_default();
            (name.as_str(), verifies, hint)
        })
        .collect()
}

fn to_json(table: &Table, entry: &Entry, query: &str) -> Value {
    let checks = checks(entry, query).into_iter();
    let checks =
        checks.map(|(name, verifies, hint)| json!({ "name": name, "verifies": verifies, "do": hint }));
    json!({
        "code": entry.code,
        "why": entry.why,
        // Always empty. Scripts may expect the key.
        "texts": [],
        "checks": checks.collect::<Vec<_>>(),
        "clients": entry.clients,
        "look": table.inspect,
        "do": entry.hint,
        "more": table.link(),
    })
}

fn render(out: &Out, table: &Table, entry: &Entry, query: &str) -> String {
    let checks = checks(entry, query);
    let is_shared = entry.checks.len() > 1;
    let mut rows = Vec::new();
    // The general explanation of a shared code is misleading for a single check.
    if !is_shared || checks.len() > 1 {
        rows.extend([("cause", plain(&entry.why)), ("clients", plain(&entry.clients))]);
    }
    if is_shared {
        for (name, verifies, hint) in checks {
            let name = out.paint(Tone::Strong, name);
            let check = if verifies.is_empty() { name } else { format!("{name}: {}", plain(verifies)) };
            rows.extend([
                ("check", check),
                ("hint", plain(if hint.is_empty() { &entry.hint } else { hint })),
            ]);
        }
    } else {
        rows.extend([("check", entry.checks.concat()), ("hint", plain(&entry.hint))]);
    }
    rows.extend([("inspect", table.inspect.clone()), ("see", table.link())]);
    let mut text = format!("{}  {}", out.paint(Tone::Strong, &entry.code), table.section);
    text.extend(
        rows.iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("\n  {} {value}", label(out, name))),
    );
    text
}

/// Markdown without emphasis, and with the target of each link after its text.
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
    use crate::Failure;

    fn explain(query: &str) -> Result<String, Failure> {
        let mut out = Out::captured(false);
        Explain { code: vec![query.to_owned()] }.run(&mut out).map(|()| out.data())
    }

    #[test]
    fn finds_a_code_in_any_spelling_and_in_a_pasted_message() {
        let text = explain("PGL-2001").unwrap();
        assert!(text.starts_with("PGL-2001") && text.contains("(runbook.md#agents)"), "{text}");
        for query in [
            "2001",
            "pgl-2001",
            "it waits  [PGL-2001]",
            "error: x\ncode: PGL-2001; see \"pgleap explain PGL-2001\"",
            r#"{"error":{"code":"PGL-2001"}}"#,
        ] {
            assert_eq!(explain(query).unwrap(), text, "{query}");
        }
        assert!(steps().all(|step| explain(&format!("{step}/n1")).is_ok()));
        assert!(["PGL-9999", "PGL-20011", ""].iter().all(|query| explain(query).is_err()));
    }

    #[test]
    fn tells_apart_the_checks_that_share_a_code() {
        for (code, check, other) in
            [("PGL-1014", "latest-minor", "extensions"), ("PGL-1012", "checksums", "pending-restart")]
        {
            let (all, one) = (explain(code).unwrap(), explain(check).unwrap());
            let (verifies, hint) = describe(check).unwrap();
            for text in [&all, &one] {
                assert!(text.contains(&format!("{check}: {}", plain(verifies))), "{text}");
                assert!(text.starts_with(code) && text.contains(&plain(hint)), "{text}");
            }
            let other = format!("check    {other}:");
            assert!(all.contains(&other) && !one.contains(&other) && !one.contains("\n  cause"), "{one}");
        }
    }

    #[test]
    fn searches_the_explanations() {
        assert!(explain("gate").unwrap().contains("PGL-4005"));
        assert!(explain("Replication SLOT").unwrap().contains("PGL-2002"));
        assert!(SYNONYMS.iter().all(|(term, _)| explain(term).is_ok()));
        assert!(explain("slot xyzzy").is_err());
    }
}
