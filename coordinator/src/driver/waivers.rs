//! Judges a switchover's facts by the waivers of the present fleet file.

use jiff::tz::TimeZone;
use pgleap_core::check::UntrustedCode;
use pgleap_core::fleet::parse_cached;
use pgleap_proto::traffic::ReachingCode;

use crate::raft::Raft;

/// See [`UntrustedCode::among`].
pub(crate) fn untrusted_code(
    raft: &Raft,
    cluster: &str,
    code: &[ReachingCode],
    accepted: &[String],
) -> Option<UntrustedCode> {
    // Clients may be waiting.
    if code.is_empty() {
        return None;
    }
    let fleet = raft.latest().state.fleet.as_ref().and_then(|fleet| parse_cached(&fleet.toml).ok());
    let waivers = fleet.as_ref().and_then(|fleet| fleet.cluster(cluster)).map(|cluster| &cluster.waivers[..]);
    let today = TimeZone::UTC.to_datetime(raft.now()).date();
    UntrustedCode::among(code, waivers.unwrap_or_default(), accepted, today)
}
