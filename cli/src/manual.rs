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
            Diagnostic::unspecified(format!(
                "could not write man pages to \"{}\": {error}",
                self.dir.display()
            ))
            .into()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_a_page_for_every_subcommand() {
        let dir = tempfile::tempdir().unwrap();
        Manual { dir: dir.path().join("man") }.run().unwrap();
        let page = |name: &str| std::fs::read_to_string(dir.path().join(format!("man/{name}.1"))).unwrap();
        assert!(page("pgleap").contains("PGLEAP_COORDINATOR"));
        for subcommand in Cli::command().get_subcommands() {
            assert!(page(&format!("pgleap-{}", subcommand.get_name())).contains(".SH SYNOPSIS"));
        }
        assert!(page("pgleap-fleet-apply").contains("FILE"));
    }
}
