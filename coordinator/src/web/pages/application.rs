//! Whether the application works on the other cluster.

use maud::{Html, html};
use pgleap_core::format::seconds;
use pgleap_proto::fleet::OperationStatus;
use pgleap_workload::report;

use super::{command, lines};
use crate::web::sentences::capitalized;

pub(super) fn application(status: &OperationStatus) -> Html {
    html! {
        @if let Some(application) = &status.application {
            h2 { "Application" }
            @if !application.error.is_empty() { p class="warn" { "The latest review failed: " (application.error) } }
            @if let Some(review) = &application.review {
                p { (report::summary(review)) ", " (seconds(application.age_seconds)) " ago." }
                ul class="rows" {
                    @for finding in &review.findings {
                        li {
                            details {
                                summary { span.bad[report::counts(finding)] { (capitalized(&report::title(finding))) } }
                                @if !finding.text.is_empty() { p { code { (finding.text) } } }
                                (lines(&report::details(review, finding)))
                            }
                        }
                    }
                }
                @if review.omitted_findings > 0 { p class="dim" { "The command below lists " (review.omitted_findings) " more." } }
                @for gap in &review.gaps { p class="dim" { (capitalized(gap)) "." } }
            }
            p { (command(&format!("pgleap statements {} --sample 1m", status.cluster))) }
        }
    }
}
