//! Starts and stops the remedies of one database. Each runs in a task of its own, which ends when this value is dropped.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use pgleap_host::fence::pause_window;
use pgleap_host::task::Scope;
use pgleap_proto::step::DatabaseSlot;
use pgleap_proto::traffic::{ApplyRate, DecodingReply};
use pgleap_system::error::redact::redacted;
use pgleap_system::error::{Result, WithContext};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

use super::meter::{Meter, Reading};
use super::streams::{self, Load};
use super::workers::Sample;
use super::{Replication, prefetch};

/// Prefetching ends when it has been of no use for this long. A start makes the publisher read WAL again.
const PREFETCH_LINGER: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(5);

pub(super) struct Database {
    replication: Arc<Replication>,
    slot: DatabaseSlot,
    started: Instant,
    meter: Meter,
    /// With the last time at which it was of use.
    prefetch: Option<(AbortOnDropHandle<Result<()>>, Instant)>,
    prefetch_failure: Option<(String, Instant)>,
    load: watch::Sender<Load>,
    streams_problem: watch::Receiver<Option<String>>,
    _streams: DropGuard,
}

impl Database {
    pub fn new(scope: &Scope, replication: &Arc<Replication>, slot: &DatabaseSlot) -> Database {
        let ((load, loads), (problems, streams_problem)) =
            (watch::channel(Load::default()), watch::channel(None));
        let (scope, guard) =
            scope.child(&scope.operation, &format!("{}/{}", scope.name, slot.database), None);
        streams::start(&scope, replication.clone(), slot.clone(), loads, problems);
        Database {
            replication: replication.clone(),
            slot: slot.clone(),
            started: Instant::now(),
            meter: Meter::default(),
            prefetch: None,
            prefetch_failure: None,
            load,
            streams_problem,
            _streams: guard,
        }
    }

    pub fn name(&self) -> &str {
        &self.slot.database
    }

    pub fn is_active(&self) -> bool {
        self.meter.is_active()
    }

    /// Without a sample, this cluster is the publisher.
    pub fn round(&mut self, sample: Option<Sample>, decoding: Option<&DecodingReply>) -> Option<ApplyRate> {
        let workers = sample.as_ref().map(|sample| sample.workers.clone()).unwrap_or_default();
        let reading = sample.zip(decoding).and_then(|(sample, decoding)| {
            Some(Reading {
                at: self.started.elapsed(),
                sample,
                written: decoding.lsn,
                slot: *decoding.slots.get(&self.slot.slot)?,
            })
        });
        let (is_known, streams) = (reading.is_some(), workers.len() as u32);
        match reading {
            Some(reading) => self.meter.push(reading),
            None => self.meter = Meter::default(),
        }
        // Starting and ending sessions would lengthen the pause. The lookups need a superuser.
        if !self.replication.node().is_ok_and(|node| node.is_remote() || pause_window::is_active(node)) {
            self.control_prefetch();
        }
        let Database { meter, .. } = &*self;
        self.load.send_replace(Load {
            workers,
            is_active: meter.is_active(),
            is_loaded: meter.is_loaded(),
            is_cpu_bound: meter.needs_streams(),
        });
        let failure = self
            .prefetch_failure
            .as_ref()
            .filter(|_| meter.rate.is_lagging)
            .map(|(message, _)| message.clone());
        // Without a lag, prefetching cannot get ahead, and the worker seems fully occupied.
        let proven = meter.rate.peak_rows_per_second as f64 / meter.rate.rows_per_second.max(1) as f64;
        let is_understated = self.prefetch.is_some() && !meter.rate.is_lagging;
        is_known.then(|| ApplyRate {
            headroom: meter.rate.headroom.map(|times| if is_understated { times.max(proven) } else { times }),
            database: self.name().to_owned(),
            streams,
            is_prefetching: self.prefetch.is_some(),
            problems: failure.into_iter().chain(self.streams_problem.borrow().clone()).collect(),
            ..meter.rate.clone()
        })
    }

    fn control_prefetch(&mut self) {
        let Some((task, useful)) = &mut self.prefetch else {
            if self.meter.needs_prefetch()
                && self.prefetch_failure.as_ref().is_none_or(|(_, at)| at.elapsed() >= RETRY_DELAY)
            {
                let (replication, slot) = (self.replication.clone(), self.slot.clone());
                tracing::info!(database = slot.database, "starting to prefetch");
                let task = tokio::spawn(async move { prefetch::run(&replication, &slot).await });
                self.prefetch = Some((AbortOnDropHandle::new(task), Instant::now()));
            }
            return;
        };
        if let Some(ended) = task.now_or_never() {
            let error = ended.with_context(|| "it terminated abnormally").flatten().err();
            let reason = error.map(|error| redacted(format!("could not prefetch: {}", error.message)));
            tracing::warn!(database = self.slot.database, reason, "prefetching has ended");
            (self.prefetch, self.prefetch_failure) = (None, reason.zip(Some(Instant::now())));
        } else if self.meter.gains_from_prefetch() {
            (*useful, self.prefetch_failure) = (Instant::now(), None);
        } else if useful.elapsed() >= PREFETCH_LINGER {
            self.prefetch = None;
        }
    }
}
