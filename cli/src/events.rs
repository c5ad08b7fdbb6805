//! `pgleap events` and `pgleap logs`: what happened, when, on which host, and who caused it.

use clap::Args;
use pgleap_proto::fleet::{EventsRequest, OperationEvent};

use super::output::{Out, Tone};
use super::{Connection, Outcome};
use pgleap_core::codes::with_code;

#[derive(Debug, Args)]
pub struct Events {
    #[command(flatten)]
    selection: Selection,
    /// Include the output of `pg_basebackup`, `pg_upgrade`, `rsync` and `vacuumdb`
    #[arg(long)]
    logs: bool,
}

#[derive(Debug, Args)]
pub struct Selection {
    /// Cluster or operation [default: all]
    #[arg(value_parser = super::values::name)]
    name: Option<String>,
    /// Keep printing events as they occur
    #[arg(long, short)]
    follow: bool,
}

impl Events {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        self.selection.print(connection, out, self.logs).await
    }
}

impl Selection {
    pub(super) async fn print(self, connection: &Connection, out: &mut Out, logs: bool) -> Outcome {
        let request = EventsRequest { name: self.name.unwrap_or_default(), follow: self.follow, logs };
        let mut stream = connection.open().await?.events(request).await?.into_inner();
        while let Some(event) = stream.message().await? {
            if out.json {
                out.value(&event)?;
            } else {
                let text = render(out, &event);
                out.line(&text)?;
            }
            if out.is_closed() {
                break;
            }
        }
        Ok(())
    }
}

fn render(out: &Out, event: &OperationEvent) -> String {
    let tone = match event.kind.as_str() {
        "done" | "undone" | "finished" | "cancelled" => Tone::Good,
        "failed" | "stopped" | "rejected" => Tone::Bad,
        "blocked" | "unreachable" | "cancelling" => Tone::Warn,
        _ => Tone::Dim,
    };
    let at = event.at.split('.').next().unwrap_or(&event.at);
    let what = [event.step.as_str(), event.host.as_str(), &with_code(&event.message, &event.code)];
    let what = what.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("  ");
    let by = if event.by.is_empty() { String::new() } else { format!("  (by {})", event.by) };
    format!(
        "{}  {}  {}  {what}{by}",
        out.paint(Tone::Dim, at),
        event.operation,
        out.paint(tone, &format!("{:<9}", event.kind))
    )
}
