//! Estimates the duration of an operation from the measured write rate and from assumed speeds of the hosts.

use pgleap_common::pg_version::{Feature, PgVersion};
use pgleap_common::units::bytes;
use pgleap_proto::agent::{ServerFacts, WriteRate};

use super::facts::{NewView, View, replicated};
use crate::fleet::Method;

/// Bytes a second of one clone, or of `pg_checksums`.
const FILE_RATE: u64 = 500 << 20;
/// Bytes a second of one job of a logical copy, including its index builds.
const JOB_RATE: u64 = 20 << 20;
/// Each table of a logical copy also takes a fixed time.
const COPIED_TABLES_PER_SECOND: u64 = 5;
/// Bytes a second of one job of a validation.
const VALIDATION_RATE: u64 = 100 << 20;
/// Bytes of WAL a second that one process replays or decodes.
const WAL_RATE: u64 = 200 << 20;
/// Rows a second from which one apply worker is likely to be bound by CPU.
pub(super) const ONE_WORKER_ROWS: u64 = 15_000;
/// The conversion, `pg_upgrade` and the relinking take a fixed time, and more for each table and each byte.
const CONVERSION_SECONDS: u64 = 30;
const UPGRADED_TABLES_PER_SECOND: u64 = 50;
const RELINK_RATE: u64 = 20 << 30;

/// Times are in seconds.
pub(super) struct Estimate {
    /// One clone.
    pub clone: f64,
    /// Filling all new nodes, and replaying the WAL of that time.
    pub seed: f64,
    /// The longest time for which nothing reads the logical slots.
    pub standstill: f64,
    /// The write rate divided by the rate that replication can sustain. From 1 on, the total is infinite.
    pub load: f64,
    pub catch_up: f64,
    pub validation: f64,
    /// Until the operation is ready for switchover.
    pub total: f64,
    /// The speeds that were not measured, in words.
    pub assumptions: String,
}

impl Estimate {
    pub fn of(view: &View<'_>, server: &ServerFacts, rate: &WriteRate) -> Option<Estimate> {
        let options = &view.cluster.options;
        let pass = |rate: u64| server.size_bytes as f64 / rate as f64;
        let wal_load = rate.wal_bytes_per_second as f64 / WAL_RATE as f64;
        let streams = options.streams.map_or(1, |streams| u64::from(streams.count));
        let load = wal_load.max(busiest_rows(server, rate) as f64 / (ONE_WORKER_ROWS * streams) as f64);

        let clone_rate = options.clone_rate.unwrap_or(FILE_RATE).min(FILE_RATE);
        let clone = pass(clone_rate);
        let (primary, standbys) = view.new.split_first()?;
        let standbys = standbys.iter().filter(|node| is_cloned(node)).count();
        // The next turn starts while the previous one replays.
        let cloning =
            |turns: usize| if turns == 0 { 0.0 } else { turns as f64 * clone + drain(clone, wal_load) };

        let (seed, standstill, paused, until_catch_up) = if view.cluster.method() == Method::Copy {
            let copy = LogicalCopy::of(view)?;
            let seed = copy.seconds as f64 + cloning(standbys.min(1));
            (seed, copy.longest_wave as f64, copy.seconds as f64, seed)
        } else {
            let order = super::Cloning::of(view);
            let turns = order.turns(standbys);
            // A standby serves clones only once it has caught up.
            let standbys =
                if order.is_tree && turns > 0 { turns as f64 * cloning(1) } else { cloning(turns) };
            let mut seed = cloning(is_cloned(primary).into()) + standbys;
            let mut standstill = CONVERSION_SECONDS as f64;
            if view.cluster.method() == Method::Upgrade {
                let tables: u64 = server.databases.iter().map(|database| database.tables).sum();
                standstill += (tables / UPGRADED_TABLES_PER_SECOND) as f64 + pass(RELINK_RATE);
            }
            if order.has_early_checksums {
                seed += pass(FILE_RATE) + drain(pass(FILE_RATE), wal_load);
            } else if view.cluster.new.enable_checksums {
                standstill += pass(FILE_RATE);
            }
            (seed, standstill, standstill, seed + standstill)
        };
        let catch_up = drain(paused, load);
        let validation_rate = VALIDATION_RATE * u64::from(options.validate.parallel);
        let validation =
            pass(validation_rate) * f64::from(options.validate.sample_percent.unwrap_or(100)) / 100.0;
        let copying =
            LogicalCopy::of(view).map_or_else(String::new, |LogicalCopy { total, rate, seconds, .. }| {
                format!(
                    "{}/s for copying {} of tables ({} min), ",
                    bytes(rate),
                    bytes(total),
                    seconds.div_ceil(60)
                )
            });
        let assumptions = format!(
            "{copying}{}/s for a clone, {}/s for replaying or decoding WAL, {ONE_WORKER_ROWS} rows a second for an apply worker, \
             {}/s for the validation, and the time without replication, which includes no reindexing",
            bytes(clone_rate),
            bytes(WAL_RATE),
            bytes(validation_rate)
        );
        let total = until_catch_up + catch_up + validation;
        Some(Estimate { clone, seed, standstill, load, catch_up, validation, total, assumptions })
    }
}

/// The time to process the backlog of so many seconds while the writes continue.
fn drain(seconds: f64, load: f64) -> f64 {
    if load < 1.0 { seconds * load / (1.0 - load) } else { f64::INFINITY }
}

/// Whether the node is neither adopted nor borrowed.
pub(super) fn is_cloned(node: &NewView<'_>) -> bool {
    node.seed_server().is_none() && node.spec.borrow.is_none()
}

/// The changed rows a second in the database that has most.
pub(super) fn busiest_rows(server: &ServerFacts, rate: &WriteRate) -> u64 {
    replicated(server)
        .filter_map(|database| rate.rows_per_second.get(&database.oid))
        .copied()
        .max()
        .unwrap_or(0)
}

/// Amounts are in bytes, and times in seconds.
pub(super) struct LogicalCopy {
    pub total: u64,
    pub rate: u64,
    pub seconds: u64,
    pub longest_wave: u64,
}

impl LogicalCopy {
    pub fn of(view: &View<'_>) -> Option<LogicalCopy> {
        let (options, primary) = (view.cluster.copy.as_ref()?, view.leader()?.facts?);
        let jobs = u64::from(view.cluster.jobs(view.host(&view.cluster.new_leader()?.host)?.cpus));
        // A remote target copies each table with one of its own workers.
        let workers = view
            .new
            .first()?
            .remote_server()
            .and_then(|new| new.settings.get("max_sync_workers_per_subscription"));
        let jobs = workers.and_then(|workers| workers.parse().ok()).unwrap_or(jobs).max(1);
        let rate = |jobs: u64| {
            if options.max_rate == 0 { jobs * JOB_RATE } else { options.max_rate.min(jobs * JOB_RATE) }
        };
        let total: u64 = primary.copy.iter().map(|facts| facts.table_bytes).sum();
        let largest = primary.copy.iter().map(|facts| facts.largest_table_bytes).max()?;
        let ranges = if workers.is_none() && PgVersion(view.cluster.old.version).has(Feature::TidRangeScans) {
            largest.div_ceil(options.range_size)
        } else {
            1
        };
        let of_largest = largest / rate(ranges.clamp(1, jobs));
        let tables: u64 = view.leader_server()?.databases.iter().map(|database| database.tables).sum();
        let seconds = (total / rate(jobs) + tables / COPIED_TABLES_PER_SECOND).max(of_largest).max(1);
        let longest_wave = (options.wave_ms / 1000 + of_largest).min(seconds);
        Some(LogicalCopy { total, rate: rate(jobs), seconds, longest_wave })
    }
}
