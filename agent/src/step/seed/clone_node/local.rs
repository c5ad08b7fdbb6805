//! Copies a running node on the same host with PostgreSQL's low-level backup API. Where the file system has reflinks
//! (XFS, btrfs), the files share their blocks, and the time hardly depends on their size.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;
use std::sync::Arc;

use pgleap_common::pg_version::Feature;
use pgleap_common::slot::{Purpose, SlotName};
use pgleap_host::pg::data_dir::{entries, in_tablespace};
use pgleap_host::pg::marker;
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_system::context::Context;
use pgleap_system::durable;
use pgleap_system::error::{Result, WithContext};

use super::preflight::{Origin, megabytes};
use crate::replication::copy::meter::{Amount, Meter};

/// Directories whose contents a base backup omits. The WAL is copied afterwards.
const EMPTIED: [&str; 8] = [
    "pg_dynshmem",
    "pg_notify",
    "pg_replslot",
    "pg_serial",
    "pg_snapshots",
    "pg_stat_tmp",
    "pg_subtrans",
    "pg_wal",
];
/// The beginnings of names that it omits. The control file is copied last.
const OMITTED: [&str; 9] = [
    "backup_label",
    "backup_manifest",
    "current_logfiles",
    "pg_control",
    "pg_internal.init",
    "pgsql_tmp",
    "postmaster.",
    "tablespace_map",
    marker::FILE,
];

/// The most bytes between two checks of the rate limit.
const CHUNK_BYTES: u64 = 8 << 20;

pub(super) async fn copy(
    cx: &Context,
    neighbor: &Node,
    node: &Node,
    origin: &Origin,
    max_rate: Option<u64>,
) -> Result<()> {
    let context = || format!("could not copy node {} to \"{}\"", neighbor.name, node.data_dir);
    let (from, to) = (cx.confine(&neighbor.data_dir)?, Path::new(&node.data_dir));
    // The slot and the backup end with the session.
    let session = sql::connect_any(neighbor).await?;
    session.batch_execute(&SlotName::Session(Purpose::Clone).create(false)).await.with_context(context)?;
    let (start, stop) = match session.version().has(Feature::BackupStart) {
        true => ("pg_backup_start('pgleap', true)", "pg_backup_stop(false)"),
        false => ("pg_start_backup('pgleap', true, false)", "pg_stop_backup(false, false)"),
    };
    let start = format!("SELECT {start}::text AS lsn, pg_size_bytes(current_setting('wal_segment_size'))");
    let started = session.query_one(&start, &[]).await.with_context(context)?;
    let total = origin.bytes + origin.tablespaces.iter().map(|space| space.bytes).sum::<u64>();
    let meter = &Meter::new(Amount::default(), max_rate.unwrap_or(0));
    let mode = from.metadata().with_context(context)?.permissions().mode();
    let mut copier = Copier { cx, mode, meter: Some(meter), total, done: 0, shared: 0 };
    tokio::select! {
        biased;
        Err(error) = meter.run(&cx.config.state_dir, &cx.operation, &node.name, drop) => return Err(error),
        copied = copier.data(neighbor, to, origin) => copied.with_context(context)?,
    }
    copier.meter = None;
    let stopped = session
        .query_one(&format!("SELECT lsn::text, labelfile FROM {stop}"), &[])
        .await
        .with_context(context)?;
    durable::write(&to.join("backup_label"), stopped.get::<_, &str>(1).as_bytes()).with_context(context)?;
    let size = started.get::<_, i64>(1).unsigned_abs();
    let [first, last] = [sql::lsn(&started, "lsn")?.0, sql::lsn(&stopped, "lsn")?.0 - 1]
        .map(|lsn| format!("{:08X}{:08X}", lsn >> 32, (lsn & 0xFFFF_FFFF) / size));
    copier.wal(&from.join("pg_wal"), &to.join("pg_wal"), &first, &last).await.with_context(context)?;
    cx.report.log(
        "pgleap",
        format!(
            "copied {} from node {} on this host, {} of it by reflink",
            megabytes(copier.done),
            neighbor.name,
            megabytes(copier.shared)
        ),
    );
    Ok(())
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

struct Copier<'a> {
    cx: &'a Context,
    /// `None` for the WAL, which `pg_basebackup` does not limit either.
    meter: Option<&'a Meter>,
    /// Of directories. With `initdb --allow-group-access`, the group can read everything.
    mode: u32,
    total: u64,
    done: u64,
    shared: u64,
}

impl Copier<'_> {
    async fn data(&mut self, neighbor: &Node, to: &Path, origin: &Origin) -> io::Result<()> {
        let from = Path::new(&neighbor.data_dir);
        self.directory(from, to).await?;
        for link in entries(&from.join("pg_tblspc"))?.iter().filter(|path| path.is_symlink()) {
            let location = fs::read_link(link)?;
            let space = origin.tablespaces.iter().find(|space| {
                space.oid.map_or(Path::new(&space.from) == location, |oid| oid.to_string() == name(link))
            });
            let target = Path::new(
                &space
                    .ok_or_else(|| {
                        io::Error::other(format!("tablespace \"{}\" is not mapped", location.display()))
                    })?
                    .to,
            );
            for directory in in_tablespace(neighbor, link)? {
                self.directory(&directory, &target.join(name(&directory))).await?;
            }
            let own = to.join("pg_tblspc").join(name(link));
            symlink(target, &own)?;
            durable::sync_parent(&own)?;
        }
        durable::write(&to.join("global/pg_control"), &fs::read(from.join("global/pg_control"))?)
    }

    /// Copies the history files and these segments, of any timeline.
    async fn wal(&mut self, from: &Path, to: &Path, first: &str, last: &str) -> io::Result<()> {
        for path in entries(from)? {
            let name = name(&path);
            if name.ends_with(".history")
                || name.len() == 24 && name.get(8..).is_some_and(|segment| (first..=last).contains(&segment))
            {
                self.file(&path, &to.join(name)).await?;
            }
        }
        File::open(to)?.sync_all()
    }

    fn create_directory(&self, path: &Path) -> io::Result<()> {
        durable::private_directory(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(self.mode))
    }

    async fn directory(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.create_directory(to)?;
        for path in entries(from)? {
            let (name, target) = (name(&path), to.join(path.file_name().unwrap_or_default()));
            if OMITTED.iter().any(|start| name.starts_with(start)) {
                continue;
            }
            // The server removes files meanwhile, and recovery does the same.
            let kind = match path.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?.file_type(),
            };
            if EMPTIED.contains(&name.as_str()) {
                self.create_directory(&target)?;
            } else if kind.is_dir() {
                Box::pin(self.directory(&path, &target)).await?;
            } else if kind.is_file() {
                self.file(&path, &target).await?;
            }
        }
        File::open(to)?.sync_all()
    }

    async fn file(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let source = match File::open(from) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            source => source?,
        };
        // Opened here, so that nothing is created after the step has been cancelled.
        let target = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to)?;
        target.set_permissions(fs::Permissions::from_mode(self.mode & 0o640))?;
        let files = Arc::new((source, target));
        let is_shared =
            blocking(&files, |source, target| Ok(rustix::fs::ioctl_ficlone(target, source).is_ok())).await?;
        let mut is_complete = is_shared;
        while !is_complete {
            let bytes =
                blocking(&files, |source, mut target| io::copy(&mut source.take(CHUNK_BYTES), &mut target))
                    .await?;
            if let Some(meter) = self.meter {
                meter.pass(bytes).await;
            }
            is_complete = bytes < CHUNK_BYTES;
        }
        let bytes =
            blocking(&files, |_, target| target.sync_all().and_then(|()| target.metadata())).await?.len();
        self.done += bytes;
        self.shared += if is_shared { bytes } else { 0 };
        if bytes >= 1 << 20 {
            self.cx.report.progress(self.done, self.total.max(self.done), "bytes", "copying");
        }
        Ok(())
    }
}

async fn blocking<T: Send + 'static>(
    files: &Arc<(File, File)>,
    work: fn(&File, &File) -> io::Result<T>,
) -> io::Result<T> {
    let files = files.clone();
    tokio::task::spawn_blocking(move || work(&files.0, &files.1)).await?
}
