//! The keys for many operations: `[limits]`, `[[window]]` and `[[wave]]`.

use super::policy::Limits;
use super::read::small;
use super::rollout::{DAYS, WaveMembers, WaveSpec, WindowSpec};
use super::section::Section;

/// The default limit: enough operations to be quick, and few enough that a user can follow what fails.
const DEFAULT_OPERATIONS: u32 = 20;
const MAX_OPERATIONS: u64 = 100_000;

pub(super) fn limits(mut section: Section<'_, '_>) -> Limits {
    let operations =
        section.optional_number("operations", 1, MAX_OPERATIONS).map_or(DEFAULT_OPERATIONS, small);
    let per_rack = section.optional_number("per_rack", 1, MAX_OPERATIONS).map(small);
    section.finish();
    Limits { operations: Some(operations), per_rack }
}

pub(super) fn window(mut section: Section<'_, '_>) -> WindowSpec {
    let clusters = section.list("clusters", "[\"ledger\"]");
    let mut days = Vec::new();
    for text in section.list("days", "[\"sat\", \"sun\"]") {
        match day(&text) {
            Some(day) => days.push(day.to_owned()),
            None => section.fault(
                "days",
                format!("invalid day \"{text}\""),
                format!("Valid days are {}.", DAYS.join(", ")),
            ),
        }
    }
    let from = time(&mut section, "from", "\"22:00\"");
    let to = time(&mut section, "to", "\"04:00\"");
    let zone = section.text("zone", "\"Europe/Zurich\"");
    section.finish();
    WindowSpec { clusters, days, from, to, zone }
}

/// The entry of [`DAYS`] for an English day name or its abbreviation, in any case.
fn day(text: &str) -> Option<&'static str> {
    const NAMES: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
    let text = text.trim().to_ascii_lowercase();
    let mut days = DAYS.into_iter().zip(NAMES);
    days.find(|(day, name)| text.starts_with(day) && name.starts_with(&text)).map(|(day, _)| day)
}

/// Reads a time such as `22:00` as minutes of the day. 24:00 is the end of the day.
fn time(section: &mut Section<'_, '_>, key: &'static str, example: &str) -> u16 {
    let text = section.text_or_datetime(key, example);
    let parsed = minute_of_day(&text);
    if parsed.is_none() && !text.is_empty() {
        section.fault(key, format!("invalid time of day \"{text}\""), format!("Use {key} = {example}."));
    }
    parsed.unwrap_or_default()
}

fn minute_of_day(text: &str) -> Option<u16> {
    let (hours, minutes) = text.split_once(':')?;
    // A TOML time has seconds.
    let minutes = minutes.strip_suffix(":00").unwrap_or(minutes);
    let is_numeric = hours.bytes().chain(minutes.bytes()).all(|byte| byte.is_ascii_digit());
    if !is_numeric || hours.len() > 2 || minutes.len() != 2 {
        return None;
    }
    let (hours, minutes) = (hours.parse::<u16>().ok()?, minutes.parse::<u16>().ok()?);
    (minutes < 60 && hours * 60 + minutes <= 1440).then_some(hours * 60 + minutes)
}

pub(super) fn wave(mut section: Section<'_, '_>) -> WaveSpec {
    let clusters = section.list("clusters", "[\"canary\"]");
    let percent = section.optional_number("percent", 1, 100).map(small);
    let rest = section.optional_truth("rest");
    let soak_ms = section.optional_duration_or_none_ms("soak", "24h").unwrap_or_default();
    let who = match (clusters.is_empty(), percent, rest) {
        (false, None, false) => WaveMembers::Clusters(clusters),
        (true, Some(percent), false) => WaveMembers::Percent(percent),
        (true, None, true) => WaveMembers::Rest,
        _ => {
            let hint = "Use one of clusters = [\"canary\"], percent = 5 and rest = true.";
            section.fault("clusters", "a wave needs exactly one of clusters, percent and rest", hint);
            WaveMembers::default()
        }
    };
    section.finish();
    WaveSpec { who, soak_ms }
}
