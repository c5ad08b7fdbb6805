//! Sends requests to a REST API: HTTP/1.1 with or without TLS, on a new connection for each request.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use hyper::{Method, Request, StatusCode};
use pgleap_proto::{Code, Diagnostic};
use rustls::ClientConfig;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpStream;

use super::Address;
use crate::http::{client, exchange, exchange_over_tls};

/// Timeout of a request, from connecting to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response.
const MAX_BYTES: usize = 4 << 20;

/// How to access a protected REST API. The password is never printed.
#[derive(Clone, Default)]
pub struct Access {
    /// PEM file with the CAs that may sign the API's certificate. None: the system's CAs.
    pub ca: Option<PathBuf>,
    /// PEM files of the client's certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// User and password.
    pub login: Option<(String, String)>,
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let user = self.login.as_ref().map(|(user, _)| user);
        f.debug_struct("Access")
            .field("ca", &self.ca)
            .field("identity", &self.identity)
            .field("user", &user)
            .finish_non_exhaustive()
    }
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum RestError {
    /// A file with certificates or a key cannot be used.
    File {
        /// The file.
        path: PathBuf,
        /// Why it cannot be used.
        why: String,
    },
    /// There is no connection, or it broke.
    Unreachable {
        /// Its address.
        at: String,
        /// Why.
        why: String,
    },
    /// The password would be sent over the network in plain text.
    PlaintextPassword {
        /// Its address.
        at: String,
        /// Method and path.
        what: String,
    },
    /// Authentication or authorization failed.
    Unauthorized {
        /// Its address.
        at: String,
        /// The response's status.
        status: StatusCode,
    },
    /// The API refused the request.
    Refused {
        /// Its address.
        at: String,
        /// Method and path.
        what: String,
        /// The response's status.
        status: StatusCode,
        /// The response's body.
        text: String,
    },
    /// The response is not Patroni's.
    UnexpectedResponse {
        /// Its address.
        at: String,
        /// The path.
        path: String,
        /// What is wrong.
        why: String,
    },
}

impl RestError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::File { path, why } => Diagnostic::new(
                Code::PatroniTlsFileMissing,
                format!("could not use {}: {why}", path.display()),
            )
            .with_detail("The file is needed to connect to Patroni's REST API over HTTPS."),
            Self::Unreachable { at, why } => Diagnostic::new(
                Code::PatroniUnreachable,
                format!("Patroni's REST API at {at} is unreachable: {why}"),
            ),
            Self::PlaintextPassword { at, what } => Diagnostic::unspecified(format!(
                "cannot send the password for {what} to {at} over plain HTTP"
            ))
            .with_hint(
                "Configure a certificate for Patroni's REST API (restapi.certfile), and use an https:// \
                     address.",
            ),
            Self::Unauthorized { at, status } if *status == StatusCode::FORBIDDEN => Diagnostic::new(
                Code::PatroniReadOnly,
                format!("Patroni's REST API at {at} denied access ({status})"),
            )
            .with_hint(
                "Configure a client certificate (restapi.verify_client), or add this host to \
                     restapi.allowlist.",
            ),
            Self::Unauthorized { at, status } => Diagnostic::new(
                Code::PatroniUnreachable,
                format!("Patroni's REST API at {at} requires authentication ({status})"),
            )
            .with_hint("Configure the user and password of restapi.authentication."),
            Self::Refused { at, what, status, text } => Diagnostic::new(
                Code::PatroniRejected,
                format!("Patroni's REST API at {at} refused {what}: {status} {text}"),
            ),
            Self::UnexpectedResponse { at, path, why } => {
                Diagnostic::new(Code::WrongPatroni, format!("unexpected response to {path} from {at}: {why}"))
                    .with_hint("Check that this is the address of Patroni's REST API.")
            }
        }
    }
}

/// The REST API of one member.
#[derive(Clone)]
pub struct Rest {
    address: Address,
    tls: Option<Arc<ClientConfig>>,
    authorization: Option<String>,
}

impl std::fmt::Debug for Rest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rest").field("address", &self.address.to_string()).finish_non_exhaustive()
    }
}

impl Rest {
    /// Reads the necessary files. It does not connect yet.
    ///
    /// # Errors
    /// When one of the files cannot be used.
    pub fn new(address: Address, access: &Access) -> Result<Rest, RestError> {
        let tls = address.tls.then(|| client(access.ca.clone(), access.identity.as_ref()).map(Arc::new));
        let tls = tls.transpose().map_err(|(path, why)| RestError::File { path, why })?;
        let basic = |(user, password): &(String, String)| {
            format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
        };
        Ok(Rest { address, tls, authorization: access.login.as_ref().map(basic) })
    }

    /// Its address.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the response to a GET request, whatever its status: a standby responds with 503 and a body.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, RestError> {
        let (status, body) = self.send(Method::GET, path, None).await?;
        self.check_authorized(status)?;
        serde_json::from_slice(&body).map_err(|error| RestError::UnexpectedResponse {
            at: self.address.to_string(),
            path: path.to_owned(),
            why: format!("{status}, {error}"),
        })
    }

    /// Sends a request that changes something, and returns the response's body.
    pub async fn change(&self, method: Method, path: &str, body: &Value) -> Result<String, RestError> {
        let what = format!("{method} {path}");
        let (status, text) = self.send(method, path, Some(body)).await?;
        self.check_authorized(status)?;
        let text = String::from_utf8_lossy(&text).trim().to_owned();
        if status.is_success() {
            return Ok(text);
        }
        Err(RestError::Refused { at: self.address.to_string(), what, status, text })
    }

    fn check_authorized(&self, status: StatusCode) -> Result<(), RestError> {
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(RestError::Unauthorized { at: self.address.to_string(), status });
        }
        Ok(())
    }

    fn send<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Option<&'a Value>,
    ) -> BoxFuture<'a, Result<(StatusCode, Bytes), RestError>> {
        Box::pin(async move {
            let unreachable = |why: String| RestError::Unreachable { at: self.address.to_string(), why };
            let sending = async {
                let tcp = TcpStream::connect((self.address.host.as_str(), self.address.port)).await;
                let tcp = tcp.map_err(|error| unreachable(error.to_string()))?;
                let confidential = self.tls.is_some() || is_local(&tcp);
                // Patroni needs the password only for changes.
                if !confidential && self.authorization.is_some() && method != Method::GET {
                    let (at, what) = (self.address.to_string(), format!("{method} {path}"));
                    return Err(RestError::PlaintextPassword { at, what });
                }
                let request = self.request(method, path, body, confidential);
                let request = request.map_err(|error| unreachable(error.to_string()))?;
                match &self.tls {
                    None => exchange(tcp, request, MAX_BYTES).await.map_err(unreachable),
                    Some(config) => {
                        exchange_over_tls(tcp, (config.clone(), &self.address.host), request, MAX_BYTES)
                            .await
                            .map_err(unreachable)
                    }
                }
            };
            match tokio::time::timeout(REQUEST_TIMEOUT, sending).await {
                Ok(response) => response,
                Err(_) => Err(unreachable(format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))),
            }
        })
    }

    fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        confidential: bool,
    ) -> hyper::http::Result<Request<Full<Bytes>>> {
        let mut request = Request::builder().method(method).uri(path).header(HOST, self.address.host_port());
        if let Some(authorization) = self.authorization.as_ref().filter(|_| confidential) {
            request = request.header(AUTHORIZATION, authorization);
        }
        let bytes = match body {
            Some(body) => {
                request = request.header(CONTENT_TYPE, "application/json");
                Bytes::from(body.to_string())
            }
            None => Bytes::new(),
        };
        request.body(Full::new(bytes))
    }
}

/// Whether the connection stays within this host.
fn is_local(connection: &TcpStream) -> bool {
    match (connection.local_addr(), connection.peer_addr()) {
        (Ok(own), Ok(peer)) => own.ip() == peer.ip() || peer.ip().to_canonical().is_loopback(),
        _ => false,
    }
}
