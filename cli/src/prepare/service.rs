//! Finds the systemd service that runs Patroni, and derives the new cluster's from it.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{Pid, User, initgroups, setgid, setuid};
use pgleap_system::error::{Result, WithContext};
use pgleap_system::program::Program;

use super::{DIRECTORY, UNIT, read, refusal, word};

pub(super) const SYSTEMCTL: &str = "/bin/systemctl";
pub(super) const HOLD_UNIT: &str = "pgleap-hold-address.service";

pub(super) struct Process {
    pub pid: Pid,
    pub uid: u32,
    pub arguments: Vec<String>,
}

impl Process {
    /// The processes of a program or of a script with this name.
    pub fn named(name: &str) -> Vec<Process> {
        let process = |entry: std::fs::DirEntry| {
            let arguments = Vec::from_iter(
                read(entry.path().join("cmdline")).ok()?.split_terminator('\0').map(str::to_owned),
            );
            let is_script = Path::new(arguments.first()?).file_name()?.to_str()?.contains("python");
            arguments
                .iter()
                .take(if is_script { 3 } else { 1 })
                .find(|one| Path::new(one).ends_with(name))?;
            Some(Process {
                pid: Pid::from_raw(entry.file_name().to_str()?.parse().ok()?),
                uid: entry.metadata().ok()?.uid(),
                arguments,
            })
        };
        std::fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(process).collect()
    }

    /// A file below `/proc/PID`.
    pub fn path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.pid).into()
    }

    /// The service whose main process this is. Any user could imitate a command line.
    pub async fn own_unit(&self) -> Result<Option<String>> {
        let groups = read(self.path("cgroup")).unwrap_or_default();
        let Some(unit) = groups.split(['/', '\n']).rfind(|name| name.ends_with(".service")) else {
            return Ok(None);
        };
        let main = systemctl(&["show", "--value", "--property=MainPID"], unit).await?;
        Ok((main == self.pid.to_string()).then(|| unit.to_owned()))
    }

    /// The file that an argument names, with links resolved.
    pub fn file(&self, argument: &str) -> Option<String> {
        self.path("cwd")
            .join(argument)
            .canonicalize()
            .ok()
            .filter(|path| path.is_file())?
            .to_str()
            .map(str::to_owned)
    }
}

#[derive(Debug, Default)]
pub(super) struct Service {
    pub unit: String,
    pub user: String,
    /// Python, its options, and Patroni's script.
    pub command: Vec<String>,
    pub file: String,
    /// The unit with its drop-ins.
    text: String,
}

pub(super) async fn systemctl(arguments: &[&str], unit: &str) -> Result<String> {
    Ok(Program::new(SYSTEMCTL)
        .args(arguments.iter().copied())
        .args(["--", unit])
        .run()
        .await?
        .stdout
        .trim()
        .to_owned())
}

/// A unit that suspends vip-manager, if that runs here. Stopping vip-manager would remove its address.
pub(super) async fn hold_unit() -> Result<Option<String>> {
    let listed =
        systemctl(&["list-units", "--plain", "--no-legend", "--state=active"], "vip-manager*.service")
            .await?;
    let units = listed.lines().filter_map(|line| line.split_whitespace().next());
    match (units.map(word).collect::<Result<Vec<_>>>()?.as_slice(), Process::named("vip-manager").len()) {
        ([], 0) => Ok(None),
        ([unit], _) => Ok(Some(format!(
            "[Unit]\nDescription=Suspends vip-manager during pgleap finish\n\n[Service]\nType=oneshot\nRemainAfterExit=yes\n\
             ExecStart={SYSTEMCTL} kill --signal=STOP {unit}\nExecStop={SYSTEMCTL} kill --signal=CONT {unit}\n"
        ))),
        _ => Err(refusal(
            "vip-manager does not run as exactly one service whose name starts with \"vip-manager\"",
            "Rename its unit, or write the new cluster's files yourself; see docs/patroni.md.",
        )),
    }
}

impl Service {
    /// Finds the service, and continues as its user. An empty `wanted` matches any.
    pub async fn enter(wanted: &str) -> Result<Service> {
        let mut found = BTreeMap::new();
        for process in Process::named("patroni") {
            if let Some(unit) = process.own_unit().await?
                && unit != UNIT
                && ["", &unit, unit.trim_end_matches(".service")].contains(&wanted)
            {
                found.insert(unit, process);
            }
        }
        if found.len() > 1 {
            let units = Vec::from_iter(found.into_keys()).join(", ");
            return Err(refusal(
                format!("several services run Patroni: {units}"),
                "Choose one with prepare_unit.",
            ));
        }
        let (unit, process) = found.pop_first().ok_or_else(|| {
            refusal(
                "no systemd service runs Patroni on this host",
                "Start it. Add a new host to the cluster first, as a replica. For a larger inventory, set prepare_members to the group of the members.",
            )
        })?;
        let unsupported = |what: &str| {
            refusal(
                format!("service {unit} {what}"),
                "Write the new cluster's files yourself; see docs/patroni.md.",
            )
        };
        let environment =
            std::fs::read(process.path("environ")).with_context(|| "could not read Patroni's environment")?;
        let is_setting = |name: &&str| {
            ["PATRONI_", "PGBACKREST_"].iter().any(|start| name.starts_with(start))
                && !["PATRONI_LOG", "PATRONI_CONFIG_LOCATION"].iter().any(|start| name.starts_with(start))
        };
        if let Some(name) = String::from_utf8_lossy(&environment)
            .split('\0')
            .filter_map(|pair| pair.split('=').next())
            .find(is_setting)
        {
            return Err(unsupported(&format!("sets {name} in its environment instead of a file")));
        }
        let (user, text) = (
            systemctl(&["show", "--value", "--property=User"], &unit).await?,
            systemctl(&["cat"], &unit).await?,
        );
        let account = User::from_name(&user).ok().flatten().filter(|account| !account.uid.is_root());
        let account = account.ok_or_else(|| unsupported("names no user other than root"))?;
        initgroups(&CString::new(account.name).unwrap_or_default(), account.gid)
            .and_then(|()| setgid(account.gid))
            .and_then(|()| setuid(account.uid))
            .and_then(|()| nix::unistd::chdir("/"))
            .with_context(|| format!("could not change from root to user \"{user}\""))?;
        let mut command = process.arguments.clone();
        let file = command.pop().and_then(|last| process.file(&last)).filter(|_| command.len() > 1);
        let file = file.ok_or_else(|| unsupported("does not start Patroni with a single file"))?;
        Ok(Service { unit, user, command, file, text })
    }

    pub fn patronictl(&self) -> PathBuf {
        format!("{}ctl", self.command.last().map_or("", String::as_str)).into()
    }

    /// The unit of the new Patroni. It cannot start without the file `condition`, or after a finish.
    pub fn new_unit(&self, condition: &str, environment: &[String]) -> Result<String> {
        const OMITTED: [&str; 9] = [
            "Alias",
            "Also",
            "Conflicts",
            "PIDFile",
            "ConditionPathExists",
            "ExecStart",
            "ExecStartPost",
            "ExecStop",
            "ExecStopPost",
        ];
        let instance = self.unit.trim_end_matches(".service").split_once('@').unwrap_or_default().1;
        let text = self.text.replace("\\\n", " ").replace("%i", instance);
        let is_kept = |line: &&str| {
            !line.starts_with('#') && !OMITTED.contains(&line.split('=').next().unwrap_or_default().trim())
        };
        let words = |all: &[String]| {
            all.iter().map(|one| word(one)).collect::<Result<Vec<_>>>().map(|all| all.join(" "))
        };
        let environment = if environment.is_empty() {
            String::new()
        } else {
            format!("Environment={}\n", words(environment)?)
        };
        Ok(format!(
            "# Generated by pgleap from {}.\n{}\n\n[Unit]\nDescription=Patroni of the new cluster, until pgleap finish\n\
             After=pgleap-agent.service\nConditionPathExists={DIRECTORY}/patroni.yml\nConditionPathExists={}\n\n\
             [Service]\nExecStart=/usr/bin/env {} {DIRECTORY}/patroni.yml\nKillMode=process\nRuntimeDirectoryPreserve=yes\n\
             SyslogIdentifier=pgleap-patroni\n{environment}",
            self.unit,
            Vec::from_iter(text.lines().filter(is_kept)).join("\n"),
            word(condition)?,
            words(&self.command)?,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_unit_keeps_the_limits_and_takes_no_directive_from_patronis_user() {
        let service = Service {
            unit: "patroni@15-a.service".into(),
            command: vec!["+python3".into(), "/bin/patroni".into()],
            text: "[Service]\nLimitNOFILE=9\nEnvironmentFile=/e/%i\nExecStart = /bin/patroni \\\n /old.yml\nExecStopPost=/old\n".into(),
            ..Service::default()
        };
        let unit = service.new_unit("/d", &["A=b".into()]).unwrap();
        assert!(
            unit.contains("LimitNOFILE=9\nEnvironmentFile=/e/15-a\n") && unit.ends_with("Environment=A=b\n"),
            "{unit}"
        );
        assert!(!unit.contains("/old") && !unit.contains("ExecStart=+"), "{unit}");
        assert!(
            service.new_unit("/d\nUser=root", &[]).is_err()
                && service.new_unit("/d", &["A=%t".into()]).is_err()
        );
    }
}
