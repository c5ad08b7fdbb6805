//! Checks that `docs/fleet-file.md` is complete. The test finds out from the parser's faults which keys it
//! knows: from those of an unknown key, of a value of the wrong type, and of a section without keys. So there
//! is no second list of keys to maintain.

use std::collections::BTreeSet;
use std::path::Path;

use super::*;

const FILE: &str = "docs/fleet-file.md";

/// A section, with the lines that a file needs around its keys if it has nothing else.
#[derive(Default)]
struct Section {
    /// The heading on the page: `[[cluster.old.node]]`. Empty: the top of the file.
    name: String,
    path: String,
    before: String,
    after: String,
}

impl Section {
    fn at(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Reads a file whose section has only this line. The rules between keys are not applied.
    fn read(&self, line: &str) -> (Option<FleetSpec>, Vec<Fault>) {
        let text = format!("{}{line}{}", self.before, self.after);
        let reader = reader::Reader::new(&text);
        let spec = self::read::fleet(&reader);
        (spec, reader.into_faults())
    }

    fn fault(&self, line: &str, key: &str) -> Option<Fault> {
        let path = self.at(key);
        self.read(line).1.into_iter().find(|fault| fault.key == path)
    }

    /// The keys that the section knows. Empty: it allows every key.
    fn keys(&self) -> Vec<String> {
        // No key is near to this one, so all are listed.
        let faults = self.read("\"???\" = 0.5").1;
        let unknown = faults.iter().find(|fault| fault.message == "unknown key");
        let listed = unknown.and_then(|fault| fault.hint.trim_end_matches('.').split_once(": "));
        listed.map(|(_, keys)| keys.split(", ").map(str::to_owned).collect()).unwrap_or_default()
    }

    /// The type of a key, for example `text` or `whole number, 1 to 65535`.
    fn kind(&self, key: &str) -> String {
        // No key takes such a number.
        let fault = self.fault(&format!("{key} = 0.5"), key).unwrap();
        let wanted = fault.message.strip_prefix("expected ").unwrap().split(", found").next().unwrap();
        let kind = wanted.strip_prefix("a ").unwrap_or(wanted);
        if kind != "whole number" {
            return kind.to_owned();
        }
        let hint = self.fault(&format!("{key} = -1"), key).unwrap().hint;
        let bounds = hint.strip_prefix("Use ").unwrap().trim_end_matches('.');
        format!("{kind}, {}", bounds.strip_prefix("a number from ").unwrap_or(bounds))
    }

    fn is_required(&self, key: &str) -> bool {
        self.fault("", key).is_some_and(|fault| fault.message == section::MISSING)
    }

    fn below(&self, key: &str, kind: &str) -> Option<Section> {
        let path = self.at(key);
        let (name, open, close) = match kind {
            "table" => (format!("[{path}]"), "{", "}"),
            "list of tables" => (format!("[[{path}]]"), "[{", "}]"),
            _ => return None,
        };
        let before = format!("{}{key} = {open} ", self.before);
        Some(Section { name, path, before, after: format!(" {close}{}", self.after) })
    }
}

/// A row of a table: section, key, type, and its default or the word that says it is required.
type Row = [String; 4];

fn sections() -> Vec<(Section, Vec<Row>)> {
    let mut found = Vec::new();
    let mut ahead = vec![Section::default()];
    while let Some(section) = ahead.pop() {
        let mut rows = Vec::new();
        for key in section.keys() {
            let kind = section.kind(&key);
            ahead.extend(section.below(&key, &kind));
            let required = if section.is_required(&key) { "required" } else { "optional" };
            rows.push([section.name.clone(), key, kind, required.to_owned()]);
        }
        found.push((section, rows));
    }
    found
}

fn page() -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(FILE)).unwrap()
}

/// The rows of all tables. A table belongs to every section that its heading names.
fn rows_of_page(text: &str) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut names: Vec<&str> = Vec::new();
    for line in text.split("\n```").step_by(2).flat_map(str::lines) {
        if line.starts_with('#') {
            names = line.split('`').filter(|part| part.starts_with('[')).collect();
            if names.is_empty() {
                names.push("");
            }
        } else if line.starts_with("| `") {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            let row =
                |name: &&str| [*name, cells[1].trim_matches('`'), cells[2], cells[3]].map(str::to_owned);
            rows.extend(names.iter().map(row));
        }
    }
    rows
}

fn shown([section, key, kind, required]: &Row) -> String {
    let required = if required.starts_with("required") { "required" } else { "optional" };
    format!("{section} {key}: {kind}, {required}").trim_start().to_owned()
}

#[test]
fn the_reference_has_every_key_and_no_other() {
    let known: BTreeSet<String> = sections().iter().flat_map(|(_, rows)| rows.iter().map(shown)).collect();
    let documented: BTreeSet<String> = rows_of_page(&page()).iter().map(shown).collect();
    let missing: Vec<_> = known.difference(&documented).collect();
    let unknown: Vec<_> = documented.difference(&known).collect();
    assert!(
        missing.is_empty() && unknown.is_empty(),
        "{FILE} lacks what the parser knows: {missing:#?}\nand has what the parser does not know: {unknown:#?}"
    );
}

/// Writing down a default value changes nothing. Defaults that are words are left out.
#[test]
fn defaults_in_the_reference_are_those_of_the_parser() {
    let documented = rows_of_page(&page());
    for (section, _) in sections() {
        for [_, key, _, default] in documented.iter().filter(|[name, ..]| *name == section.name) {
            let value = default.strip_prefix('`').and_then(|rest| rest.strip_suffix('`'));
            let Some(value) = value.filter(|value| !value.contains('`')) else { continue };
            assert!(
                section.read("") == section.read(&format!("{key} = {value}")),
                "{FILE}: {value} is not the default of {key} in {}",
                section.name
            );
        }
    }
}

#[test]
fn the_example_of_the_reference_is_sound() {
    let text = page();
    let example = text.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    parse_new(example, FILE).unwrap();
}
