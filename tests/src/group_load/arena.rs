//! The environment of the benchmark: a temporary directory, the `pgleap` program, and the certificates of one
//! fleet.

use std::path::PathBuf;

use anyhow::Result;
use jiff::Timestamp;
use pgleap_common::tls::{Role, TlsFiles, TlsIdentity};
use pgleap_coordinator::pki;

use crate::harness::Base;

/// One directory for any number of groups and swarms, which run one after another.
#[derive(Debug)]
pub struct Arena {
    /// The directory. Dropping it terminates all remaining processes.
    pub base: Base,
    /// The `pgleap` program.
    pub pgleap: PathBuf,
}

impl Arena {
    /// Creates the directory and the CA, and copies the program to a place where the fleet's user can run it.
    pub fn make() -> Result<Arena> {
        let base = Base::new()?;
        base.install(&["pgleap"])?;
        pki::init(&base.make_dir("pki")?.join("ca"), Timestamp::now())?;
        let pgleap = base.join("bin/pgleap");
        Ok(Arena { base, pgleap })
    }

    /// Returns the directory with the certificate of this holder. Issues the certificate at the first call.
    pub fn issued(&self, role: Role, name: &str) -> Result<PathBuf> {
        let out = self.base.join(format!("pki/{role}-{name}"));
        if !out.exists() {
            let days = pki::CERTIFICATE_DAYS;
            pki::issue(&self.base.join("pki/ca"), role, name, &out, days, &[], Timestamp::now())?;
            let files = ["ca.crt", "tls.crt", "tls.key"].map(|file| out.join(file));
            files.iter().chain([&out]).try_for_each(|path| self.base.user.own(path))?;
        }
        Ok(out)
    }

    /// Like [`Arena::issued`], but loads the certificate.
    pub fn identity(&self, role: Role, name: &str) -> Result<TlsIdentity> {
        Ok(TlsFiles::in_directory(&self.issued(role, name)?).load()?)
    }
}
