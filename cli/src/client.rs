//! Connects to the coordinators. The certificate in the TLS directory identifies the user.

use std::path::PathBuf;

use pgleap_common::tls::{TlsFiles, TlsIdentity};
use pgleap_proto::MAX_MESSAGE_BYTES;
use pgleap_proto::fleet::fleet_client::FleetClient;
use pgleap_proto::fleet::web_client::WebClient;
use pgleap_proto::raft::members_client::MembersClient;

use super::context::config_dir;
use super::output::Out;
use super::{Connection, Failure, format};
use pgleap_coordinator::leading::Leading;

impl Connection {
    pub(super) fn tls_dir(&self) -> PathBuf {
        self.tls_dir.clone().unwrap_or_else(|| config_dir().join("tls"))
    }

    /// The list of coordinators as it was given.
    pub(super) fn coordinators(&self) -> &str {
        self.coordinator.as_deref().unwrap_or("127.0.0.1:7430")
    }

    /// Connects to the first reachable coordinator. Requests are redirected to the leader automatically.
    pub(super) async fn open(&self) -> Result<FleetClient<Leading>, Failure> {
        let leading = self.leading(self.addresses()).await?;
        Ok(FleetClient::new(leading)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Connects without printing warnings, for shell completion.
    pub(super) async fn open_silently(&self) -> Result<FleetClient<Leading>, Failure> {
        let leading =
            Leading::open(self.addresses(), self.identity()?).await.map_err(Failure::Unreachable)?;
        Ok(FleetClient::new(leading).max_decoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Connects to the service that manages the coordinator group.
    pub(super) async fn members(&self) -> Result<MembersClient<Leading>, Failure> {
        Ok(MembersClient::new(self.leading(self.addresses()).await?))
    }

    /// Connects to the service that manages web sessions.
    pub(super) async fn web(&self) -> Result<WebClient<Leading>, Failure> {
        Ok(WebClient::new(self.leading(self.addresses()).await?))
    }

    /// Connects to one particular coordinator.
    pub(super) async fn member_at(&self, address: &str) -> Result<MembersClient<Leading>, Failure> {
        Ok(MembersClient::new(self.leading(vec![address.to_owned()]).await?))
    }

    fn identity(&self) -> Result<TlsIdentity, Failure> {
        TlsFiles::in_directory(&self.tls_dir()).load().map_err(|error| error.diagnostic().into())
    }

    async fn leading(&self, addresses: Vec<String>) -> Result<Leading, Failure> {
        let identity = self.identity()?;
        if let Some(left) = identity.expires_soon() {
            let (dir, left) = (self.tls_dir(), format::seconds(left.as_secs_f64()));
            let text = format!(
                "warning: the certificate in \"{}\" expires in {left}\nhint: Renew it with \"pgleap pki issue\".",
                dir.display()
            );
            Out::new(false).notice(&text);
        }
        // Load renewed certificates: `watch` and `events --follow` may run for days.
        identity.watch();
        Leading::open(addresses, identity).await.map_err(Failure::Unreachable)
    }

    fn addresses(&self) -> Vec<String> {
        self.coordinators().split(',').map(str::trim).filter(|a| !a.is_empty()).map(with_port).collect()
    }
}

/// A unique id for a request. A request that is repeated after a broken connection keeps its id and is
/// executed only once.
pub(super) fn request_id() -> String {
    uuid::Uuid::now_v7().to_string()
}

/// Appends the default port to an address that has none.
fn with_port(address: &str) -> String {
    const PORT: u16 = 7430;
    let after_brackets = address.rsplit(']').next().unwrap_or(address);
    match after_brackets.matches(':').count() {
        0 => format!("{address}:{PORT}"),
        1 => address.to_owned(),
        // An IPv6 address without brackets has no port.
        _ => format!("[{address}]:{PORT}"),
    }
}

#[cfg(test)]
mod tests {
    use super::with_port;

    #[test]
    fn address_without_a_port_gets_the_default() {
        for (given, expected) in [
            ("db1", "db1:7430"),
            ("db1:7431", "db1:7431"),
            ("10.0.0.1", "10.0.0.1:7430"),
            ("fd00::1", "[fd00::1]:7430"),
            ("[fd00::1]", "[fd00::1]:7430"),
            ("[fd00::1]:7", "[fd00::1]:7"),
        ] {
            assert_eq!(with_port(given), expected);
        }
    }
}
