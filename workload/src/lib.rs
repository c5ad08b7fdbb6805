//! Judges whether an application works as well on another major version. Agents ask the servers, and this crate decides
//! what to ask and what the answers mean. `docs/design/application.md` has the reasons.

pub mod compatibility;
pub mod effects;
pub mod ledger;
pub mod message;
pub mod names;
pub mod parameters;
pub mod plan;
pub mod plpgsql;
pub mod reads;
pub mod report;
pub mod statement;
pub mod tokens;
pub mod traffic;
