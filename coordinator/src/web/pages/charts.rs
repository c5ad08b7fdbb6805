//! The history of an operation as SVG charts on one time axis. A gap stays a gap, and is never drawn as zero.

use jiff::Timestamp;
use maud::{Html, html};
use pgleap_core::plan::Side;
use pgleap_core::state::traffic::LastSwitchover;
use pgleap_proto::traffic::pooler::Kind;

use super::Cluster;
use super::scale::{Unit, label_rows, time_ticks};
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
    unit: Unit,
    /// The scale reaches at least this value, so that noise does not look like a spike.
    min_scale: f64,
}

const CHARTS: [Chart; 8] = [
    Chart {
        title: "Client transactions",
        lines: &[(Series::Transactions, "rate")],
        unit: Unit::Rate,
        min_scale: 10.0,
    },
    Chart {
        title: "Client latency",
        lines: &[(Series::Latency, "mean transaction")],
        unit: Unit::Seconds,
        min_scale: 0.001,
    },
    Chart {
        title: "Waiting clients",
        lines: &[(Series::Waiting, "mean number")],
        unit: Unit::Count,
        min_scale: 1.0,
    },
    Chart {
        title: "Lag in bytes",
        lines: &[(Series::LagBytes, "lag")],
        unit: Unit::Bytes,
        min_scale: 10_240.0,
    },
    Chart {
        title: "Lag in seconds",
        lines: &[(Series::LagSeconds, "age of the last heartbeat")],
        unit: Unit::Seconds,
        min_scale: 0.1,
    },
    Chart {
        title: "Write and apply rate",
        lines: &[(Series::Written, "written"), (Series::Applied, "applied")],
        unit: Unit::ByteRate,
        min_scale: 10_240.0,
    },
    Chart {
        title: "Retained WAL",
        lines: &[(Series::RetainedWal, "retained")],
        unit: Unit::Bytes,
        min_scale: 1_048_576.0,
    },
    Chart {
        title: "Free disk",
        lines: &[(Series::FreeDisk, "free")],
        unit: Unit::Bytes,
        min_scale: 1_048_576.0,
    },
];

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
    /// The switchovers within the range, including aborted ones, oldest first.
    markers: Vec<&'a LastSwitchover>,
}

/// Without a `range`, it shows everything, and has no links.
pub(super) fn charts(cluster: &Cluster, range: Option<&str>) -> Html {
    let chosen = RANGES.into_iter().find(|(name, _)| Some(*name) == range).map(|(_, seconds)| seconds);
    let Some(axis) = Axis::of(cluster, chosen) else { return html! {} };
    html! {
        div class="heading" {
            h2 { "History" }
            span class="dim" {
                "Since " (clock(axis.from, "%b %-d, %R")) " UTC. A gap means no data; sampling pauses during a switchover."
                @if !axis.moves.is_empty() { " Shaded: writes on PostgreSQL " (cluster.status.new_major) "." }
            }
            @if range.is_some() {
                nav aria-label="Time range" {
                    @for (name, seconds) in RANGES { a href={ "?range=" (name) } aria-current=(chosen == Some(seconds)) { (name) } }
                    a href="?range=all" aria-current=(chosen.is_none()) { "All" }
                }
            }
        }
        div class="charts" { @for chart in &CHARTS { (axis.figure(chart)) } }
    }
}

impl Axis<'_> {
    fn of(cluster: &Cluster, seconds: Option<i64>) -> Option<Axis<'_>> {
        let to =
            if cluster.status.over.is_empty() { cluster.now.as_second() } else { cluster.samples.last()?.at };
        let first = cluster.samples.first()?.at;
        let from = to - seconds.unwrap_or((to - first).clamp(COARSE_SECONDS, RETENTION_SECONDS));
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
            markers: all.clone().filter(|one| one.at.as_second() >= from).collect(),
            moves: all.filter(|one| one.decided).map(|one| (one.at.as_second(), one.to)).collect(),
        })
    }

    /// In percent.
    fn x(&self, at: i64) -> f64 {
        ((at - self.from) * 1000 / (self.to - self.from)).clamp(0, 1000) as f64 / 10.0
    }

    fn figure(&self, chart: &Chart) -> Html {
        let (points, first) = (merged(self.samples, self.step), chart.lines[0].0);
        let limit = self
            .cluster
            .operation
            .as_ref()
            .filter(|_| first == Series::LagBytes)
            .map(|one| one.plan.traffic.lag.max_lag_bytes as f64);
        let highest = chart.lines.iter().flat_map(|(series, _)| series.of(&points)).reduce(f64::max);
        let ticks = chart.unit.ticks(highest.unwrap_or(0.0).max(chart.min_scale));
        let scale = ticks.last().map_or(chart.min_scale, |(value, _)| *value);
        let y = |value: f64| format!("{:.1}%", 100.0 - value * 100.0 / scale);
        let text = |value: Option<f64>| value.map_or("no data".to_owned(), |value| chart.unit.format(value));
        let value = |sample: Option<&Sample>, series| text(sample.and_then(|sample| sample.get(series)));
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
                        @if let Some(limit) = limit { li class="limit" { "switchover limit " (chart.unit.format(limit)) @if limit > scale { " (off scale)" } } }
                    }
                }
                div class="plot" tabindex="0" role="group" aria-keyshortcuts="ArrowLeft ArrowRight Home End" aria-label={ (chart.title) ", highest value: " (text(highest)) } {
                    (self.marker_labels())
                    svg class="canvas" aria-hidden="true" {
                        @for (&(at, to), end) in self.moves.iter().zip(ends) {
                            @if to == Side::New { rect class="moved" x={ (self.x(at)) "%" } width={ (self.x(end) - self.x(at)) "%" } height="100%" {} }
                        }
                        @for (tick, label) in &ticks {
                            line class="grid" x2="100%" y1=(y(*tick)) y2=(y(*tick)) {}
                            text x="-6" y=(y(*tick)) dy="0.3em" text-anchor="end" { (label) }
                        }
                        @for at in time_ticks(self.from, self.to) {
                            (self.vertical("grid", at))
                            text x={ (self.x(at)) "%" } y="100%" dy="1.5em" text-anchor="middle" { (clock(at, "%R")) }
                        }
                        @for one in &self.markers { (self.vertical("move", one.at.as_second())) }
                        @if let Some(limit) = limit.filter(|limit| *limit <= scale) { line class="limit" x2="100%" y1=(y(limit)) y2=(y(limit)) {} }
                        svg viewBox="0 0 100 100" preserveAspectRatio="none" {
                            @for (at, (series, _)) in chart.lines.iter().enumerate() { path class={ "line" (at) } d=(self.path(&points, *series, scale)) {} }
                            @for point in &points {
                                line class="point" data-at=(point.at) x1=(self.x(point.at)) x2=(self.x(point.at)) y2="100" {
                                    title { (clock(point.at, "%T")) @for (series, name) in chart.lines { "\n" (name) " " (value(Some(point), *series)) } }
                                }
                            }
                        }
                    }
                    output {}
                }
                div class="comparison" {
                    @if let Some((to, [before, after])) = self.medians(first) {
                        p {
                            @if self.is_coarse() { "Median by minute " } @else { "Median " }
                            strong { (chart.unit.format(before)) } " on " (self.cluster.major(to.other()))
                            " → " strong { (chart.unit.format(after)) } " on " (self.cluster.major(to))
                        }
                    }
                    @if let Some(caveat) = self.caveat(first) { p { (caveat) } }
                }
            }
        }
    }

    fn vertical(&self, class: &str, at: i64) -> Html {
        html! { line class=(class) x1={ (self.x(at)) "%" } x2={ (self.x(at)) "%" } y2="100%" {} }
    }

    fn marker_labels(&self) -> Html {
        let rows = label_rows(self.markers.iter().map(|one| self.x(one.at.as_second())));
        let height = rows.iter().max().map_or(0, |row| row + 1);
        html! {
            svg class="markers" height={ (height) ".6em" } {
                @for (one, row) in self.markers.iter().zip(rows) {
                    @let x = format!("{}%", self.x(one.at.as_second()));
                    @let y = format!("{}em", height - row - 1);
                    line class="move" x1=(x) x2=(x) y1=(y) y2="100%" {}
                    text x=(x) y=(y) dx="-3" dy="0.8em" text-anchor="end" {
                        @if one.decided { "to " (self.cluster.major(one.to)) " ▸" } @else { "aborted" }
                    }
                }
            }
        }
    }

    /// Why the cluster's poolers understate a series.
    fn caveat(&self, series: Series) -> Option<&'static str> {
        self.cluster.topology.as_ref()?.poolers.iter().find_map(|at| match (series, at.what.kind.as_ref()?) {
            (Series::Latency, Kind::Pgcat(_)) => {
                Some("A lower bound: PgCat rounds each query down to whole milliseconds.")
            }
            (Series::Waiting, Kind::Pgcat(_) | Kind::Pgdog(_)) => {
                Some("A lower bound: PgCat and PgDog may omit the clients that a switchover holds.")
            }
            _ => None,
        })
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

    /// Old samples are the worst of a minute, so recent ones have to be too.
    fn is_coarse(&self) -> bool {
        self.cluster.now.as_second() - self.from > DETAIL_SECONDS
    }

    /// Before the latest switchover, back to the previous one, and since.
    fn medians(&self, series: Series) -> Option<(Side, [f64; 2])> {
        let (&(at, to), earlier) = self.moves.split_last()?;
        let median = |from: i64, until: i64| {
            let period = Vec::from_iter(
                self.samples.iter().filter(|sample| from < sample.at && sample.at < until).copied(),
            );
            let mut values = Vec::from_iter(
                series.of(&merged(&period, if self.is_coarse() { COARSE_SECONDS } else { 1 })),
            );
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

fn clock(at: i64, pattern: &str) -> String {
    Timestamp::from_second(at).unwrap_or_default().strftime(pattern).to_string()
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
        let axis = Axis { moves: vec![(50, Side::New)], ..Axis::of(&cluster, None).unwrap() };
        assert_eq!(
            axis.path(axis.samples, Series::Latency, 10.0),
            "M0 90.0h0L5 90.0M15 10.0h0M52 0.0h0L60 80.0"
        );
        assert_eq!(axis.medians(Series::Latency), Some((Side::New, [1.0, 2.0])));
        assert!(
            axis.figure(&CHARTS[3]).into_string().contains("lag <strong>no data"),
            "an old value is not current"
        );
    }
}
