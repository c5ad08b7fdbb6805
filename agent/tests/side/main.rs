//! Switchovers between two primaries on real PostgreSQL: the fence, exact sequences, both directions, and
//! crashes.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test")]
#![allow(clippy::print_stdout, reason = "tests say what they do")]

mod carry;
#[path = "../fake/certificates.rs"]
mod certificates;
mod client;
mod constraints;
mod consumers;
mod counters;
mod crash;
mod ddl;
mod ddl_environment;
mod ddl_privileges;
mod ddl_text;
mod definitions;
mod details;
mod dumps;
mod encodings;
mod extension_updates;
mod failover;
mod fence;
mod gaps;
mod globals;
mod handover;
mod handover_data;
mod idle_slots;
mod initial_counters;
mod jobs;
mod local;
mod maintenance;
mod migrations;
mod pair;
#[path = "../postgres/mod.rs"]
mod postgres;
mod prefetch;
mod quorum;
mod reindex;
mod remote;
mod replay;
mod reshape;
mod resync;
mod resync_load;
mod saved;
mod sequences;
mod skips;
mod sql_versions;
mod steps;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod switch;
mod triggers;
mod twins;
mod version_10;
mod worker_role;

use std::path::PathBuf;
use std::time::Duration;

/// The scenario, as an ordinary user: the agent runs as the user who owns the data.
fn scenario(test: &str, run: impl AsyncFnOnce()) {
    if support::was_run_as_ordinary_user(test) {
        return;
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let limited = tokio::time::timeout(Duration::from_secs(240), run()).await;
        assert!(limited.is_ok(), "{test} takes too long");
    });
}

/// The majors that matter: old and new.
fn majors() -> Vec<(u32, PathBuf)> {
    [15, 18].map(|major| (major, postgres::binaries(major))).into()
}
