//! Renders pages from the status. `maud` escapes every text. A page works without its script, which replaces the
//! parts that have changed, moves the cursor of a chart, and copies commands.

mod application;
mod charts;
mod checklist;
mod data;
mod fleet;
mod journey;
mod log;
mod operation;
mod pauses;
mod question;
mod report;
mod scale;
mod state;
#[cfg(test)]
mod tests;
mod text;
mod topology;

use std::sync::Arc;

use hyper::StatusCode;
use jiff::Timestamp;
use maud::{DOCTYPE, Html, html};
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::{Peer, Role};
use pgleap_core::plan::{Side, TrafficTopology};
use pgleap_core::state::Operation;
use pgleap_proto::fleet::{OperationStatus, PageReply};
use pgleap_proto::traffic::Neighbors;

pub(super) use fleet::fleet;
pub(super) use log::log;
pub(super) use operation::operation;
pub(super) use question::question;
pub(super) use report::{report, report_file};
pub(super) use text::error_code;
use text::{command, linked, manual, next_commands, prose};

use super::actions::{Action, situation};
use super::login::Visitor;
use crate::history::Sample;

/// What the page shows as the state of a cluster without an operation.
pub(super) const NOT_STARTED: &str = "not started";

/// Everything that the pages of one cluster show.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub status: OperationStatus,
    pub operation: Option<Arc<Operation>>,
    pub topology: Option<TrafficTopology>,
    /// Those of the primary that accepts writes. `None`: unknown.
    pub neighbors: Option<Neighbors>,
    pub samples: Vec<Sample>,
    pub now: Timestamp,
}

impl Cluster {
    fn major(&self, side: Side) -> String {
        PgVersion(if side == Side::New { self.status.new_major } else { self.status.old_major }).to_string()
    }
}

/// Whether a page keeps itself up to date.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Refresh {
    Live,
    Never,
}

fn page(title: &str, visitor: Option<&Visitor>, refresh: Refresh, main: Html) -> PageReply {
    let html = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (title) " · pgleap" }
                link rel="stylesheet" href="/page.css";
                script type="module" src="/page.js" data-live[refresh == Refresh::Live] {}
                @if refresh == Refresh::Live {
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

fn url(path: &str, query: &[(&str, &str)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish())
}

/// For operators: the link to an action's confirmation. With `at_once`, it posts the action as a dry run instead.
fn button(visitor: &Visitor, status: &OperationStatus, action: Action, at_once: bool) -> Html {
    let (target, label) =
        (format!("{}/{}", path(status), action.verb()), action.label_and_consequence(status).0);
    let is_primary = matches!(action, Action::Start | Action::Retry | Action::Proceed)
        || action == Action::Switchover && state::Health::of(status) == state::Health::Good;
    html! {
        @if visitor.peer.role == Role::Operator {
            @if at_once {
                form method="post" action=(target) {
                    (hidden_fields(visitor, status))
                    button.first[is_primary] name="dry-run" value="yes" { (label) "…" }
                }
            } @else { a.button.first[is_primary] href=(target) { (label) "…" } }
        }
    }
}

fn hidden_fields(visitor: &Visitor, status: &OperationStatus) -> Html {
    html! {
        input type="hidden" name="token" value=(visitor.form_token);
        input type="hidden" name="situation" value=(situation(status));
    }
}

fn lines(lines: &[String]) -> Html {
    html! { @if !lines.is_empty() { pre { (linked(&lines.join("\n"))) } } }
}

/// A time in RFC 3339, to the second.
fn time(at: &str) -> Html {
    html! { time datetime=(at) { (at.get(5..19).unwrap_or(at).replace('T', " ")) } }
}
