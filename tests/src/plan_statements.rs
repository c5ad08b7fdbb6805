//! Checks that agents run what `pgleap plan` prints: searches for the statements of the plan's commands in the
//! logs of the servers.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use pgleap_proto::fleet::PlanReply;

use crate::harness::Fleet;
use crate::harness::postgres::SUPERUSER;

/// Steps whose statements are compared.
const STEPS: [&str; 8] = [
    "convert.publish",
    "convert.create_marker",
    "convert.create_slots",
    "replicate.subscribe",
    "replicate.enable_subscriptions",
    "route.publish",
    "route.create_slots",
    "route.subscribe",
];

/// Shell function that replaces `psql`, and prints the statements instead of sending them.
const PSQL: &str = "psql() { while [ $# -gt 0 ]; do if [ \"$1\" = -c ]; then shift; printf '%s\\0' \"$1\"; fi; shift; done; cat; }\n";

/// Placeholder in a plan for a value that only a step can find out.
const UNKNOWN: &str = "<LSN of the slots>";

/// The statements of a plan. Read them before the operation starts, because that also makes the servers log
/// the superuser's statements.
#[derive(Debug)]
pub struct Printed {
    /// Pairs of step and statement.
    statements: Vec<(String, String)>,
}

impl Printed {
    /// Reads the plan, and makes the servers log what the superuser runs.
    pub async fn read(fleet: &Fleet) -> Result<Printed> {
        let log = format!("ALTER ROLE {SUPERUSER} SET log_statement = 'all'");
        fleet.old.primary().execute("postgres", &log).await?;
        let plan: PlanReply =
            serde_json::from_str(&fleet.pgleap_ok(&["plan", &fleet.name, "--json"]).await?)?;
        let mut statements = Vec::new();
        for step in plan.steps.iter().filter(|step| STEPS.contains(&step.id.as_str())) {
            for command in &step.commands {
                let mut shell = std::process::Command::new("sh");
                // The functions for DDL are longer than an argument may be.
                let script = fleet.base.join("planned.sh");
                std::fs::write(&script, format!("{PSQL}{command}"))?;
                shell.arg(script).stdin(std::process::Stdio::null());
                let output = shell.output()?;
                ensure!(output.status.success(), "{}: {command}", step.id);
                let texts = String::from_utf8(output.stdout)?;
                let texts = texts.split('\0').map(squeezed).filter(|text| !text.is_empty());
                statements.extend(texts.map(|text| (step.id.clone(), text)));
            }
            ensure!(statements.iter().any(|(id, _)| *id == step.id), "{} has no statements", step.id);
        }
        let beat = plan
            .steps
            .iter()
            .flat_map(|step| &step.commands)
            .filter(|line| line.starts_with('#') && line.contains(".marker "))
            .find_map(|line| line.get(line.find("UPDATE ")?..));
        let beat = beat.context("the plan shows no heartbeat")?;
        statements.push(("heartbeat".to_owned(), squeezed(beat)));
        Ok(Printed { statements })
    }

    /// Checks that some server of the fleet has run each statement. The text must match exactly, except for
    /// the operation's object prefix.
    pub async fn was_run(&self, fleet: &Fleet) -> Result<()> {
        let prefix = |text: &str| {
            let at = text.find("\"pgleap_")? + 1;
            text.get(at..at + "pgleap_0123ab".len()).map(str::to_owned)
        };
        let planned =
            self.statements.iter().find_map(|(_, text)| prefix(text)).context("no prefix in the plan")?;
        let sql = "SELECT pubname FROM pg_publication WHERE pubname LIKE 'pgleap%'";
        let made = fleet.old.primary().value("postgres", sql).await?.context("no publication")?;
        let mut log = String::new();
        read_logs(&fleet.base.path, &mut log)?;
        let log = squeezed(&log);
        for (step, statement) in &self.statements {
            let statement = statement.replace(&planned, &made);
            let found = statement.split(UNKNOWN).all(|part| log.contains(part));
            ensure!(found, "{step}: the plan shows what no server ran: {statement}");
        }
        Ok(())
    }
}

/// Removes the whitespace that a log adds to the lines of a statement, and the last semicolon.
fn squeezed(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ").trim_end_matches(';').to_owned()
}

fn read_logs(directory: &Path, log: &mut String) -> Result<()> {
    for entry in std::fs::read_dir(directory)?.flatten() {
        let path = entry.path();
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            // Servers that pgleap started log into their data directory if the host has no other place for
            // rotated logs.
            let logs = if path.join("PG_VERSION").exists() { path.join("log") } else { path };
            if logs.is_dir() {
                read_logs(&logs, log)?;
            }
        } else if path.extension().is_some_and(|extension| extension == "log") {
            log.push_str(&String::from_utf8_lossy(&std::fs::read(&path)?));
        }
    }
    Ok(())
}
