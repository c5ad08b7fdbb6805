//! Keeps a subscriber up with its publisher, and prepares it for clients. `docs/design/throughput.md` explains the design.
//!
//! | file | job |
//! | --- | --- |
//! | `workers.rs` | samples the apply workers |
//! | `meter.rs` | rates, the bottleneck, and when a remedy is due; no I/O |
//! | `database.rs` | starts and stops the remedies of one database |
//! | `prefetch/` | reads the pages that an apply worker is about to need |
//! | `streams.rs` | splits the tables over several subscriptions |
//! | `settings.rs` | server settings for a long catch-up |
//! | `publisher.rs` | what the publisher's agent contributes |
//! | `prewarm/` | loads the source's hot pages, and gathers statistics, before clients move |

mod database;
mod meter;
pub mod prefetch;
pub mod prewarm;
pub(crate) mod publisher;
pub mod settings;
mod streams;

mod workers;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use pgleap_common::tls::TlsIdentity;
use pgleap_host::fence::pause_window;
use pgleap_host::task::{Scope, Task, table};
use pgleap_postgres::sql;
use pgleap_proto::node::Node;
use pgleap_proto::step::Validate;
use pgleap_proto::traffic::throughput_client::ThroughputClient;
use pgleap_proto::traffic::{ApplyRate, DecodingReply, DecodingRequest};
use pgleap_system::error::{Result, WithContext, required};
use pgleap_system::peer_client;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use database::Database;

/// The length of one measurement.
const ROUND: Duration = Duration::from_secs(1);
/// How long a database lags before the settings are applied, and none does before they are restored.
const SETTINGS_DELAY: Duration = Duration::from_secs(10);

/// One direction of replication, on the subscriber's host.
pub struct Replication {
    /// The agent's state directory.
    pub state_dir: PathBuf,
    /// The operation.
    pub operation: String,
    /// For the connection to the publisher's agent.
    pub tls: TlsIdentity,
    /// Both primaries, the subscription and its databases.
    pub params: Validate,
}

impl Replication {
    fn node(&self) -> Result<&Node> {
        required(&self.params.node, "node")
    }

    async fn connect(&self) -> Result<ThroughputClient<Channel>> {
        let host = &required(&self.params.publisher_node, "publisher_node")?.host;
        peer_client::channel(&self.params.publisher_agent, host, &self.tls).await.map(ThroughputClient::new)
    }

    fn reply<T>(&self, reply: Result<T, tonic::Status>) -> Result<T> {
        let host = &required(&self.params.publisher_node, "publisher_node")?.host;
        reply.map_err(|status| peer_client::refused(host, "could not read the publisher's changes", &status))
    }

    async fn decoding(&self, kept: &mut Option<ThroughputClient<Channel>>) -> Result<DecodingReply> {
        let call = async {
            let mut client = match kept.take() {
                Some(client) => client,
                None => self.connect().await?,
            };
            let reply = self
                .reply(client.decoding(DecodingRequest { node: self.params.publisher_node.clone() }).await)?;
            *kept = Some(client);
            Ok(reply.into_inner())
        };
        timeout(2 * ROUND, call).await.with_context(|| "could not read the publisher's position")?
    }
}

/// How long a measurement may take before the rates count as unknown.
const MAX_RATES_AGE: std::time::Duration = std::time::Duration::from_secs(10);

/// Starts the tasks. `rates` is empty while they are unknown, and on the publisher.
pub fn start(scope: &Scope, replication: Replication, rates: watch::Sender<Vec<ApplyRate>>) {
    let replication = Arc::new(replication);
    scope.spawn(&table::APPLY_RATE, move |scope| Measurement {
        databases: replication
            .params
            .slots
            .iter()
            .map(|slot| Database::new(&scope, &replication, slot))
            .collect(),
        replication: replication.clone(),
        rates: rates.clone(),
        client: None,
        is_tuned: None,
        settled: Instant::now(),
        problem: None,
    });
}

struct Measurement {
    replication: Arc<Replication>,
    databases: Vec<Database>,
    rates: watch::Sender<Vec<ApplyRate>>,
    client: Option<ThroughputClient<Channel>>,
    /// Whether the server has the settings for a catch-up.
    is_tuned: Option<bool>,
    /// When those were last right.
    settled: Instant,
    /// Why they could not be changed.
    problem: Option<String>,
}

#[async_trait]
impl Task for Measurement {
    async fn round(&mut self) -> Result<()> {
        // While a server hangs, the previous rates must not pass for current ones.
        let previous = self.rates.clone();
        let expiry = async {
            tokio::time::sleep(MAX_RATES_AGE).await;
            previous.send_replace(Vec::new());
            std::future::pending().await
        };
        let rates = tokio::select! {
            rates = self.measure() => rates,
            never = expiry => never,
        };
        self.rates.send_replace(rates.clone().unwrap_or_default());
        rates.map(drop)
    }
}

impl Measurement {
    async fn measure(&mut self) -> Result<Vec<ApplyRate>> {
        let Measurement { replication, databases, .. } = self;
        let node = replication.node()?;
        let is_active = databases.iter().any(Database::is_active);
        let mut samples = workers::sample(node, &replication.params.subscription, is_active).await?;
        // Streams are folded without the publisher's agent, and the status reports one that is down.
        let decoding =
            if samples.is_empty() { None } else { replication.decoding(&mut self.client).await.ok() };
        let mut current = Vec::new();
        for database in databases {
            current.extend(database.round(samples.remove(database.name()), decoding.as_ref()));
        }
        let lags = current.iter().any(|rate| rate.is_lagging && rate.rows_per_second > 0);
        if self.is_tuned == Some(lags) {
            self.settled = Instant::now();
        } else if self.settled.elapsed() >= SETTINGS_DELAY && !pause_window::is_active(node) {
            let session = sql::connect_any(node).await?;
            let changed =
                if lags { settings::apply(node, &session).await } else { settings::restore(&session).await };
            self.is_tuned = changed.is_ok().then_some(lags);
            self.settled = Instant::now();
            self.problem = changed.err().map(|error| error.message.clone());
        }
        current.iter_mut().take(1).for_each(|rate| rate.problems.extend(self.problem.clone()));
        Ok(current)
    }
}
