//! The confirmation of an action, and the same with its refusal or its findings.

use std::collections::BTreeSet;

use maud::{Html, html};
use pgleap_core::codes::{Occasion, shown, with_code};
use pgleap_proto::fleet::PageReply;
use tonic::Status;

use super::checklist::{checklist, clients, consent};
use super::data::differences;
use super::pauses::pauses;
use super::{Cluster, Refresh, hidden_fields, lines, linked, page, path};
use crate::web::actions::Action;
use crate::web::login::Visitor;
use crate::web::perform::{Findings, Form};

pub(in crate::web) fn question(
    visitor: &Visitor,
    action: Action,
    cluster: &Cluster,
    form: &Form,
    outcome: &Result<Option<Findings>, Status>,
) -> PageReply {
    let status = &cluster.status;
    let (label, consequence) = action.label_and_consequence(status);
    let (dry_run, refusal, offered) = match outcome {
        Ok(None) => (None, String::new(), Vec::new()),
        Ok(Some(Findings::Diff(reply))) => {
            let main = html! { h1 { a href=(path(status)) { (status.cluster) } ": Schema differences" } section { (differences(reply)) } };
            return page("Schema differences", Some(visitor), Refresh::Never, main);
        }
        Ok(Some(Findings::DryRun(reply))) => {
            let offered = reply.diagnostic.clone().unwrap_or_default().accept;
            (Some(reply.as_ref()), with_code(&reply.reason, &reply.code), offered)
        }
        Err(status) => {
            let error = crate::driver::status_diagnostic(status);
            let code = shown(Occasion::Command(&action.verb()), &error);
            (None, with_code(status.message(), &code), error.accept)
        }
    };
    let has_checklist = Action::next_move(status) == Some(action);
    let blockers = dry_run.map_or(&status.blockers, |dry_run| &dry_run.blockers);
    let is_listed =
        |name: &&str| has_checklist && blockers.iter().flat_map(|one| &one.accept).any(|one| one == name);
    let further: BTreeSet<&str> = offered
        .iter()
        .map(String::as_str)
        .chain(form.all("accept"))
        .filter(|name| !is_listed(name))
        .collect();
    let main = html! {
        h1 { (status.cluster) ": " (label) "?" }
        @if !refusal.is_empty() {
            section class="attention" role="alert" {
                pre { (linked(&refusal)) }
                @if let Some(dry_run) = dry_run { (lines(&dry_run.evidence)) }
            }
        }
        form method="post" {
            (hidden_fields(visitor, status))
            input type="hidden" name="request" value=(uuid::Uuid::now_v7());
            @if has_checklist {
                div class="columns" {
                    section { h2 { "Checklist" } (checklist(status, dry_run, Some(form))) }
                    section { (clients(cluster, dry_run)) }
                }
            }
            section {
                p { (consequence) }
                (fields(action, cluster, form))
                @for name in further { (consent(name, form)) }
                ul class="actions" {
                    // Enter in a form presses its first button.
                    @if matches!(action, Action::Switchover | Action::Reverse) { li { button name="dry-run" value="yes" { "Dry run" } } }
                    li { button id="confirm" class=(if action.is_final() { "danger" } else { "first" }) { (label) } }
                    li { a href=(path(status)) { "Back" } }
                }
            }
        }
        @if let Some(dry_run) = dry_run.filter(|dry_run| dry_run.reason.is_empty()) {
            section {
                h2 { "The dry run succeeded" @if !dry_run.in_the_way.is_empty() { ", but transactions are in the way" } @if !blockers.is_empty() { ", assuming the consents above" } }
                p { "No client was moved. A real run would do this:" }
                ol { @for what in &dry_run.course { li { (what) } } }
                (lines(&dry_run.notes))
            }
        }
        @if has_checklist { section { (pauses(status, dry_run)) } }
    };
    page(&label, Some(visitor), Refresh::Never, main)
}

fn fields(action: Action, Cluster { status, operation, topology, .. }: &Cluster, form: &Form) -> Html {
    html! {
        @match (action, operation) {
            (Action::Finish, _) => p { label { "To confirm, type " strong { (status.cluster) } " " input name="cluster" required autocomplete="off" autocapitalize="none"; } },
            (Action::Reads, Some(operation)) => {
                p { label { "Percentage of reads on PostgreSQL " (status.new_major) " "
                    input type="number" name="percent" min="0" max="100" required value=(form.one("percent").parse().unwrap_or(operation.traffic.reads)); } }
                @if operation.plan.has_streams() {
                    p { label { input type="checkbox" name="partial-transactions"; " Accept that readers of the subscriber can see parts of a transaction" } }
                }
            },
            (Action::Resync, _) => {
                p { label { "Database " select name="database" {
                    @for one in topology.iter().flat_map(|topology| &topology.cluster.databases) {
                        option value=(one.database) selected[one.database == form.one("database")] { (one.database) }
                    }
                } } }
                p { label { "Table " input name="table" required placeholder="schema.table" autocapitalize="none" value=(form.one("table")); } }
            },
            _ => {},
        }
    }
}
