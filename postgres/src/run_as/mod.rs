//! Keeps users' code from running as superuser, or as a remote node's login.
//! `docs/design/security.md` compares the three ways.
//!
//! | way | code | serves |
//! | --- | --- | --- |
//! | a function of the role | `definer.rs` | an agent's statements: [`read`] and [`mod@write`] |
//! | the sandbox | `sandbox.sql` of the installed SQL | replayed DDL and copied rows |
//! | hidden code | [`restore`] | what only a superuser can do |

mod definer;
pub mod read;
pub mod restore;
pub mod write;
