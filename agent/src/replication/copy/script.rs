//! Turns the publisher's own `pg_dump` into a script for a running server of another version.
//!
//! Only a dump in binary-upgrade mode defines the members of extensions. The added ones are taken from such a dump,
//! which then also determines the order.

use std::collections::{HashMap, HashSet};
use std::path::Path;

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_postgres::sql::Session;
use pgleap_postgres::{client_program, pg_dump};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, WithContext};

use super::extensions::Extension;
use super::schema::Wanted;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Plain,
    BinaryUpgrade,
}

/// Of an archive's table of contents.
#[derive(Debug, Clone)]
struct Entry {
    mode: Mode,
    number: String,
    /// The OIDs, type, name and owner, which are the same in both modes.
    object: String,
    dependencies: Vec<String>,
}

impl Entry {
    /// The OIDs of catalog and object.
    fn id(&self) -> &str {
        self.object.match_indices(' ').nth(1).map_or("", |(end, _)| &self.object[..end])
    }
}

/// Everything except subscriptions, which a switchover hands over, and pgleap's objects.
pub(super) async fn dump(
    (node, session): (&Node, &Session),
    (database, wanted): (&str, Wanted<'_>),
    extensions: &[Extension],
    state_dir: &Path,
) -> Result<String> {
    let context = || format!("could not write a temporary file in \"{}\"", state_dir.display());
    let file = || tempfile::NamedTempFile::new_in(state_dir).with_context(context);
    let files = [file()?, file()?, file()?, file()?];
    let [plain, binary, list, output] = files.each_ref().map(|file| file.path().display().to_string());
    let options = super::remote::provider::dump_options(session).await?;
    let source = (node, database, session.client_encoding(), &options[..]);
    let mut entries = write_archive(source, Mode::Plain, &plain).await?;
    if !wanted.added_members.is_empty() {
        let all = write_archive(source, Mode::BinaryUpgrade, &binary).await?;
        entries = with_members(&entries, &all, wanted.added_members);
    }
    entries.retain(|entry| {
        !(entry.object.contains(wanted.tag) || node.is_remote() && entry.object.contains("pgleap_fence"))
    });

    let extension = |entry: &Entry| extensions.iter().find(|one| one.id == entry.id());
    let runs =
        Vec::from_iter(entries.chunk_by(|last, next| last.mode == next.mode && extension(next).is_none()));
    let for_subscriber =
        (!PgVersion(wanted.major).has(Feature::TableAccessMethods)).then_some("--no-table-access-method");
    let mut script = String::new();
    for run in runs {
        let Some(first) = run.first() else { continue };
        // The dump's own statement has IF NOT EXISTS.
        script.extend(extension(first).map(Extension::create));
        let numbers = String::from_iter(run.iter().map(|entry| format!("{};\n", entry.number)));
        std::fs::write(&list, numbers).with_context(context)?;
        let archive = if first.mode == Mode::Plain { &plain } else { &binary };
        // Before 11.6, `-f -` names a file rather than the standard output.
        let restore = client_program(node, "pg_restore")
            .args(for_subscriber)
            .args(node.is_remote().then_some("--no-tablespaces"));
        restore.args(["--schema-only", "--use-list", &list, "-f", &output, archive]).run().await?;
        let text =
            tokio::fs::read(&output).await.with_context(|| "could not read the output of pg_restore")?;
        let text = session.charset().decode(&portable(&text));
        script += &if first.mode == Mode::Plain { text } else { without_files(&text) };
    }
    Ok(if PgVersion(wanted.major).has(Feature::Procedures) {
        script
    } else {
        with_execute_procedure(&script)
    })
}

/// Spells the function of each trigger as PostgreSQL 10 requires.
fn with_execute_procedure(mut script: &str) -> String {
    let mut changed = String::new();
    while !script.is_empty() {
        let (token, rest) = match script.strip_prefix(" EXECUTE FUNCTION ") {
            Some(rest) => (" EXECUTE PROCEDURE ", rest),
            None => script.split_at(token_length(script)),
        };
        changed += token;
        script = rest;
    }
    changed
}

async fn write_archive(
    (node, database, encoding, options): (&Node, &str, &str, &[String]),
    mode: Mode,
    file: &str,
) -> Result<Vec<Entry>> {
    let dump = pg_dump(node, database).args((mode == Mode::BinaryUpgrade).then_some("--binary-upgrade"));
    let dump = dump.args(["--schema-only", "--encoding", encoding, "--no-sync", "--lock-wait-timeout=10s"]);
    dump.args(options.iter().map(String::as_str)).args(["-f", file]).run().await?;
    let list = client_program(node, "pg_restore").args(["--list", "--verbose", file]).run().await?.stdout;
    let mut entries = Vec::<Entry>::new();
    for (number, rest) in list.lines().filter_map(|line| line.split_once(';')) {
        if number.parse::<u32>().is_ok() {
            let (number, object) = (number.to_owned(), rest.trim_start().to_owned());
            entries.push(Entry { mode, number, object, dependencies: Vec::new() });
        } else if let (Some(numbers), Some(last)) = (rest.strip_prefix("\tdepends on:"), entries.last_mut()) {
            last.dependencies = numbers.split_whitespace().map(str::to_owned).collect();
        }
    }
    Ok(entries)
}

/// Adds these members to the plain entries, with their indexes, comments and other parts.
fn with_members(plain: &[Entry], all: &[Entry], members: &[String]) -> Vec<Entry> {
    let members: HashSet<&str> = members.iter().map(String::as_str).collect();
    let dumped: HashSet<&String> = plain.iter().map(|entry| &entry.object).collect();
    let (mut places, mut added, mut entries) = (HashMap::new(), HashSet::new(), Vec::new());
    for (place, entry) in all.iter().enumerate() {
        // A plain dump has only the privileges that changed after the member was added.
        let is_complete = dumped.contains(&entry.object) && !entry.object.starts_with("0 0 ACL ");
        let is_added = !is_complete
            && (members.contains(entry.id())
                || entry.dependencies.iter().any(|number| added.contains(number)));
        if is_added {
            added.insert(&entry.number);
            entries.push((place, entry));
        }
        places.insert(&entry.object, (place, is_added));
    }
    let mut latest = 0;
    for entry in plain {
        let (place, is_replaced) = places.get(&entry.object).copied().unwrap_or((latest, false));
        latest = latest.max(place);
        entries.extend((!is_replaced).then_some((place, entry)));
    }
    entries.sort_by_key(|(place, _)| *place);
    entries.into_iter().map(|(_, entry)| entry.clone()).collect()
}

/// Removes the commands for psql, and a setting that older versions lack. Only the header is free of users' text.
fn portable(script: &[u8]) -> Vec<u8> {
    let lines = Vec::from_iter(script.split_inclusive(|byte| *byte == b'\n'));
    let (header, body) =
        lines.split_at(lines.iter().position(|line| line.starts_with(b"SET client_encoding")).unwrap_or(0));
    let key = header.iter().find_map(|line| line.strip_prefix(b"\\restrict "));
    let kept = body.iter().filter(|line| key.is_none() || line.strip_prefix(b"\\unrestrict ") != key);
    kept.copied().flatten().copied().collect()
}

/// Removes the statements of binary-upgrade mode that set OIDs or describe the publisher's files.
fn without_files(mut script: &str) -> String {
    let (mut kept, mut omits) = (String::new(), None);
    while !script.is_empty() {
        let (token, rest) = script.split_at(token_length(script));
        if omits.is_none() && !token.starts_with("--") && !token.trim().is_empty() {
            let updated = script.strip_prefix("UPDATE ");
            omits = Some(
                script.starts_with("SELECT pg_catalog.binary_upgrade_")
                    || updated.is_some_and(|table| table.starts_with("pg_catalog.pg_class\n")),
            );
        }
        if omits != Some(true) {
            kept += token;
        }
        omits = omits.filter(|_| token != ";");
        script = rest;
    }
    kept
}

/// That of a comment, of quoted text, or else of one character. `pg_dump` quotes every name, and escapes a quote only
/// by doubling it.
pub(super) fn token_length(script: &str) -> usize {
    let tag = script.strip_prefix('$').map(|rest| rest.trim_start_matches(['_', 'X']));
    let (start, end) = match tag {
        Some(rest) if rest.starts_with('$') => {
            let length = script.len() - rest.len() + 1;
            (length, &script[..length])
        }
        _ if script.starts_with("--") => (2, "\n"),
        _ if script.starts_with(['\'', '"']) => (1, &script[..1]),
        _ => return script.chars().next().map_or(0, char::len_utf8),
    };
    script[start..].find(end).map_or(script.len(), |at| start + at + end.len())
}
