//! The web page. Any coordinator accepts a browser's request ([`Door`]) and forwards it to the Raft leader
//! ([`Site`]). The leader finds the session, calls the fleet service as that user, and renders the reply. So roles,
//! refusals and the audit log are those of the command line.

mod actions;
mod door;
mod login;
mod pages;
mod site;

pub(crate) use door::Door;
pub use door::WebConfig;
pub(crate) use site::Site;
