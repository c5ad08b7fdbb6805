//! Measures request latency while all operations run. Three loops run beside the load,
//! each with one request at a time:
//!
//! - `commit` sends `switch-reads` for the probe, back and forth. The reply comes after the leader has
//!   confirmed with a round of heartbeats that it leads, a majority has the entry on disk, and the leader has
//!   applied it.
//! - `status` asks for one operation. This is a linearizable read, and includes the lag of its subscriptions.
//! - `status of all` asks the same for every operation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use pgleap_proto::fleet::SwitchReadsRequest;
use tokio::sync::watch;

use super::layout::PROBE;
use super::operator::{Operator, request_id};

/// Pauses between two requests of each loop.
const COMMIT_INTERVAL: Duration = Duration::from_millis(25);
const STATUS_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_ALL_INTERVAL: Duration = Duration::from_secs(1);

/// Latencies, in milliseconds.
#[derive(Debug, Clone, Default)]
pub struct Latencies {
    /// Times for a small change.
    pub commit: Vec<f64>,
    /// Times for the status of one operation.
    pub status: Vec<f64>,
    /// Times for the status of all operations.
    pub all: Vec<f64>,
}

/// Sends requests until [`Probe::end`].
#[derive(Debug)]
pub struct Probe {
    stop: watch::Sender<bool>,
    task: tokio::task::JoinHandle<Result<Latencies>>,
}

impl Probe {
    /// Starts to send requests.
    pub fn begin(operator: Arc<Operator>) -> Probe {
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(async move {
            let (commit, status, all) = tokio::join!(
                repeat(COMMIT_INTERVAL, stopped.clone(), |turn| set_reads(&operator, turn)),
                repeat(STATUS_INTERVAL, stopped.clone(), |_| async {
                    operator.status(PROBE).await.map(drop)
                }),
                repeat(STATUS_ALL_INTERVAL, stopped.clone(), |_| async {
                    operator.status("").await.map(drop)
                }),
            );
            Ok(Latencies { commit: commit?, status: status?, all: all? })
        });
        Probe { stop, task }
    }

    /// Stops, and returns the latencies.
    pub async fn end(self) -> Result<Latencies> {
        self.stop.send_replace(true);
        self.task.await?
    }
}

async fn set_reads(operator: &Operator, turn: u32) -> Result<()> {
    let request = SwitchReadsRequest {
        name: PROBE.into(),
        percent: turn % 100,
        request_id: request_id(),
        ..Default::default()
    };
    let reply = operator.call("switch-reads", |mut client| {
        let request = request.clone();
        async move { client.switch_reads(request).await }
    });
    reply.await.map(drop)
}

async fn repeat<F, Fut>(interval: Duration, stopped: watch::Receiver<bool>, mut call: F) -> Result<Vec<f64>>
where
    F: FnMut(u32) -> Fut,
    Fut: Future<Output = Result<()>>,
{
    let mut took = Vec::new();
    let mut next = tokio::time::interval(interval);
    next.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for turn in 0.. {
        next.tick().await;
        if *stopped.borrow() {
            break;
        }
        let start = Instant::now();
        call(turn).await?;
        took.push(start.elapsed().as_secs_f64() * 1000.0);
    }
    Ok(took)
}
