//! Steps that run `pg_upgrade` and start the new cluster.

pub mod analyze;
pub mod enable_checksums;
pub mod fence_node;
pub mod hand_over;
pub mod hand_over_replica;
pub mod offer_files;
pub mod pg_upgrade;
pub mod refresh_collations;
pub mod relink;
pub mod start_leader;
pub mod start_replica;
pub mod stop_leader;
pub mod stop_replica;
pub mod update_extensions;
pub mod verify_relink;
