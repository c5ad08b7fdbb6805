//! Steps that prepare the old cluster and create the physical standby that will be upgraded.

pub mod borrow_member;
pub mod check_upgrade;
pub mod clone_node;
pub mod create_physical_slot;
pub mod init_new;
pub mod protect_from_patroni;
pub mod rehearse;
pub mod seed_by_patroni;
pub mod start_standby;
pub mod take_from_patroni;
