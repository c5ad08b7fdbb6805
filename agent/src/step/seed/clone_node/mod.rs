//! Makes a new node by `pg_basebackup` from its upstream or by a copy on this host, or adopts an existing standby of that upstream.

mod adopt;
mod local;
pub(in crate::step) mod preflight;
mod progress;
pub(in crate::step) mod record;

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::quote::conninfo;
use pgleap_host::pg::ctl::{self, ServerState, StopMode};
use pgleap_host::pg::marker::Marker;
use pgleap_host::pg::{control, listen, paths, program, settings, standby};
use pgleap_host::upgrade::{config_copy, config_file, wal_dir};
use pgleap_postgres::upstream;
use pgleap_proto::node::{Conninfo, Node};
use pgleap_proto::step::{CloneNode, ClonedOutput, Output, output};
use pgleap_system::context::Context;
use pgleap_system::error::{Code, Result, StepError, WithContext};
use pgleap_system::jobs::JobStatus;
use pgleap_system::program::Program;

use self::preflight::Origin;
use self::record::{Aside, CloneState, Filled, Record};
use crate::step::{Probe, Step};

const JOB: &str = "pg_basebackup";

/// See [`CloneNode`].
pub struct CloneNodeStep(pub CloneNode);

impl CloneNodeStep {
    fn node(&self) -> Result<&Node> {
        pgleap_system::error::required(&self.0.node, "node")
    }

    fn upstream(&self) -> Result<&Conninfo> {
        pgleap_system::error::required(&self.0.upstream, "upstream")
    }

    fn data_dir(&self) -> Result<&Path> {
        Ok(Path::new(&self.node()?.data_dir))
    }

    /// The node to copy on this host, if the agent may read its files. A temporary slot retains the copy's WAL.
    fn neighbor(&self, cx: &Context) -> Option<&Node> {
        let neighbor = self.0.neighbor.as_ref().filter(|node| cx.config.allows(Path::new(&node.data_dir)));
        neighbor.filter(|node| PgVersion(node.major).has(Feature::TemporarySlots))
    }

    fn is_needed(&self) -> bool {
        !(self.0.only_if_unverified && self.0.verified)
    }

    async fn origin(&self, cx: &Context) -> Result<Origin> {
        preflight::inspect_upstream(cx, self.node()?, self.upstream()?, self.0.system_identifier).await
    }

    /// Prepares the record that is written before the first change. All its checks fail before anything was
    /// changed.
    async fn plan(&self, cx: &Context, origin: &Origin) -> Result<Record> {
        let node = self.node()?;
        if config_file::is_wanted(cx, node)? {
            cx.confine(&node.config_file)?;
        }
        let mut record = Record {
            marker: Marker::of(cx),
            filled: Vec::new(),
            aside: Vec::new(),
            bytes: 0,
            undoing: false,
        };
        if self.0.replace {
            if ctl::manager(node).state().await? != ServerState::Stopped {
                return Err(StepError::new(
                    Code::CloneDirectoryInUse,
                    format!(
                        "cannot replace \"{}\" with a clone because node {} is running in it",
                        node.data_dir, node.name
                    ),
                )
                .with_hint("Stop the node, then retry."));
            }
            let spaces = origin.tablespaces.iter().map(|space| &space.to);
            for path in std::iter::once(&node.data_dir).chain(spaces) {
                let path = cx.confine(path)?;
                if record::is_empty(path)? == Some(false) {
                    let suffix = format!(".failed_{}_{}", cx.token.term, cx.token.attempt);
                    let to = record::suffixed(path, &suffix);
                    record.aside.push(Aside { from: path.to_owned(), to });
                    record.filled.push(Filled { path: path.to_owned(), existed: false });
                } else {
                    record.filled.push(Filled { path: path.to_owned(), existed: path.exists() });
                }
            }
        } else {
            record.filled = preflight::directories(cx, node, origin)?;
        }
        preflight::check_disk_space(node, origin)?;
        Ok(record)
    }

    /// The standby to take the base backup from. A password file or a firewall may provide only for the upstream.
    async fn source(&self, cx: &Context) -> Result<Option<&Conninfo>> {
        let Some(server) = self.0.source.as_ref().and_then(|source| source.server.as_ref()) else {
            return Ok(None);
        };
        let reached = upstream::identify(self.node()?, server).await;
        let log = |error: &StepError| {
            cx.report.log("pgleap", format!("cloning the upstream server instead: {error}"))
        };
        Ok(reached.inspect_err(log).ok().map(|_| server))
    }

    fn basebackup(&self, origin: &Origin, source: Option<&Conninfo>) -> Result<Program> {
        let (node, upstream) = upstream::for_libpq(self.node()?, source.unwrap_or(self.upstream()?));
        let moved = origin.tablespaces.iter().filter(|space| space.from != space.to);
        Ok(program(&node, "pg_basebackup")
            .args(["-D", &node.data_dir, "-d", &conninfo(&upstream, None, &node.name)])
            .args(["--checkpoint=fast", "-Xstream", "--no-password"])
            .args(PgVersion(node.major).has(Feature::BackupManifests).then_some("--no-manifest"))
            .args(["--progress", "--verbose"])
            .args(source.is_none().then_some(["--slot", &self.0.slot]).into_iter().flatten())
            .args(self.0.max_rate.map(|rate| format!("--max-rate={}k", rate >> 10)))
            .args(moved.map(|space| progress::mapping(&space.from, &space.to))))
    }

    /// Whether the job has copied everything. The job's status alone does not prove it, because an undo may
    /// have emptied the directory since.
    async fn is_copied(&self, cx: &Context) -> Result<bool> {
        let node = self.node()?;
        if cx.jobs.status(JOB)? != JobStatus::Exited(0) {
            return Ok(false);
        }
        Ok(control::read(node, self.data_dir()?).await.is_ok())
    }

    async fn copy(&self, cx: &Context, record: &Record, origin: &Origin) -> Result<()> {
        if let Some(neighbor) = self.neighbor(cx) {
            record.clear(false).await?;
            standby::catch_up_with(cx, neighbor, self.upstream()?).await?;
            config_copy::put_if_outside(neighbor, &self.0.slot).await?;
            let copied = tokio::select! {
                copied = local::copy(cx, neighbor, self.node()?, origin, self.0.max_rate) => copied,
                error = crate::replication::wal_guard::until_release(cx.guard.as_ref(), neighbor) => Err(error),
            };
            return copied.and(config_copy::remove(neighbor, Some(&self.0.slot)));
        }
        if self.is_copied(cx).await? {
            return Ok(());
        }
        if cx.jobs.status(JOB)? != JobStatus::Running {
            // Removes what an earlier attempt left. All of it is pgleap's: the directories were empty when
            // the record was written.
            record.clear(false).await?;
        }
        let mut total = 0;
        let report = cx.report.clone();
        let mut observe = |line: &str| {
            if let Some((done, all)) = progress::parse(line) {
                total = all;
                report.progress(done, all, "bytes", "pg_basebackup");
            }
        };
        let basebackup = self.basebackup(origin, self.source(cx).await?)?;
        let run = cx.jobs.run_observed(JOB, &basebackup, &mut observe).await;
        run.map_err(|error| self.detect_full_disk(error, total))
    }

    fn detect_full_disk(&self, error: StepError, total: u64) -> StepError {
        let full = error.evidence.iter().any(|line| line.contains("No space left on device"));
        let Some(node) = self.0.node.as_ref().filter(|_| full) else { return error };
        let free = preflight::free_bytes(Path::new(&node.data_dir)).unwrap_or(0);
        let needed = match total {
            0 => "more space than is available".to_owned(),
            total => format!("about {} plus the WAL written during the copy", preflight::megabytes(total)),
        };
        StepError::new(
            Code::CloneDiskFull,
            format!("the disk became full while cloning node {} into \"{}\"", node.name, node.data_dir),
        )
        .with_detail(format!("The clone needs {needed}. Free space is {}.", preflight::megabytes(free)))
        .with_hint("Free disk space, then retry.")
        .with_evidence(error.evidence)
    }

    /// Turns the copy into a separate standby, and marks it.
    async fn finish(&self, cx: &Context, record: &Record, origin: &Origin) -> Result<()> {
        let (node, data_dir) = (self.node()?, self.data_dir()?);
        let control = control::read(node, data_dir).await?;
        if control.system_identifier != origin.identity.system_identifier {
            return Err(StepError::new(
                Code::CloneMismatch,
                format!("the upstream server was replaced while it was cloned into \"{}\"", node.data_dir),
            )
            .with_detail(format!(
                "The clone has system identifier {}, but {} has {}.",
                control.system_identifier,
                upstream::place(self.upstream()?),
                origin.identity.system_identifier
            ))
            .with_hint("Cancel the operation and start a new one."));
        }
        let wanted = config_file::is_wanted(cx, node)?;
        if (node.config_file.is_empty() || wanted) && config_copy::install(node, &self.0.slot)? {
            cx.report.log(
                "pgleap",
                "copied the configuration, which the upstream server keeps outside its data \
                     directory",
            );
        }
        config_copy::remove(node, None)?;
        if (node.config_file.is_empty() || wanted) && !data_dir.join("postgresql.conf").exists() {
            return Err(StepError::new(
                Code::CloneConfigurationMissing,
                format!("the clone of node {} has no postgresql.conf", node.name),
            )
            .with_detail(
                "The upstream server keeps the file outside its data directory, and the clone has no copy.",
            )
            .with_hint("Cancel the operation, and start a new one."));
        }
        if wanted {
            config_file::write(cx, node, data_dir)?;
        }
        // The upstream's file may name a recovery target, a trigger file or a delay.
        if let Some(file) = pgleap_host::pg::recovery_conf::path(node) {
            pgleap_system::durable::write(&file, b"")
                .with_context(|| format!("could not write file \"{}\"", file.display()))?;
        }
        standby::write_identity(node)?;
        standby::write_upstream(node, self.upstream()?, &self.0.slot)?;
        let source = self.neighbor(cx).map_or(&self.0.upstream_data_dir, |neighbor| &neighbor.data_dir);
        let standby = self.0.source.as_ref().map(|source| &source.data_dir);
        for source in standby.into_iter().chain([source]).filter(|source| !source.is_empty()) {
            for line in paths::correct(node, Path::new(source)).await? {
                cx.report.log("pgleap", line);
            }
        }
        if let Some(line) = listen::correct(node).await? {
            cx.report.log("pgleap", line);
        }
        settings::check_data_directory(node).await?;
        let paths: Vec<PathBuf> = record.filled.iter().map(|filled| filled.path.clone()).collect();
        let context = || "could not measure the clone";
        let measured = tokio::task::spawn_blocking(move || {
            paths
                .iter()
                .filter(|path| path.exists())
                .map(|path| record::size(path))
                .sum::<std::io::Result<u64>>()
        });
        let bytes = measured.await.with_context(context)?.with_context(context)?;
        // pg_basebackup of 9.6 does not sync what it writes.
        if PgVersion(node.major).needs_pglogical() {
            cx.jobs.run("sync", &program(node, "initdb").args(["--sync-only", "-D", &node.data_dir])).await?;
        }
        // Comes last: the ownership file in the directory says that all of this is done.
        Record { bytes, undoing: false, ..record.clone() }.complete(data_dir)?;
        cx.report.log("pgleap", format!("cloned {} into \"{}\"", preflight::megabytes(bytes), node.data_dir));
        Ok(())
    }
}

fn output(created: bool, bytes: u64, needed: bool) -> Output {
    Output { kind: Some(output::Kind::Cloned(ClonedOutput { created, bytes, needed })) }
}

#[async_trait]
impl Step for CloneNodeStep {
    async fn probe(&self, cx: &Context) -> Result<Probe> {
        if !self.is_needed() {
            return Ok(Probe::Done(output(false, 0, false)));
        }
        let node = self.node()?;
        let data_dir = cx.confine(&node.data_dir)?;
        match record::find(cx, data_dir)? {
            CloneState::Complete(record) => return Ok(Probe::Done(output(true, record.bytes, true))),
            CloneState::Started(_) => return Ok(Probe::Ready),
            CloneState::Absent => {}
        }
        if !self.0.replace && record::is_empty(data_dir)? == Some(false) {
            adopt::check(cx, node, self.upstream()?, self.0.system_identifier).await?;
            return Ok(Probe::Done(output(false, 0, true)));
        }
        let origin = self.origin(cx).await?;
        self.plan(cx, &origin).await?;
        Ok(Probe::Ready)
    }

    async fn act(&self, cx: &Context) -> Result<()> {
        let data_dir = self.data_dir()?;
        let origin = self.origin(cx).await?;
        let record = match record::find(cx, data_dir)? {
            CloneState::Complete(_) => return Ok(()),
            CloneState::Started(record) if record.undoing => {
                record.clear(false).await?;
                let again = Record { undoing: false, ..record };
                again.begin(data_dir)?;
                again
            }
            CloneState::Started(record) => record,
            CloneState::Absent => {
                let record = self.plan(cx, &origin).await?;
                record.begin(data_dir)?;
                record
            }
        };
        record.move_aside()?;
        for aside in &record.aside {
            let line = format!("renamed \"{}\" to \"{}\"", aside.from.display(), aside.to.display());
            cx.report.log("pgleap", line);
        }
        self.copy(cx, &record, &origin).await?;
        self.finish(cx, &record, &origin).await
    }

    async fn verify(&self, cx: &Context) -> Result<Output> {
        match self.probe(cx).await? {
            Probe::Done(output) => Ok(output),
            other => Err(StepError::new(
                Code::CloneDirectoryInUse,
                format!("the clone of node {} is incomplete", self.node()?.name),
            )
            .with_detail(format!("Its state is {other:?}."))),
        }
    }

    async fn undo(&self, cx: &Context) -> Result<()> {
        let node = self.node()?;
        let data_dir = cx.confine(&node.data_dir)?;
        cx.jobs.stop(JOB).await?;
        let record = match record::find(cx, data_dir)? {
            // The node was adopted, the clone never began, or it is undone already.
            CloneState::Absent => return Ok(()),
            CloneState::Started(record) | CloneState::Complete(record) => record,
        };
        let record = Record { undoing: true, ..record };
        record.begin(data_dir)?;
        // The data is no longer needed, so an immediate stop is enough.
        ctl::manager(node).stop(StopMode::Immediate).await?;
        config_file::remove(cx, node)?;
        wal_dir::remove(&cx.config, node)?;
        record.clear(true).await?;
        record.move_back()?;
        record.forget(data_dir)?;
        cx.report.log("pgleap", format!("removed \"{}\"", node.data_dir));
        Ok(())
    }
}
