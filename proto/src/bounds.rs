//! Every limit for input from outside, in one place. Input beyond a limit is refused and changes nothing.

use std::time::Duration;

/// Largest gRPC message that either side accepts, in bytes. Row hashes and file lists are streamed or split
/// to stay below it.
pub const MAX_MESSAGE_BYTES: usize = 16 * 1024 * 1024;
/// The headers of one request together, in bytes.
pub const MAX_HEADER_BYTES: u32 = 32 * 1024;
/// Running requests on one connection.
pub const MAX_STREAMS: u32 = 256;
/// Requests that a peer may start and reset before the server has handled them. More of them close its
/// connection.
pub const MAX_RESET_STREAMS: usize = 64;

/// Connections of certificate holders on one server.
pub const MAX_CONNECTIONS: usize = 512;
/// The same, from one address.
pub const MAX_CONNECTIONS_OF_ONE: usize = 128;
/// Connections that have not presented a certificate yet.
pub const MAX_HANDSHAKES: usize = 256;
/// The same, from one address.
pub const MAX_HANDSHAKES_OF_ONE: usize = 64;
/// How long a connection may take to present its certificate.
pub const HANDSHAKE: Duration = Duration::from_secs(5);

/// Connections to an agent's health endpoints.
pub const MAX_HEALTH_CONNECTIONS: usize = 256;
/// The same, from one address.
pub const MAX_HEALTH_CONNECTIONS_OF_ONE: usize = 32;
/// Connections of HAProxy's agent-check.
pub const MAX_AGENT_CHECKS: usize = 64;
/// The same, from one address.
pub const MAX_AGENT_CHECKS_OF_ONE: usize = 16;

/// The id of a request, in bytes. The command line sends a UUID.
pub const MAX_REQUEST_ID_BYTES: usize = 128;
/// A name in a request, in bytes: of a cluster, an operation, a host or a file.
pub const MAX_NAME_BYTES: usize = 400;
/// A fleet file, in bytes. This is enough for thousands of clusters.
pub const MAX_FLEET_BYTES: usize = 4 * 1024 * 1024;
/// One value in a fleet file, or the arguments of a request, in bytes. Paths may be this long.
pub const MAX_VALUE_BYTES: usize = 4096;
/// The text of a refusal, in bytes.
pub const MAX_REFUSAL_BYTES: usize = 24 * 1024;
/// The headers of one response together, in bytes. They contain the percent-encoded text of a refusal.
pub const MAX_ANSWER_HEADER_BYTES: u32 = 128 * 1024;
/// How long an operator's request may take until its response starts. A check of many hosts takes a minute.
pub const OPERATOR_REQUEST: Duration = Duration::from_secs(600);
/// The budget for sampled reads, in seconds. It has to fit into [`OPERATOR_REQUEST`].
pub const MAX_SAMPLE_SECONDS: u32 = 300;
/// How much longer a request may take that prewarms a cluster, in seconds.
pub const MAX_PREWARM_SECONDS: u32 = 6 * 3600;

/// A gRPC server with the limits that all servers share.
pub fn server() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .max_concurrent_streams(MAX_STREAMS)
        .http2_max_header_list_size(MAX_HEADER_BYTES)
        .http2_max_pending_accept_reset_streams(Some(MAX_RESET_STREAMS))
}
