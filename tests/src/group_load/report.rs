//! Prints the measurements as tables.

use comfy_table::presets::UTF8_BORDERS_ONLY;
use comfy_table::{CellAlignment, Table};

use super::figures::{BenchReport, Cost, Figures, Spread};

/// Returns all tables, one after another.
pub fn tables(report: &BenchReport) -> String {
    let disk = report.disk_sync_ms;
    let head = format!(
        "{} processors for everything; a write of one page with fdatasync takes {:.2} ms (p99 {:.2})",
        report.processors, disk.p50, disk.p99
    );
    let [short, long] = report.step_ms;
    format!(
        "{head}\n\nAll operations at once, steps of {short} ms\n{}\n\nResource use of the coordinators\n{}\n\n\
         Repeated leader failures, steps of {long} ms\n{}",
        load(&report.sizes),
        costs(&report.sizes),
        failovers(&report.sizes)
    )
}

fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_style(UTF8_BORDERS_ONLY).set_header(header);
    for column in table.column_iter_mut() {
        column.set_cell_alignment(CellAlignment::Right);
    }
    table
}

fn pair(spread: &Spread) -> String {
    format!("{:.0} / {:.0}", spread.p50, spread.p99)
}

fn load(sizes: &[Figures]) -> Table {
    let mut table = table(&[
        "agents",
        "operations",
        "steps",
        "all started, s",
        "all at gate, s",
        "steps/s",
        "step to step, ms",
        "commit, ms",
        "status, ms",
        "status of all, ms",
    ]);
    for size in sizes {
        let run = &size.undisturbed;
        table.add_row([
            size.agents.to_string(),
            size.operations.to_string(),
            size.steps.to_string(),
            format!("{:.1}", run.start_seconds),
            format!("{:.1}", run.seconds),
            format!("{:.0}", run.steps_per_second),
            pair(&run.turnaround_ms),
            pair(&run.commit_ms),
            pair(&run.status_ms),
            pair(&run.status_all_ms),
        ]);
    }
    table
}

fn megabytes(bytes: u64) -> String {
    format!("{:.1}", bytes as f64 / 1024.0 / 1024.0)
}

fn costs(sizes: &[Figures]) -> Table {
    let mut table = table(&[
        "agents",
        "member",
        "idle, MB",
        "at gate, MB",
        "peak, MB",
        "CPU, s",
        "file, MB",
        "snapshot, MB",
        "entries retained",
        "entries, MB",
        "committed",
    ]);
    for size in sizes {
        for (cost, file) in size.undisturbed.processes.iter().zip(&size.undisturbed.files) {
            let Cost { member, led, at_rest, at_gate, peak, cpu_seconds } = cost;
            let role = if *led { "leader" } else { "" };
            table.add_row([
                size.agents.to_string(),
                format!("{role} {member}").trim().to_owned(),
                megabytes(*at_rest),
                megabytes(*at_gate),
                megabytes(*peak),
                format!("{cpu_seconds:.1}"),
                megabytes(file.file_bytes),
                megabytes(file.snapshot_bytes),
                file.entries.to_string(),
                megabytes(file.entry_bytes),
                file.last_index.to_string(),
            ]);
        }
    }
    table
}

fn failovers(sizes: &[Figures]) -> Table {
    let mut table = table(&[
        "agents",
        "failovers",
        "next reply, ms",
        "max",
        "next step, ms",
        "max",
        "steps joined",
        "stale tokens rejected",
        "all at gate, s",
    ]);
    for size in sizes {
        let run = &size.disturbed;
        let answers = Spread::of(&run.failovers.iter().map(|one| one.answer_ms).collect::<Vec<_>>());
        let steps = Spread::of(&run.failovers.iter().filter_map(|one| one.step_ms).collect::<Vec<_>>());
        table.add_row([
            size.agents.to_string(),
            answers.count.to_string(),
            format!("{:.0}", answers.p50),
            format!("{:.0}", answers.max),
            format!("{:.0}", steps.p50),
            format!("{:.0}", steps.max),
            run.joined.to_string(),
            run.refused.to_string(),
            format!("{:.1}", run.seconds),
        ]);
    }
    table
}
