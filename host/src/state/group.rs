//! Makes an agent forget its group of coordinators, so that another group can take over. This is what
//! `pgleap-agent forget-group` does, on a host whose agent is stopped.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use pgleap_system::config::AgentConfig;
use pgleap_system::error::StepError;
use pgleap_system::jobs::{JobStatus, Jobs};
use pgleap_system::report::Reporter;

use crate::state::fencing_tokens;
use crate::state::journal::{Journal, JournalError};

/// Why the group was not forgotten.
#[derive(Debug, thiserror::Error)]
pub enum ForgetError {
    /// The journal cannot be read, or is in use.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// No agent has ever run here.
    #[error(
        "\"{0}\" does not exist: no agent has run with this state_dir yet, so there is no group to forget"
    )]
    NoJournal(PathBuf),
    /// A program of a step still runs.
    #[error(
        "cannot forget the group while {0} is running. Wait for it to finish or terminate it, then retry."
    )]
    JobRunning(String),
    /// Steps were accepted and have not ended.
    #[error(
        "cannot forget the group because it would resume interrupted steps: {0}. Check what these steps have changed \
         on this host, then run the command again with --abandon-steps."
    )]
    Interrupted(String),
    /// The state of the jobs is unknown.
    #[error(transparent)]
    Jobs(#[from] StepError),
    /// A directory cannot be read.
    #[error("could not read directory \"{path}\": {source}")]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

/// Forgets the group and returns it, if there was one. Fails while the agent or a program of a step is running,
/// and if steps were interrupted, unless `abandon_steps` is set.
pub fn forget(config: &AgentConfig, abandon_steps: bool) -> Result<Option<String>, ForgetError> {
    let state_dir = &config.state_dir;
    if !state_dir.join(crate::state::journal::FILE_NAME).exists() {
        return Err(ForgetError::NoJournal(state_dir.join(crate::state::journal::FILE_NAME)));
    }
    let journal = Journal::open(state_dir)?;
    if let Some(job) = running(&state_dir.join("jobs"))? {
        return Err(ForgetError::JobRunning(job));
    }
    // Leaves out the records of fencing tokens, which never end.
    let interrupted = journal.unfinished()?.into_iter().filter(|(_, step)| step != fencing_tokens::STEP);
    let interrupted: Vec<String> =
        interrupted.map(|(operation, step)| format!("{step} of operation {operation}")).collect();
    if !interrupted.is_empty() && !abandon_steps {
        return Err(ForgetError::Interrupted(interrupted.join(", ")));
    }
    Ok(journal.forget_group()?)
}

/// Describes a running job of any step.
fn running(jobs: &Path) -> Result<Option<String>, ForgetError> {
    for operation in directories(jobs)? {
        for step in directories(&operation)? {
            let jobs = Jobs::new(step.clone(), Reporter::default());
            for name in jobs.names()? {
                if jobs.status(&name)? == JobStatus::Running {
                    return Ok(Some(format!("job \"{}\"", step.join(name).display())));
                }
            }
        }
    }
    Ok(None)
}

fn directories(path: &Path) -> Result<Vec<PathBuf>, ForgetError> {
    let failed = |source| ForgetError::Directory { path: path.to_owned(), source };
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let paths = paths.collect::<io::Result<Vec<_>>>().map_err(failed)?;
    Ok(paths.into_iter().filter(|path| path.is_dir()).collect())
}
