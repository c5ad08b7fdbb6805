//! Parsers for the values of options.

use std::time::Duration;

use pgleap_common::pg_version::PgVersion;
use pgleap_common::units::parse_duration;

/// Parses a percentage from 0 to 100, with or without a percent sign.
pub(super) fn percent(text: &str) -> Result<u32, String> {
    percent_from(0, text)
}

/// Parses a percentage from 1 to 100, with or without a percent sign.
pub(super) fn nonzero_percent(text: &str) -> Result<u32, String> {
    percent_from(1, text)
}

fn percent_from(minimum: u32, text: &str) -> Result<u32, String> {
    let number = text.strip_suffix('%').unwrap_or(text).trim_end().parse().ok();
    number
        .filter(|number| (minimum..=100).contains(number))
        .ok_or_else(|| format!("expected a whole number from {minimum} to 100"))
}

/// Parses a number of hours, or a duration such as `2d`.
pub(super) fn hours(text: &str) -> Result<u32, String> {
    whole_units(text, Duration::from_secs(3600), "hours")
}

/// Parses a number of days, or a duration such as `48h`.
pub(super) fn days(text: &str) -> Result<u32, String> {
    whole_units(text, Duration::from_secs(24 * 3600), "days")
}

fn whole_units(text: &str, unit: Duration, unit_name: &str) -> Result<u32, String> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }
    let (ms, unit_ms) =
        (parse_duration(text).map_err(|error| error.to_string())?.as_millis(), unit.as_millis());
    if !ms.is_multiple_of(unit_ms) {
        return Err(format!("expected a whole number of {unit_name}"));
    }
    u32::try_from(ms / unit_ms).map_err(|_| "the duration is out of range".to_owned())
}

/// The time limit for prewarming, in seconds.
pub(super) fn prewarm(text: &str) -> Result<u32, String> {
    match pgleap_common::units::parse_duration(text).map(|limit| limit.as_secs_f64().ceil() as u32) {
        Ok(seconds @ ..=pgleap_proto::bounds::MAX_PREWARM_SECONDS) => Ok(seconds),
        _ => Err("expected a duration from 0s to 6h".to_owned()),
    }
}

/// The budget for sampled reads, in seconds.
pub(super) fn sample(text: &str) -> Result<u32, String> {
    match pgleap_common::units::parse_duration(text).map(|limit| limit.as_secs_f64().ceil() as u32) {
        Ok(seconds @ 5..=pgleap_proto::bounds::MAX_SAMPLE_SECONDS) => Ok(seconds),
        _ => Err("expected a duration from 5s to 5min".to_owned()),
    }
}

/// The major version of either cluster.
pub(super) fn major(text: &str) -> Result<u32, std::num::ParseIntError> {
    let oldest = PgVersion::OLDEST_SOURCE;
    if text == oldest.to_string() { Ok(oldest.0) } else { text.parse() }
}

/// The major version of a new cluster.
pub(super) fn new_major() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(i64::from(PgVersion::OLDEST_TARGET.0)..=40)
}

/// The name of a cluster or operation. These are in lower case, whereas Patroni's scope may not be.
pub(super) fn name(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_sign_is_optional() {
        assert_eq!(["0", "10", "10%", "100 %"].map(percent), [Ok(0), Ok(10), Ok(10), Ok(100)]);
        for text in ["", "%", "101", "-1", "0.1", "10%%"] {
            assert!(percent(text).is_err(), "{text}");
        }
        assert!(nonzero_percent("0%").is_err() && nonzero_percent("1%") == Ok(1));
    }

    #[test]
    fn bare_number_has_the_unit_of_its_option() {
        assert_eq!(["12", "12h", "120min", "2d"].map(hours), [Ok(12), Ok(12), Ok(2), Ok(48)]);
        assert_eq!(["90", "90d", "48h"].map(days), [Ok(90), Ok(90), Ok(2)]);
        for text in ["90min", "1.5h", "-1", "soon", "9999999999h"] {
            assert!(hours(text).is_err(), "{text}");
        }
    }
}
