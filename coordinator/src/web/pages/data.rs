//! Whether both clusters have the same rows and schemas.

use maud::{Html, html};
use pgleap_common::pg_version::PgVersion;
use pgleap_common::tls::Role;
use pgleap_common::units::count;
use pgleap_core::format::{DIFFERENCE_CLASSES, seconds};
use pgleap_proto::fleet::{DiffReply, OperationStatus};

use super::{button, command, path, url};
use crate::web::actions::Action;
use crate::web::login::Visitor;

pub(super) fn data(visitor: &Visitor, status: &OperationStatus) -> Html {
    let comparisons = status.traffic.as_ref().map_or(&[][..], |traffic| &traffic.comparisons);
    let has_resync = !PgVersion(status.old_major).needs_pglogical();
    html! {
        h2 { "Rows and schemas" }
        div {
            @if comparisons.is_empty() { p class="dim" { "No validation result is available." } }
            @for last in comparisons {
                @let open = last.unresolved.unwrap_or(last.differing);
                p {
                    "Validated " (count(last.rows, "row", "rows")) " in " (count(last.tables, "table", "tables"))
                    @if !last.scope.is_empty() { " (" (last.scope) ")" }
                    ", " (seconds(last.seconds_ago as f64)) " ago: "
                    @if open > 0 { strong class="bad" { (count(open, "table differs", "tables differ")) } }
                    @else if last.differing > 0 { (count(last.differing, "table differed and is", "tables differed and are")) " equal now" }
                    @else if last.tables == 0 { strong { (pgleap_core::format::NOT_COMPARED) } }
                    @else { strong class="good" { "no differences" } }
                }
                ul class="rows" {
                    @for name in &last.unresolved_tables {
                        li {
                            code { (name) } " "
                            @if let Some((database, table)) = name.split_once(": ").filter(|_| has_resync && visitor.peer.role == Role::Operator) {
                                a href=(url(&format!("{}/resync", path(status)), &[("database", database), ("table", table)])) { "Resynchronize…" }
                            }
                        }
                    }
                }
            }
        }
        ul class="actions" {
            li { (button(visitor, status, Action::Diff, true)) }
            @if has_resync { li { (button(visitor, status, Action::Resync, false)) } }
            li { (command(&format!("pgleap validate {}", status.cluster))) }
        }
    }
}

pub(super) fn differences(reply: &DiffReply) -> Html {
    html! {
        @if !reply.unexplained.is_empty() { p { "Cannot determine which cluster was changed: " (reply.unexplained) "." } }
        @if reply.left_out > 0 { p class="bad" { (count(reply.left_out, "more object differs", "more objects differ")) "." } }
        @else if reply.differences.is_empty() { p class="good" { "The schemas are identical." } }
        @for (class, heading) in DIFFERENCE_CLASSES.into_iter().filter(|(class, _)| reply.differences.iter().any(|one| one.class == *class)) {
            h2 { (heading) }
            table {
                tr { th { "Object" } th { "Old: PostgreSQL " (PgVersion(reply.old_major).to_string()) } th { "New: PostgreSQL " (reply.new_major) } }
                @for one in reply.differences.iter().filter(|one| one.class == class) {
                    @for change in &one.changes {
                        tr {
                            td {
                                strong { (one.kind) " " (one.name) } @if !one.database.is_empty() { " in " (one.database) }
                                br; (change.what) p class="warn" { (change.reason) }
                            }
                            @for text in [&change.old, &change.new] {
                                td { @match text.as_deref() { None => em { "absent" }, Some("") => em { "present" }, Some(text) => pre { (text) } } }
                            }
                        }
                    }
                }
            }
        }
    }
}
