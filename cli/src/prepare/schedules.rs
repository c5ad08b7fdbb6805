//! Finds when cron and systemd run pgBackRest's backups on this host. The new cluster is backed up at the same times. The
//! jobs themselves stay as they are, and keep covering the old cluster.

use std::collections::BTreeSet;
use std::path::Path;

use pgleap_system::deletions::entries;
use pgleap_system::error::Result;
use serde::{Deserialize, Serialize};

use super::service::systemctl;
use super::{DIRECTORY, UNITS, read};

const CRON_DIRECTORIES: [&str; 3] = ["/etc/cron.d", "/var/spool/cron", "/var/spool/cron/crontabs"];
/// A larger file is no script.
const MAX_SCRIPT_BYTES: u64 = 1 << 18;

/// A scheduled backup.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Schedule {
    pub when: When,
    /// The options of the backup, such as `--type=full`.
    pub options: Vec<String>,
    /// Absent if a script determines it.
    pub stanza: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum When {
    /// The time fields of a crontab.
    Cron(String),
    /// The settings of a timer that begin with `On`.
    Timer(Vec<String>),
}

/// Root installs these texts, which another user may have written.
fn is_plain(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || " *@,./:=~_+-".contains(c))
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric())
}

fn runs_backup(line: &str) -> bool {
    !line.trim_start().starts_with('#')
        && ["pgbackrest", "backup"].iter().all(|name| words(line).any(|word| word == *name))
}

impl Schedule {
    /// `None` unless the command, or a script that it names, runs a backup.
    fn of(when: When, command: &str) -> Option<Schedule> {
        let is_script = |path: &&str| {
            path.starts_with('/')
                && Path::new(path)
                    .metadata()
                    .is_ok_and(|file| file.is_file() && file.len() < MAX_SCRIPT_BYTES)
        };
        let mut scripts =
            command.split_whitespace().filter(is_script).flat_map(read).filter(|text| text.starts_with("#!"));
        let script = scripts.find(|text| text.lines().any(runs_backup));
        let lines = Vec::from_iter(
            script.iter().flat_map(|text| text.lines()).chain([command]).filter(|line| runs_backup(line)),
        );
        let option = |name: &str| {
            let all = lines.iter().flat_map(|line| line.split([' ', ';', '"', '\'']));
            let values = BTreeSet::from_iter(all.filter_map(|word| word.strip_prefix(name)));
            values.first().filter(|value| values.len() == 1 && !value.is_empty() && is_plain(value)).copied()
        };
        let kind = words(command).find(|word| ["full", "diff", "incr"].contains(word)).or(option("--type="));
        let options =
            [kind.map(|kind| format!("--type={kind}")), option("--repo=").map(|key| format!("--repo={key}"))];
        let stanza = option("--stanza=").map(str::to_owned);
        (!lines.is_empty()).then(|| Schedule {
            when,
            options: options.into_iter().flatten().collect(),
            stanza,
        })
    }

    fn of_cron(line: &str) -> Option<Schedule> {
        let fields = Vec::from_iter(line.split_whitespace());
        let is_time = |first: &&&str| {
            first.starts_with(|c: char| c.is_ascii_digit() || "*@".contains(c)) && **first != "@reboot"
        };
        let (time, command) =
            fields.split_at_checked(if fields.first().filter(is_time)?.starts_with('@') { 1 } else { 5 })?;
        Schedule::of(When::Cron(Some(time.join(" ")).filter(|time| is_plain(time))?), &command.join(" "))
    }

    /// For the plan.
    pub fn describe(&self) -> String {
        let when = match &self.when {
            When::Cron(time) => time.clone(),
            When::Timer(settings) => settings.join(", "),
        };
        format!("backup {} at {when}", self.options.join(" "))
    }
}

/// It needs root.
pub(super) async fn find() -> Result<BTreeSet<Schedule>> {
    let files = CRON_DIRECTORIES.iter().flat_map(|directory| entries(directory.as_ref()).unwrap_or_default());
    let files = files
        .chain(["/etc/crontab".into()])
        .filter(|file| file.is_file() && !file.ends_with("pgleap-backup"));
    let mut all = BTreeSet::new();
    for text in files.flat_map(read) {
        all.extend(text.lines().filter_map(Schedule::of_cron));
    }
    let timers = systemctl(&["list-units", "--plain", "--no-legend", "--state=active"], "*.timer").await?;
    for timer in timers
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| !name.starts_with("pgleap"))
    {
        let service = systemctl(&["show", "--value", "--property=Unit"], timer).await?;
        let command = systemctl(&["show", "--value", "--property=ExecStart"], &service).await?;
        let Some(schedule) = Schedule::of(When::Timer(Vec::new()), &command) else { continue };
        let text = systemctl(&["cat"], timer).await?;
        let times = text
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with("On") && !line.starts_with("OnFailure") && is_plain(line));
        all.insert(Schedule { when: When::Timer(times.map(str::to_owned).collect()), ..schedule });
    }
    Ok(all)
}

/// The files with which cron and systemd back up the new cluster, by path.
pub(super) fn files(all: &BTreeSet<Schedule>, user: &str) -> Vec<(String, String)> {
    let (mut files, mut crontab) = (Vec::new(), String::new());
    for (number, Schedule { when, options, .. }) in all.iter().enumerate() {
        let command = format!("{DIRECTORY}/backup {}", options.join(" "));
        let (name, head) = (
            format!("{UNITS}/pgleap-backup-{number}"),
            "[Unit]\nDescription=Backup of the new cluster, until pgleap finish\n",
        );
        match when {
            When::Cron(time) => crontab += &format!("{time} {user} {command} >/dev/null\n"),
            When::Timer(times) => files.extend([
                (
                    format!("{name}.service"),
                    format!("{head}[Service]\nType=oneshot\nUser={user}\nExecStart={command}\n"),
                ),
                (
                    format!("{name}.timer"),
                    format!("{head}[Timer]\n{}\n[Install]\nWantedBy=timers.target\n", times.join("\n")),
                ),
            ]),
        }
    }
    files.extend((!crontab.is_empty()).then(|| ("/etc/cron.d/pgleap-backup".to_owned(), crontab)));
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_are_found_in_commands_and_in_scripts() {
        let script = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(script.path(), "#!/bin/sh\npgbackrest --stanza=\"$S\" \"--type=$1\" backup\n")
            .unwrap();
        let found =
            |line: &str| Schedule::of_cron(line).map(|one| format!("{} {:?}", one.describe(), one.stanza));
        assert_eq!(
            found(&format!("00 01 * * * {} full", script.path().display())).unwrap(),
            "backup --type=full at 00 01 * * * None"
        );
        assert_eq!(
            found("@daily postgres if true; then pgbackrest --stanza=a --repo=2 --type=diff backup; fi")
                .unwrap(),
            "backup --type=diff --repo=2 at @daily Some(\"a\")"
        );
        for line in [
            "# 0 1 * * * pgbackrest backup",
            "0 1 * * * pgbackrest expire",
            "0 1 * * `id` pgbackrest backup",
            "A=pgbackrest backup",
        ] {
            assert_eq!(found(line), None, "{line}");
        }
    }
}
