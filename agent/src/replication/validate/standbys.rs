//! Moves the reads of large tables from the publisher to one of its standbys. The standby first replays up to the
//! primary's current position, so its reply is one that the primary could have given. After any failure, the primary
//! serves the read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use pgleap_host::task::lock;
use pgleap_proto::agent::standby_read::Stage;
use pgleap_proto::agent::{HashRowsReply, HashRowsRequest, PageRange, StandbyRead};
use pgleap_proto::node::Node;
use pgleap_system::error::{Result, StepError, required};
use tokio::time::{Instant, timeout};

use super::side::Source;

/// A standby is not used for this multiple of the time that a failed read took, and at least for `MIN_REST`.
const REST_FACTOR: u32 = 10;
const MIN_REST: Duration = Duration::from_secs(10);
/// How much longer than its snapshot a read may take, if the standby hangs.
const READ_MARGIN: Duration = Duration::from_secs(30);

/// The standbys of the publisher.
#[derive(Default)]
pub struct Standbys {
    schema: String,
    all: Vec<(Node, Box<dyn Source>)>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// By node: the latest error, and when to try again.
    failures: BTreeMap<String, (StepError, Instant)>,
    /// The databases in which the primary may have created functions.
    databases: BTreeSet<String>,
    reads: u64,
    reads_of_primary: u64,
}

impl Standbys {
    /// `schema` is pgleap's.
    pub fn new(schema: &str) -> Standbys {
        Standbys { schema: schema.to_owned(), ..Standbys::default() }
    }

    /// Adds a standby, or the reason why it cannot be used.
    pub fn add(&mut self, node: &Node, source: Result<Box<dyn Source>>) {
        match source {
            Ok(source) => self.all.push((node.clone(), source)),
            Err(error) => drop(lock(&self.state).failures.insert(node.name.clone(), (error, Instant::now()))),
        }
    }

    /// Has `read` send the primary's request to a standby. `None`: none has served it.
    pub(super) async fn read<'a, T, F: Future<Output = Result<(T, HashRowsReply)>>>(
        &'a self,
        primary: &dyn Source,
        request: &HashRowsRequest,
        read: impl Fn(&'a dyn Source, HashRowsRequest) -> F,
    ) -> Option<(T, HashRowsReply)> {
        lock(&self.state).reads += 1;
        for (node, source) in &self.all {
            let started = Instant::now();
            if lock(&self.state).failures.get(&node.name).is_some_and(|(_, until)| started < *until) {
                continue;
            }
            let outcome = async {
                let standby = Some(self.prepare(primary, request).await?);
                read(
                    source.as_ref(),
                    HashRowsRequest { node: Some(node.clone()), standby, ..request.clone() },
                )
                .await
            };
            let error = match timeout(Duration::from_millis(request.timeout_ms) + READ_MARGIN, outcome).await
            {
                Ok(Ok(read)) if read.1.storage.is_some() => return Some(read),
                Ok(Ok(_)) => StepError::unspecified("the read took too long"),
                Ok(Err(error)) => error,
                Err(_) => StepError::unspecified("the node does not respond"),
            };
            tracing::info!(%error, node = node.name, "could not read a standby");
            let until = Instant::now() + MIN_REST.max(started.elapsed() * REST_FACTOR);
            lock(&self.state).failures.insert(node.name.clone(), (error, until));
        }
        lock(&self.state).reads_of_primary += 1;
        None
    }

    /// Asks the primary for its position and the table's version, which reads no row.
    async fn prepare(&self, primary: &dyn Source, request: &HashRowsRequest) -> Result<StandbyRead> {
        lock(&self.state).databases.insert(request.database.clone());
        let standby = Some(self.at(Stage::Prepare));
        let probe = HashRowsRequest { pages: Some(PageRange::default()), standby, ..request.clone() };
        let reply = primary.hash_rows(probe).await?;
        let version = required(&reply.storage, "storage")?.version.clone();
        Ok(StandbyRead { min_lsn: reply.lsn, version, ..self.at(Stage::Read) })
    }

    fn at(&self, stage: Stage) -> StandbyRead {
        StandbyRead { schema: self.schema.clone(), stage: stage.into(), ..StandbyRead::default() }
    }

    /// Drops the functions, and returns a note if the primary had to serve reads instead of a standby.
    pub(super) async fn end(&self, node: &Node, primary: &dyn Source) -> Option<String> {
        let State { failures, databases, reads, reads_of_primary, .. } =
            std::mem::take(&mut *lock(&self.state));
        for database in databases {
            let (node, standby) = (Some(node.clone()), Some(self.at(Stage::End)));
            if let Err(error) =
                primary.hash_rows(HashRowsRequest { node, database, standby, ..Default::default() }).await
            {
                tracing::warn!(%error, "the functions for reads on standbys remain until the operation ends");
            }
        }
        let (name, (error, _)) = failures.first_key_value().filter(|_| reads_of_primary > 0)?;
        Some(format!(
            "the primary served {reads_of_primary} of {reads} reads of large tables, because standby {name} failed: {}",
            error.message
        ))
    }
}
