//! Mutual TLS: where a process finds its certificate (`identity`), how it connects (`client`) and accepts
//! (`server`), and what a peer's certificate allows.
//!
//! It never creates certificates (`pgleap pki` does) and has no mode without TLS.

mod browsers;
mod client;
mod identity;
mod link;
mod pem_file;
mod server;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use pgleap_proto::{Code, Diagnostic};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub use browsers::BrowserTls;
pub use client::endpoint;
pub use identity::{EXPIRY_WARNING_PERIOD, TlsFiles, TlsIdentity};
pub use link::{KeepAlive, Link};
pub use pem_file::{Certificate, certificates};
pub use server::{Connection, Incoming};

/// The cryptography of every TLS connection.
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// Scheme of the URI that contains role and name. The URI is one of the certificate's subject alternative
/// names: `pgleap://ROLE/NAME`.
pub const URI_SCHEME: &str = "pgleap://";

/// The DNS name in a server's certificate. Clients require it, so that verification does not depend on a
/// host's address. It is `NAME.agent.pgleap.internal` for the agent of host NAME, and
/// `coordinator.pgleap.internal` for every coordinator, because any member may answer.
///
/// Operators and viewers run no servers and have no such name.
pub fn server_name(role: Role, name: &str) -> Option<String> {
    match role {
        Role::Agent => Some(format!("{name}.agent.pgleap.internal")),
        Role::Coordinator => Some("coordinator.pgleap.internal".to_owned()),
        Role::Operator | Role::Viewer => None,
    }
}

/// What the holder of a certificate may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Role {
    /// Runs operations; agents obey it.
    Coordinator,
    /// Acts on its own host, and reads from other agents.
    Agent,
    /// A person or a job that may run every command.
    Operator,
    /// A person or a job that may only read.
    Viewer,
}

impl Role {
    /// All roles, for help texts.
    pub const ALL: [Role; 4] = [Role::Coordinator, Role::Agent, Role::Operator, Role::Viewer];
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Coordinator => "coordinator",
            Role::Agent => "agent",
            Role::Operator => "operator",
            Role::Viewer => "viewer",
        })
    }
}

impl FromStr for Role {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Role::ALL.into_iter().find(|role| role.to_string() == text).ok_or_else(|| {
            TlsError::Role(format!(
                "unknown role \"{text}\" (expected coordinator, agent, operator or viewer)"
            ))
        })
    }
}

/// The other end of a connection, as its certificate names it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its role, which says what it may do.
    pub role: Role,
    /// Host name of an agent, member name of a coordinator, or the person's name.
    pub name: String,
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role, self.name)
    }
}

impl Peer {
    /// Reads role and name from a certificate in DER form.
    ///
    /// # Errors
    /// When the certificate cannot be parsed or carries no, or more than one, `pgleap://` name.
    pub fn from_der(der: &[u8]) -> Result<Peer, TlsError> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|e| TlsError::Role(e.to_string()))?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|e| TlsError::Role(e.to_string()))?
            .map(|extension| extension.value.general_names.as_slice())
            .unwrap_or_default();
        let mut uris = names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(URI_SCHEME),
            _ => None,
        });
        let (Some(uri), None) = (uris.next(), uris.next()) else {
            return Err(TlsError::Role(format!("expected exactly one {URI_SCHEME} name")));
        };
        let (role, name) =
            uri.split_once('/').ok_or_else(|| TlsError::Role(format!("{URI_SCHEME}{uri} has no name")))?;
        Ok(Peer { role: role.parse()?, name: name.to_owned() })
    }

    /// The sender of a request. One that this process makes for a person has that person as an extension, which nothing
    /// on the wire can set.
    ///
    /// # Errors
    /// `unauthenticated` when the connection has no usable client certificate.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Peer, tonic::Status> {
        if let Some(person) = request.extensions().get::<Peer>() {
            return Ok(person.clone());
        }
        let certificates = request.peer_certs();
        let first = certificates.as_ref().and_then(|list| list.first());
        let der =
            first.ok_or_else(|| tonic::Status::unauthenticated("no client certificate was presented"))?;
        Peer::from_der(der).map_err(|e| tonic::Status::unauthenticated(e.to_string()))
    }

    /// Refuses peers whose role is not in `roles`.
    ///
    /// # Errors
    /// `permission_denied`, with the peer's role and the roles that it would need.
    pub fn require(self, roles: &[Role], action: &str) -> Result<Peer, tonic::Status> {
        if roles.contains(&self.role) {
            return Ok(self);
        }
        let needed = roles.iter().map(Role::to_string).collect::<Vec<_>>().join(" or ");
        let role = roles.first().map(Role::to_string).unwrap_or_default();
        Err(Diagnostic::new(Code::PermissionDenied, format!("permission denied: {self} may not {action}"))
            .with_detail(format!("The certificate's role is {}, but {needed} is required.", self.role))
            .with_hint(format!("Issue a certificate with \"pgleap pki issue --role {role}\"."))
            .into_status(tonic::Code::PermissionDenied))
    }
}

/// Why a certificate, key or role cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum TlsError {
    /// A file could not be read.
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A file does not contain what it should.
    Unusable {
        /// The file.
        path: PathBuf,
        /// Why.
        why: String,
    },
    /// Others can read the key.
    Exposed {
        /// The file.
        path: PathBuf,
        /// Its permissions.
        mode: u32,
    },
    /// A certificate does not name its holder, or the name is unknown.
    Role(String),
}

impl TlsError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::Read { path, source } => Diagnostic::new(
                Code::InvalidClientCertificate,
                format!("could not read {}: {source}", path.display()),
            )
            .with_hint(
                "Issue a certificate with \"pgleap pki issue\", or specify its directory with \
                     --tls-dir. After \"pgleap local setup\", run pgleap as the same user.",
            ),
            Self::Unusable { path, why } => Diagnostic::new(
                Code::InvalidClientCertificate,
                format!("could not use {}: {why}", path.display()),
            )
            .with_hint("Issue a new certificate with \"pgleap pki issue\"."),
            Self::Exposed { path, mode } => Diagnostic::unspecified(format!(
                "private key {} has mode {mode:03o}, so other users can read it",
                path.display()
            ))
            .with_hint(format!("Run \"chmod 600 {}\".", path.display())),
            Self::Role(why) => Diagnostic::unspecified(format!("invalid certificate: {why}")),
        }
    }
}
