//! The grouped list of commands in `--help`, and suggestions for unknown commands.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, CommandFactory};
use pgleap_core::fleet::nearest;

use super::Cli;

/// The sections of `--help`, in the order of an upgrade. clap itself cannot group subcommands.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Prepare an upgrade", &["fleet", "check", "plan", "rehearse"]),
    ("Upgrade", &["start", "switch-reads", "switchover", "reverse", "convert", "finish"]),
    ("Monitor", &["status", "watch", "events", "logs", "web", "audit", "report"]),
    ("Control an operation", &["hold", "proceed", "database", "throttle", "retry", "cancel", "abandon"]),
    ("Verify and troubleshoot", &["validate", "diff", "statements", "ddl", "resync", "evidence", "explain"]),
    ("Administer pgleap", &["local", "prepare", "serve", "members", "pki"]),
    ("Other", &["completions", "manual", "version"]),
];

/// Words of other tools that are not aliases, because they are ambiguous or mean something slightly different.
const SUGGESTIONS: [(&[&str], &[&str]); 8] = [
    (&["stop", "halt", "suspend", "kill"], &["hold", "cancel"]),
    (&["continue", "restart"], &["proceed", "retry"]),
    (&["undo", "revert", "failback", "switchback"], &["reverse", "cancel"]),
    (&["failover", "promote", "switch"], &["switchover", "switch-reads"]),
    (&["complete", "commit", "finalize", "cleanup"], &["finish"]),
    (&["verify", "compare", "test"], &["check", "validate", "diff"]),
    (&["apply", "import", "config"], &["fleet"]),
    (&["show", "info"], &["status"]),
];

/// The command line, with its subcommands grouped in `--help`.
pub(super) fn command() -> Command {
    let command = Cli::command();
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let width = command.get_subcommands().map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("\n{header}{title}:{header:#}\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let name = subcommand.get_name();
            let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
            let aliases = subcommand.get_visible_aliases().collect::<Vec<_>>().join(", ");
            let aliases = if aliases.is_empty() { aliases } else { format!(" [alias: {aliases}]") };
            template += &format!("  {literal}{name:<width$}{literal:#}  {about}{aliases}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Replaces clap's suggestions for an unknown command, which go by spelling alone: `start` for `stop`.
pub(super) fn with_suggestions(mut error: clap::Error, arguments: &[OsString]) -> clap::Error {
    let word = match (error.kind(), error.get(ContextKind::InvalidSubcommand)) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word))) => word.clone(),
        _ => return error,
    };
    let command = Cli::command();
    let mut before = arguments.iter().skip(1).take_while(|argument| **argument != *word);
    if before.any(|argument| command.find_subcommand(argument).is_some()) {
        // The unknown word belongs to a subcommand, such as `fleet`.
        return error;
    }
    let names: Vec<&str> = command
        .get_subcommands()
        .flat_map(|subcommand| subcommand.get_visible_aliases().chain([subcommand.get_name()]))
        .collect();
    let suggested: Vec<&str> = match SUGGESTIONS.iter().find(|(words, _)| words.contains(&word.as_str())) {
        Some((_, commands)) => commands.to_vec(),
        None => {
            let completed = names.iter().copied().filter(|name| name.starts_with(&word));
            nearest(&word, &names).map_or_else(|| completed.collect(), |name| vec![name])
        }
    };
    error.remove(ContextKind::SuggestedSubcommand);
    if !suggested.is_empty() {
        let suggested = suggested.into_iter().map(str::to_owned).collect();
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(suggested));
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;

    fn suggested(line: &str) -> Vec<String> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let error = with_suggestions(command().try_get_matches_from(&arguments).unwrap_err(), &arguments);
        assert_eq!(error.exit_code(), 2, "{line}");
        match error.get(ContextKind::SuggestedSubcommand) {
            Some(ContextValue::Strings(names)) => names.clone(),
            _ => Vec::new(),
        }
    }

    /// The help of a command and its subcommands, without the options that all commands have.
    fn reference(path: &str, subcommands: Vec<&Command>) -> String {
        let arguments = path.split(' ').chain(["--help"]);
        let help = command().term_width(100).try_get_matches_from(arguments).unwrap_err().to_string();
        let mut heading = "";
        let mut lines: Vec<&str> = Vec::new();
        for line in help.lines().map(str::trim_end) {
            if line.starts_with(char::is_alphabetic) {
                heading = line;
            }
            if line.starts_with("  ") {
                lines.pop_if(|last| last.is_empty());
            }
            if heading != "Global options:" && !line.contains("-h, --help") && !line.contains("  Print help")
            {
                lines.push(line);
            }
        }
        let help = lines.join("\n");
        let help = help.trim_end().trim_end_matches("\n\nOptions:");
        let mut text = format!("\n## {path}\n```text\n{help}\n```\n");
        for one in subcommands.into_iter().filter(|one| !one.is_hide_set()) {
            text += &reference(&format!("{path} {}", one.get_name()), one.get_subcommands().collect());
        }
        text
    }

    #[test]
    fn command_reference_is_current() {
        let root = command();
        let names = GROUPS.iter().flat_map(|(_, names)| names.iter());
        let commands = reference("pgleap", names.map(|name| root.find_subcommand(name).unwrap()).collect());
        let head = "# Command reference\n\n\
            Generated from `--help` by `PGLEAP_UPDATE_GOLDEN=1 cargo test -p pgleap --lib command_reference`.\n\
            The options of `pgleap` itself apply to every command. See also [values, errors and scripts](command-line.md).\n";
        pgleap_core::golden::check("docs/commands.md", &format!("{head}{commands}"));
    }

    #[test]
    fn help_lists_every_command_in_exactly_one_group() {
        let mut command = command();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        let mut declared: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        grouped.sort_unstable();
        declared.sort_unstable();
        assert_eq!(grouped, declared);

        let help = command.render_help().to_string();
        let position = |name: &str| help.find(&format!("\n  {name} ")).unwrap();
        assert!(["check", "start", "switchover", "status", "serve"].map(position).is_sorted(), "{help}");
        assert!(help.contains("[alias: rollback]") && help.contains("--coordinator"), "{help}");
        assert!(help.lines().all(|line| line.chars().count() <= 110), "{help}");
    }

    #[test]
    fn exit_codes_are_not_wrapped_again_in_a_narrow_terminal() {
        let help = command().term_width(80).render_help().to_string();
        assert!(help.contains(crate::AFTER_HELP), "{help}");
    }

    #[test]
    fn suggestions_go_by_meaning_before_spelling() {
        assert_eq!(suggested("pgleap stop ledger"), ["hold", "cancel"]);
        assert_eq!(suggested("pgleap --json revert ledger"), ["reverse", "cancel"]);
        assert_eq!(suggested("pgleap stauts"), ["status"]);
        assert_eq!(suggested("pgleap swit"), ["switch-reads", "switchover"]);
        assert_eq!(suggested("pgleap reserve-it"), [""; 0]);
        assert!(suggested("pgleap fleet aply").contains(&"apply".to_owned()));
    }
}
