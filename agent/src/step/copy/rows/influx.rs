//! Notices that new tables keep a copy from ending, which it does only in a moment when no table is left.

/// After this many setbacks without progress, the status shows advice.
const MAX_SETBACKS: u32 = 3;

#[derive(Debug, Default)]
pub struct Influx {
    fewest: Option<u64>,
    setbacks: u32,
}

impl Influx {
    /// The copy has found more work, and now has this many tables left. Fewer than ever before is progress.
    pub fn note(&mut self, left: u64) {
        match self.fewest {
            Some(fewest) if left >= fewest => self.setbacks += 1,
            _ => *self = Influx { fewest: Some(left), setbacks: 0 },
        }
    }

    /// The activity for the status, with advice if that is due.
    pub fn describe(&self, activity: &str) -> String {
        if self.setbacks < MAX_SETBACKS {
            return activity.to_owned();
        }
        format!("{activity}; if new tables appear every few seconds, suspend the application's DDL")
    }
}

#[cfg(test)]
mod tests {
    use super::Influx;

    #[test]
    fn advises_only_while_the_copy_makes_no_progress() {
        let mut influx = Influx::default();
        let advises = [49, 49, 50, 49, 49, 48].map(|left| {
            influx.note(left);
            influx.describe("copying").contains("suspend")
        });
        assert_eq!(advises, [false, false, false, true, true, false]);
    }
}
