//! `pgleap switchover` and `pgleap reverse`: move the writes, and wait until that is done or rolled back.

use clap::Args;
use pgleap_proto::fleet::{
    LastSwitchover, StatusRequest, SwitchoverRequest, SwitchoverStatus, TrySwitchoverReply,
    TrySwitchoverRequest,
};
use pgleap_proto::traffic::Side;

use super::client::request_id;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, watch};
use pgleap_core::codes::with_code;

#[derive(Debug, Args)]
pub struct Switchover {
    /// Cluster or operation
    name: String,
    /// Move writes despite these findings (comma-separated); the error message names the value that you need
    ///
    /// large-objects, unlogged-tables, materialized-views, new-databases: this data is not replicated.
    ///
    /// reads: no server of the target cluster can serve reads.
    ///
    /// conflicts: replicated changes found no matching row on the target.
    ///
    /// lag: the target cannot catch up within the pause.
    ///
    /// ddl: the schemas differ, DDL was not replayed, or the schema comparison failed.
    ///
    /// ddl:NAME: the schema of one object differs; `pgleap diff` prints the value.
    ///
    /// differing-rows: a validation found tables that differ.
    ///
    /// direct-clients: sessions bypass the poolers and will lose access, or no pooler is declared.
    ///
    /// pooler-logins: the target would reject a pooler's login.
    ///
    /// no-synchronous-standby: commits would not wait for a synchronous standby on the target.
    ///
    /// no-archive: WAL would not be archived on the target.
    #[arg(long, value_delimiter = ',', value_name = "WHAT")]
    accept: Vec<String>,
    /// Do not wait for completion
    #[arg(long)]
    no_wait: bool,
    /// Run everything up to the pause, report what would happen, and undo it. Clients are not affected
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
}

impl Switchover {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out, to: Side) -> Outcome {
        if self.dry_run {
            return self.try_it(connection, out, to).await;
        }
        let request = SwitchoverRequest {
            name: self.name.clone(),
            to: to.into(),
            accept: self.accept,
            request_id: request_id(),
        };
        let reply = connection.open().await?.switchover(request).await?.into_inner();
        if self.no_wait {
            if out.json {
                return Ok(out.value(&reply)?);
            }
            out.line(&reply.operation)?;
            out.talk(&format!("under way; next: pgleap watch {}", self.name));
            return Ok(());
        }
        let last = wait(connection, out, &reply.operation).await?;
        if out.json {
            out.value(&last)?;
        } else {
            out.line(&render_result(out, &last))?;
        }
        if last.decided { Ok(()) } else { Err(Failure::TakenBack) }
    }

    async fn try_it(self, connection: &Connection, out: &mut Out, to: Side) -> Outcome {
        let request = TrySwitchoverRequest { name: self.name, to: to.into(), accept: self.accept };
        let reply = connection.open().await?.try_switchover(request).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            out.line(&render_dry_run(out, &reply))?;
        }
        if reply.reason.is_empty() { Ok(()) } else { Err(Failure::TakenBack) }
    }
}

/// Follows the switchover to its end and prints each try.
async fn wait(connection: &Connection, out: &mut Out, operation: &str) -> Result<LastSwitchover, Failure> {
    let mut shown = String::new();
    let mut look = watch::Look::new(connection);
    loop {
        let reply = look.at(out, StatusRequest { name: operation.to_owned(), brief: false }).await?;
        let Some(found) = reply.operations.into_iter().next() else {
            return Err(Failure::Refused(format!("operation {operation} is gone; see `pgleap status`")));
        };
        let state = found.state;
        let Some(traffic) = found.traffic else {
            return Err(Failure::Refused(format!("operation {operation} is {state} and moves no traffic")));
        };
        match (traffic.switchover, traffic.last) {
            (Some(now), _) => {
                let news = progress(&now);
                if news != shown && !out.json {
                    out.talk(&news);
                }
                shown = news;
            }
            (None, Some(last)) => return Ok(last),
            (None, None) => {
                return Err(Failure::Refused(format!(
                    "operation {operation} is {state} without a switchover"
                )));
            }
        }
        look.pause().await;
    }
}

fn progress(now: &SwitchoverStatus) -> String {
    let mut text = format!("to {}: try {} of {}, {}", now.to, now.tries, now.most, now.stage);
    if !now.reason.is_empty() {
        text.push_str(&format!("; {}", now.reason));
        text.extend(now.evidence.iter().map(|line| format!("\n    {line}")));
    }
    text.extend(now.waiting.iter().map(|who| format!("\n    waits: {who}")));
    text
}

/// PURE: how long clients waited in all tries together, and the longest single wait if there was more than
/// one.
fn waited(last: &LastSwitchover) -> String {
    let all = format!("clients waited {:.1} ms", last.pause_ms);
    match last.longest_wait_ms {
        Some(longest) if longest < last.pause_ms => {
            format!("{all} in all, at most {longest:.1} ms at a time")
        }
        _ => all,
    }
}

/// The result of a dry run, for people.
pub(super) fn render_dry_run(out: &Out, reply: &TrySwitchoverReply) -> String {
    if !reply.reason.is_empty() {
        let mut text =
            out.paint(Tone::Bad, &format!("would be taken back: {}", with_code(&reply.reason, &reply.code)));
        text.extend(reply.evidence.iter().chain(&reply.notes).map(|line| format!("\n    {line}")));
        return text;
    }
    let mut text = out.paint(Tone::Good, "everything up to the pause works, and was taken back");
    text.extend(reply.course.iter().enumerate().map(|(at, what)| format!("\n  {}. {what}", at + 1)));
    text.push_str(&match reply.measured_ms {
        Some(ms) => format!("\nclients waited {ms:.1} ms in the latest switchover"),
        None => "\nhow long clients wait was not measured here yet".to_owned(),
    });
    text.extend(reply.expected_ms.map(|ms| format!("; by the times of this run, expect about {ms:.0} ms")));
    text.push_str(&format!("; after {} s everything is taken back", reply.hold_ms as f64 / 1000.0));
    if !reply.in_the_way.is_empty() {
        let waits = out.paint(Tone::Warn, "it would wait for these transactions first:");
        text.push_str(&format!("\n{waits}"));
        text.extend(reply.in_the_way.iter().map(|who| format!("\n    {who}")));
    }
    text.extend(reply.notes.iter().map(|note| format!("\n{}", out.paint(Tone::Dim, note))));
    text
}

/// The result of a switchover, for people.
pub(super) fn render_result(out: &Out, last: &LastSwitchover) -> String {
    let tries = if last.tries == 1 { "1 try".to_owned() } else { format!("{} tries", last.tries) };
    if !last.decided {
        let mut text = out
            .paint(Tone::Bad, &format!("taken back after {tries}: {}", with_code(&last.reason, &last.code)));
        text.extend(last.evidence.iter().map(|line| format!("\n    {line}")));
        if last.pause_ms > 0.0 {
            text.push_str(&format!("\n    {}", waited(last)));
        }
        return text;
    }
    let pause = if last.pause_ms >= 0.0 {
        waited(last)
    } else {
        "how long clients waited is unknown: an agent was restarted or is of an older version".to_owned()
    };
    let mut text =
        out.paint(Tone::Good, &format!("the {} cluster takes the writes; {pause}; {tries}", last.to));
    if !last.connect_to.is_empty() {
        let direct = format!("no pooler is declared: clients must connect to {}", last.connect_to);
        text.push_str(&format!("\n    {}", out.paint(Tone::Warn, &direct)));
    }
    text
}
