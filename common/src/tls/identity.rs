//! A holder's certificate, key and CAs, which are reloaded when their files change.
//!
//! A reload affects only new connections. Files that are invalid or belong to another holder cause one
//! warning and are ignored.

use std::fmt;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{Peer, TlsError};

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A certificate that expires within this time causes a warning.
pub const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 24 * 60 * 60);
/// Time between two such warnings.
const WARN_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The name of HTTP/2 in TLS's protocol negotiation.
pub(super) const H2: &[u8] = b"h2";

/// The files that `pgleap pki issue` writes for one holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// `ca.crt`: the CAs that the holder trusts. Several while one CA replaces another.
    pub ca: PathBuf,
    /// `tls.crt`
    pub certificate: PathBuf,
    /// `tls.key`, which only its owner can read.
    pub key: PathBuf,
}

/// A holder's current certificate, key and trusted CAs. Cheap to clone. All clones are reloaded once one of
/// them is [watched](TlsIdentity::watch).
#[derive(Clone)]
pub struct TlsIdentity(Arc<Shared>);

struct Shared {
    files: TlsFiles,
    current: RwLock<Arc<Loaded>>,
    /// Permissions that the key's file must not have.
    forbidden: AtomicU32,
}

/// The contents of the files, ready for use.
pub(super) struct Loaded {
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Arc<ServerConfig>,
    peer: Peer,
    pub(super) ends: SystemTime,
    stamp: Stamp,
}

/// Identifies the state of the files, to notice changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp([Option<FileStamp>; 3]);

/// Device, inode, length, and time of the last change.
type FileStamp = (u64, u64, u64, i64, i64);

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsIdentity(..)")
    }
}

impl TlsFiles {
    /// The three files under their usual names in one directory.
    pub fn in_directory(directory: &Path) -> TlsFiles {
        TlsFiles {
            ca: directory.join("ca.crt"),
            certificate: directory.join("tls.crt"),
            key: directory.join("tls.key"),
        }
    }

    /// Reads the files.
    ///
    /// # Errors
    /// Names the file that cannot be read or used.
    pub fn load(&self) -> Result<TlsIdentity, TlsError> {
        let current = RwLock::new(Arc::new(self.read()?));
        Ok(TlsIdentity(Arc::new(Shared { files: self.clone(), current, forbidden: AtomicU32::new(0) })))
    }

    pub(super) fn check_key(&self, forbidden: u32) -> Result<(), TlsError> {
        let path = self.key.clone();
        match std::fs::metadata(&path) {
            Ok(metadata) if metadata.mode() & forbidden != 0 => {
                Err(TlsError::Exposed { path, mode: metadata.mode() & 0o777 })
            }
            Ok(_) => Ok(()),
            Err(source) => Err(TlsError::Read { path, source }),
        }
    }

    fn read(&self) -> Result<Loaded, TlsError> {
        // Take the stamp before reading the files: a change during the reading is then noticed afterwards.
        let stamp = self.stamp();
        let provider = crate::tls::provider();
        let mut roots = RootCertStore::empty();
        for ca in certificates(&self.ca)? {
            roots.add(ca).map_err(|e| unusable(&self.ca, e))?;
        }
        let chain = certificates(&self.certificate)?;
        let key = PrivateKeyDer::from_pem_slice(&bytes(&self.key)?).map_err(|e| unusable(&self.key, e))?;
        let leaf =
            chain.first().ok_or_else(|| unusable(&self.certificate, "the file contains no certificate"))?;
        let (peer, ends) = (Peer::from_der(leaf)?, ends(leaf).map_err(|e| unusable(&self.certificate, e))?);
        let (client, server) = configs(&provider, roots, chain, key).map_err(|e| {
            let key = self.key.display();
            unusable(&self.certificate, format!("with the CAs beside it and {key}: {e}"))
        })?;
        Ok(Loaded { client: Arc::new(client), server: Arc::new(server), peer, ends, stamp })
    }

    pub(super) fn stamp(&self) -> Stamp {
        Stamp([&self.ca, &self.certificate, &self.key].map(|path| {
            let meta = std::fs::metadata(path).ok()?;
            Some((meta.dev(), meta.ino(), meta.len(), meta.mtime(), meta.mtime_nsec()))
        }))
    }
}

pub(super) fn bytes(path: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(path).map_err(|source| TlsError::Read { path: path.to_owned(), source })
}

pub(super) fn unusable(path: &Path, why: impl fmt::Display) -> TlsError {
    TlsError::Unusable { path: path.to_owned(), why: why.to_string() }
}

pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let bytes = bytes(path)?;
    let list: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let list = list.map_err(|e| unusable(path, e))?;
    if list.is_empty() { Err(unusable(path, "the file contains no certificate")) } else { Ok(list) }
}

fn ends(leaf: &CertificateDer<'_>) -> Result<SystemTime, String> {
    let (_, certificate) = X509Certificate::from_der(leaf).map_err(|e| e.to_string())?;
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default();
    Ok(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds))
}

/// Sessions are never resumed, because a client that resumes one does not present its certificate again.
fn configs(
    provider: &Arc<CryptoProvider>,
    roots: RootCertStore,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<(ClientConfig, ServerConfig), Box<dyn std::error::Error>> {
    let roots = Arc::new(roots);
    let mut client = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots.clone())
        .with_client_auth_cert(chain.clone(), key.clone_key())?;
    client.alpn_protocols = vec![H2.to_vec()];
    client.resumption = Resumption::disabled();
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build()?;
    let mut server = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    server.alpn_protocols = vec![H2.to_vec()];
    server.session_storage = Arc::new(NoServerSessionStorage {});
    server.send_tls13_tickets = 0;
    Ok((client, server))
}

impl TlsIdentity {
    /// Refuses a key whose file has any of these permissions. This applies to the present key and to every
    /// later one.
    ///
    /// # Errors
    /// When the present key's file has one of them.
    pub fn forbid(&self, permissions: u32) -> Result<(), TlsError> {
        self.0.forbidden.store(permissions, Relaxed);
        self.0.files.check_key(permissions)
    }

    /// Role and name of this identity.
    pub fn peer(&self) -> Peer {
        self.current().peer.clone()
    }

    /// When its certificate expires.
    pub fn ends(&self) -> SystemTime {
        self.current().ends
    }

    /// The time until its certificate expires, if it is due for renewal.
    pub fn expires_soon(&self) -> Option<Duration> {
        let left = self.ends().duration_since(SystemTime::now()).unwrap_or_default();
        (left < EXPIRY_WARNING_PERIOD).then_some(left)
    }

    pub(super) fn current(&self) -> Arc<Loaded> {
        self.0.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the files when they change, and warns when the certificate expires soon. The task ends when the
    /// last clone is dropped.
    pub fn watch(&self) {
        tokio::spawn(watch_files(Arc::downgrade(&self.0)));
    }
}

async fn watch_files(shared: Weak<Shared>) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut before, mut refused, mut warned) = (None, None, None::<Instant>);
    loop {
        ticks.tick().await;
        let Some(shared) = shared.upgrade() else { return };
        let identity = TlsIdentity(shared);
        let stamp = identity.0.files.stamp();
        // The files may still be being written, so wait until they are unchanged for one interval.
        let settled = before.replace(stamp) == Some(stamp);
        if settled && stamp != identity.current().stamp && refused != Some(stamp) {
            match reload(&identity) {
                Ok(()) => warned = None,
                Err(error) => {
                    refused = Some(stamp);
                    let dir = identity.0.files.ca.parent().unwrap_or(Path::new("")).display();
                    tracing::warn!(%error, "could not reload the certificate in {dir}; keeping the current one");
                }
            }
        }
        if let Some(left) = identity.expires_soon()
            && warned.is_none_or(|at| at.elapsed() >= WARN_INTERVAL)
        {
            warned = Some(Instant::now());
            let (peer, hours) = (identity.peer(), left.as_secs() / 3600);
            tracing::warn!(holder = %peer, hours, "the certificate expires soon; renew it with \"pgleap pki issue\" (no restart is needed)");
        }
    }
}

pub(super) fn reload(identity: &TlsIdentity) -> Result<(), TlsError> {
    identity.0.files.check_key(identity.0.forbidden.load(Relaxed))?;
    let new = identity.0.files.read()?;
    let old = identity.current();
    if new.peer != old.peer {
        return Err(TlsError::Role(format!("it belongs to {}, not to {}", new.peer, old.peer)));
    }
    if new.ends <= SystemTime::now() {
        return Err(TlsError::Role("it has expired".to_owned()));
    }
    tracing::info!(holder = %new.peer, "reloaded the certificate; new connections use it");
    *identity.0.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(new);
    Ok(())
}
