//! Copies the schema snapshots of a primary to the hosts of its standbys, so that they survive a failover.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::time::UNIX_EPOCH;

use pgleap_host::state::records;
use pgleap_proto::agent::definitions_request::State;
use pgleap_proto::agent::peer_client::PeerClient;
use pgleap_proto::agent::{SchemaSnapshotReply, SchemaSnapshotRequest};
use pgleap_proto::node::Node;
use pgleap_system::blocking::off_runtime;
use pgleap_system::error::{Result, StepError, WithContext, required};
use pgleap_system::peer_client;
use tonic::transport::Channel;

use super::kept::{self, SchemaSnapshot};

/// The most bytes in one reply.
const CHUNK_BYTES: u64 = 1024 * 1024;

/// On the primary's host: reads a part of a snapshot's file.
pub async fn answer(state_dir: &Path, request: SchemaSnapshotRequest) -> Result<SchemaSnapshotReply> {
    let name = kept::name(request.state(), required(&request.node, "node")?);
    let path = records::path::<SchemaSnapshot>(state_dir, &request.operation, &name)?;
    off_runtime(move || match read(&path, &request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(SchemaSnapshotReply::default()),
        reply => reply.with_context(|| format!("could not read file \"{}\"", path.display())),
    })
    .await
}

fn read(path: &Path, request: &SchemaSnapshotRequest) -> io::Result<SchemaSnapshotReply> {
    let (mut file, mut data) = (File::open(path)?, Vec::new());
    let modified = file.metadata()?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    let version = modified.as_nanos().to_string();
    if version != request.known_version {
        file.seek(SeekFrom::Start(request.offset))?;
        file.take(CHUNK_BYTES).read_to_end(&mut data)?;
    }
    Ok(SchemaSnapshotReply { version, data })
}

/// The copies on the host of one standby.
pub struct Copies<'a> {
    /// The state directory of the standby's agent.
    pub state_dir: &'a Path,
    /// The operation.
    pub operation: &'a str,
    /// The primary of the standby's cluster.
    pub primary: &'a Node,
    /// The standby, under whose name the copies are stored.
    pub standby: &'a Node,
}

impl Copies<'_> {
    /// Brings the copies up to date. Returns the version of the latest takeover, to be passed as `known` next time.
    pub async fn update(&self, peer: &mut PeerClient<Channel>, known: &str) -> Result<String> {
        // These never change.
        for state in [State::OldAtConversion, State::NewAtConversion] {
            if !kept::is_kept(self.state_dir, self.operation, state, self.standby) {
                self.copy(peer, state, "").await?;
            }
        }
        let version = self.copy(peer, State::AtTakeover, known).await?;
        if version.is_empty()
            && kept::is_kept(self.state_dir, self.operation, State::AtTakeover, self.standby)
        {
            kept::remove(self.state_dir, self.operation, State::AtTakeover, self.standby)?;
        }
        Ok(version)
    }

    /// Returns the snapshot's version, which is empty if the primary has none.
    async fn copy(&self, peer: &mut PeerClient<Channel>, state: State, known: &str) -> Result<String> {
        let context = "could not read a schema snapshot";
        let (mut json, mut version) = (Vec::<u8>::new(), String::new());
        loop {
            let request = SchemaSnapshotRequest {
                node: Some(self.primary.clone()),
                operation: self.operation.to_owned(),
                state: state.into(),
                offset: json.len() as u64,
                known_version: known.to_owned(),
            };
            let reply = peer.schema_snapshot(request).await;
            let reply = reply
                .map_err(|status| peer_client::refused(&self.primary.host, context, &status))?
                .into_inner();
            if !json.is_empty() && reply.version != version {
                return Err(StepError::unspecified(format!("{context}: it was replaced meanwhile")));
            }
            version = reply.version;
            if reply.data.is_empty() {
                break;
            }
            json.extend(reply.data);
        }
        if !json.is_empty() {
            let (state_dir, operation) = (self.state_dir.to_owned(), self.operation.to_owned());
            let name = kept::name(state, self.standby);
            let _saving = kept::SAVING.lock().await;
            off_runtime(move || {
                let snapshot: SchemaSnapshot = serde_json::from_slice(&json).with_context(|| context)?;
                records::save_compact(&state_dir, &operation, &name, &snapshot)
            })
            .await?;
        }
        Ok(version)
    }
}
