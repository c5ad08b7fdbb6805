//! A page of metrics for Prometheus.

mod catalogue;

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use http_body_util::Full;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

pub use catalogue::{AGENT, COORDINATOR, Metric};

type Labels = Vec<(String, String)>;

/// Histograms of durations from a millisecond to half a minute. Clones share their counts.
#[derive(Debug, Clone)]
pub struct Durations(Family<Labels, Histogram>);

impl Default for Durations {
    fn default() -> Durations {
        Durations(Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 16))))
    }
}

impl Durations {
    /// Records one duration.
    pub fn observe(&self, labels: &[(&str, &str)], took: std::time::Duration) {
        self.0.get_or_create(&owned(labels)).observe(took.as_secs_f64());
    }
}

/// Series by the name of their metric.
#[derive(Debug, Default)]
pub struct Page {
    gauges: BTreeMap<&'static str, Family<Labels, Gauge<f64, AtomicU64>>>,
    counters: BTreeMap<&'static str, Family<Labels, Counter>>,
    histograms: BTreeMap<&'static str, Durations>,
}

impl Page {
    /// Sets a gauge.
    pub fn set(&mut self, name: &'static str, labels: &[(&str, &str)], value: f64) {
        self.gauges.entry(name).or_default().get_or_create(&owned(labels)).set(value);
    }

    /// Adds to a counter.
    pub fn count(&mut self, name: &'static str, labels: &[(&str, &str)], total: u64) {
        self.counters.entry(name).or_default().get_or_create(&owned(labels)).inc_by(total);
    }

    /// Adds histograms.
    pub fn durations(&mut self, name: &'static str, durations: &Durations) {
        self.histograms.insert(name, durations.clone());
    }

    /// The page in the text format of OpenMetrics.
    pub fn print(mut self) -> String {
        let mut registry = Registry::default();
        for &(name, _, help) in COORDINATOR.iter().chain(AGENT) {
            if let Some(family) = self.gauges.remove(name) {
                registry.register(name, help, family);
            } else if let Some(family) = self.counters.remove(name) {
                registry.register(name.trim_end_matches("_total"), help, family);
            } else if let Some(Durations(family)) = self.histograms.remove(name) {
                registry.register(name, help, family);
            }
        }
        let mut text = String::new();
        // Writing to a String does not fail.
        let _ = encode(&mut text, &registry);
        text
    }

    /// The response to a scrape.
    pub fn response(self) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::from(self.print()));
        let kind = HeaderValue::from_static("application/openmetrics-text; version=1.0.0; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, kind);
        response
    }
}

fn owned(labels: &[(&str, &str)]) -> Labels {
    labels.iter().map(|&(name, text)| (name.to_owned(), text.to_owned())).collect()
}
