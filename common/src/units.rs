//! Parses and formats durations, sizes and counts. Every option, parameter and file uses these forms.

use std::fmt::Display;
use std::time::Duration;

/// Milliseconds per unit. PostgreSQL writes minutes as `min`, and most other tools as `m`.
const DURATION_UNITS: [(&str, u64); 6] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

/// Bytes per unit: powers of 1024, as in PostgreSQL.
const SIZE_UNITS: [(&str, u64); 10] = [
    ("", 1),
    ("B", 1),
    ("kB", 1 << 10),
    ("KiB", 1 << 10),
    ("MB", 1 << 20),
    ("MiB", 1 << 20),
    ("GB", 1 << 30),
    ("GiB", 1 << 30),
    ("TB", 1 << 40),
    ("TiB", 1 << 40),
];

/// A text that is not a duration or not a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is not a duration.
    #[error("invalid duration \"{0}\": expected a whole number followed by ms, s, m, min, h or d")]
    Duration(String),
    /// The text is not a size.
    #[error("invalid size \"{0}\": expected a whole number followed by B, kB, MB, GB or TB")]
    Size(String),
}

/// Parses a duration such as `250ms`, `10min` or `2 h`. A number without a unit is ambiguous and is rejected.
pub fn parse_duration(text: &str) -> Result<Duration, UnitError> {
    scaled(text, &DURATION_UNITS)
        .map(Duration::from_millis)
        .ok_or_else(|| UnitError::Duration(text.to_owned()))
}

/// Parses a size such as `1024`, `64kB` or `16 GiB` into bytes.
pub fn parse_size(text: &str) -> Result<u64, UnitError> {
    scaled(text, &SIZE_UNITS).ok_or_else(|| UnitError::Size(text.to_owned()))
}

fn scaled(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let (_, factor) = units.iter().find(|(name, _)| unit.trim_start().eq_ignore_ascii_case(name))?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Formats a size such as `1.4 GB`, in powers of 1024 like PostgreSQL's `pg_size_pretty`.
pub fn bytes(size: u64) -> String {
    const UNITS: [&str; 6] = ["bytes", "kB", "MB", "GB", "TB", "PB"];
    let mut value = size as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { count(size, "byte", "bytes") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// Formats a duration such as `850 ms`, `12.4 s`, `3m 05s`, `2h 07m` or `3d 04h`.
pub fn seconds(value: f64) -> String {
    let whole = value.max(0.0) as u64;
    match whole {
        0 => format!("{:.0} ms", value.max(0.0) * 1000.0),
        1..60 => format!("{value:.1} s"),
        60..3600 => format!("{}m {:02}s", whole / 60, whole % 60),
        3600..86_400 => format!("{}h {:02}m", whole / 3600, whole % 3600 / 60),
        _ => format!("{}d {:02}h", whole / 86_400, whole % 86_400 / 3600),
    }
}

/// Formats a number with the words that agree with it: `1 table differs`, `3 tables differ`.
pub fn count<N: Display + TryInto<u8> + Copy>(number: N, singular: &str, plural: &str) -> String {
    format!("{number} {}", if matches!(number.try_into(), Ok(1)) { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, ms) in
            [("10m", 600_000), ("10min", 600_000), ("250 ms", 250), ("0s", 0), ("1D", 86_400_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "10", "m", "-1s", "1.5h", "10 weeks", "99999999999999999999s", "999999999999999d"] {
            assert_eq!(parse_duration(text), Err(UnitError::Duration(text.into())));
        }
    }

    #[test]
    fn parses_sizes() {
        for (text, size) in [("1024", 1024), ("64kB", 65_536), ("16 mb", 16 << 20), ("2GiB", 2 << 30)] {
            assert_eq!(parse_size(text), Ok(size), "{text}");
        }
        for text in ["", "MB", "-1", "1.5GB", "10m", "99999999999TB"] {
            assert_eq!(parse_size(text), Err(UnitError::Size(text.into())));
        }
    }

    #[test]
    fn formats_sizes_and_counts() {
        assert_eq!([bytes(1), bytes(999), bytes(1536)], ["1 byte", "999 bytes", "1.5 kB"]);
        assert_eq!(
            [0, 1, 257].map(|n| count(n, "index", "indexes")),
            ["0 indexes", "1 index", "257 indexes"]
        );
    }
}
