//! Sends one HTTP/1.1 request over a connection of its own.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Where distributions keep the CAs that they trust. Used if no other file is named.
pub const SYSTEM_CAS: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem"];

/// Sends the request and returns the response's status and body, of at most `max_bytes`. The caller sets the
/// timeout.
pub async fn exchange<S>(
    stream: S,
    request: Request<Full<Bytes>>,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let opened = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(|error| crate::error_chain(&error))?;
    let driven = tokio::spawn(connection);
    let result = async {
        let response = sender.send_request(request).await.map_err(|error| crate::error_chain(&error))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), max_bytes).collect().await;
        Ok((status, body.map_err(|error| error.to_string())?.to_bytes()))
    }
    .await;
    driven.abort();
    result
}

/// Like [`exchange`], over TLS with a server whose certificate names this host.
pub async fn exchange_over_tls(
    tcp: TcpStream,
    (config, host): (Arc<ClientConfig>, &str),
    request: Request<Full<Bytes>>,
    max_bytes: usize,
) -> Result<(StatusCode, Bytes), String> {
    let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
    let tls = TlsConnector::from(config).connect(name, tcp).await.map_err(|error| error.to_string())?;
    exchange(tls, request, max_bytes).await
}

/// TLS that trusts the CAs in a file, or else those of the system, and may present a certificate with its key.
///
/// # Errors
/// The file that cannot be used, and why.
pub fn client(
    ca: Option<PathBuf>,
    identity: Option<&(PathBuf, PathBuf)>,
) -> Result<ClientConfig, (PathBuf, String)> {
    let unusable = |path: &Path, why: String| (path.to_owned(), why);
    let certificates = |path: &Path| -> Result<Vec<CertificateDer<'static>>, (PathBuf, String)> {
        let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let read = read.map_err(|error| unusable(path, error.to_string()))?;
        if read.is_empty() {
            return Err(unusable(path, "the file contains no certificate".to_owned()));
        }
        Ok(read)
    };
    let system = || SYSTEM_CAS.iter().map(PathBuf::from).find(|path| path.exists());
    let ca = ca.or_else(system).ok_or_else(|| {
        unusable(Path::new(SYSTEM_CAS[0]), "the file does not exist; specify a CA file".to_owned())
    })?;
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(&ca)?);
    let provider = crate::tls::provider();
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = versions.map_err(|error| unusable(&ca, error.to_string()))?.with_root_certificates(roots);
    match identity {
        None => Ok(config.with_no_client_auth()),
        Some((cert, key)) => {
            let chain = certificates(cert)?;
            let private =
                PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error.to_string()))?;
            config.with_client_auth_cert(chain, private).map_err(|error| unusable(cert, error.to_string()))
        }
    }
}
