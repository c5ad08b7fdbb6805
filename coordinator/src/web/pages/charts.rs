//! The history of an operation as SVG charts on one time axis. A gap stays a gap, and is never drawn as zero.

use jiff::Timestamp;
use maud::{Markup, html};
use pgleap_common::units::bytes;
use pgleap_core::format;
use pgleap_core::plan::Side;

use super::Cluster;
use crate::history::{
    COARSE_SECONDS, DETAIL_SECONDS, INTERVAL_SECONDS, RETENTION_SECONDS, Sample, Series, merged,
};

const RANGES: [(&str, i64); 4] = [("15m", 900), ("1h", 3600), ("6h", 21_600), ("24h", RETENTION_SECONDS)];
const MAX_POINTS: i64 = 120;
/// A line is interrupted where samples are missing for longer than this.
const MAX_GAP_SECONDS: i64 = 4 * INTERVAL_SECONDS;

struct Chart {
    title: &'static str,
    lines: &'static [(Series, &'static str)],
    format: fn(f64) -> String,
    /// The scale is this times a power of two, so that noise does not look like a spike.
    min_scale: f64,
}

const CHARTS: [Chart; 6] = [
    Chart {
        title: "Lag in bytes",
        lines: &[(Series::LagBytes, "lag")],
        format: size,
        min_scale: 1_048_576.0,
    },
    Chart {
        title: "Lag in seconds",
        lines: &[(Series::LagSeconds, "lag")],
        format: format::seconds,
        min_scale: 7.5,
    },
    Chart {
        title: "Write and apply rate",
        lines: &[(Series::Written, "written"), (Series::Applied, "applied")],
        format: |value| format!("{}/s", size(value)),
        min_scale: 65_536.0,
    },
    Chart {
        title: "Client transactions",
        lines: &[(Series::Transactions, "rate")],
        format: |value| format!("{value:.0}/s"),
        min_scale: 10.0,
    },
    Chart {
        title: "Client latency",
        lines: &[(Series::Latency, "mean transaction")],
        format: latency,
        min_scale: 0.001,
    },
    Chart {
        title: "Retained WAL and free disk",
        lines: &[(Series::RetainedWal, "retained"), (Series::FreeDisk, "free")],
        format: size,
        min_scale: 1_048_576.0,
    },
];

fn size(value: f64) -> String {
    bytes(value as u64)
}

fn latency(value: f64) -> String {
    if value < 0.1 { format!("{:.1} ms", value * 1000.0) } else { format::seconds(value) }
}

/// What the charts share.
struct Axis<'a> {
    cluster: &'a Cluster,
    from: i64,
    to: i64,
    /// Seconds for each point.
    step: i64,
    samples: &'a [Sample],
    /// The completed switchovers, oldest first.
    moves: Vec<(i64, Side)>,
}

/// Without a `range`, it shows everything, and has no links.
pub(super) fn charts(cluster: &Cluster, range: Option<&str>) -> Markup {
    let (chosen, seconds) =
        RANGES.into_iter().find(|(name, _)| *name == range.unwrap_or("24h")).unwrap_or(RANGES[2]);
    let Some(axis) = Axis::of(cluster, seconds) else { return html! {} };
    html! {
        div class="heading" {
            h2 { "History" }
            span class="dim" {
                "UTC. A gap means no data."
                @if !axis.moves.is_empty() { " Shaded: writes on PostgreSQL " (cluster.status.new_major) "." }
            }
            @if range.is_some() {
                nav aria-label="Time range" {
                    @for (name, _) in RANGES { a href={ "?range=" (name) } aria-current=(name == chosen) { (name) } }
                }
            }
        }
        div class="charts" { @for chart in &CHARTS { (axis.figure(chart)) } }
    }
}

impl Axis<'_> {
    fn of(cluster: &Cluster, seconds: i64) -> Option<Axis<'_>> {
        let to =
            if cluster.status.over.is_empty() { cluster.now.as_second() } else { cluster.samples.last()?.at };
        let from = cluster.samples.first()?.at.clamp(to - seconds, to - COARSE_SECONDS);
        let all = cluster
            .operation
            .iter()
            .flat_map(|one| one.traffic.earlier.iter().rev().map(AsRef::as_ref).chain(&one.traffic.last));
        Some(Axis {
            cluster,
            from,
            to,
            step: (to - from) / MAX_POINTS + 1,
            samples: &cluster.samples[cluster.samples.partition_point(|sample| sample.at < from)..],
            moves: all.filter(|one| one.decided).map(|one| (one.at.as_second(), one.to)).collect(),
        })
    }

    /// In percent.
    fn x(&self, at: i64) -> f64 {
        ((at - self.from) * 1000 / (self.to - self.from)).clamp(0, 1000) as f64 / 10.0
    }

    fn figure(&self, chart: &Chart) -> Markup {
        let (points, first) = (merged(self.samples, self.step), chart.lines[0].0);
        let limit = self
            .cluster
            .operation
            .as_ref()
            .filter(|_| first == Series::LagBytes)
            .map(|one| one.plan.traffic.max_lag_bytes as f64);
        let highest = chart.lines.iter().flat_map(|(series, _)| series.of(&points)).reduce(f64::max);
        let needed = highest.into_iter().chain(limit).fold(0.0, f64::max) * 1.1;
        let scale = chart.min_scale * (needed / chart.min_scale).max(1.0).log2().ceil().exp2();
        let value = |sample: Option<&Sample>, series| {
            sample.and_then(|sample| sample.get(series)).map_or("no data".to_owned(), chart.format)
        };
        let latest = self.samples.last().filter(|sample| self.to - sample.at <= MAX_GAP_SECONDS);
        let ends = self.moves.iter().skip(1).map(|(at, _)| *at).chain([self.to]);
        html! {
            figure {
                figcaption {
                    h3 { (chart.title) }
                    ul class="legend" {
                        @for (at, (series, name)) in chart.lines.iter().enumerate() {
                            li class={ "line" (at) } { (name) " " strong { (value(latest, *series)) } }
                        }
                        @if let Some(limit) = limit { li class="limit" { "switchover limit " (size(limit)) } }
                    }
                }
                svg class="plot" role="img" aria-label={ (chart.title) ", highest value: " (highest.map_or("no data".to_owned(), chart.format)) } {
                    @for (&(at, to), end) in self.moves.iter().zip(ends) {
                        @let (x, width) = (self.x(at), self.x(end) - self.x(at));
                        @if to == Side::New { rect class="moved" x={ (x) "%" } width={ (width) "%" } height="100%" {} }
                        @if at >= self.from {
                            line class="move" x1={ (x) "%" } x2={ (x) "%" } y2="100%" {}
                            @if Some(&(at, to)) == self.moves.last() {
                                @let (anchor, dx) = if x > 85.0 { ("end", -3) } else { ("start", 3) };
                                text x={ (x) "%" } dx=(dx) y=(if x < 30.0 { "2.3em" } else { "1.1em" }) text-anchor=(anchor) { "to " (self.cluster.major(to)) }
                            }
                        }
                    }
                    @if let Some(limit) = limit {
                        @let y = format!("{:.1}%", 100.0 - limit * 100.0 / scale);
                        line class="limit" x2="100%" y1=(y) y2=(y) {}
                    }
                    svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                        @for (at, (series, _)) in chart.lines.iter().enumerate() { path class={ "line" (at) } d=(self.path(&points, *series, scale)) {} }
                        @for point in &points {
                            line class="point" x1=(self.x(point.at)) x2=(self.x(point.at)) y2="100" {
                                title { (clock(point.at)) @for (series, name) in chart.lines { ", " (name) " " (value(Some(point), *series)) } }
                            }
                        }
                    }
                    @if highest.is_some() { text x="3" y="1.1em" { "0 to " ((chart.format)(scale)) } }
                }
                div class="ticks" { @for at in [self.from, self.from.midpoint(self.to), self.to] { span { (clock(at)) } } }
                @if let Some((to, [before, after])) = self.medians(first) {
                    p class="comparison" {
                        "Median " strong { ((chart.format)(before)) } " on " (self.cluster.major(to.other()))
                        " → " strong { ((chart.format)(after)) } " on " (self.cluster.major(to))
                    }
                }
            }
        }
    }

    fn path(&self, points: &[Sample], series: Series, scale: f64) -> String {
        let mut previous: Option<i64> = None;
        let segment = |point: &Sample| {
            let (before, y) = (previous.take(), 100.0 - point.get(series)? * 100.0 / scale);
            previous = Some(point.at);
            let coarse =
                if self.cluster.now.as_second() - point.at > DETAIL_SECONDS { COARSE_SECONDS } else { 0 };
            Some(match before.filter(|before| point.at - before <= self.step + coarse + MAX_GAP_SECONDS) {
                Some(_) => format!("L{} {y:.1}", self.x(point.at)),
                // A single sample is a dot.
                None => format!("M{} {y:.1}h0", self.x(point.at)),
            })
        };
        points.iter().filter_map(segment).collect()
    }

    /// Before the latest switchover, back to the previous one, and since.
    fn medians(&self, series: Series) -> Option<(Side, [f64; 2])> {
        let (&(at, to), earlier) = self.moves.split_last()?;
        let median = |from: i64, until: i64| {
            let period = Vec::from_iter(
                self.samples.iter().filter(|sample| from < sample.at && sample.at < until).copied(),
            );
            // Old samples are the worst of a minute, so recent ones have to be too.
            let is_coarse = self.cluster.now.as_second() - self.from > DETAIL_SECONDS;
            let mut values =
                Vec::from_iter(series.of(&merged(&period, if is_coarse { COARSE_SECONDS } else { 1 })));
            values.sort_by(f64::total_cmp);
            values.get(values.len().checked_sub(1)? / 2).copied()
        };
        // The first sample afterwards includes the pause.
        Some((
            to,
            [median(earlier.last().map_or(0, |(at, _)| *at), at)?, median(at + INTERVAL_SECONDS, i64::MAX)?],
        ))
    }
}

fn clock(at: i64) -> String {
    Timestamp::from_second(at).unwrap_or_default().strftime("%T").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_not_drawn_and_a_switchover_splits_the_medians() {
        let values = [(0, 1.0), (5, 1.0), (10, f64::NAN), (15, 9.0), (52, 10.0), (60, 2.0)];
        let cluster = Cluster {
            samples: values.map(|(at, value)| Sample::new(at, |_| Some(value))).into(),
            now: Timestamp::from_second(100).unwrap(),
            ..Cluster::default()
        };
        let axis = Axis { moves: vec![(50, Side::New)], ..Axis::of(&cluster, 900).unwrap() };
        assert_eq!(
            axis.path(axis.samples, Series::Latency, 10.0),
            "M0 90.0h0L5 90.0M15 10.0h0M52 0.0h0L60 80.0"
        );
        assert_eq!(axis.medians(Series::Latency), Some((Side::New, [1.0, 2.0])));
        assert!(
            axis.figure(&CHARTS[0]).into_string().contains("lag <strong>no data"),
            "an old value is not current"
        );
    }
}
