//! Reads the processes of this host from /proc.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::DirEntryExt;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::error::{Result, WithContext};

/// Flag of a process that the kernel has begun to remove (Linux, include/linux/sched.h: PF_EXITING).
const EXITING: u64 = 0x4;

/// A process. Its start time distinguishes it from a later one with the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Child {
    /// The process ID.
    pub pid: i32,
    started: u64,
}

/// Ids of all living children of a process.
pub fn pids(parent: i32) -> Result<Vec<i32>> {
    Ok(children(parent)?.into_iter().map(|child| child.pid).collect())
}

/// All living children of a process. The scan reads /proc in the order of ids, so it finds every process that
/// exists the whole time.
pub fn children(parent: i32) -> Result<Vec<Child>> {
    Ok(scan(parent, &Bystanders::default(), &[])?.0)
}

/// One process, if it is a living child of that parent.
pub fn child(parent: i32, pid: i32) -> Option<Child> {
    stat(pid)
        .filter(|stat| stat.parent == parent && stat.lives)
        .map(|stat| Child { pid, started: stat.started })
}

/// The processes that a fence need not read again while clients wait: those that are not children of a parent (on
/// a large host, thousands), and the children that may stay.
#[derive(Debug, Clone, Default)]
pub struct Bystanders {
    parent: i32,
    /// Each with the inode of its directory. A later process of the same id gets another one (Linux, fs/proc/base.c:
    /// `proc_pid_make_inode`).
    known: HashSet<(i32, u64)>,
}

impl Bystanders {
    /// Scans all processes.
    pub fn of(parent: i32, staying: &[Child]) -> Result<Bystanders> {
        Ok(scan(parent, &Bystanders::default(), staying)?.1)
    }

    /// As [`children`], without the bystanders.
    pub fn children(&self, parent: i32) -> Result<Vec<Child>> {
        Ok(scan(parent, self, &[])?.0)
    }
}

/// The children, and the bystanders that were not known.
fn scan(parent: i32, skipped: &Bystanders, staying: &[Child]) -> Result<(Vec<Child>, Bystanders)> {
    let context = || format!("could not list the children of process {parent}");
    let (mut children, mut known) = (Vec::new(), HashSet::new());
    for entry in std::fs::read_dir("/proc").with_context(context)? {
        let entry = entry.with_context(context)?;
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else {
            continue;
        };
        if skipped.parent == parent && skipped.known.contains(&(pid, entry.ino())) {
            continue;
        }
        let Some(stat) = stat(pid) else { continue };
        let child = Child { pid, started: stat.started };
        if stat.parent != parent || staying.contains(&child) {
            known.insert((pid, entry.ino()));
        } else if stat.lives {
            children.push(child);
        }
    }
    Ok((children, Bystanders { parent, known }))
}

struct Stat {
    parent: i32,
    started: u64,
    lives: bool,
}

fn stat(pid: i32) -> Option<Stat> {
    // One read gives the line, as far as it is needed. A fence reads that of every process while clients wait.
    let mut line = [0; 1024];
    let length = File::open(format!("/proc/{pid}/stat")).ok()?.read(&mut line).ok()?;
    parse_stat(line.get(..length)?)
}

/// proc(5): the name in parentheses may contain anything. Then follow the state, the parent, the flags as the
/// 7th field from there, and the start time as the 20th.
fn parse_stat(bytes: &[u8]) -> Option<Stat> {
    let after = bytes.iter().rposition(|byte| *byte == b')')? + 1;
    let fields: Vec<&str> =
        std::str::from_utf8(bytes.get(after..)?).ok()?.split_ascii_whitespace().take(20).collect();
    Some(Stat {
        parent: fields.get(1)?.parse().ok()?,
        started: fields.get(19)?.parse().ok()?,
        // A zombie does nothing any more, and only waits for its parent. A process that the kernel is
        // removing never returns to its program, either. The kernel needs milliseconds to release the memory
        // that it shares, and clients would wait for that.
        lives: !matches!(*fields.first()?, "Z" | "X") && fields.get(6)?.parse::<u64>().ok()? & EXITING == 0,
    })
}

impl Child {
    /// Whether this process still runs.
    pub fn is_alive(&self) -> bool {
        stat(self.pid).is_some_and(|stat| stat.started == self.started && stat.lives)
    }

    /// Its command line, in which PostgreSQL shows its activity.
    pub fn title(&self) -> String {
        let bytes = std::fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).trim_matches(['\0', ' ']).replace('\0', " ")
    }

    /// Wakes a PostgreSQL process from its wait, and nothing else (procsignal.c, `procsignal_sigusr1_handler`).
    /// Returns whether the signal was sent.
    pub fn wake(&self) -> bool {
        kill(Pid::from_raw(self.pid), Signal::SIGUSR1).is_ok()
    }

    /// Asks it to exit.
    pub fn terminate(&self) {
        if self.is_alive() {
            // The process may have ended already. If the signal is refused, the process remains, and the
            // caller notices that.
            let _ = kill(Pid::from_raw(self.pid), Signal::SIGTERM);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_own_children_and_notices_their_exit() {
        let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(sleeper.id()).unwrap();
        let own = i32::try_from(std::process::id()).unwrap();
        let child = *children(own).unwrap().iter().find(|child| child.pid == pid).unwrap();
        assert!(child.is_alive() && !Child { started: child.started + 1, ..child }.is_alive());
        // The parent continues before the new program's arguments can be read.
        while child.title().is_empty() {
            std::thread::yield_now();
        }
        assert_eq!(child.title(), "sleep 60");
        child.terminate();
        // Does not reap the process first, because a zombie counts as ended.
        while child.is_alive() {
            std::thread::yield_now();
        }
        sleeper.wait().unwrap();
    }

    #[test]
    fn later_child_is_found_even_with_the_pid_of_a_bystander() {
        let own = i32::try_from(std::process::id()).unwrap();
        let mut bystanders = Bystanders::of(own, &[]).unwrap();
        let (_, inode) = *bystanders.known.iter().find(|(pid, _)| *pid == own).unwrap();
        let mut sleeper = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let pid = i32::try_from(sleeper.id()).unwrap();
        bystanders.known.insert((pid, inode));
        assert!(bystanders.children(own).unwrap().iter().any(|child| child.pid == pid));
        let staying = child(own, pid).unwrap();
        let is_found = |staying: Child| {
            Bystanders::of(own, &[staying])
                .unwrap()
                .children(own)
                .unwrap()
                .iter()
                .any(|child| child.pid == pid)
        };
        assert!(!is_found(staying) && is_found(Child { started: staying.started - 1, ..staying }));
        let parent = nix::unistd::getppid().as_raw();
        assert!(
            bystanders.children(parent).unwrap().iter().any(|child| child.pid == own),
            "of another parent"
        );
        sleeper.kill().unwrap();
        sleeper.wait().unwrap();
    }

    #[test]
    fn name_with_parentheses_is_parsed() {
        let line = b"4 (a) 1 (b) S 77 1 1 0 -1 4194560 1 1 0 0 0 0 0 0 20 0 1 0 12345 1 1\n";
        let stat = parse_stat(line).unwrap();
        assert_eq!((stat.parent, stat.started, stat.lives), (77, 12345, true));
        assert!(parse_stat(b"4 (a) S").is_none());
        let exiting = b"4 (a) R 77 1 1 0 -1 4194564 1 1 0 0 0 0 0 0 20 0 1 0 12345 1 1\n";
        assert!(!parse_stat(exiting).unwrap().lives);
    }
}
