//! `pgleap manual`: manual pages, one for each verb. Packages bring them.

use std::path::PathBuf;

use clap::{Args, CommandFactory};

use super::{Cli, Failure, Outcome};

#[derive(Debug, Args)]
pub struct Manual {
    /// Output directory; created if it does not exist
    dir: PathBuf,
}

impl Manual {
    pub(super) fn run(self) -> Outcome {
        let written = std::fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &self.dir));
        written.map_err(|error| Failure::Refused(format!("{}: {error}", self.dir.display())))
    }
}
