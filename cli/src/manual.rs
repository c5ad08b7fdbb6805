//! `pgleap manual`: writes the man pages that the packages install.

use std::path::PathBuf;

use clap::{Args, CommandFactory};
use pgleap_proto::Diagnostic;

use super::{Cli, Outcome};

#[derive(Debug, Args)]
pub struct Manual {
    /// Output directory; created if it does not exist
    dir: PathBuf,
}

impl Manual {
    pub(super) fn run(self) -> Outcome {
        let written = std::fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &self.dir));
        written.map_err(|error| {
            Diagnostic::unspecified(format!("could not write man pages to \"{}\": {error}", self.dir.display())).into()
        })
    }
}
