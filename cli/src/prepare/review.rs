//! Decides whether the operation may start, and words the result: a screen for the operator, and a plan for a change board.

use std::collections::{BTreeMap, BTreeSet};

use pgleap_common::units::count;
use pgleap_proto::Code;
use pgleap_proto::fleet::finding::Severity;
use pgleap_proto::fleet::{CheckEvent, Finding, PlanReply, check_event};
use serde::{Deserialize, Serialize};

use super::findings::{Change, Kind};
use crate::check::Restart;

/// The screen has two lines for each of so many findings.
const MAX_SHOWN: usize = 8;
const MAX_LINE_CHARS: usize = 300;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Review {
    cluster: String,
    /// The new nodes.
    nodes: Vec<String>,
    /// The playbook's findings about the whole cluster.
    findings: Vec<Finding>,
    members: Vec<Reviewed>,
    /// What `pgleap check` has printed, once it has run.
    check: Vec<CheckEvent>,
    /// What `pgleap plan` has printed. Errors may prevent that.
    steps: Vec<PlanReply>,
    /// The value of `prepare_accept_warnings`.
    accepted: Vec<String>,
    /// Where the plan is written.
    file: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reviewed {
    host: String,
    findings: Vec<Finding>,
    changes: Vec<Change>,
    /// The playbook creates the new cluster's archive there.
    creates_archive: bool,
}

#[derive(Debug, Serialize)]
pub(super) struct Verdict {
    may_start: bool,
    has_warnings: bool,
    lines: Vec<String>,
    /// What the operator needs once the operation is ready.
    summary: Vec<String>,
    /// Markdown.
    plan: String,
}

impl Review {
    /// The worst come first. Equal findings about several subjects become one.
    fn findings(&self) -> Vec<Finding> {
        let of_members = self.members.iter().flat_map(|member| {
            member.findings.iter().map(|finding| Finding { subject: member.host.clone(), ..finding.clone() })
        });
        let checked = self.check.iter().filter_map(|event| match &event.kind {
            Some(check_event::Kind::Finding(finding)) => Some(finding.clone()),
            _ => None,
        });
        let mut all = Vec::<Finding>::new();
        for mut finding in self.findings.iter().cloned().chain(of_members).chain(checked) {
            if finding.stops_later && finding.severity() == Severity::Warning {
                finding.set_severity(Severity::Error);
            }
            // That command needs an installation.
            let command = format!("\"pgleap check {} --fix-sql\" prints", self.cluster);
            finding.cure = finding.cure.replace(&command, &format!("{} has", self.file));
            match all
                .iter_mut()
                .find(|known| (&known.check, &known.message) == (&finding.check, &finding.message))
            {
                Some(known) => known.subject = format!("{}, {}", known.subject, finding.subject),
                None => all.push(finding),
            }
        }
        all.retain(|finding| finding.severity() != Severity::Ok);
        if self.members.iter().any(|member| member.creates_archive) {
            all.retain(|finding| finding.code != Code::NewWalArchive.to_string());
        }
        all.sort_by_key(|finding| -finding.severity);
        all
    }

    fn accepts(&self, finding: &Finding) -> bool {
        let mut names =
            self.accepted.iter().flat_map(|names| names.split(',')).map(|name| name.trim().to_lowercase());
        finding.severity() < Severity::Warning
            || finding.severity() == Severity::Warning
                && names
                    .any(|name| name == finding.check || ["true", "yes", "on", "1"].contains(&name.as_str()))
    }

    pub fn verdict(&self) -> Verdict {
        let all = self.findings();
        let open = Vec::from_iter(all.iter().filter(|finding| !self.accepts(finding)));
        let number = |severity| all.iter().filter(|finding| finding.severity() == severity).count();
        let answer = format!(
            "{} is {}: {}, {}, {}",
            self.cluster,
            if open.is_empty() { "ready to start" } else { "not ready to start" },
            count(number(Severity::Error), "error", "errors"),
            count(number(Severity::Warning), "warning", "warnings"),
            count(number(Severity::Note), "note", "notes")
        );
        let mut lines = vec![answer.clone()];
        lines.extend(screen(&open));
        let mut restart = Restart::default();
        all.iter().for_each(|finding| restart.add(finding));
        lines.extend(restart.is_needed.then(|| restart.notice()));
        if open
            .iter()
            .flat_map(|finding| &finding.items)
            .any(|item| item.statement.contains("REPLICA IDENTITY"))
        {
            lines.push(
                "To give tables without a key a replica identity, add -e prepare_replica_identity=true."
                    .to_owned(),
            );
        }
        let warnings = all.iter().filter(|finding| finding.severity() == Severity::Warning);
        let names = Vec::from_iter(BTreeSet::from_iter(warnings.map(|finding| finding.check.as_str())));
        if open.iter().any(|finding| finding.severity() == Severity::Warning) {
            lines
                .push(format!("To accept the warnings, add -e prepare_accept_warnings={}.", names.join(",")));
        }
        lines.push(match self.check.is_empty() {
            false => format!("The plan with all findings is in {}.", self.file),
            true => {
                "Run the playbook with --check to see these findings together with those of the later checks."
                    .to_owned()
            }
        });
        let exporters = all.iter().filter(|finding| finding.check == "exporters").map(subject);
        let summary = self.nodes.iter().cloned().chain(exporters).chain(lines.last().cloned()).collect();
        Verdict {
            may_start: open.is_empty(),
            has_warnings: !names.is_empty(),
            lines,
            summary,
            plan: self.plan(&answer, &all),
        }
    }

    fn plan(&self, answer: &str, all: &[Finding]) -> String {
        let mut text =
            format!("# Plan for the upgrade of {}\n\n{}.\n\n", escaped(&self.cluster), escaped(answer));
        text.extend(self.nodes.iter().map(|node| format!("- {}\n", escaped(node))));
        let (forecast, others): (Vec<_>, Vec<_>) =
            all.iter().partition(|finding| finding.check == "forecast");
        for (title, findings) in [("Findings", others), ("Forecast", forecast)] {
            let rows = findings.into_iter().map(|one| {
                [label(one).to_owned(), one.check.clone(), subject(one), format!("{} {}", one.why, one.cure)]
            });
            text += &table(title, ["level", "check", "finding", "reason and fix"], rows);
        }
        text += &statements(all);
        let mut hosts = BTreeMap::<&Change, Vec<&str>>::new();
        for member in &self.members {
            member.changes.iter().for_each(|change| hosts.entry(change).or_default().push(&member.host));
        }
        for kind in [Kind::Clients, Kind::Directories, Kind::Files, Kind::Units, Kind::Ports, Kind::Roles] {
            let rows = hosts.iter().filter(|(change, _)| change.kind == kind);
            let rows =
                rows.map(|(change, hosts)| [change.name.clone(), change.effect.clone(), hosts.join(", ")]);
            text += &table(&format!("{kind:?}"), ["name", "change", "hosts"], rows);
        }
        text += include_str!("plan.md");
        let Some(steps) = self.steps.first() else { return text };
        let stages = steps
            .stages
            .iter()
            .map(|stage| [stage.name.clone(), stage.standbys.to_string(), stage.rollback.clone()]);
        text += &table("Redundancy with borrowed members", ["stage", "standbys", "rollback"], stages);
        let steps = steps.steps.iter().map(|step| {
            [
                step.phase.clone(),
                step.host.clone(),
                step.title.clone(),
                if step.undoable { &step.undo } else { "cannot be undone" }.to_owned(),
            ]
        });
        text + &table("Steps", ["phase", "host", "step", "its undo"], steps)
    }
}

/// What `pgleap check --fix-sql` prints, which needs an installation. Indented lines stay text in any renderer.
fn statements(all: &[Finding]) -> String {
    let of_database = |finding: &Finding| {
        let lines = finding.items.iter().flat_map(|item| item.statement.split(['\n', '\r']));
        let block =
            String::from_iter(lines.filter(|line| !line.is_empty()).map(|line| format!("    {line}\n")));
        let rewrites =
            if finding.items.iter().any(|item| item.rewrites) { ", which rewrites tables" } else { "" };
        let title = format!("SQL for {} in database {}{rewrites}", finding.check, escaped(&finding.database));
        (!block.is_empty()).then(|| format!("\n## {title}\n\n{block}"))
    };
    all.iter().filter_map(of_database).collect()
}

fn label(finding: &Finding) -> &'static str {
    match finding.severity() {
        Severity::Error => "error",
        Severity::Warning => "warning",
        Severity::Ok | Severity::Note => "note",
    }
}

fn subject(finding: &Finding) -> String {
    if finding.subject.is_empty() {
        finding.message.clone()
    } else {
        format!("{}: {}", finding.subject, finding.message)
    }
}

/// Findings with the same fix share their lines.
fn screen(open: &[&Finding]) -> Vec<String> {
    let mut groups = Vec::<(&Finding, usize)>::new();
    for finding in open {
        match groups
            .iter_mut()
            .find(|(first, _)| (&first.check, &first.cure) == (&finding.check, &finding.cure))
        {
            Some((_, more)) => *more += 1,
            None => groups.push((finding, 0)),
        }
    }
    let short =
        |text: &str| console::truncate_str(&text.replace('\n', " "), MAX_LINE_CHARS, "…").into_owned();
    let mut lines = Vec::new();
    for (finding, more) in groups.iter().take(MAX_SHOWN) {
        let more = if *more == 0 { String::new() } else { format!(" (and {more} like it)") };
        lines.push(format!("{} {}: {}{more}", label(finding), finding.check, short(&subject(finding))));
        lines.extend((!finding.cure.is_empty()).then(|| format!("    hint: {}", short(&finding.cure))));
    }
    lines.extend((groups.len() > MAX_SHOWN).then(|| format!("and {} more", groups.len() - MAX_SHOWN)));
    lines
}

/// Names from the databases stay text in any renderer.
fn escaped(text: &str) -> String {
    let one = |c: char| match c {
        '\n' | '\r' => " ".to_owned(),
        '\\' | '|' | '<' | '[' | '*' | '`' | '&' => format!("\\{c}"),
        _ => c.to_string(),
    };
    text.trim().chars().map(one).collect()
}

/// Nothing if there are no rows.
fn table<const N: usize>(title: &str, columns: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    let rows =
        String::from_iter(rows.map(|row| format!("| {} |\n", row.map(|cell| escaped(&cell)).join(" | "))));
    if rows.is_empty() {
        return rows;
    }
    format!("\n## {title}\n| {} |\n|{}\n{rows}", columns.join(" | "), " --- |".repeat(N))
}

#[cfg(test)]
mod tests {
    use super::super::findings::Topic;
    use super::*;

    fn verdict(findings: &[Finding], accepted: &str) -> Verdict {
        let member =
            |host: &str| Reviewed { host: host.into(), findings: findings.to_vec(), ..Reviewed::default() };
        Review {
            members: vec![member("a"), member("b")],
            accepted: vec![accepted.into()],
            ..Review::default()
        }
        .verdict()
    }

    #[test]
    fn warnings_are_accepted_by_name_unless_a_later_phase_would_stop() {
        let findings =
            [Topic::Clients.warning("x", ""), Topic::Backups.warning("y", ""), Topic::Host.note("z", "")];
        let starts = ["", "false", "clients", "backups, clients", "True"]
            .map(|names| verdict(&findings, names).may_start);
        assert_eq!(starts, [false, false, false, true, true]);
        let lines = verdict(&findings, "clients").lines;
        assert_eq!(
            lines[1..3],
            [
                "warning backups: a, b: y",
                "To accept the warnings, add -e prepare_accept_warnings=backups,clients."
            ]
        );
        assert!(!verdict(&[Finding { stops_later: true, ..findings[0].clone() }], "true").may_start);
    }

    #[test]
    fn any_number_of_findings_fits_on_a_screen_and_the_plan_has_all() {
        let findings =
            Vec::from_iter((0..200).map(|n| {
                Topic::Host.warning(format!("<b>|{n}\n{}", "x".repeat(999)), &format!("{}", n % 50))
            }));
        let Verdict { lines, plan, .. } = verdict(&findings, "");
        assert!(lines.len() < 24 && lines.iter().all(|line| line.len() < 400), "{lines:?}");
        assert_eq!(plan.matches("\\<b>\\|").count(), 200);
    }
}
