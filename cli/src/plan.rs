//! `pgleap plan`: shows every step with its commands before anything starts.

use std::collections::BTreeSet;

use clap::Args;
use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::count;
use pgleap_core::plan::Phase;
use pgleap_proto::fleet::{PlanReply, PlanRequest};

use super::output::{Out, Tone};
use super::{Connection, Outcome};

/// A command with more lines than this is abbreviated. The script that replicates DDL has thousands.
const MAX_COMMAND_LINES: usize = 200;

#[derive(Debug, Args)]
pub struct Plan {
    /// Cluster name in the fleet file
    #[arg(value_parser = super::values::name)]
    cluster: String,
    /// Print only the phases and the steps that cannot be undone. With --json, omit the commands
    #[arg(long, short)]
    summary: bool,
}

impl Plan {
    pub(super) async fn run(self, connection: &Connection, out: &mut Out) -> Outcome {
        let request = PlanRequest { cluster: self.cluster };
        let mut reply = connection.open().await?.plan(request).await?.into_inner();
        if self.summary {
            reply.steps.iter_mut().for_each(|step| step.commands.clear());
        }
        if out.json {
            return Ok(out.value(&reply)?);
        }
        out.line(&render_summary(out, &reply))?;
        if !reply.stages.is_empty() {
            out.line(&format!("\n{:22}{:10}rollback", "stage", "standbys"))?;
        }
        for stage in &reply.stages {
            out.line(&format!("{:22}{:<10}{}", stage.name, stage.standbys, stage.rollback))?;
        }
        if self.summary {
            out.notice(&format!("next: pgleap start {0}   (for every step: pgleap plan {0})", reply.cluster));
        } else {
            out.line(&render_steps(out, &reply))?;
            out.notice(&format!(
                "next: pgleap start {0}   (for an overview: pgleap plan {0} --summary)",
                reply.cluster
            ));
        }
        Ok(())
    }
}

/// What a phase does. Empty for a phase that only the coordinator knows.
fn purpose(phase: &str, plan: &PlanReply) -> &'static str {
    let is_snapshot = plan.steps.iter().any(|step| step.id.starts_with("convert.restore"));
    match serde_json::from_value(phase.into()) {
        Ok(Phase::Seed) if is_snapshot => "create the parameter groups",
        Ok(Phase::Convert) if is_snapshot => "create publications and slots, restore a copy",
        Ok(Phase::Upgrade) if is_snapshot && plan.old_major == plan.new_major => {
            "configure and fence the copy, add its replicas"
        }
        Ok(Phase::Upgrade) if is_snapshot => "upgrade and fence the copy, add its replicas",
        Ok(Phase::Retire) if is_snapshot => "delete the old instance (finish --remove-old)",
        Ok(Phase::Check) => "test the restore of the schema",
        Ok(Phase::Seed) if plan.is_copy => "initialize the new primary",
        Ok(Phase::Convert) if plan.is_copy => "create publications and slots, copy the schema and the rows",
        Ok(Phase::Seed) => "build the new cluster as physical standbys",
        Ok(Phase::Convert) => "create publications and slots, promote the seed",
        Ok(Phase::Upgrade) if plan.is_copy || plan.old_major == plan.new_major => {
            "fence and start the new cluster"
        }
        Ok(Phase::Upgrade) => "run pg_upgrade, start the new cluster",
        Ok(Phase::Replicate) => "subscribe, catch up, compare rows",
        Ok(Phase::Route) => "prepare the switchover and reverse replication",
        Ok(Phase::Retire) if !plan.stages.is_empty() => "convert the other members, after the switchover",
        Ok(Phase::Retire) => "stop the retired cluster (finish --decommission)",
        Err(_) => "",
    }
}

/// One line for each phase, and one for each step that cannot be undone.
fn render_summary(out: &Out, plan: &PlanReply) -> String {
    let mut lines = vec![format!(
        "{}  {} → {}, {}",
        out.paint(Tone::Strong, &plan.cluster),
        PgVersion(plan.old_major),
        plan.new_major,
        count(plan.steps.len(), "step", "steps")
    )];
    for steps in plan.steps.chunk_by(|a, b| a.phase == b.phase) {
        let phase = steps.first().map_or("", |step| step.phase.as_str());
        let hosts: BTreeSet<&str> = steps.iter().map(|step| step.host.as_str()).collect();
        let hosts = out.paint(Tone::Dim, &format!("on {}", Vec::from_iter(hosts).join(", ")));
        let size = count(steps.len(), "step ", "steps");
        lines.push(format!("  {phase:<9} {size:>8}  {:<48}  {hosts}", purpose(phase, plan)));
    }
    if plan.steps.iter().all(|step| step.undoable) {
        lines.push(
            "  every step can be undone; clients stay on the old cluster until the switchover".to_owned(),
        );
    }
    for (number, step) in (1..).zip(&plan.steps).filter(|(_, step)| !step.undoable) {
        lines.push(out.paint(Tone::Warn, &format!("  step {number} cannot be undone: {}", step.title)));
    }
    lines.join("\n")
}

fn render_steps(out: &Out, plan: &PlanReply) -> String {
    let mut lines = Vec::new();
    let mut phase = "";
    for (number, step) in plan.steps.iter().enumerate() {
        if step.phase != phase {
            phase = &step.phase;
            lines.push(String::new());
            lines.push(out.paint(Tone::Strong, phase));
        }
        lines.push(format!(
            "{:>3}  {}  {}",
            number + 1,
            step.title,
            out.paint(Tone::Dim, &format!("on {}", step.host))
        ));
        for command in &step.commands {
            let prompts = std::iter::once('$').chain(std::iter::repeat('>'));
            let count = command.lines().count();
            let shown = prompts.zip(command.lines()).take(if count > MAX_COMMAND_LINES { 1 } else { count });
            lines.extend(shown.map(|(prompt, line)| format!("       {prompt} {line}")));
            if count > MAX_COMMAND_LINES {
                lines.push(format!("       > … {} more lines; --json prints them", count - 1));
            }
        }
        if !step.waits_for.is_empty() {
            lines.push(format!("     {} {}", out.paint(Tone::Warn, "waits for:"), step.waits_for));
        }
        let undo = match (step.undoable, step.undo.is_empty()) {
            (true, true) => "nothing to undo".to_owned(),
            (true, false) => step.undo.clone(),
            (false, _) => out.paint(Tone::Warn, "cannot be undone"),
        };
        lines.push(format!("     {} {undo}", out.paint(Tone::Dim, "undo:")));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::PlanStep;

    use super::*;

    #[test]
    fn summary_has_a_line_for_each_phase_and_each_irreversible_step() {
        let step = |phase: &str, host: &str, undoable| PlanStep {
            phase: phase.into(),
            host: host.into(),
            title: format!("Title on {host}"),
            commands: vec!["pg_ctl stop".into()],
            undoable,
            ..PlanStep::default()
        };
        let steps = vec![step("seed", "n2", true), step("seed", "n1", true), step("retire", "o1", false)];
        let plan = PlanReply {
            is_copy: false,
            stages: Vec::new(),
            cluster: "ledger".into(),
            old_major: 15,
            new_major: 18,
            steps,
        };
        let summary = render_summary(&Out::captured(false), &plan);
        let [title, seed, retire, warning] = summary.lines().collect::<Vec<_>>()[..] else {
            panic!("{summary}")
        };
        assert_eq!(title, "ledger  15 → 18, 3 steps");
        assert!(seed.contains("2 steps") && seed.ends_with("on n1, n2"), "{seed}");
        assert!(retire.contains("1 step ") && retire.contains("--decommission"), "{retire}");
        assert!(warning.contains("step 3") && warning.ends_with("Title on o1"), "{warning}");
        assert!(render_steps(&Out::captured(false), &plan).contains("$ pg_ctl stop"));
    }

    #[test]
    fn phases_of_a_snapshot_name_no_work_on_hosts() {
        let restore = PlanStep { id: "convert.restore".into(), ..PlanStep::default() };
        let plan = PlanReply { old_major: 15, new_major: 18, steps: vec![restore], ..PlanReply::default() };
        assert!(purpose("upgrade", &plan).starts_with("upgrade and fence"));
        assert!(purpose("retire", &plan).contains("--remove-old"));
        assert!(purpose("upgrade", &PlanReply { new_major: 15, ..plan }).starts_with("configure"));
    }
}
