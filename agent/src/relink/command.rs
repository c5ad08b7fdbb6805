//! Builds the standby's rsync command line, and reads rsync's progress lines. PURE.

use std::path::Path;

use pgleap_system::program::Program;

use super::layout::dotted;
use super::walk::PER_NODE_FILES;

/// The name that rsync's messages give the remote host. `pgleap-agent rsh` knows its address.
pub const HOST: &str = "leader";

/// The arguments for `pgleap-agent rsh`, rsync's remote shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shell<'a> {
    /// This program.
    pub executable: &'a Path,
    /// Directory of this agent's certificate.
    pub tls_dir: &'a Path,
    /// Address of the primary's agent.
    pub agent: &'a str,
    /// Name of the primary's host, as in its certificate.
    pub host: &'a str,
    /// The operation whose offer is read.
    pub operation: &'a str,
}

impl Shell<'_> {
    /// One `--rsh` value. rsync splits it at spaces outside of quotes.
    fn value(&self) -> String {
        let words = [
            &self.executable.to_string_lossy(),
            "rsh",
            "--tls-dir",
            &self.tls_dir.to_string_lossy(),
            "--agent",
            self.agent,
            "--host",
            self.host,
            "--operation",
            self.operation,
        ];
        words.map(quoted).join(" ")
    }
}

/// Quotes a word for rsync's `--rsh`: in single quotes, and a doubled quote stands for itself (rsync(1),
/// `--rsh`).
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', "''"))
}

/// The command from the manual of pg_upgrade ("Upgrade streaming replication and log-shipping standby
/// servers"), with `--relative`, so that one rsync sees all sources (see [`super::layout`]). `sources` are
/// `BASE/./BELOW` on the primary, `excluded` starts at `BASE`, and `destination` is the standby's `BASE`.
pub fn rsync(
    rsync: &Path,
    shell: &Shell<'_>,
    sources: &[String],
    excluded: &[String],
    destination: &Path,
) -> Program {
    let destination = format!("{}/", destination.to_string_lossy().trim_end_matches('/'));
    Program::new(rsync)
        .args(["--archive", "--delete", "--hard-links", "--size-only", "--no-inc-recursive"])
        .args(["--relative", "--no-implied-dirs", "--numeric-ids", "--stats", "--info=progress2"])
        .args(excluded.iter().map(|path| format!("--exclude=/{}", path.trim_start_matches('/'))))
        .arg(format!("--rsh={}", shell.value()))
        .arg("--")
        .args(sources.iter().enumerate().map(|(index, source)| {
            // rsync(1): only the first source on a host names the host.
            format!("{}:{source}", if index == 0 { HOST } else { "" })
        }))
        .arg(destination)
}

/// Paths that the main transfer omits, starting at the directory above both. These are files that belong
/// to each node, the WAL of the seed, which nothing reads again, and the links of tablespaces. The WAL of the
/// new cluster is among them if it is in another place.
///
/// `--delete` does not remove excluded files either.
pub fn excluded(seed: &str, data: &str, wal_elsewhere: bool) -> Vec<String> {
    let own = |directory: &str| PER_NODE_FILES.map(|name| format!("{directory}/{name}"));
    // The settings that ALTER SYSTEM wrote on the primary belong to the new cluster. The node's own settings
    // follow later.
    let auto_conf = |path: &String| !path.ends_with("/postgresql.auto.conf");
    let mut paths: Vec<String> = own(seed).into_iter().collect();
    paths.extend(own(data).into_iter().filter(auto_conf));
    paths.extend(["pg_wal", "pg_xlog"].map(|name| format!("{seed}/{name}")));
    paths.extend([seed, data].map(|directory| format!("{directory}/pg_tblspc/*")));
    if wal_elsewhere {
        paths.push(format!("{data}/pg_wal"));
    }
    paths
}

/// Everything in one directory: `DIR/./.`
pub fn contents(directory: &Path) -> String {
    dotted(directory, ".")
}

/// Number of finished files and of all files, from a line of `--info=progress2`:
/// `... (xfr#3, to-chk=12/340)`.
pub fn progress(line: &str) -> Option<(u64, u64)> {
    let (_, counts) = line.split_once("to-chk=")?;
    let (left, total) = counts.trim_end().strip_suffix(')')?.split_once('/')?;
    let (left, total): (u64, u64) = (left.parse().ok()?, total.parse().ok()?);
    Some((total.checked_sub(left)?, total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builds_the_documented_rsync_command() {
        let shell = Shell {
            executable: Path::new("/opt/pg leap/pgleap-agent"),
            tls_dir: Path::new("/etc/it's"),
            agent: "10.0.0.3:7400",
            host: "db3",
            operation: "shop-1a2b3c",
        };
        let sources = ["/n3/./15".to_owned(), "/n3/./18".to_owned()];
        let program =
            rsync(Path::new("/usr/bin/rsync"), &shell, &sources, &["15/pg_wal".into()], Path::new("/n4"));
        assert_eq!(
            program.args,
            [
                "--archive",
                "--delete",
                "--hard-links",
                "--size-only",
                "--no-inc-recursive",
                "--relative",
                "--no-implied-dirs",
                "--numeric-ids",
                "--stats",
                "--info=progress2",
                "--exclude=/15/pg_wal",
                "--rsh='/opt/pg leap/pgleap-agent' 'rsh' '--tls-dir' '/etc/it''s' '--agent' '10.0.0.3:7400' \
                 '--host' 'db3' '--operation' 'shop-1a2b3c'",
                "--",
                "leader:/n3/./15",
                ":/n3/./18",
                "/n4/",
            ]
        );
    }

    #[test]
    fn per_node_files_are_excluded() {
        let paths = excluded("15", "18", true);
        for path in [
            "15/pgleap.created",
            "18/pgleap.created",
            "15/postgresql.auto.conf",
            "18/pg_wal",
            "18/standby.signal",
        ] {
            assert!(paths.iter().any(|p| p == path), "{path}");
        }
        assert!(!paths.iter().any(|p| p == "18/postgresql.auto.conf"));
        assert!(!excluded("15", "18", false).iter().any(|p| p == "18/pg_wal"));
    }

    #[test]
    fn reads_progress() {
        let line = "              2  33%    1.95kB/s    0:00:00 (xfr#1, to-chk=1/5)";
        assert_eq!(progress(line), Some((4, 5)));
        assert_eq!(progress("Number of files: 5 (reg: 3, dir: 2)"), None);
        assert_eq!(progress("to-chk=6/5)"), None);
    }
}
