//! The directories that the agent gets, and whether Patroni's user can create and change what it has to.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, eaccess, geteuid};
use pgleap_proto::fleet::Finding;
use pgleap_system::error::Result;

use super::clients::Pooler;
use super::findings::Topic;
use super::member::Member;
use super::pgbackrest::PgBackRest;
use super::{DIRECTORY, parent, refusal, word};

#[derive(Debug, Default)]
pub(super) struct Access {
    /// The agent's `roots`.
    pub roots: BTreeSet<PathBuf>,
    /// The other paths that it must write.
    pub writable: BTreeSet<PathBuf>,
}

fn is_writable(path: &Path) -> bool {
    eaccess(path, AccessFlags::W_OK).is_ok()
}

fn can_create(user: &str, path: &str) -> Result<()> {
    if Path::new(path).ancestors().find(|path| path.exists()).is_some_and(is_writable) {
        return Ok(());
    }
    Err(refusal(
        format!("user {user} cannot create directory \"{path}\""),
        format!("Run: install -d -o {user} -m 700 {path}. Or choose another one with prepare_directories."),
    ))
}

/// `pairs` has each old directory with a new one.
pub(super) fn access(
    member: &Member,
    pairs: &[(&str, &str)],
    poolers: &[Pooler],
    backup: &PgBackRest,
    findings: &mut Vec<Finding>,
) -> Access {
    let (user, mut roots) = (&member.service.user, BTreeSet::new());
    let mut attempt = |result| Topic::Host.attempt(result, findings);
    for (old, new) in pairs.iter().filter(|(old, _)| !old.is_empty()) {
        // One mount in the agent's sandbox, so that hard links work.
        let shared = Path::new(new).ancestors().skip(1).find(|path| Path::new(old).starts_with(path));
        match shared.filter(|path| *path != "/") {
            Some(shared) => roots.extend([shared.to_owned()]),
            None => roots.extend([old, new].map(|path| parent(*path).to_owned())),
        }
        attempt(can_create(user, new));
    }
    for counterpart in &backup.counterparts {
        attempt(can_create(user, &counterpart.directory));
    }
    if roots.remove(Path::new("/")) {
        attempt(Err(refusal(
            "a data directory or tablespace is directly in \"/\"",
            "Move it, or write the files yourself; see docs/patroni.md.",
        )));
    }
    let wal = pgleap_postgres::LocalHost::wal_dir_in(Path::new(&member.node.data_dir));
    roots.extend(wal.read_link().ok().filter(|path| path.is_absolute()));
    roots.extend(
        poolers.iter().flat_map(|pooler| &pooler.installed.files).map(|file| parent(file).to_owned()),
    );

    let mut files = vec![PathBuf::from(&member.service.file)];
    for pooler in poolers {
        files.push(pooler.installed.files[0].clone());
        files.extend((!pooler.local_auth_users.is_empty()).then(|| pooler.installed.auth_file()));
    }
    let mut writable = BTreeSet::from_iter(files.iter().map(|file| parent(file).to_owned()));
    let options = backup.options.iter().map(|one| &one.file);
    writable.extend(
        options.clone().map(|file| if is_writable(parent(file)) { parent(file) } else { file }.to_owned()),
    );
    files.extend(options.cloned());
    files.retain(|file| file.metadata().is_ok_and(|found| found.uid() != geteuid().as_raw()));
    let foreign = writable.iter().filter(|path| !is_writable(path)).chain(&files);
    let foreign = BTreeSet::from_iter(foreign.map(|path| path.to_string_lossy()));
    if !foreign.is_empty() {
        attempt(Err(refusal(
            format!("user {user} must own {}, which the agent changes", Vec::from_iter(foreign).join(", ")),
            "Change the owner with chown. Move a file that is directly in a system directory, such as /etc, to one of its own, and leave a link.",
        )));
    }
    writable.extend([DIRECTORY, &member.node.socket_dir].map(PathBuf::from));
    writable
        .extend(member.settings.get("log_directory").map(PathBuf::from).filter(|path| path.is_absolute()));
    writable.extend(backup.local.iter().map(PathBuf::from));
    // As a mount point of its own, a directory could not move with the links.
    writable.retain(|path| {
        !roots.iter().any(|root| path.canonicalize().is_ok_and(|real| real.starts_with(root)))
    });
    attempt(roots.union(&writable).try_for_each(|path| word(&path.to_string_lossy()).map(drop)));
    Access { roots, writable }
}
