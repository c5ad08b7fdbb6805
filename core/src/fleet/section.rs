//! Reads typed values from a TOML tree, table by table. A wrong value becomes a fault, and reading continues.

use std::collections::BTreeMap;

use pgleap_common::units::{parse_duration, parse_size};
use pgleap_proto::bounds::MAX_VALUE_BYTES;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::guard::FreeSpace;
use super::reader::{Reader, without_indices};
use super::suggest::nearest;

/// The most elements in one list.
const MAX_LIST: usize = 1000;
/// The longest duration: 30 days.
const MAX_DURATION_MS: u64 = 30 * 86_400_000;
/// The message for a required key or table that is not in the file.
pub(super) const MISSING: &str = "required key is missing";

/// Normalizes a path. `..` stays, because it may follow a symbolic link.
fn plain(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    let rest = parts.collect::<Vec<_>>().join("/");
    if path.starts_with('/') { format!("/{rest}") } else { path.to_owned() }
}

/// One table of the file, read key by key. [`Section::finish`] refuses the keys that nothing has read.
pub(super) struct Section<'r, 't> {
    pub(super) reader: &'r Reader<'t>,
    /// The path of the table, for example `cluster[0].new`.
    pub(super) path: String,
    table: Option<&'r DeTable<'t>>,
    known: Vec<&'static str>,
}

impl<'r, 't> Section<'r, 't> {
    pub(super) fn top(reader: &'r Reader<'t>, table: &'r DeTable<'t>) -> Self {
        Section { reader, path: String::new(), table: Some(table), known: Vec::new() }
    }

    /// The path of a key in this table.
    pub(super) fn at(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Records a fault of a key in this table.
    pub(super) fn fault(&self, key: &str, message: impl Into<String>, hint: impl Into<String>) {
        self.reader.fault(&self.at(key), message, hint);
    }

    fn find(&mut self, key: &'static str) -> Option<&'r Spanned<DeValue<'t>>> {
        self.known.push(key);
        let value = self.table?.get(key)?;
        self.reader.remember(&self.at(key), value.span());
        Some(value)
    }

    fn wrong_type(&self, key: &str, found: &DeValue<'_>, wanted: &str, example: &str) {
        let message = format!("expected {wanted}, found {} {}", article(found.type_str()), found.type_str());
        self.fault(key, message, format!("Use {key} = {example}."));
    }

    fn missing(&self, key: &str, example: &str) {
        // If the table itself is missing or has another type, that fault is reported already.
        if self.table.is_some() {
            self.fault(key, MISSING, format!("Add {key} = {example}."));
        }
    }

    /// Reads an optional text.
    pub(super) fn optional_text(&mut self, key: &'static str, example: &str) -> Option<String> {
        self.read_text(key, example, ", or omit the key")
    }

    /// Reads a string. `alternative` ends the hint for an empty one.
    fn read_text(&mut self, key: &'static str, example: &str, alternative: &str) -> Option<String> {
        let value = self.find(key)?;
        let Some(text) = value.get_ref().as_str() else {
            self.wrong_type(key, value.get_ref(), "a string", example);
            return None;
        };
        if let Some(fault) = too_long(text) {
            self.fault(key, fault, "Shorten it.");
            return None;
        }
        if text.trim().is_empty() {
            self.fault(key, "the value is empty", format!("Use {key} = {example}{alternative}."));
        } else if text.chars().any(char::is_control) {
            self.fault(key, "the value contains a control character", "Remove it.");
        }
        Some(text.to_owned())
    }

    /// Reads a required text. Empty after a fault.
    pub(super) fn text(&mut self, key: &'static str, example: &str) -> String {
        let there = self.table.is_some_and(|table| table.contains_key(key));
        let text = self.read_text(key, example, "");
        if !there {
            self.missing(key, example);
        }
        text.unwrap_or_default()
    }
    /// Reads a required text that may also be written as a TOML date or time, without quotes.
    pub(super) fn text_or_datetime(&mut self, key: &'static str, example: &str) -> String {
        match self.table.and_then(|table| table.get(key)).map(Spanned::get_ref) {
            Some(DeValue::Datetime(datetime)) => {
                self.find(key);
                datetime.to_string()
            }
            _ => self.text(key, example),
        }
    }

    /// Reads an optional path, in its plain form: without `//`, `/./` and a `/` at the end.
    pub(super) fn optional_path(&mut self, key: &'static str, example: &str) -> Option<String> {
        self.optional_text(key, example).map(|path| plain(&path))
    }

    /// As [`Section::optional_path`], for a required one. Empty after a fault.
    pub(super) fn required_path(&mut self, key: &'static str, example: &str) -> String {
        plain(&self.text(key, example))
    }

    /// Reads an optional whole number within these limits.
    pub(super) fn optional_number(&mut self, key: &'static str, least: u64, most: u64) -> Option<u64> {
        let value = self.find(key)?;
        let range = match most {
            u64::MAX => format!("Use {least} or more."),
            _ => format!("Use a number from {least} to {most}."),
        };
        let DeValue::Integer(integer) = value.get_ref() else {
            // For a quoted number such as "5432", suggest that number.
            let meant = value.get_ref().as_str().and_then(|text| text.trim().parse().ok());
            let meant = meant.filter(|number| (least..=most).contains(number));
            let hint = meant.map_or(range, |number| format!("Use {key} = {number}."));
            self.fault(key, format!("expected a whole number, found {}", described(value.get_ref())), hint);
            return None;
        };
        let number = i128::from_str_radix(integer.as_str(), integer.radix()).ok();
        let fits = number.and_then(|n| u64::try_from(n).ok()).filter(|n| (least..=most).contains(n));
        if fits.is_none() {
            self.fault(key, format!("{integer} is out of range"), range);
        }
        fits
    }

    /// The value of a key if it is a whole number, without reporting faults.
    pub(super) fn peek_number(&self, key: &str) -> Option<u32> {
        self.table?.get(key)?.get_ref().as_integer()?.as_str().parse().ok()
    }

    /// The text of a string or of a number with a fraction, without reporting faults.
    pub(super) fn peek_text(&self, key: &str) -> Option<&str> {
        match self.table?.get(key)?.get_ref() {
            DeValue::Float(float) => Some(float.as_str()),
            other => other.as_str(),
        }
    }

    /// Reads a required whole number. 0 after a fault.
    pub(super) fn number(&mut self, key: &'static str, least: u64, most: u64, example: &str) -> u64 {
        let there = self.table.is_some_and(|table| table.contains_key(key));
        let number = self.optional_number(key, least, most);
        if !there {
            self.missing(key, example);
        }
        number.unwrap_or_default()
    }

    /// Reads an optional duration above zero, in milliseconds. `example` must be a valid value for this key.
    pub(super) fn optional_duration_ms(&mut self, key: &'static str, example: &str) -> Option<u64> {
        self.optional_duration(key, 1, example)
    }

    /// As [`Section::optional_duration_ms`], but `"0s"` is allowed.
    pub(super) fn optional_duration_or_none_ms(&mut self, key: &'static str, example: &str) -> Option<u64> {
        self.optional_duration(key, 0, example)
    }

    fn optional_duration(&mut self, key: &'static str, least_ms: u64, example: &str) -> Option<u64> {
        let value = self.find(key)?.get_ref();
        let parsed = value.as_str().and_then(|text| parse_duration(text).ok());
        let parsed = parsed.and_then(|duration| u64::try_from(duration.as_millis()).ok());
        match parsed.filter(|ms| *ms >= least_ms) {
            Some(ms) if ms <= MAX_DURATION_MS => return Some(ms),
            Some(_) => self.fault(
                key,
                format!("{} is longer than 30 days", described(value)),
                format!("Use a shorter duration, such as {key} = \"{example}\"."),
            ),
            None => self.fault(
                key,
                format!("expected a duration{}, found {}", above_zero(least_ms), described(value)),
                format!(
                    "Use a whole number with a unit (ms, s, m, min, h or d), such as {key} = \"{example}\"."
                ),
            ),
        }
        None
    }

    /// Reads an optional size: a number of bytes, or a string such as "16MB". `least` is 0 or 1.
    pub(super) fn optional_size(&mut self, key: &'static str, least: u64) -> Option<u64> {
        let value = self.find(key)?.get_ref();
        let parsed = match value {
            DeValue::Integer(integer) => i128::from_str_radix(integer.as_str(), integer.radix())
                .ok()
                .and_then(|n| u64::try_from(n).ok()),
            other => other.as_str().and_then(|text| parse_size(text).ok()),
        };
        let parsed = parsed.filter(|size| *size >= least);
        if parsed.is_none() {
            self.fault(
                key,
                format!("expected a size{}, found {}", above_zero(least), described(value)),
                format!("Use a number of bytes, or a whole number with a unit (kB, MB, GB or TB), such as {key} = \"16MB\"."),
            );
        }
        parsed
    }

    /// Reads an optional share or amount of free space, such as "20%" or "50GB".
    pub(super) fn optional_free_space(&mut self, key: &'static str, default: FreeSpace) -> FreeSpace {
        let Some(value) = self.find(key).map(Spanned::get_ref) else { return default };
        value.as_str().and_then(FreeSpace::parse).unwrap_or_else(|| {
            self.fault(
                key,
                format!("expected a free space, found {}", described(value)),
                format!("Use a percentage or a size with a unit (kB, MB, GB or TB), such as {key} = \"{default}\"."),
            );
            default
        })
    }

    /// Reads a table inside this one. A missing table reads as an empty one without faults of its own.
    pub(super) fn section(&mut self, key: &'static str, required: Option<&str>) -> Section<'r, 't> {
        let path = self.at(key);
        let table = match self.find(key).map(Spanned::get_ref) {
            Some(DeValue::Table(table)) => Some(table),
            Some(other) => {
                self.wrong_type(key, other, "a table", "{ ... }");
                None
            }
            None => {
                if let Some(hint) = required.filter(|_| self.table.is_some()) {
                    self.fault(key, MISSING, hint);
                }
                None
            }
        };
        Section { reader: self.reader, path, table, known: Vec::new() }
    }

    /// Reads a list of tables inside this one. `required` is the hint to report if the list is empty; None:
    /// it may be empty.
    pub(super) fn sections(&mut self, key: &'static str, required: Option<&str>) -> Vec<Section<'r, 't>> {
        let path = self.at(key);
        let array = match self.find(key).map(Spanned::get_ref) {
            Some(DeValue::Array(array)) => Some(array),
            Some(other) => {
                self.wrong_type(
                    key,
                    other,
                    "a list of tables",
                    &format!("[{{ ... }}], or [[{}]]", without_indices(&path)),
                );
                return Vec::new();
            }
            None => None,
        };
        if array.is_none_or(|array| array.is_empty())
            && let Some(hint) = required.filter(|_| self.table.is_some())
        {
            self.fault(key, MISSING, hint);
        }
        let mut sections = Vec::new();
        for (index, value) in array.into_iter().flat_map(|array| array.iter()).enumerate() {
            let path = format!("{path}[{index}]");
            self.reader.remember(&path, value.span());
            match value.get_ref() {
                DeValue::Table(table) => sections.push(Section {
                    reader: self.reader,
                    path,
                    table: Some(table),
                    known: Vec::new(),
                }),
                other => {
                    let found =
                        format!("expected a table, found {} {}", article(other.type_str()), other.type_str());
                    self.reader.fault(&path, found, "Use { key = value, ... }.");
                }
            }
        }
        sections
    }

    /// Reads a table with free keys as names and texts. A missing one reads as empty.
    pub(super) fn texts(&mut self, key: &'static str) -> BTreeMap<String, String> {
        let section = self.section(key, None);
        let mut texts = BTreeMap::new();
        for (name, value) in section.table.into_iter().flat_map(|table| table.iter()) {
            let name = name.get_ref().to_string();
            section.reader.remember(&section.at(&name), value.span());
            match value.get_ref().as_str() {
                Some(text) if name.len() + text.len() <= MAX_VALUE_BYTES => {
                    texts.insert(name, text.to_owned());
                }
                Some(_) => section.fault("", "a name or value is too long", "Shorten it."),
                None => section.wrong_type(&name, value.get_ref(), "a string", "\"...\""),
            }
        }
        texts
    }

    /// Reads an optional list of strings. A missing one reads as empty.
    pub(super) fn list(&mut self, key: &'static str, example: &str) -> Vec<String> {
        let Some(value) = self.find(key) else { return Vec::new() };
        let DeValue::Array(array) = value.get_ref() else {
            self.wrong_type(key, value.get_ref(), "a list of strings", example);
            return Vec::new();
        };
        let mut texts = Vec::new();
        if array.len() > MAX_LIST {
            let message = format!("the list has {} elements, but the maximum is {MAX_LIST}", array.len());
            self.fault(key, message, "Shorten it.");
            return texts;
        }
        for element in array.iter().map(Spanned::get_ref) {
            match element.as_str() {
                Some(text) if text.len() > MAX_VALUE_BYTES => {
                    self.fault(key, "an element is too long", "Shorten it.");
                }
                Some(text) if !text.trim().is_empty() && !text.chars().any(char::is_control) => {
                    texts.push(text.to_owned());
                }
                Some(_) => {
                    self.fault(key, "an element is empty or contains a control character", "Remove it.")
                }
                None => self.wrong_type(key, element, "a string in the list", example),
            }
        }
        texts
    }

    /// Reads an optional text that must be one of `choices`, in any case.
    pub(super) fn optional_choice(
        &mut self,
        key: &'static str,
        choices: &[&'static str],
    ) -> Option<&'static str> {
        let example = choices.first().map_or_else(String::new, |first| format!("\"{first}\""));
        let text = self.optional_text(key, &example)?;
        let found = choices.iter().find(|choice| choice.eq_ignore_ascii_case(&text)).copied();
        if found.is_none() {
            let known: Vec<String> = choices.iter().map(|choice| format!("\"{choice}\"")).collect();
            self.fault(key, format!("invalid value \"{text}\""), format!("Use {}.", known.join(" or ")));
        }
        found
    }

    /// As [`Section::optional_choice`], for a required one. None after a fault.
    pub(super) fn choice(&mut self, key: &'static str, choices: &[&'static str]) -> Option<&'static str> {
        let choice = self.optional_choice(key, choices);
        if !self.table.is_some_and(|table| table.contains_key(key)) {
            self.missing(key, &format!("\"{}\"", choices.join("\" or \"")));
        }
        choice
    }

    /// Reads an optional Boolean. False if it is missing.
    pub(super) fn optional_truth(&mut self, key: &'static str) -> bool {
        self.truth_without_default(key).unwrap_or_default()
    }

    /// Reads an optional Boolean.
    pub(super) fn truth_without_default(&mut self, key: &'static str) -> Option<bool> {
        let value = self.find(key)?;
        let truth = value.get_ref().as_bool();
        if truth.is_none() {
            self.wrong_type(key, value.get_ref(), "true or false", "true");
        }
        truth
    }

    /// Whether the value of a key is a string other than a quoted number.
    pub(super) fn has_text(&self, key: &str) -> bool {
        self.table
            .and_then(|table| table.get(key)?.get_ref().as_str())
            .is_some_and(|text| text.parse::<u64>().is_err())
    }

    /// Whether a table in this list has the key.
    pub(super) fn any_has(&self, list: &str, key: &str) -> bool {
        let list = self.table.and_then(|table| table.get(list)?.get_ref().as_array());
        let tables = list.into_iter().flat_map(|list| list.iter());
        tables.filter_map(|one| one.get_ref().as_table()).any(|table| table.contains_key(key))
    }

    /// Whether the file contains this table.
    pub(super) fn exists(&self) -> bool {
        self.table.is_some()
    }

    /// Whether the table has a key whose value the caller handles itself.
    pub(super) fn has_refused(&mut self, key: &'static str) -> bool {
        self.table.is_some_and(|table| table.contains_key(key)) && self.find(key).is_some()
    }

    /// Refuses every key that nothing has read.
    pub(super) fn finish(self) {
        for (key, _) in self.table.into_iter().flat_map(|table| table.iter()) {
            let name = key.get_ref().as_ref();
            if self.known.contains(&name) {
                continue;
            }
            let path = self.at(name);
            self.reader.remember(&path, key.span());
            let hint = match nearest(name, &self.known) {
                Some(meant) => format!("Did you mean {meant}?"),
                None => format!("Remove it. Valid keys are: {}.", self.known.join(", ")),
            };
            self.reader.fault(&path, "unknown key", hint);
        }
    }
}

fn too_long(text: &str) -> Option<String> {
    let length = text.len();
    (length > MAX_VALUE_BYTES)
        .then(|| format!("the value has {length} bytes, but the maximum is {MAX_VALUE_BYTES}"))
}

fn article(noun: &str) -> &'static str {
    if noun.starts_with(['a', 'e', 'i', 'o', 'u']) { "an" } else { "a" }
}

/// A value for messages: a string in quotes, or else its type.
fn described(value: &DeValue<'_>) -> String {
    match value.as_str() {
        Some(text) if too_long(text).is_none() => format!("\"{text}\""),
        _ => format!("{} {}", article(value.type_str()), value.type_str()),
    }
}

fn above_zero(least: u64) -> &'static str {
    if least == 0 { "" } else { " above zero" }
}
