//! The operator's files as they are after a takeover. Only paths change; comments and layout stay.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

use pgleap_common::patroni::{Config, document};
use pgleap_system::config::{IniOption, TakeoverConfig};
use pgleap_system::durable;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use serde_json::Value;

use super::links::through;
use super::port::with_port;
use super::validator::port;

/// Replaces each key where it is not part of a longer name. The longest key wins.
pub fn replaced(mut text: &str, pairs: &BTreeMap<String, String>) -> String {
    let is_word = |c: char| c.is_alphanumeric() || "_-".contains(c);
    let mut out = String::new();
    while let Some(first) = text.chars().next() {
        let found = pairs.iter().rev().filter(|(from, _)| !from.is_empty()).find_map(|(from, to)| {
            let rest = text.strip_prefix(from.as_str())?;
            let is_inside = out.ends_with(is_word) || from.ends_with(is_word) && rest.starts_with(is_word);
            (!is_inside).then_some((to.as_str(), rest))
        });
        let (done, rest) = found.unwrap_or_else(|| text.split_at(first.len_utf8()));
        out.push_str(done);
        text = rest;
    }
    out
}

/// As [`replaced`], in every string of a configuration.
pub fn replace_in(value: &mut Value, pairs: &BTreeMap<String, String>) {
    match value {
        Value::String(text) => *text = replaced(text, pairs),
        Value::Array(all) => all.iter_mut().for_each(|one| replace_in(one, pairs)),
        Value::Object(all) => all.values_mut().for_each(|one| replace_in(one, pairs)),
        _ => {}
    }
}

/// The old member's file with the directories and the ports of the `new` one. Paths through links that move stay.
pub fn member_file(text: &str, path: &str, new: &Config, takeover: &TakeoverConfig) -> Result<String> {
    let linked = |path: &String| through(&takeover.links, path);
    let pairs = &BTreeMap::from_iter(takeover.replace.iter().map(|(from, to)| (from.clone(), linked(to))));
    let context = || format!("cannot adapt file \"{path}\" to the new cluster");
    let refusal =
        |detail: &str| Err(StepError::new(Code::PatroniFileMismatch, context()).with_detail(detail));
    let (old, mut expected) =
        (Config::parse(text, path).with_context(context)?, document(text, path).with_context(context)?);
    replace_in(&mut expected, pairs);
    let mut text = replaced(text, pairs);
    if document(&text, path).ok() != Some(expected) {
        return refusal("A text to replace is part of a key, is escaped, or spans two lines.");
    }
    if old.bin_dir.is_empty() {
        let line = |line: &str| match line.split_once("data_dir:") {
            Some((indent, _)) if indent.trim().is_empty() => {
                format!("{indent}bin_dir: {}\n{line}", new.bin_dir)
            }
            _ => line.to_owned(),
        };
        text = text.split_inclusive('\n').map(line).collect();
    }
    let ports = |file: &Config| [port(&file.listen), file.rest.as_ref().map(|rest| rest.port.into())];
    for (from, to) in ports(&old).into_iter().zip(ports(new)).filter_map(|(from, to)| from.zip(to)) {
        text = with_port(&text, from, to);
    }
    let file = Config::parse(&text, path).with_context(context)?;
    let places = |file: &Config| {
        [&file.data_dir, &file.config_dir, &file.bin_dir].map(linked).map(std::path::PathBuf::from)
    };
    let targets = takeover.links.iter().map(|(link, target)| (target.clone(), link.clone())).collect();
    let archive =
        |file: &Config| replaced(file.parameters.get("archive_command").map_or("", String::as_str), &targets);
    if ports(&file) != ports(new) || port(&file.connect_address) != port(&new.listen) {
        refusal("Each listen and connect_address must have a port, and a line of its own.")
    } else if (&file.name, &file.scope, places(&file)) != (&new.name, &old.scope, places(new)) {
        refusal(
            "After the replacements, its scope must be unchanged, and its name and directories those of the new member.",
        )
    } else if !archive(new).contains(&archive(&file)) {
        refusal("After the replacements, its archive_command must be that of the new member.")
    } else {
        Ok(text)
    }
}

/// The first key that was edited in the new member's file since it was `generated`, and has another value in `kept`.
pub(super) fn lost_edit(generated: &Value, edited: &Value, kept: &Value) -> Option<String> {
    if !generated.is_object() && !edited.is_object() {
        let text = |value: &Value| value.to_string().replace('"', "");
        return (generated != edited && text(edited) != text(kept)).then(String::new);
    }
    let keys = [generated, edited].into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
    keys.filter(|key| !["bootstrap", "listen", "connect_address"].contains(&key.as_str())).find_map(|key| {
        lost_edit(&generated[key], &edited[key], &kept[key])
            .map(|rest| format!("{key}.{rest}").trim_end_matches('.').to_owned())
    })
}

/// The name of the section that this line of an INI file begins.
pub fn section_of(line: &str) -> Option<&str> {
    line.trim().strip_prefix('[')?.strip_suffix(']')
}

fn with_option(text: &str, IniOption { section, name, value, .. }: &IniOption) -> String {
    let (mut lines, mut current) = (Vec::from_iter(text.lines().map(str::to_owned)), "");
    let (mut header, mut found) = (None, None);
    for (at, line) in text.lines().enumerate() {
        current = section_of(line).unwrap_or(current);
        if current == section {
            header = header.or(Some(at));
            found = found.or(line.split_once('=').filter(|(key, _)| key.trim() == name).map(|_| at));
        }
    }
    let line = format!("{name}={value}");
    match (found, header) {
        (Some(at), _) => lines[at] = line,
        (None, Some(at)) => lines.insert(at + 1, line),
        (None, None) => lines.extend([format!("[{section}]"), line]),
    }
    lines.join("\n") + "\n"
}

/// Sets the options. Each file changes at once.
pub(super) fn set_options(options: &[IniOption]) -> Result<()> {
    for IniOption { file, .. } in options {
        let context = || format!("could not change file \"{}\"", file.display());
        let before = std::fs::read_to_string(file).with_context(context)?;
        let own = options.iter().filter(|option| option.file == *file);
        let after = own.fold(before.clone(), |text, option| with_option(&text, option));
        if after != before {
            overwrite(file, &after).with_context(context)?;
        }
    }
    Ok(())
}

/// A file such as `/etc/pgbackrest.conf` is writable, but its directory is not.
fn overwrite(file: &Path, text: &str) -> io::Result<()> {
    match durable::rewrite(file, text.as_bytes()) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
            ) =>
        {
            let mut open = std::fs::File::options().write(true).open(file)?;
            open.write_all(text.as_bytes())?;
            open.set_len(text.len() as u64)?;
            open.sync_all()
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(all: &[(&str, &str)]) -> BTreeMap<String, String> {
        all.iter().map(|(from, to)| (from.to_string(), to.to_string())).collect()
    }

    #[test]
    fn only_whole_names_are_replaced_and_only_once() {
        let pairs = pairs(&[("/pg/data", "/pg/data-18"), ("/pg/data/etc", "/é"), ("", "x")]);
        assert_eq!(
            replaced("/pg/data /pg/data/log /pg/database /old/pg/data '/pg/data/etc' ☃", &pairs),
            "/pg/data-18 /pg/data-18/log /pg/database /old/pg/data '/é' ☃"
        );
    }

    #[test]
    fn member_keeps_its_file_and_never_gets_the_old_archive() {
        let file = |rest, port, major, bin_dir| {
            format!(
                "scope: a # ours\nname: n\nrestapi:\n  listen: h:{rest}\npostgresql:\n  listen: h:{port}\n{bin_dir}  data_dir: /d/{major}/\n  \
                 parameters:\n    archive_command: cp %p /wal/{major}/%f\n"
            )
        };
        let (old, expected) = (file(8008, 5432, 15, ""), file(8009, 5433, 18, "  bin_dir: /bin\n"));
        let new = Config::parse(&expected.replace("scope: a", "scope: b"), "").unwrap();
        let all = [("/d/15", "/d/18"), ("/wal/15", "/wal/18")];
        let takeover =
            |replace: &[_]| TakeoverConfig { replace: pairs(replace), ..TakeoverConfig::default() };
        assert_eq!(member_file(&old, "f", &new, &takeover(&all)).unwrap(), expected);
        let linked = TakeoverConfig { links: pairs(&[("/d/15", "/d/18")]), ..takeover(&all) };
        assert_eq!(member_file(&old, "f", &new, &linked).unwrap(), expected.replace("/d/18", "/d/15"));
        for (some, word) in [(&all[..1], "archive_command"), (&all[1..], "directories")] {
            assert!(member_file(&old, "f", &new, &takeover(some)).unwrap_err().detail.contains(word));
        }
    }

    #[test]
    fn edit_of_only_the_new_file_is_found() {
        let [generated, edited, both] = [
            "{scope: b, a: {listen: 1}}",
            "{scope: b, a: {listen: 2, b: {c: 9}}}",
            "{scope: a, a: {b: {c: '9'}}}",
        ]
        .map(|text| document(text, "").unwrap());
        assert_eq!(lost_edit(&generated, &edited, &generated).as_deref(), Some("a.b.c"));
        assert_eq!(lost_edit(&generated, &edited, &both), None);
    }

    #[test]
    fn option_is_set_in_its_section_only() {
        let set = |section: &str, name: &str| {
            let option = IniOption {
                file: "/f".into(),
                section: section.into(),
                name: name.into(),
                value: "new".into(),
            };
            with_option("[a]\npath=1\n[b]\n#path=0\npath = 2", &option)
        };
        assert_eq!(set("b", "path"), "[a]\npath=1\n[b]\n#path=0\npath=new\n");
        assert!(set("a", "port").starts_with("[a]\nport=new\npath=1\n"));
        assert!(set("c", "path").ends_with("path = 2\n[c]\npath=new\n"));
    }
}
