//! The web page. Any coordinator accepts a browser's request ([`Listener`]) and forwards it to the Raft leader
//! ([`Site`]). The leader finds the session, calls the fleet service as that user, and renders the reply. So roles,
//! refusals and the audit log are those of the command line.

mod actions;
mod listener;
mod login;
mod pages;
mod perform;
mod report;
mod sentences;
mod site;

pub(crate) use listener::Listener;
pub use listener::WebConfig;
pub(crate) use site::Site;
