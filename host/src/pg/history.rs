//! Reads timeline history files, which record where a promoted server left its parent timeline, and why. They
//! prove where recovery stopped.
//!
//! `writeTimeLineHistory` (`access/transam/timeline.c`) writes one line for each ancestor: parent timeline,
//! switch point and reason, separated by tabs. The reason comes from `getRecoveryStopReason`
//! (`xlogrecovery.c`). For a target LSN with inclusive off it is `before LSN X`, and X is the start of the
//! first record that was not replayed.

use std::path::{Path, PathBuf};

use pgleap_postgres::LocalHost;
use pgleap_postgres::wire::Wire;
use pgleap_proto::Lsn;
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, WithContext};

/// How a timeline began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fork {
    /// The timeline that the server left.
    pub parent: u32,
    /// End of the last record that the server took from it.
    pub switch: Lsn,
    /// The reason that PostgreSQL recorded.
    pub reason: String,
}

impl Fork {
    /// Whether recovery stopped exactly at `target`: it replayed every record that starts before the target,
    /// and none after it.
    ///
    /// `target` has to be the end of a record, as a slot's LSN is. The error describes what happened instead.
    pub fn check_stopped_at(&self, target: Lsn) -> std::result::Result<(), String> {
        let first_left_out =
            self.reason.strip_prefix("before LSN ").and_then(|x| x.trim().parse::<Lsn>().ok());
        let Some(first_left_out) = first_left_out else {
            return Err(format!("it was promoted for another reason: \"{}\"", self.reason));
        };
        if self.switch > target {
            return Err(format!("it replayed up to {}, past {target}", self.switch));
        }
        if first_left_out < target {
            return Err(format!("it stopped before {first_left_out}, which is before {target}"));
        }
        // Between the last replayed record and the first one left out there are only page headers.
        Ok(())
    }

    /// Whether recovery stopped at a restore point of this name. `switch` is then the end of its record.
    pub fn check_stopped_at_restore_point(&self, name: &str) -> std::result::Result<(), String> {
        if self.reason == format!("at restore point \"{name}\"") {
            return Ok(());
        }
        Err(format!("it was promoted for another reason: \"{}\"", self.reason))
    }
}

/// How timeline `timeline` of a data directory began.
pub fn read(data_dir: &Path, timeline: u32) -> Result<Fork> {
    let fork = all(data_dir, timeline)?.pop();
    fork.ok_or_else(|| {
        StepError::unspecified(format!(
            "file \"{}\" names no parent timeline",
            path(data_dir, timeline).display()
        ))
    })
}

/// Every ancestor of timeline `timeline` of a data directory, the oldest first.
pub fn all(data_dir: &Path, timeline: u32) -> Result<Vec<Fork>> {
    let path = path(data_dir, timeline);
    let text = std::fs::read_to_string(&path)
        .with_context(|| format!("could not read file \"{}\"", path.display()))?;
    Ok(parse(&text))
}

/// As [`all`], over a logical replication connection to this database.
pub async fn of_server(node: &Node, database: &str, timeline: u32) -> Result<Vec<Fork>> {
    let settings = [("replication", "database"), ("application_name", "pgleap")];
    let mut wire = Wire::start(node, database, &settings, &[&format!("TIMELINE_HISTORY {timeline}")]).await?;
    let row = wire.row().await?;
    wire.terminate();
    Ok(parse(row.last().map_or("", String::as_str)))
}

fn path(data_dir: &Path, timeline: u32) -> PathBuf {
    LocalHost::wal_dir_in(data_dir).join(format!("{timeline:08X}.history"))
}

fn parse(text: &str) -> Vec<Fork> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let forks = lines.filter_map(|line| {
        let mut fields = line.splitn(3, '\t');
        let parent = fields.next()?.trim().parse().ok()?;
        let switch = fields.next()?.trim().parse().ok()?;
        Some(Fork { parent, switch, reason: fields.next().unwrap_or_default().trim().to_owned() })
    });
    forks.collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn fork(text: &str) -> Fork {
        parse(text).pop().unwrap()
    }

    #[test]
    fn last_line_is_newest_fork() {
        let text = "1\t0/5000000\tno recovery target specified\n\n2\t0/34980048\tbefore LSN 0/34980048\n";
        assert_eq!(
            fork(text),
            Fork { parent: 2, switch: Lsn(0x3498_0048), reason: "before LSN 0/34980048".into() }
        );
        assert!(parse("# nothing\n").is_empty());
    }

    #[test]
    fn only_the_named_restore_point_passes() {
        let fork = fork("1\t0/3000\tat restore point \"p1\"\n");
        assert_eq!(fork.check_stopped_at_restore_point("p1"), Ok(()));
        assert!(fork.check_stopped_at_restore_point("p").is_err());
    }

    #[test]
    fn only_a_stop_exactly_at_the_target_passes() {
        let target = Lsn(0x3000);
        assert_eq!(fork("1\t0/3000\tbefore LSN 0/3000\n").check_stopped_at(target), Ok(()));
        assert_eq!(fork("1\t0/3000\tbefore LSN 0/3028\n").check_stopped_at(target), Ok(()), "page header");
        for wrong in [
            "1\t0/3100\tbefore LSN 0/3100",
            "1\t0/2F00\tbefore LSN 0/2F00",
            "1\t0/3000\tafter LSN 0/2FF0",
            "1\t0/3000\tno recovery target specified",
        ] {
            assert!(fork(wrong).check_stopped_at(target).is_err(), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn any_file_is_read(text in "([0-9]{1,12}|0/[0-9A-F]{1,9}|before LSN |\t|\n|#|\\PC){0,40}") {
            for fork in parse(&text) {
                let _ = fork.check_stopped_at(Lsn(0x3000));
            }
        }
    }
}
