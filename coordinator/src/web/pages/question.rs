//! The confirmation of an action, and the same with its refusal or its dry run.

use std::collections::BTreeSet;

use maud::html;
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::{OperationStatus, PageReply, TrySwitchoverReply};
use tonic::Status;

use super::pauses::pauses;
use super::{Refresh, lines, page, path};
use crate::web::actions::{Action, acceptable, situation};
use crate::web::login::Visitor;
use pgleap_core::codes::{Occasion, shown, with_code};

pub(in crate::web) fn question(
    visitor: &Visitor,
    action: Action,
    status: &OperationStatus,
    accepted: &[String],
    outcome: &Result<Option<TrySwitchoverReply>, Status>,
) -> PageReply {
    let (label, consequence) = action.label_and_consequence(status);
    let dry_run = outcome.as_ref().ok().and_then(Option::as_ref);
    let refusal =
        outcome.as_ref().map_or_else(Status::message, |_| dry_run.map_or("", |dry_run| &dry_run.reason));
    let offered: BTreeSet<&str> = acceptable(refusal).chain(accepted.iter().map(String::as_str)).collect();
    let code = match outcome {
        Ok(_) => dry_run.map(|dry_run| dry_run.code.clone()).unwrap_or_default(),
        Err(status) => {
            let error = Diagnostic::or_text(Diagnostic::from_status(status).as_ref(), refusal);
            shown(Occasion::Command(&action.verb()), &error)
        }
    };
    let moves = matches!(action, Action::Switchover | Action::Reverse);
    let main = html! {
        h1 { (status.cluster) ": " (label) "?" }
        @if !refusal.is_empty() {
            section class="attention" role="alert" {
                pre { (with_code(refusal, &code)) }
                @if let Some(dry_run) = dry_run { (lines(&dry_run.evidence)) }
            }
        }
        section {
            p { (consequence) }
            form method="post" {
                input type="hidden" name="token" value=(visitor.form_token);
                input type="hidden" name="situation" value=(situation(status));
                input type="hidden" name="request" value=(uuid::Uuid::now_v7());
                @for name in offered {
                    p { label { input type="checkbox" name="accept" value=(name) checked[accepted.iter().any(|one| one == name)]; " Accept " (name) } }
                }
                ul class="actions" {
                    // Enter in a form presses its first button.
                    @if moves { li { button name="dry-run" value="yes" { "Dry run" } } }
                    li { button.first.danger[matches!(action, Action::Finish | Action::Cancel)] { (label) } }
                    li { a href=(path(status)) { "Back" } }
                }
            }
        }
        @if let Some(dry_run) = dry_run.filter(|dry_run| dry_run.reason.is_empty()) {
            section {
                h2 { "The dry run succeeded" }
                ol { @for what in &dry_run.course { li { (what) } } }
                @if !dry_run.in_the_way.is_empty() { p { "It would wait for these transactions first:" } (lines(&dry_run.in_the_way)) }
                (lines(&dry_run.notes))
            }
        }
        @if moves { section { (pauses(status, dry_run)) } }
    };
    page(&label, Some(visitor), Refresh::Never, main)
}
