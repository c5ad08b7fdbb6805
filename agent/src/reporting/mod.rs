//! Progress and evidence, and the redaction of all text that leaves the host.

pub mod evidence;
pub mod redact;
pub mod report;
pub mod values;
