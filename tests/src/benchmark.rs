//! Common parts of the benchmark programs.

use std::io::Write;
use std::process::ExitCode;

use anyhow::Result;
use comfy_table::presets::UTF8_BORDERS_ONLY;
use comfy_table::{CellAlignment, Table};

/// Runs a benchmark until it ends or is interrupted.
pub async fn main(benchmark: impl Future<Output = Result<()>>) -> ExitCode {
    let outcome = tokio::select! {
        outcome = benchmark => outcome,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    let _ = writeln!(std::io::stderr(), "the benchmark failed: {error:#}");
    ExitCode::FAILURE
}

/// Prints a line.
pub fn say(text: &str) -> Result<()> {
    Ok(writeln!(std::io::stdout().lock(), "{text}")?)
}

/// A number from the environment.
pub fn setting(name: &str) -> Option<u32> {
    std::env::var(name).ok()?.parse().ok()
}

/// A table of names and numbers.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY).set_header(header);
    for column in table.column_iter_mut().skip(1) {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

/// The CPU time in seconds of these processes and their children, including those that have exited.
pub fn cpu_time(pids: impl IntoIterator<Item = i32>) -> f64 {
    let pids = Vec::from_iter(pids.into_iter().map(|pid| pid.to_string()));
    let ticks = |entry: std::fs::DirEntry| {
        // See proc(5).
        let stat = std::fs::read_to_string(entry.path().join("stat")).ok()?;
        let fields = Vec::from_iter(stat.rsplit_once(") ")?.1.split(' '));
        let is_wanted = pids.iter().any(|pid| entry.file_name() == **pid || fields[1] == pid);
        is_wanted.then(|| fields[11..15].iter().flat_map(|ticks| ticks.parse::<f64>()).sum::<f64>())
    };
    std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(ticks).sum::<f64>() / 100.0
}
