//! Renders pages from the status. `maud` escapes every text. A page works without its script, which only replaces
//! the parts that have changed.

mod fleet;
mod operation;
mod pauses;
mod question;

use hyper::StatusCode;
use maud::{DOCTYPE, Markup, html};
use pgleap_common::tls::Peer;
use pgleap_proto::fleet::{OperationStatus, PageReply};
use pgleap_proto::states::OperationState;

pub(super) use fleet::fleet;
pub(super) use operation::operation;
pub(super) use question::question;

use super::login::Visitor;

/// What the page shows as the state of a cluster without an operation.
pub(super) const NOT_STARTED: &str = "not started";

/// Whether a page keeps itself up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refresh {
    Live,
    Never,
}

fn page(title: &str, visitor: Option<&Visitor>, refresh: Refresh, main: Markup) -> PageReply {
    let html = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · pgleap" }
                link rel="stylesheet" href="/page.css";
                @if refresh == Refresh::Live {
                    script type="module" src="/page.js" {}
                    noscript { meta http-equiv="refresh" content="15"; }
                }
            }
            body {
                header {
                    a href="/" { "pgleap" }
                    @if let Some(visitor) = visitor {
                        form method="post" action="/logout" {
                            input type="hidden" name="token" value=(visitor.form_token);
                            (visitor.peer) " " button { "Log out" }
                        }
                    }
                }
                p id="stale" role="alert" {}
                main { (main) }
            }
        }
    };
    PageReply { status: StatusCode::OK.as_u16().into(), html: html.into_string(), ..PageReply::default() }
}

pub(super) fn go_to(path: &str) -> PageReply {
    PageReply {
        status: StatusCode::SEE_OTHER.as_u16().into(),
        location: path.to_owned(),
        ..PageReply::default()
    }
}

pub(super) fn refusal(status: StatusCode, why: &str) -> PageReply {
    // An unattended dashboard recovers when the coordinators do.
    let refresh = if status.is_server_error() { Refresh::Live } else { Refresh::Never };
    let main = html! { section { p { (prose(why)) } } };
    PageReply {
        status: status.as_u16().into(),
        ..page(status.canonical_reason().unwrap_or_default(), None, refresh, main)
    }
}

pub(super) fn login(person: &Peer, link: &str) -> PageReply {
    let main = html! {
        h1 { "Log in" }
        form method="post" action="/login" {
            input type="hidden" name="link" value=(link);
            button class="first" autofocus { "Log in as " (person) }
        }
    };
    page("Log in", None, Refresh::Never, main)
}

/// The path of a cluster's page. Names of clusters have nothing that a URL has to escape.
pub(super) fn path(status: &OperationStatus) -> String {
    format!("/clusters/{}", status.cluster)
}

fn needs_attention(status: &OperationStatus) -> bool {
    status.needs_attention || status.is(OperationState::Stopped)
}

fn badge(status: &OperationStatus) -> Markup {
    use OperationState::{Cancelling, Finished, Finishing, Running, Switching, Waiting};
    let tone = match status.state() {
        _ if needs_attention(status) => "bad",
        // Its health is not known yet.
        Some(Waiting) if !status.idle => "busy",
        Some(Waiting | Finished) => "good",
        Some(Running | Switching | Finishing | Cancelling) => "busy",
        _ => "idle",
    };
    html! {
        span class={ "badge " (tone) } {
            @if status.rehearsal { "rehearsal, " }
            (status.state)
            @if status.needs_attention { ", needs attention" }
            @if !status.held.is_empty() { ", held" }
        }
    }
}

/// A message, with the parts in backticks as code.
fn prose(text: &str) -> Markup {
    html! {
        @for (at, part) in text.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

fn lines(lines: &[String]) -> Markup {
    html! { @if !lines.is_empty() { pre { (lines.join("\n")) } } }
}

/// A time in RFC 3339, to the second.
fn time(at: &str) -> Markup {
    html! { time datetime=(at) { (at.get(5..19).unwrap_or(at).replace('T', " ")) } }
}
