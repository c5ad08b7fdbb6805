//! `pgleap switchover` and `pgleap reverse`: move writes, and wait until that has succeeded or is aborted.

use std::time::Duration;

use clap::Args;
use pgleap_common::units::count;
use pgleap_core::codes::with_code;
use pgleap_proto::fleet::{
    LastSwitchover, OperationStatus, SwitchoverRequest, SwitchoverStatus, TrySwitchoverReply,
    TrySwitchoverRequest,
};
use pgleap_proto::states::{OperationState, SwitchoverStage};
use pgleap_proto::traffic::Side;
use pgleap_proto::{Code, Diagnostic};
use pgleap_system::wait::Wait;

use super::client::request_id;
use super::output::{Out, Tone};
use super::{Connection, Failure, Outcome, watch};

/// How long the command waits afterwards for the first check of the client path. It covers an inspection's time limit.
const CHECK_TIMEOUT: Duration = Duration::from_secs(75);
/// How long that path may take to recover, as when a load balancer has not checked its servers yet. It covers two
/// further inspections.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Args)]
pub struct Switchover {
    /// Cluster or operation
    #[arg(value_parser = super::values::name)]
    name: String,
    /// Move writes despite these findings (comma-separated); the error message names the value that you need
    ///
    /// large-objects, unlogged-tables: do not copy this data.
    ///
    /// materialized-views, new-databases: this data is not replicated.
    ///
    /// consumers: leave the slots of logical consumers with unread changes on the source.
    ///
    /// subscriptions: leave the subscriptions to other servers on the source.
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
    /// types: types have other OIDs on the target, so clients that cache them need a restart.
    ///
    /// apply-privileges, apply-privileges:ROLE: the subscriber would run code with other owners' privileges.
    ///
    /// statements, statements:ID: statements, functions or names would fail or mean something else on the target.
    ///
    /// differing-rows: a validation found tables that differ.
    ///
    /// unvalidated: a minor release can lose changes, and no validation has ended within the last hour.
    ///
    /// direct-clients: sessions bypass the poolers and will lose access, or no pooler is declared.
    ///
    /// direct-clients:ROLE, direct-clients:ROLE:APPLICATION: only these sessions will lose access.
    ///
    /// pooler-logins: the target would reject a pooler's login.
    ///
    /// authentication: pg_hba.conf or pg_ident.conf differs between the primaries.
    ///
    /// settings: settings in the configuration files differ between the primaries.
    ///
    /// patroni-settings: Patroni's dynamic configuration differs between the clusters.
    ///
    /// no-synchronous-standby: commits would not wait for a synchronous standby on the target.
    ///
    /// no-quorum: the target has fewer synchronous standbys than its commits wait for.
    ///
    /// no-archive: WAL would not be archived on the target.
    #[arg(long, value_delimiter = ',', value_name = "WHAT")]
    accept: Vec<String>,
    /// Load the hot pages of the other cluster and gather missing statistics first, for at most this long; 0s skips it
    /// [default: 5min, or 5s for a rollback]
    #[arg(long, value_name = "DURATION", value_parser = super::values::prewarm)]
    prewarm: Option<u32>,
    /// Do not wait for completion
    #[arg(long)]
    no_wait: bool,
    /// Run everything up to the pause, report what would happen, and undo it. Clients are not affected
    #[arg(long, conflicts_with = "no_wait")]
    dry_run: bool,
}

impl Switchover {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out, to: Side) -> Outcome {
        let name = self.name.clone();
        let outcome = if self.dry_run {
            self.dry_run(connection, out, to).await
        } else {
            self.switch(connection, out, to).await
        };
        match outcome {
            // Before a switchover, a user who asks for a rollback probably wants to undo the upgrade.
            Err(Failure::Refused(error))
                if to == Side::Old
                    && (error.is(Code::AlreadySwitched) || error.is(Code::NotReadyForSwitchover)) =>
            {
                let hint = format!(
                    "To undo an upgrade while the old cluster accepts writes, run \"pgleap cancel {name}\"."
                );
                Err(error.with_hint(hint).into())
            }
            outcome => outcome,
        }
    }

    async fn switch(self, connection: &Connection, out: &mut Out, to: Side) -> Outcome {
        let request = SwitchoverRequest {
            name: self.name.clone(),
            to: to.into(),
            accept: self.accept,
            request_id: request_id(),
            prewarm_seconds: self.prewarm.unwrap_or(if to == Side::New { 300 } else { 5 }),
        };
        let reply = connection.open().await?.switchover(request).await?.into_inner();
        reply.notes.iter().for_each(|note| out.notice(&format!("note: {note}")));
        if self.no_wait {
            if out.json {
                return Ok(out.value(&reply)?);
            }
            out.line(&reply.operation)?;
            out.notice(&format!("in progress; next: pgleap watch {}", self.name));
            return Ok(());
        }
        let last = wait(connection, out, &reply.operation).await?;
        if out.json {
            out.value(&last)?;
        } else {
            out.line(&render_result(out, &last))?;
            last.notes.iter().filter(|_| last.decided).for_each(|note| out.notice(&format!("note: {note}")));
        }
        if !last.decided {
            return Err(Failure::Aborted);
        }
        let faults = client_path_faults(connection, out, &reply.operation).await?;
        if faults.is_empty() {
            return Ok(());
        }
        let back = if to == Side::New { "reverse" } else { "switchover" };
        out.notice(&out.paint(Tone::Bad, "error: writes have moved, but new clients may not be served"));
        faults.iter().for_each(|fault| out.notice(&format!("detail: {fault}")));
        out.notice(&format!(
            "hint: Fix the cause, or move the writes back with \"pgleap {back} {}\".",
            self.name
        ));
        Err(Failure::NeedsAttention)
    }

    async fn dry_run(self, connection: &Connection, out: &mut Out, to: Side) -> Outcome {
        let request = TrySwitchoverRequest {
            name: self.name,
            to: to.into(),
            accept: self.accept,
            list_blockers: false,
        };
        let reply = connection.open().await?.try_switchover(request).await?.into_inner();
        if out.json {
            out.value(&reply)?;
        } else {
            out.line(&render_dry_run(out, &reply))?;
        }
        if reply.reason.is_empty() { Ok(()) } else { Err(Failure::Aborted) }
    }
}

/// Waits for the end of the switchover and prints each attempt.
async fn wait(connection: &Connection, out: &mut Out, operation: &str) -> Result<LastSwitchover, Failure> {
    let mut shown = None;
    let mut poller = watch::Poller::new(connection);
    loop {
        let status = poller.operation(out, operation).await?;
        let no_switchover = || {
            let message = format!("operation \"{operation}\" is {} and has no switchover", status.state);
            Failure::Refused(Diagnostic::new(Code::WrongOperationState, message))
        };
        let traffic = status.traffic.clone().ok_or_else(no_switchover)?;
        match (traffic.switchover, traffic.last) {
            (Some(current), _) => {
                let text = progress(&current);
                let state = Some((current.tries, without_figures(&text)));
                if state != shown && !out.json {
                    out.notice(&text);
                }
                shown = state;
            }
            (None, Some(last)) => return Ok(last),
            (None, None) => return Err(no_switchover()),
        }
        poller.sleep().await;
    }
}

/// Waits for the checks with new connections that follow a switchover. Returns what keeps failing.
async fn client_path_faults(
    connection: &Connection,
    out: &mut Out,
    operation: &str,
) -> Result<Vec<String>, Failure> {
    let first_check = Wait::of(CHECK_TIMEOUT);
    let mut recovery = None;
    let mut poller = watch::Poller::new(connection);
    loop {
        let status = poller.operation(out, operation).await?;
        let faults = reasons_to_doubt(&status);
        let is_untried = status.inspection_age_seconds.is_none()
            && (status.is(OperationState::Waiting) || status.is(OperationState::Running));
        if faults.is_empty() && is_untried {
            if first_check.is_over() {
                return Ok(vec![format!("no new connection was tried within {} s", CHECK_TIMEOUT.as_secs())]);
            }
        } else if faults.is_empty() || recovery.as_ref().is_some_and(Wait::is_over) {
            return Ok(faults);
        } else if recovery.is_none() {
            faults.iter().for_each(|fault| out.notice(&out.paint(Tone::Bad, &format!("warning: {fault}"))));
            recovery = Some(Wait::of(RECOVERY_TIMEOUT));
        }
        poller.sleep().await;
    }
}

/// Why a new connection has failed, or cannot be tried.
fn reasons_to_doubt(status: &OperationStatus) -> Vec<String> {
    let broken = status.problems.iter().filter(|one| one.code.parse() == Ok(Code::ClientPathBroken));
    let mut reasons =
        Vec::from_iter(broken.map(|one| with_code(&format!("{}. {}", one.message, one.cure), &one.code)));
    if status.is(OperationState::Stopped) {
        reasons.push(format!(
            "no new connection was tried, because the operation has stopped: {}",
            status.reason
        ));
    } else if reasons.is_empty() && status.inspection_age_seconds.is_none() {
        let errors = status.blockers.iter().flat_map(|blocker| &blocker.diagnostic);
        reasons.extend(errors.filter(|error| error.is(Code::PrimaryUnreachable)).map(ToString::to_string));
    }
    reasons
}

pub(super) fn stage(switchover: &SwitchoverStatus) -> &str {
    match switchover.stage() {
        Some(SwitchoverStage::Trying) => "in progress",
        Some(SwitchoverStage::Undoing) => "aborting",
        _ => &switchover.stage,
    }
}

/// The age of a transaction changes with every poll, and is no news.
fn without_figures(text: &str) -> String {
    text.replace(|c: char| c.is_ascii_digit(), "")
}

fn progress(current: &SwitchoverStatus) -> String {
    let mut text = format!(
        "to the {} cluster: attempt {} of {}, {}",
        current.to,
        current.tries,
        current.most,
        stage(current)
    );
    if !current.reason.is_empty() {
        text.push_str(&format!("; {}", current.reason));
        text.extend(current.evidence.iter().map(|line| format!("\n    {line}")));
    }
    text.extend(current.waiting.iter().map(|cause| format!("\n    waiting: {cause}")));
    text
}

/// The downtime of all attempts together, and the longest pause if there was more than one.
fn downtime(last: &LastSwitchover) -> String {
    let all = format!("clients waited {:.1} ms", last.pause_ms);
    match last.longest_wait_ms {
        Some(longest) if longest < last.pause_ms => {
            format!("{all} in total, at most {longest:.1} ms at a time")
        }
        _ => all,
    }
}

/// The result of a dry run as text.
pub(super) fn render_dry_run(out: &Out, reply: &TrySwitchoverReply) -> String {
    if !reply.reason.is_empty() {
        let mut text = out.paint(
            Tone::Bad,
            &format!("the switchover would be aborted: {}", with_code(&reply.reason, &reply.code)),
        );
        text.extend(reply.evidence.iter().chain(&reply.notes).map(|line| format!("\n    {line}")));
        return text;
    }
    let mut text = out.paint(Tone::Good, "every step up to the pause succeeded and was undone");
    text.extend(reply.course.iter().enumerate().map(|(at, what)| format!("\n  {}. {what}", at + 1)));
    text.push_str(&match reply.measured_ms {
        Some(ms) => format!("\nclients waited {ms:.1} ms in the latest switchover"),
        None => "\nthe downtime has not been measured for this operation yet".to_owned(),
    });
    text.extend(reply.expected_ms.map(|ms| format!("; this dry run suggests about {ms:.0} ms")));
    text.push_str(&format!("; an attempt is aborted after {} s", reply.hold_ms as f64 / 1000.0));
    if !reply.in_the_way.is_empty() {
        let waits = out.paint(Tone::Warn, "the switchover would wait for these transactions first:");
        text.push_str(&format!("\n{waits}"));
        text.extend(reply.in_the_way.iter().map(|transaction| format!("\n    {transaction}")));
    }
    text.extend(reply.notes.iter().map(|note| format!("\n{}", out.paint(Tone::Dim, note))));
    text
}

/// The result of a switchover as text.
pub(super) fn render_result(out: &Out, last: &LastSwitchover) -> String {
    let attempts = count(last.tries, "attempt", "attempts");
    if !last.decided {
        let mut text = out
            .paint(Tone::Bad, &format!("aborted after {attempts}: {}", with_code(&last.reason, &last.code)));
        text.extend(last.evidence.iter().map(|line| format!("\n    {line}")));
        if last.pause_ms > 0.0 {
            text.push_str(&format!("\n    {}", downtime(last)));
        }
        return text;
    }
    let pause = if last.pause_ms >= 0.0 {
        downtime(last)
    } else {
        Code::PauseLengthUnknown.annotate("the downtime is unknown because an agent was restarted")
    };
    let mut text =
        out.paint(Tone::Good, &format!("the {} cluster accepts writes; {pause}; {attempts}", last.to));
    if !last.connect_to.is_empty() {
        let direct = format!("no pooler is declared: clients must connect to {}", last.connect_to);
        text.push_str(&format!("\n    {}", out.paint(Tone::Warn, &direct)));
    }
    text
}

#[cfg(test)]
mod tests {
    #[test]
    fn help_describes_every_value_of_accept() {
        for name in ["switchover", "reverse"] {
            let command = crate::help::command();
            let mut arguments = command.find_subcommand(name).unwrap().get_arguments();
            let accept = arguments.find(|argument| argument.get_id() == "accept").unwrap();
            let help = accept.get_long_help().unwrap().to_string();
            let terms = help.lines().filter_map(|line| line.split_once(": "));
            let described: Vec<&str> = terms.flat_map(|(values, _)| values.split(", ")).collect();
            for value in pgleap_coordinator::api::acceptable() {
                assert!(described.contains(&value), "{name} --help lacks {value}: {help}");
            }
        }
    }
}
