//! Test support: certificates, the fake agent, and a coordinator with fake agents.

mod agent;
pub mod fixture;
pub mod service;
pub mod steps;
mod traffic;

use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use pgleap_common::tls::{Role, TlsFiles, TlsIdentity};

pub use agent::{Behaviour, FakeAgent};
pub use traffic::{Answer, Moved};

use crate::raft::{Alone, Member, Raft, RaftThread};
use pgleap_core::state::State;

/// A CA in a temporary directory.
pub struct Pki(tempfile::TempDir);

impl Pki {
    #[expect(clippy::new_without_default, reason = "it creates files")]
    pub fn new() -> Pki {
        let dir = tempfile::tempdir().unwrap();
        crate::pki::init(&dir.path().join("ca"), Timestamp::now()).unwrap();
        Pki(dir)
    }

    /// Creates a certificate and returns its directory.
    pub fn issue(&self, role: Role, name: &str) -> std::path::PathBuf {
        let out = self.0.path().join(format!("{role}-{name}"));
        crate::pki::issue(&self.0.path().join("ca"), role, name, &out, 1, &[], Timestamp::now()).unwrap();
        out
    }

    pub fn identity(&self, role: Role, name: &str) -> TlsIdentity {
        TlsFiles::in_directory(&self.issue(role, name)).load().unwrap()
    }
}

/// Opens a single-member group.
pub fn open_raft(data_dir: &Path) -> (Raft, RaftThread) {
    Raft::open(data_dir, &Member::alone(1), Alone).unwrap()
}

/// Waits until the state meets the condition.
pub async fn until(raft: &Raft, what: &str, condition: impl Fn(&State) -> bool) {
    let mut view = raft.watch();
    let reached =
        tokio::time::timeout(Duration::from_secs(20), view.wait_for(|view| condition(&view.state))).await;
    if !matches!(reached, Ok(Ok(_))) {
        panic!("timed out waiting for: {what}; the state is {:#?}", raft.latest().state.operations);
    }
}

/// Polls until the condition holds. For conditions without a notification.
pub async fn poll(what: &str, condition: impl Fn() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    while !condition() {
        assert!(tokio::time::Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
