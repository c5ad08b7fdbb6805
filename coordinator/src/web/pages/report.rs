//! The report as a page, and as one HTML file.

use maud::{DOCTYPE, Html, html};
use pgleap_proto::fleet::PageReply;

use super::charts::charts;
use super::pauses::bars;
use super::{Cluster, Refresh, linked, page};
use crate::web::login::Visitor;
use crate::web::report::{COLUMNS, EMPTY, PAUSES, Report};

pub(in crate::web) fn report(visitor: &Visitor, report: &Report, cluster: &Cluster) -> PageReply {
    let main = html! {
        (contents(report, cluster, linked))
        p { "As a file: " code { "pgleap report " (cluster.status.operation) " --html > report.html" } }
    };
    page(&report.title, Some(visitor), Refresh::Never, main)
}

pub(in crate::web) fn report_file(report: &Report, cluster: &Cluster) -> String {
    let file = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (report.title) }
                style { (Html::from_already_escaped_const(include_str!("../page.css"))) }
            }
            body { main { (contents(report, cluster, |text| html! { (text) })) } }
        }
    };
    file.into_string()
}

/// `text` renders a message. A file cannot link to the coordinator.
fn contents(report: &Report, cluster: &Cluster, text: fn(&str) -> Html) -> Html {
    let has_bars = cluster.status.traffic.as_ref().is_some_and(|traffic| traffic.last.is_some());
    let tables = report.tables.iter().filter(|(heading, _)| !has_bars || *heading != PAUSES);
    html! {
        h1 { (report.title) }
        section { dl { @for (name, value) in &report.summary { dt { (name) } dd { (text(value)) } } } }
        section { (charts(cluster, None)) }
        section { (bars(&cluster.status, None, text)) }
        @for (heading, rows) in tables {
            section {
                h2 { (heading) }
                @if rows.is_empty() { p class="dim" { (EMPTY) } } @else {
                    table class="record" {
                        tr { @for column in COLUMNS { th { (column) } } }
                        @for row in rows { tr { @for cell in row { td { (text(cell)) } } } }
                    }
                }
            }
        }
    }
}
