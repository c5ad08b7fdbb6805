//! Commands that can be copied, and messages whose error codes link to their explanations.
//!
//! Any message may quote a user's name or a server's error, so no command is ever taken from one.

use maud::{Html, html};
use pgleap_core::check::describe;
use pgleap_core::codes::entries;
use pgleap_proto::Code;
use pgleap_proto::fleet::suggestion::Subcommand;
use pgleap_proto::fleet::{PageReply, Suggestion};

use super::{Refresh, page};
use crate::web::login::Visitor;
use crate::web::sentences::capitalized;

/// A command that pgleap has composed, with its arguments quoted for the shell. A terminal acts on a control
/// character even between quotes, so a command that contains one has no button.
pub(super) fn command(text: &str) -> Html {
    html! {
        code { (text) }
        @if !text.contains(char::is_control) {
            button type="button" class="copy" aria-live="polite" title={ "Copy: " (text) } { "Copy" }
        }
    }
}

/// What a status suggests, with each command on its own line.
pub(super) fn next_commands(suggestions: &[Suggestion]) -> Html {
    html! {
        @for one in suggestions {
            @let is_final = one.remark.is_empty() && one.subcommand() == Subcommand::Finish;
            @let remark = capitalized(if is_final { "to finish, which cannot be undone" } else { &one.remark });
            @if let Some(text) = one.command() {
                p { span class="dim" { @if !remark.is_empty() { (remark) ": " } } (command(&text)) }
            } @else {
                p { span class="dim" { (remark) } }
            }
        }
    }
}

/// A message, with the parts in backticks as code.
pub(super) fn prose(text: &str) -> Html {
    html! { @for (at, part) in text.split('`').enumerate() { @if at % 2 == 0 { (linked(part)) } @else { code { (part) } } } }
}

/// Markdown that is compiled into pgleap. Unlike those of a message, its commands can be copied.
pub(super) fn manual(markdown: &'static str) -> Html {
    html! {
        @for (at, part) in without_links(markdown).split('`').enumerate() {
            @if at % 2 == 0 { (linked(&part.replace("**", ""))) }
            @else if part.starts_with("pgleap ") { (command(part)) }
            @else { code { (part) } }
        }
    }
}

/// A text whose error codes are links.
pub(super) fn linked(text: &str) -> Html {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-';
    html! {
        @for part in text.split_inclusive(is_separator) {
            @let (word, rest) = part.split_at(part.trim_end_matches(is_separator).len());
            @if word.starts_with("PGL-") && word.parse::<Code>().is_ok() { a href={ "/codes/" (word) } { (word) } (rest) }
            @else { (part) }
        }
    }
}

/// The page that explains an error code. `None`: there is no such code.
pub(in crate::web) fn error_code(visitor: &Visitor, code: &str) -> Option<PageReply> {
    let (table, entry) = entries().find(|(_, entry)| entry.code == code)?;
    let parts = [
        ("Cause", &entry.why),
        ("Clients", &entry.clients),
        ("What to do", &entry.hint),
        ("Inspect", &table.inspect),
    ];
    let main = html! {
        h1 { (code) }
        section {
            dl {
                @for (name, text) in parts { @if !text.is_empty() { dt { (name) } dd { (manual(text)) } } }
                @for name in &entry.checks {
                    @if let Some((verifies, hint)) = describe(name) { dt { "Check " (name) } dd { p { (manual(verifies)) } p { (manual(hint)) } } }
                }
                dt { "Manual" } dd { (table.link()) }
            }
        }
    };
    Some(page(code, Some(visitor), Refresh::Never, main))
}

/// Turns `[text](target)` into `text (target)`, because the coordinator does not serve the manual.
fn without_links(markdown: &str) -> String {
    let Some((before, after)) = markdown.split_once("](") else { return markdown.to_owned() };
    let (before, text) = before.rsplit_once('[').unwrap_or((before, ""));
    let file = if after.starts_with('#') { "runbook.md" } else { "" };
    format!("{before}{text} ({file}{}", without_links(after))
}

#[cfg(test)]
mod tests {
    use pgleap_proto::Next;
    use pgleap_proto::fleet::OperationStatus;

    use super::super::tests::copyable;
    use super::*;

    #[test]
    fn only_known_codes_are_links() {
        assert_eq!(
            linked("<é> PGL-0 [PGL-2129]").into_string(),
            r#"&lt;é&gt; PGL-0 [<a href="/codes/PGL-2129">PGL-2129</a>]"#
        );
        assert_eq!(without_links("[x] [a](#b), [c](d.md)"), "[x] a (runbook.md#b), c (d.md)");
    }

    #[test]
    fn remarks_are_not_copied() {
        let html = |next: Next| {
            let mut status = OperationStatus::default();
            status.suggest(next);
            next_commands(&status.suggestions).into_string()
        };
        let convert = Next::run(Subcommand::Convert, "a").remark("adds a standby");
        let convert = html(convert.or("or roll back", Subcommand::Reverse, "a"));
        assert_eq!(copyable(&convert), ["pgleap convert a", "pgleap reverse a"]);
        assert!(html(Next::run(Subcommand::Finish, "a")).contains("cannot be undone"));
        assert_eq!(html(Next::default()), "");
    }
}
