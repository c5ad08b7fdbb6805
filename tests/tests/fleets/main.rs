//! All scenarios of whole fleets. They share one binary, because linking one for each takes longer than compiling them.
//! `.config/nextest.toml` assigns each scenario to a group.
#![allow(clippy::print_stdout, reason = "scenarios print their progress, which a failure shows")]

/// Defines one test for each case, which passes it to the async function `$run`. With `covering`, one more test
/// checks that the cases are exactly those of the given list.
macro_rules! test_each {
    ($run:path, covering $all:expr; $($name:ident: $case:expr,)+) => {
        test_each!($run; $($name: $case,)+);

        #[test]
        fn every_case_has_a_test() {
            assert_eq!([$($case),+][..], $all[..]);
        }
    };
    ($run:path; $($name:ident: $case:expr,)+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() -> anyhow::Result<()> {
            $run($case).await
        }
    )+};
}

mod application;
mod bad_input;
mod borrow;
mod by_hand;
mod cancel;
mod catalog_writes;
mod certificates;
mod changed_poolers;
mod check_server;
mod clients;
mod continuity;
mod copy;
mod copy_history;
mod copy_schema;
mod crash_matrix;
mod databases;
mod ddl;
mod debezium;
mod deletion_sites;
mod deletions;
mod early_failover;
mod encodings;
mod event_triggers;
mod failover;
mod failover_slots;
mod follower_health;
mod group_load;
mod groups;
mod handover_faults;
mod hosts;
mod hosts_one_server;
mod hosts_patroni;
mod hosts_reference;
mod hosts_update;
mod idle_primary;
mod import_cycles;
mod jobs_and_types;
mod key_ranges;
mod kill_agents;
mod kill_coordinator;
mod kill_leader;
mod ledger;
mod limits;
mod maintenance;
mod managed;
mod many_poolers;
mod matrix;
mod member_poolers;
mod mtls;
mod neighbors;
mod next_operation;
mod one_server;
mod other_ways;
mod outbox;
mod own_paths;
mod partitions;
mod patroni;
mod patroni_backup;
mod patroni_failover;
mod patroni_harness;
mod patroni_new;
mod patroni_seed;
mod patroni_survival;
mod pglogical;
mod playground;
mod poolers;
mod programs;
mod rehearse;
mod released;
mod released_sql;
mod resync;
mod run_twice;
mod safeguards;
mod setbacks;
mod shared_poolers;
mod side_by_side;
mod slot_on_commit_record;
mod snapshot;
mod snapshots;
mod sources;
mod sql_layout;
mod stopped_leader;
mod strays;
mod swarm;
mod switchover;
mod switchover_failovers;
mod switchover_faults;
mod synchronous;
mod tasks;
mod throughput;
mod upgrade_15_18;
mod version;
mod virtual_addresses;
mod walkthrough;
mod web;
