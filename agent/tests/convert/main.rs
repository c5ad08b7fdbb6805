//! The steps of seed, convert and replicate on real PostgreSQL 15, under load.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "helpers of tests may fail them")]
#![allow(clippy::print_stdout, reason = "tests say what they do")]

#[path = "../fake/certificates.rs"]
mod certificates;
mod clone;
mod exact;
mod facts;
mod identity;
#[path = "../postgres/mod.rs"]
mod postgres;
mod prepared;
#[path = "../fake/private.rs"]
mod private;
mod recovery;
mod refuse;
mod secrets;
mod servers;
#[path = "../support/mod.rs"]
mod support;
mod unlogged;

use std::time::Duration;

use certificates::Authority;
use pgleap_common::tls::Role;
use servers::Servers;

/// The scenario on its servers, as an ordinary user.
fn on_servers(test: &str, scenario: impl AsyncFnOnce(&Servers)) {
    if support::was_run_as_ordinary_user(test) {
        return;
    }
    let servers = Servers::new(|tls| Authority::new().issue(tls, Role::Agent, "here"));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let limited = tokio::time::timeout(Duration::from_secs(300), scenario(&servers)).await;
        assert!(limited.is_ok(), "{test} takes too long");
    });
}
