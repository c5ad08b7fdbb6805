//! All scenarios of whole fleets, in one program: forty of them took longer to link than to compile. `tests/run.sh` starts each module in a
//! process of its own, since each makes its own fleet.
//!
//! One of them: `cargo test -p pgleap-tests --test fleets -- cancel::`

mod bad_input;
mod by_hand;
mod cancel;
mod clients;
mod crash_matrix;
mod ddl;
mod failover;
mod failover_slots;
mod follower_health;
mod group_load;
mod hosts;
mod hosts_patroni;
mod idle_primary;
mod kill_agents;
mod kill_coordinator;
mod kill_leader;
mod ledger;
mod many_poolers;
mod matrix;
mod mtls;
mod next_operation;
mod other_ways;
mod own_paths;
mod partitions;
mod patroni;
mod patroni_backup;
mod patroni_failover;
mod patroni_harness;
mod patroni_new;
mod patroni_seed;
mod playground;
mod poolers;
mod programs;
mod rehearse;
mod released;
mod rooms;
mod run_twice;
mod setbacks;
mod shared_poolers;
mod slot_on_commit_record;
mod snapshot;
mod stopped_leader;
mod strays;
mod switchover;
mod switchover_faults;
mod upgrade_15_18;
mod virtual_addresses;
mod web;
