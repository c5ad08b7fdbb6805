//! The Markdown table. Each line is printed as soon as it is measured.

use std::fmt::Display;
use std::io::Write;

use anyhow::Result;
use pgleap_tests::benchmark::say;

use crate::usage::Usage;

#[derive(Clone, Copy)]
pub struct Figure {
    pub value: f64,
    pub usage: Option<Usage>,
}

impl Figure {
    pub fn new(value: f64, usage: Usage) -> Figure {
        Figure { value, usage: Some(usage) }
    }

    pub fn bare(value: f64) -> Figure {
        Figure { value, usage: None }
    }
}

#[derive(Clone, Copy)]
pub enum Target {
    None,
    ValueAtMost(f64),
    RatioAtMost(f64),
    RatioAtLeast(f64),
}

pub fn header() -> Result<()> {
    say(
        "| what | size | pgleap | baseline | ratio | target | MB read: pgleap, baseline | CPU s: pgleap, baseline |",
    )?;
    say("| --- | --- | --- | --- | --- | --- | --- | --- |")
}

pub fn line(
    what: &str,
    size: &str,
    ours: Figure,
    (name, baseline): (&str, Figure),
    target: Target,
) -> Result<()> {
    let ratio = ours.value / baseline.value;
    let result = |is_met| if is_met { "met" } else { "**missed**" };
    let target = match target {
        Target::None => String::new(),
        Target::ValueAtMost(limit) => format!("≤ {limit}: {}", result(ours.value <= limit)),
        Target::RatioAtMost(limit) => format!("ratio ≤ {limit}: {}", result(ratio <= limit)),
        Target::RatioAtLeast(limit) => format!("ratio ≥ {limit}: {}", result(ratio >= limit)),
    };
    let both = |part: fn(Usage) -> f64| {
        [ours, baseline].map(|figure| rounded(figure.usage.map_or(f64::NAN, part))).join(", ")
    };
    say(&format!(
        "| {what} | {size} | {} | {} ({name}) | {} | {target} | {} | {} |",
        rounded(ours.value),
        rounded(baseline.value),
        // The ratio to a baseline that is printed as zero is noise.
        rounded(if baseline.value < 0.005 { f64::NAN } else { ratio }),
        both(|usage| usage.bytes / 1024.0 / 1024.0),
        both(|usage| usage.cpu),
    ))
}

/// For a cost that must not grow with the size. The limit allows for noise.
pub fn growth(what: &str, smaller: Figure, larger: Figure) -> Result<()> {
    line(what, "10 N", larger, ("pgleap at N", smaller), Target::RatioAtMost(1.5))
}

/// Where the time of a figure goes. It is not part of the table.
pub fn profile(text: impl Display) -> Result<()> {
    Ok(writeln!(std::io::stderr(), "{text}")?)
}

pub fn failure(row: &str, error: &anyhow::Error) -> Result<()> {
    let reason = error.to_string().lines().next().unwrap_or_default().replace('|', "\\|");
    say(&format!("| {row} | | **failed**: {reason} | | | | | |"))
}

fn rounded(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        ..10.0 => format!("{value:.2}"),
        _ => "–".into(),
    }
}
