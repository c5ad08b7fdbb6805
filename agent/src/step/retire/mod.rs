//! Steps of the retire phase on hosts that both clusters share.

pub mod convert_member;
pub mod remove_old;
pub mod take_port;
pub mod take_rest_port;
pub mod take_service;
