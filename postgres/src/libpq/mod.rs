//! libpq's conventions for connection strings, password files and TLS, without libpq.

mod parameters;
pub mod tls;

pub use parameters::Parameters;
