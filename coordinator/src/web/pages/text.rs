//! Messages with commands that can be copied, and with error codes that link to their explanations.

use maud::{Markup, html};
use pgleap_core::check::describe;
use pgleap_core::codes::entries;
use pgleap_proto::Code;
use pgleap_proto::fleet::PageReply;

use super::{Refresh, page};
use crate::web::login::Visitor;
use crate::web::sentences::capitalized;

pub(super) fn command(text: &str) -> Markup {
    html! { code { (text) } button type="button" class="copy" aria-live="polite" title={ "Copy: " (text) } { "Copy" } }
}

/// The `next` of a status, such as `pgleap a   (remark; or: pgleap b)`, with each command on its own line.
pub(super) fn next_commands(next: &str) -> Markup {
    let (first, rest) = next.split_once("  (").unwrap_or((next, ""));
    let rest = rest.strip_suffix(')').unwrap_or(rest);
    html! {
        @for part in std::iter::once(first.trim()).chain(rest.split("; ")).filter(|part| !part.is_empty()) {
            @let start = if part.starts_with("pgleap ") { 0 } else { part.find(": pgleap ").map_or(part.len(), |at| at + 2) };
            @let (remark, text) = part.split_at(start);
            @let is_final = remark.is_empty() && text.starts_with("pgleap finish ");
            @let remark = if is_final { "to finish, which cannot be undone: " } else { remark };
            p { span class="dim" { (capitalized(remark)) } @if !text.is_empty() { (command(text)) } }
        }
    }
}

/// A message, with the parts in backticks as code.
pub(super) fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 0 { (with_quoted_commands(part)) }
            @else if part.starts_with("pgleap ") { (command(part)) }
            @else { code { (part) } }
        }
    }
}

/// Hints have their commands in double quotes. So do users' names, which must not become shell syntax.
fn with_quoted_commands(text: &str) -> Markup {
    let is_plain = |c: char| c.is_alphanumeric() || " -_.,=/:".contains(c);
    let found = text.match_indices("\"pgleap ").find_map(|(at, _)| {
        let (before, quoted) = text.split_at(at);
        let (words, rest) = quoted.strip_prefix('"')?.split_once('"')?;
        (words.chars().all(is_plain) && !words.ends_with([' ', '.', ','])).then_some((before, words, rest))
    });
    match found {
        Some((before, words, rest)) => {
            html! { (linked(before)) (command(words)) (with_quoted_commands(rest)) }
        }
        None => linked(text),
    }
}

/// A text whose error codes are links.
pub(super) fn linked(text: &str) -> Markup {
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
                @for (name, text) in parts { @if !text.is_empty() { dt { (name) } dd { (prose(&without_links(text))) } } }
                @for name in &entry.checks {
                    @if let Some((verifies, hint)) = describe(name) { dt { "Check " (name) } dd { p { (prose(verifies)) } p { (prose(hint)) } } }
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
    fn only_plain_quoted_commands_can_be_copied() {
        let html = prose(r#"Table "pgleap ;id" differs. Run "pgleap resync a --tables s.t"."#).into_string();
        assert_eq!(html.matches("<code>").count(), 1);
        assert!(html.contains("Run <code>pgleap resync a --tables s.t</code><button"), "{html}");
    }

    #[test]
    fn remarks_are_not_copied() {
        let html = next_commands("pgleap convert a   (adds a standby; or roll back: pgleap reverse a)")
            .into_string();
        let commands =
            Vec::from_iter(html.split("<code>").filter_map(|part| Some(part.split_once("</code>")?.0)));
        assert_eq!(commands, ["pgleap convert a", "pgleap reverse a"]);
        assert!(next_commands("pgleap finish a").into_string().contains("cannot be undone"));
        assert_eq!(next_commands("").into_string(), "");
    }
}
