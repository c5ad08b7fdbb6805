//! Parses the bounds on lag that clients pass to the health endpoints: `lag=16MB`, `age=5s`.

use pgleap_common::units::{parse_duration, parse_size};
use pgleap_proto::step::KeepTraffic;

/// How far a node may be behind and still serve reads. `None` accepts every known lag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Bounds {
    /// Bytes of WAL.
    pub bytes: Option<u64>,
    /// Milliseconds.
    pub ms: Option<u64>,
}

impl Bounds {
    /// The bounds in a node's record.
    pub fn of(record: &KeepTraffic) -> Bounds {
        let bounded = |bound: u64| Some(bound).filter(|bound| *bound > 0);
        Bounds { bytes: bounded(record.max_lag_bytes), ms: bounded(record.max_lag_ms) }
    }

    /// Replaces these bounds by those that a query string gives.
    pub fn with_query(self, query: &str) -> Result<Bounds, String> {
        let mut bounds = self;
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            match key {
                "lag" => bounds.bytes = Some(parse_size(value).map_err(|error| error.to_string())?),
                "age" => {
                    let age = parse_duration(value).map_err(|error| error.to_string())?;
                    bounds.ms = Some(u64::try_from(age.as_millis()).unwrap_or(u64::MAX));
                }
                _ => return Err(format!("unrecognized parameter \"{key}\": expected lag or age")),
            }
        }
        Ok(bounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_those_of_the_fleet_file() {
        for query in ["lag=16MB&age=10min", "lag=16MiB&age=10m"] {
            let expected = Bounds { bytes: Some(16 << 20), ms: Some(600_000) };
            assert_eq!(Bounds::default().with_query(query), Ok(expected));
        }
    }

    #[test]
    fn query_overrides_only_the_named_bounds() {
        let own = Bounds { bytes: Some(1), ms: None };
        assert_eq!(own.with_query("").unwrap(), own);
        assert_eq!(own.with_query("age=5s").unwrap(), Bounds { bytes: Some(1), ms: Some(5_000) });
        assert_eq!(own.with_query("lag=0&age=1ms").unwrap(), Bounds { bytes: Some(0), ms: Some(1) });
        for query in ["lag", "lag=", "lag=1.5MB", "age=x", "age=5", "lags=1", "lag=1&x"] {
            assert!(own.with_query(query).is_err(), "{query}");
        }
    }
}
