//! `relink`: gives the standby the primary's upgraded data directory by rsync. Files that the standby already
//! has are linked, and only the rest is copied.
//!
//! The transfers are jobs: they outlive the agent, and the next agent joins them. If a relink was interrupted
//! in another way, it starts over from the seed. Otherwise `--size-only` could take an incomplete file of an
//! earlier attempt for a complete one.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_host::pg::marker::{FILE, first_entry};
use pgleap_host::pg::{auto_conf, control, listen, paths};
use pgleap_host::upgrade::config_file;
use pgleap_host::upgrade::marker::{Marker, Stage};
use pgleap_host::upgrade::new_dir::{remove_tree, wipe};
use pgleap_host::upgrade::wal_dir;
use pgleap_proto::node::Node;
use pgleap_proto::step::{Output, Relink};
use pgleap_system::context::Context;
use pgleap_system::deletions::Evidence;
use pgleap_system::error::{Code, Result, StepError, WithCode, WithContext};
use pgleap_system::jobs::JobStatus;

use crate::relink::command::{Shell, progress, rsync};
use crate::relink::destination::{Destination, Transfer, plan};
use crate::relink::offer::running_in;
use crate::relink::remote::PrimaryAgent;
use crate::step::{Probe, Step};

/// How often a transfer is tried if its connection breaks.
const TRANSFER_ATTEMPTS: u32 = 5;
/// rsync's exit codes for a broken connection (errcode.h: socket I/O, protocol stream, timeouts), for a
/// signal that rsync caught, and for a failure of our remote shell.
const CONNECTION_EXIT_CODES: [i32; 6] = [10, 12, 20, 30, 35, 255];

/// See [`Relink`].
pub struct RelinkStep(pub Relink);

#[async_trait]
impl Step for RelinkStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        if !self.0.same_checkpoint {
            cx.report.log(
                "pgleap",
                "skipping the relink because the standby did not stop at the primary's checkpoint",
            );
            return Ok(Probe::Done(Output::default()));
        }
        let nodes = self.nodes()?;
        let data = cx.confine(&nodes.node.data_dir)?;
        if nodes.is_complete(cx, data)? {
            return Ok(Probe::Done(Output::default()));
        }
        nodes.check_stopped()?;
        let ours = nodes.owned(cx, data)?.is_some();
        if !ours && !is_free(data)? {
            return Err(StepError::new(
                Code::RelinkDirectoryChanged,
                format!(
                    "directory \"{}\" is not empty and was not created by this operation",
                    data.display()
                ),
            )
            .with_hint(format!(
                "Empty the directory and retry. Alternatively, cancel the operation, set another \
                     data_dir for node {} in the fleet file, apply the file, and start a new \
                     operation.",
                nodes.node.name
            )));
        }
        // Once a transfer has started, the seed changes towards the primary's files, so it is checked only
        // before.
        if !ours {
            nodes.check_seed().await?;
        }
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let nodes = self.nodes()?;
        let leader = PrimaryAgent { host: &nodes.leader.host, agent: &self.0.leader_agent };
        let layout = leader.layout(cx).await?;
        let place = plan(cx, nodes.seed, nodes.node, nodes.leader, &layout)?;
        nodes.check_stopped()?;
        let mut running = false;
        for transfer in &place.transfers {
            running |= cx.jobs.status(&transfer.job)? == JobStatus::Running;
        }
        if !running {
            nodes.prepare(cx, &place)?;
        }
        for transfer in &place.transfers {
            // Only a job of a run that this one joins can have finished already.
            if running && cx.jobs.status(&transfer.job)? == JobStatus::Exited(0) {
                continue;
            }
            self.transfer(cx, &leader, transfer).await?;
        }
        nodes.finish(cx, &place).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        if !self.0.same_checkpoint {
            return Ok(Output::default());
        }
        let nodes = self.nodes()?;
        let data = cx.confine(&nodes.node.data_dir)?;
        let seed = Path::new(&nodes.seed.data_dir);
        // rsync has removed the seed's control file, as on the primary. So the old server, which shares its
        // inodes, cannot be started.
        let seed_closed = !seed.join("global/pg_control").exists();
        if nodes.is_complete(cx, data)?
            && seed_closed
            && control::read(nodes.node, data).await?.state == "shut down"
        {
            return Ok(Output::default());
        }
        Err(StepError::new(
            Code::RelinkDirectoryChanged,
            format!(
                "\"{}\" is not a complete copy of the primary's data directory after rsync",
                data.display()
            ),
        )
        .with_hint("Retry the operation."))
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        cx.jobs.stop_all().await?;
        let nodes = self.nodes()?;
        let data = cx.confine(&nodes.node.data_dir)?;
        let Some(made) = nodes.owned(cx, data)? else { return Ok(()) };
        if let Some(pid) = running_in(data) {
            return Err(StepError::new(
                Code::CleanupServerRunning,
                format!(
                    "cannot remove \"{}\" while a server is running there (process {pid})",
                    data.display()
                ),
            )
            .with_hint("Stop the server, then retry."));
        }
        for directory in &made.made {
            remove_tree(cx.confine(&directory.to_string_lossy())?, Evidence::Command)?;
        }
        wal_dir::remove(&cx.config, nodes.node)?;
        config_file::remove(cx, nodes.node)?;
        // Removes the ownership file last, so that a repeated undo recognizes the directory.
        wipe(data, &[FILE], Evidence::Command)?;
        remove_tree(data, Evidence::Command)
    }
}

impl RelinkStep {
    fn nodes(&self) -> Result<Nodes<'_>> {
        match (&self.0.seed, &self.0.node, &self.0.leader) {
            (Some(seed), Some(node), Some(leader)) => Ok(Nodes { seed, node, leader }),
            _ => Err(StepError::new(
                Code::IncompatibleRequest,
                "the relink request must name a seed, a node and a primary",
            )),
        }
    }

    /// Runs one rsync. Repeats it if the connection breaks, because the primary's agent may have restarted.
    async fn transfer(&self, cx: &Context, leader: &PrimaryAgent<'_>, transfer: &Transfer) -> Result<()> {
        let executable = cx.jobs.executable()?;
        let shell = Shell {
            executable: &executable,
            tls_dir: &cx.config.tls_dir,
            agent: leader.agent,
            host: leader.host,
            operation: &cx.operation,
        };
        let program =
            rsync(&find_rsync()?, &shell, &transfer.sources, &transfer.excluded, &transfer.destination);
        for attempt in 1.. {
            let report = &cx.report;
            let mut observe = |line: &str| {
                if let Some((done, total)) = progress(line) {
                    report.progress(done, total, "files", format!("rsync of {}", transfer.job));
                }
            };
            let Err(error) = cx.jobs.run_observed(&transfer.job, &program, &mut observe).await else { break };
            let broken = match cx.jobs.status(&transfer.job)? {
                JobStatus::Exited(code) => CONNECTION_EXIT_CODES.contains(&code),
                status => status == JobStatus::Lost,
            };
            if !broken || attempt == TRANSFER_ATTEMPTS {
                return Err(error);
            }
            cx.report.log("pgleap", format!("resuming the transfer: {error}"));
            leader.layout(cx).await?;
        }
        Ok(())
    }
}

struct Nodes<'a> {
    seed: &'a Node,
    node: &'a Node,
    leader: &'a Node,
}

impl Nodes<'_> {
    /// The ownership file, if this step of this operation created the directory.
    fn owned(&self, cx: &Context, data: &Path) -> Result<Option<Marker>> {
        Ok(Marker::read(data)?.filter(|marker| marker.operation == cx.operation && marker.step == cx.step))
    }

    /// Whether every transfer has succeeded and the node's own settings are in place.
    fn is_complete(&self, cx: &Context, data: &Path) -> Result<bool> {
        let marker = self.owned(cx, data)?;
        let complete = marker.is_some_and(|marker| marker.stage == Some(Stage::Relinked));
        Ok(complete && data.join("global/pg_control").exists())
    }

    fn check_stopped(&self) -> Result<()> {
        for node in [self.seed, self.node] {
            if let Some(pid) = running_in(Path::new(&node.data_dir)) {
                return Err(StepError::new(
                    Code::RelinkDirectoryInUse,
                    format!(
                        "cannot relink \"{}\" while a server is running there (process {pid})",
                        node.data_dir
                    ),
                )
                .with_hint("Stop the server, then retry."));
            }
        }
        Ok(())
    }

    /// Refuses a seed that was not stopped cleanly as a standby: it contains pages that were not replayed up
    /// to the primary's checkpoint.
    async fn check_seed(&self) -> Result<()> {
        let state = control::read(self.seed, Path::new(&self.seed.data_dir)).await?.state;
        if state == "shut down in recovery" {
            return Ok(());
        }
        Err(StepError::new(
            Code::RelinkFilesMismatch,
            format!("the files in \"{}\" do not match those of the primary", self.seed.data_dir),
        )
        .with_detail(format!("The cluster state is \"{state}\" instead of \"shut down in recovery\"."))
        .with_hint("Cancel the operation and start a new one."))
    }

    /// Marks the directory as pgleap's, then removes what an interrupted attempt has left.
    fn prepare(&self, cx: &Context, place: &Destination) -> Result<()> {
        let data = &place.data;
        let owned = self.owned(cx, data)?;
        let mut made: Vec<PathBuf> = owned.map(|made| made.made).unwrap_or_default();
        for directory in place.spaces.iter().map(|space| space.new_directory()) {
            if made.contains(&directory) {
                remove_tree(&directory, Evidence::Unused)?;
            } else if is_free(&directory)? {
                made.push(directory);
            } else {
                return Err(StepError::new(
                    Code::RelinkDirectoryChanged,
                    format!(
                        "directory \"{}\" is not empty and was not created by this operation",
                        directory.display()
                    ),
                )
                .with_hint("Remove the directory, then retry."));
            }
        }
        pgleap_system::durable::private_directory(data)
            .with_context(|| format!("could not create \"{}\"", data.display()))?;
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        std::fs::set_permissions(data, private)
            .with_context(|| format!("could not access \"{}\"", data.display()))?;
        let marker = Marker {
            operation: cx.operation.clone(),
            step: cx.step.clone(),
            made,
            initdb: Vec::new(),
            stage: Some(Stage::Relinking),
        };
        marker.write(data)?;
        wipe(data, &[FILE], Evidence::Unused)?;
        if place.wal {
            let wal = data.join("pg_wal");
            pgleap_system::durable::private_directory(&wal)
                .with_context(|| format!("could not access \"{}\"", wal.display()))?;
            cx.report.log(
                "pgleap",
                "pg_wal is a symbolic link on the primary; creating it as a directory on this standby",
            );
        }
        Ok(())
    }

    /// Adds what rsync cannot know: the node's own tablespace links and settings. Then brings everything onto
    /// the disk, and only after that marks the copy as complete.
    async fn finish(&self, cx: &Context, place: &Destination) -> Result<()> {
        let data = &place.data;
        for space in &place.spaces {
            let link = data.join("pg_tblspc").join(space.oid.to_string());
            remove_tree(&link, Evidence::Unused)?;
            std::os::unix::fs::symlink(&space.location, &link)
                .with_context(|| format!("could not access \"{}\"", link.display()))?;
        }
        let port = self.node.port.to_string();
        auto_conf::edit(
            data,
            &[
                ("port", Some(&port)),
                ("unix_socket_directories", Some(&self.node.socket_dir)),
                ("cluster_name", Some(&self.node.name)),
                ("primary_conninfo", None),
                ("primary_slot_name", None),
            ],
        )?;
        if config_file::is_wanted(cx, self.node)? {
            config_file::check_source(self.node, data)?;
            cx.confine(&self.node.config_file)?;
            config_file::write(cx, self.node, data).with_code(Code::NewDirectoryUnusable)?;
        }
        let listens = listen::correct(self.node).await?;
        for line in
            paths::correct(self.node, Path::new(&self.leader.data_dir)).await?.into_iter().chain(listens)
        {
            cx.report.log("pgleap", line);
        }
        for directory in place.transfers.iter().map(|transfer| &transfer.destination) {
            // rsync does not sync what it writes.
            let context = || format!("could not sync the file system of \"{}\"", directory.display());
            let file = std::fs::File::open(directory).with_context(context)?;
            nix::unistd::syncfs(&file).with_context(context)?;
        }
        let marker = self.owned(cx, data)?;
        let mut marker = marker.ok_or_else(|| {
            StepError::new(
                Code::RelinkFilesMismatch,
                format!("the ownership file is missing from \"{}\"", data.display()),
            )
        })?;
        marker.advance(data, Stage::Relinked)
    }
}

/// Whether a directory is missing, or contains only an unfinished ownership file.
fn is_free(directory: &Path) -> Result<bool> {
    Ok(first_entry(directory).with_context(|| directory.display().to_string())?.is_none())
}

fn find_rsync() -> Result<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let found =
        std::env::split_paths(&path).map(|directory| directory.join("rsync")).find(|file| file.is_file());
    found.ok_or_else(|| {
        StepError::new(Code::ProgramMissing, "rsync is not installed on the standby's host")
            .with_hint("Install rsync, then retry.")
    })
}
