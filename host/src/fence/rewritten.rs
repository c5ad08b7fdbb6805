//! Restores a fence that Patroni has overwritten. If `postgresql.pg_hba` is set, Patroni rewrites the client
//! authentication file whenever it starts, reloads, or starts PostgreSQL. Only the operator can remove
//! that setting from a member's own file. So the agent guards the fence of every node that a Patroni runs.
//!
//! What Patroni has written becomes the original, which takes effect when the fence is lifted. The agent
//! restores the fence before the server is signaled to read the file: Patroni has `pg_ctl` do that, which
//! takes longer. If the server was faster, the agent makes it load the fence immediately and terminates the
//! sessions that connected.
//!
//! A copy of the fence is kept beside the file, ready for one rename. As long as this copy exists, the node
//! is to be fenced. Lifting a fence removes the copy first, and an operator may remove it to open a node.
//! After a restart the agent finds the files that it has to guard in its records.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use pgleap_common::units::count;
use pgleap_postgres::Server;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::config::AgentConfig;
use pgleap_system::error::{Code, Result, WithContext};
use pgleap_system::processes;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;
use tokio::time::sleep;

use super::file::could_not;
use super::{Content, HbaFile, LocalFence, apply, children};
use crate::patroni::is_written_by_patroni;
use crate::pg::ctl::{self, ServerState};
use crate::pg::hba::Rewind;
use crate::state::records::{self, Record};
use crate::task::{Scope, Task, table};

/// Time between two checks of the file when no event arrives.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long sessions that connected without the fence may take to exit.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(10);

/// A record of a guarded fence, for the next start of the agent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GuardRecord {
    pub(super) node: Node,
    pub(super) logins: Vec<String>,
    #[serde(default)]
    pub(super) rewind: Rewind,
}

impl Record for GuardRecord {
    const DIRECTORY: &'static str = "fences";
}

/// The number of the watch on each file, and the text that this watch puts back. Every task that changes such
/// a file holds this lock.
type Watches = HashMap<PathBuf, (u64, String)>;

static WATCHES: LazyLock<Mutex<Watches>> = LazyLock::new(Mutex::default);
static NEXT_WATCH_NUMBER: AtomicU64 = AtomicU64::new(0);

fn watches() -> MutexGuard<'static, Watches> {
    WATCHES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts to guard a fence that was just put in place. Returns immediately, since clients may be waiting.
pub(super) fn start_guard(fence: &LocalFence) {
    let mut watches = watches();
    let path = fence.file.path();
    if fence.kept.patroni.users.is_empty() || watches.get(path).is_some_and(|(_, text)| *text == fence.text) {
        return;
    }
    let number = NEXT_WATCH_NUMBER.fetch_add(1, Ordering::Relaxed);
    // The watch of an earlier text notices that it was replaced, and ends.
    watches.insert(path.to_owned(), (number, fence.text.clone()));
    let watch = Arc::new(Watch { fence: fence.clone(), number });
    Scope::detached(fence.config.clone(), &fence.operation, &fence.node.name).spawn(
        &table::FENCE_WATCH,
        move |scope| Watching {
            scope,
            watch: watch.clone(),
            events: None,
            is_open: false,
            is_persisted: false,
            has_ended: false,
        },
    );
}

impl LocalFence {
    pub fn persist_guard(&self) -> Result<()> {
        let Some(number) = watches().get(self.file.path()).map(|(number, _)| *number) else { return Ok(()) };
        let watch = Watch { fence: self.clone(), number };
        watch.write_spare()?;
        watch.persist()
    }

    pub fn lacks_persistent_guard(&self) -> Result<bool> {
        if self.kept.patroni.users.is_empty() {
            return Ok(false);
        }
        let record = records::load::<GuardRecord>(&self.config.state_dir, &self.operation, &self.node.name)?;
        Ok(record.is_none() || !spare(&self.file).exists())
    }
}

/// Stops guarding the file, because the caller is about to open it.
pub(super) fn end(file: &HbaFile) -> Result<()> {
    let mut watches = watches();
    watches.remove(file.path());
    remove(&spare(file))
}

fn spare(file: &HbaFile) -> PathBuf {
    file.beside("pgleap-fence")
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(error).with_context(could_not("remove", path))
        }
        _ => Ok(()),
    }
}

fn is_patronis(file: &HbaFile) -> Result<bool> {
    let bytes = fs::read(file.path()).with_context(could_not("read", file.path()))?;
    Ok(is_written_by_patroni(&bytes))
}

/// Guards the fences of an earlier run of the agent again, and restores those that Patroni has overwritten
/// meanwhile.
pub fn resume(config: &Arc<AgentConfig>) {
    for (operation, name) in records::list::<GuardRecord>(&config.state_dir) {
        let scope = Scope::detached(config.clone(), &operation, &name);
        tokio::spawn(scope.complete(&table::RESUME_FENCE, resume_one));
    }
}

async fn resume_one(scope: Scope) -> Result<()> {
    let Scope { config, operation, name, .. } = &scope;
    let Some(GuardRecord { node, logins, .. }) = records::load(&config.state_dir, operation, name)? else {
        return Ok(());
    };
    let _held = crate::fence::hold(&node).await;
    let is_there = node.local_host()?.data_dir().join("PG_VERSION").exists();
    let file = if is_there { Some(super::hba_file(&node).await?) } else { None };
    let Some(file) = file.filter(|file| spare(file).exists()) else {
        return records::remove::<GuardRecord>(&config.state_dir, operation, name);
    };
    let is_ours = match file.content()? {
        Content::Fenced { operation: found, .. } => found == *operation,
        Content::Open => is_patronis(&file)?,
    };
    if is_ours {
        super::prepare(config, &node, operation, &logins).await?.ensure(TERMINATE_TIMEOUT).await?;
    }
    Ok(())
}

/// The task of a watch. A round lasts until the next event.
struct Watching {
    scope: Scope,
    watch: Arc<Watch>,
    events: Option<pipe::Receiver>,
    /// The server may have read what Patroni wrote.
    is_open: bool,
    is_persisted: bool,
    has_ended: bool,
}

#[async_trait]
impl Task for Watching {
    async fn round(&mut self) -> Result<()> {
        let events = match self.events.take() {
            Some(events) => self.wait(&events).await.map(|()| events)?,
            None => self.watch.begin()?,
        };
        let restored = self.watch.put_back()?;
        self.events = Some(events);
        match restored {
            Some(restored) => self.is_open |= restored,
            None => self.watch.end().map(|()| self.has_ended = true)?,
        }
        Ok(())
    }

    fn next(&self, period: Duration) -> Option<Duration> {
        (!self.has_ended).then_some(period)
    }
}

impl Watching {
    async fn wait(&mut self, events: &pipe::Receiver) -> Result<()> {
        let watch = self.watch.clone();
        let close = move |_| watch.clone().close();
        tokio::select! {
            ready = events.readable() => {
                ready.with_context(could_not("watch", self.watch.fence.file.path()))?;
                // The kind of event does not matter, since the file itself is checked next.
                while events.try_read(&mut [0; 4096]).is_ok_and(|read| read > 0) {}
            }
            () = self.scope.clone().complete(&table::LOAD_FENCE, close), if self.is_open => self.is_open = false,
            // Waits before it writes to the disk, because clients may be waiting for the disk.
            () = sleep(POLL_INTERVAL), if !(self.is_open && self.is_persisted) => if !self.is_persisted {
                self.watch.persist()?;
                self.is_persisted = true;
            }
        }
        Ok(())
    }
}

/// The watch on one fence.
struct Watch {
    fence: LocalFence,
    number: u64,
}

impl Watch {
    /// The right to change the file; `None` if the fence has ended, or if another watch guards the file.
    fn claim(&self) -> Option<MutexGuard<'static, Watches>> {
        let watches = watches();
        let is_own = watches.get(self.fence.file.path()).is_some_and(|(number, _)| *number == self.number);
        is_own.then_some(watches)
    }

    fn end(&self) -> Result<()> {
        let LocalFence { node, file, config, operation, .. } = &self.fence;
        if let Some(mut watches) = self.claim() {
            watches.remove(file.path());
        }
        let watches = watches();
        if watches.contains_key(file.path()) {
            return Ok(());
        }
        records::remove::<GuardRecord>(&config.state_dir, operation, &node.name)
    }

    /// Returns the events of the file's directory.
    fn begin(&self) -> Result<pipe::Receiver> {
        let path = self.fence.file.path();
        let context = || format!("could not watch file \"{}\"", path.display());
        let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).with_context(context)?;
        let wanted = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE;
        inotify.add_watch(path.parent().unwrap_or(Path::new("/")), wanted).with_context(context)?;
        // An inotify descriptor becomes readable like a pipe, and is read like one.
        let events = pipe::Receiver::from_owned_fd_unchecked(inotify.into()).with_context(context)?;
        self.write_spare()?;
        Ok(events)
    }

    /// Puts a copy of the fence beside the file, for the next time.
    fn write_spare(&self) -> Result<()> {
        let Some(_claim) = self.claim() else { return Ok(()) };
        let (path, spare) = (self.fence.file.path(), spare(&self.fence.file));
        let mode = fs::metadata(path).with_context(could_not("stat", path))?.permissions().mode() & 0o777;
        let written = fs::write(&spare, &self.fence.text)
            .and_then(|()| fs::set_permissions(&spare, Permissions::from_mode(mode)));
        written.with_context(could_not("write", &spare))
    }

    fn persist(&self) -> Result<()> {
        // The step and the background task may both get here, and would share one temporary file.
        static SAVING: Mutex<()> = Mutex::new(());
        let _saving = SAVING.lock().unwrap_or_else(PoisonError::into_inner);
        let LocalFence { file, node, operation, kept, config, .. } = &self.fence;
        let spare = spare(file);
        match File::open(&spare).and_then(|file| file.sync_all()) {
            // The fence was lifted meanwhile. The next check notices that.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            synced => synced.with_context(could_not("fsync", &spare))?,
        }
        file.sync()?;
        records::save(
            &config.state_dir,
            operation,
            &node.name,
            &GuardRecord { node: node.clone(), logins: kept.logins.clone(), rewind: kept.rewind.clone() },
        )
    }

    /// Restores the fence if Patroni has overwritten it. Returns whether it had; `None` if the fence has
    /// ended.
    fn put_back(&self) -> Result<Option<bool>> {
        let Some(claim) = self.claim() else { return Ok(None) };
        let (file, path, spare) = (&self.fence.file, self.fence.file.path(), spare(&self.fence.file));
        if !spare.exists() {
            return Ok(None);
        }
        if !is_patronis(file)? {
            return Ok(Some(false));
        }
        // Gives Patroni's text a second name. If Patroni is still writing, its text continues under that
        // name.
        let found = file.beside("pgleap-found");
        remove(&found)?;
        let kept = fs::hard_link(path, &found).or_else(|_| fs::copy(path, &found).map(drop));
        kept.with_context(|| format!("could not save what Patroni wrote to file \"{}\"", path.display()))?;
        fs::rename(&spare, path)
            .with_context(|| format!("could not restore the fence in file \"{}\"", path.display()))?;
        // Patroni's text becomes the original, as it would be the file of an open node.
        file.rename(&found, &file.open_path())?;
        drop(claim);
        self.write_spare()?;
        tracing::info!(
            code = %Code::PatroniOverwroteFence,
            node = self.fence.node.name,
            "restored the fence in \"{}\", which Patroni had overwritten; Patroni's rules take effect when \
             the fence is lifted",
            path.display()
        );
        Ok(Some(true))
    }

    /// Makes the server load the fence, and terminates the sessions that connected without it.
    async fn close(self: Arc<Self>) -> Result<()> {
        let node = &self.fence.node;
        let _held = crate::fence::hold(node).await;
        if self.claim().is_none() {
            return Ok(());
        }
        // A stopped server reads the fence when it starts.
        let ServerState::Running { pid } = ctl::state(node).await? else { return Ok(()) };
        let session = sql::connect_any(node).await?;
        apply::reload(node, &session).await?;
        let terminated =
            children::evict(&session, processes::children(pid)?, &self.fence.kept, TERMINATE_TIMEOUT).await?;
        if terminated > 0 {
            tracing::warn!(
                code = %Code::PatroniOverwroteFence,
                node = node.name,
                "terminated {} that had connected while the fence was missing",
                count(terminated, "session", "sessions")
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: &str =
        "# Do not edit this file manually!\n# It will be overwritten by Patroni!\nlocal all all peer\n";

    fn fence_in(directory: &Path) -> LocalFence {
        let path = directory.join("pg_hba.conf");
        fs::write(&path, RULES).unwrap();
        LocalFence {
            node: Node { name: "n1".into(), ..Node::default() },
            operation: "app-1".into(),
            file: HbaFile::at(&path.display().to_string()).unwrap(),
            text: super::super::file::marked("app-1", "local all postgres peer\n"),
            made_from: RULES.into(),
            kept: Default::default(),
            config: Arc::new(AgentConfig { state_dir: directory.join("state"), ..AgentConfig::of_host("h") }),
            bystanders: Default::default(),
        }
    }

    /// The test never yields, so the background task does nothing, as in an agent that crashes at once.
    #[tokio::test]
    async fn guard_can_be_persisted_without_the_background_task() {
        let directory = tempfile::tempdir().unwrap();
        let mut fence = fence_in(directory.path());
        assert!(!fence.lacks_persistent_guard().unwrap(), "only Patroni makes a guard necessary");
        fence.kept.patroni.users.push("postgres".into());
        fence.put().unwrap();
        assert!(fence.lacks_persistent_guard().unwrap());
        fence.persist_guard().unwrap();
        assert!(!fence.lacks_persistent_guard().unwrap());
        assert_eq!(records::list::<GuardRecord>(&fence.config.state_dir).len(), 1);
    }

    #[test]
    fn rules_written_by_patroni_take_effect_when_the_fence_is_lifted() {
        let directory = tempfile::tempdir().unwrap();
        let fence = fence_in(directory.path());
        let (file, path) = (fence.file.clone(), directory.path().join("pg_hba.conf"));
        file.put(&fence.text, RULES).unwrap();
        let watch = Watch { fence: fence.clone(), number: u64::MAX };
        assert_eq!(watch.put_back().unwrap(), None, "the file is not guarded");
        watches().insert(file.path().to_owned(), (u64::MAX, fence.text.clone()));
        watch.write_spare().unwrap();
        assert_eq!(watch.put_back().unwrap(), Some(false));

        for rules in [RULES.replace("peer", "md5"), RULES.replace("peer", "trust")] {
            // Writes in place, as Patroni does.
            fs::write(&path, &rules).unwrap();
            assert_eq!(watch.put_back().unwrap(), Some(true));
            assert_eq!(fs::read_to_string(&path).unwrap(), fence.text);
            assert_eq!(file.original().unwrap(), rules);
        }
        // The agent leaves files of other programs alone.
        fs::write(&path, "local all all trust\n").unwrap();
        assert_eq!(watch.put_back().unwrap(), Some(false));
        fs::write(&path, &fence.text).unwrap();

        file.restore().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), RULES.replace("peer", "trust"));
        assert_eq!(watch.put_back().unwrap(), None, "it is open, and stays so");
        let left: Vec<_> =
            fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["pg_hba.conf"]);
    }
}
