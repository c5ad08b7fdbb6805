//! TLS toward browsers. They present no certificate, and the server's may come from any CA.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use rustls::ServerConfig;
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::identity::{Stamp, bytes, certificates, unusable};
use super::{TlsError, TlsFiles};

/// A certificate with its key. Renewed files are loaded as soon as they match.
#[derive(Debug)]
pub struct BrowserTls {
    files: TlsFiles,
    current: Mutex<(Stamp, Arc<ServerConfig>)>,
}

impl BrowserTls {
    /// Reads certificate and key. It needs no CAs.
    ///
    /// # Errors
    /// Names the file that cannot be read or used.
    pub fn load(files: TlsFiles) -> Result<BrowserTls, TlsError> {
        Ok(BrowserTls { current: Mutex::new((files.stamp(), read(&files)?)), files })
    }

    pub(crate) async fn accept(&self, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        TlsAcceptor::from(self.newest()).accept(tcp).await
    }

    fn newest(&self) -> Arc<ServerConfig> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = self.files.stamp();
        if std::mem::replace(&mut current.0, stamp) != stamp {
            match read(&self.files) {
                Ok(renewed) => current.1 = renewed,
                Err(error) => {
                    tracing::warn!(%error, "could not reload the web page's certificate; keeping the current one")
                }
            }
        }
        current.1.clone()
    }
}

fn read(files: &TlsFiles) -> Result<Arc<ServerConfig>, TlsError> {
    files.check_key(0o027)?;
    let chain = certificates(&files.certificate)?;
    let key = PrivateKeyDer::from_pem_slice(&bytes(&files.key)?).map_err(|e| unusable(&files.key, e))?;
    ServerConfig::builder_with_provider(crate::tls::provider())
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(chain, key))
        .map(Arc::new)
        .map_err(|error| unusable(&files.certificate, error))
}
