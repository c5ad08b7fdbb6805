//! TLS by libpq's `sslmode` and certificate files.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::parameters::Parameters;

/// The modes to try in turn, and the configuration for those with TLS.
pub fn of(parameters: &Parameters) -> Result<(&'static [SslMode], ClientConfig), Box<dyn Error>> {
    let is_system = parameters.get("sslrootcert") == Some("system");
    let mode = parameters.get("sslmode").unwrap_or(if is_system { "verify-full" } else { "prefer" });
    let modes: &[SslMode] = match mode {
        _ if is_system && mode != "verify-full" => {
            return Err("sslrootcert=system requires sslmode=verify-full".into());
        }
        "disable" => &[SslMode::Disable],
        "allow" => &[SslMode::Disable, SslMode::Require],
        "prefer" => &[SslMode::Prefer, SslMode::Disable],
        "require" | "verify-ca" | "verify-full" => &[SslMode::Require],
        _ => return Err(format!("invalid sslmode \"{mode}\"").into()),
    };
    let system =
        pgleap_common::http::SYSTEM_CAS.iter().map(PathBuf::from).find(|path| is_system && path.exists());
    let root = system.unwrap_or_else(|| parameters.path("sslrootcert", ".postgresql/root.crt"));
    let provider = pgleap_common::tls::provider();
    let mut verifier = Verifier {
        roots: Vec::new(),
        chain: None,
        checks_name: mode == "verify-full",
        algorithms: provider.signature_verification_algorithms,
    };
    if mode.starts_with("verify") || mode != "disable" && root.exists() {
        verifier.roots = read(&root)?;
        let (mut store, revoked) =
            (RootCertStore::empty(), parameters.path("sslcrl", ".postgresql/root.crl"));
        store.add_parsable_certificates(verifier.roots.clone());
        let revoked = if revoked.exists() { read(&revoked)? } else { Vec::new() };
        verifier.chain = Some(
            WebPkiServerVerifier::builder_with_provider(store.into(), provider.clone())
                .with_crls(revoked)
                .build()?,
        );
    }
    let only_newest = [&rustls::version::TLS13];
    let versions =
        if parameters.get("ssl_min_protocol_version").is_some_and(|version| version.ends_with("1.3")) {
            &only_newest[..]
        } else {
            rustls::DEFAULT_VERSIONS
        };
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(versions)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let certificate = parameters.path("sslcert", ".postgresql/postgresql.crt");
    let mut config = if mode != "disable" && certificate.exists() {
        let key = read::<PrivateKeyDer<'_>>(&parameters.path("sslkey", ".postgresql/postgresql.key"))?
            .pop()
            .ok_or("sslkey has no unencrypted private key")?;
        // `with_client_auth_cert` would reject a version 1 certificate.
        let own = CertifiedKey::new(read(&certificate)?, provider.key_provider.load_private_key(key)?);
        builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)))
    } else {
        builder.with_no_client_auth()
    };
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok((modes, config))
}

fn read<T: PemObject>(path: &Path) -> Result<Vec<T>, String> {
    T::pem_file_iter(path)
        .and_then(Iterator::collect)
        .map_err(|error| format!("could not read file \"{}\": {error}", path.display()))
}

fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    x509_parser::parse_x509_certificate(certificate)
        .map(|(_, parsed)| parsed)
        .map_err(|_| CertificateError::BadEncoding)
}

/// libpq uses the common name unless there is an alternative name of the host's kind.
fn has_common_name(certificate: &X509Certificate<'_>, host: &ServerName<'_>) -> bool {
    let Ok(alternatives) = certificate.subject_alternative_name() else { return false };
    let is_overridden = alternatives.iter().flat_map(|all| &all.value.general_names).any(|name| {
        matches!(
            (name, host),
            (GeneralName::DNSName(_), ServerName::DnsName(_))
                | (GeneralName::IPAddress(_), ServerName::IpAddress(_))
        )
    });
    let (host, common) = (host.to_str(), certificate.subject().iter_common_name().next());
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let is_match = |name: &str| {
        name.eq_ignore_ascii_case(&host)
            || wildcard.is_some_and(|wildcard| name.eq_ignore_ascii_case(&wildcard))
    };
    !is_overridden && common.and_then(|name| name.as_str().ok()).is_some_and(is_match)
}

#[derive(Debug)]
struct Verifier {
    roots: Vec<CertificateDer<'static>>,
    /// `None`: any certificate is accepted.
    chain: Option<Arc<WebPkiServerVerifier>>,
    checks_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(chain) = &self.chain else { return Ok(ServerCertVerified::assertion()) };
        let parsed = parse(own)?;
        let is_own_root =
            self.roots.contains(own) && parsed.subject() == parsed.issuer() && parsed.validity().is_valid();
        let verified = if is_own_root {
            verify_server_name(&own.try_into()?, name)
        } else {
            chain.verify_server_cert(own, others, name, ocsp, now).map(drop)
        };
        match verified {
            // The name is checked last.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if !self.checks_name || has_common_name(&parsed, name) => {}
            other => other?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let parsed = parse(own)?;
        if parsed.version() == x509_parser::x509::X509Version::V3 {
            return crypto::verify_tls12_signature(message, own, signed, &self.algorithms);
        }
        let key = &parsed.public_key().subject_public_key.data;
        let mut candidates = self
            .algorithms
            .mapping
            .iter()
            .filter(|(scheme, _)| *scheme == signed.scheme)
            .flat_map(|(_, all)| *all);
        let is_valid = candidates.any(|one| one.verify_signature(key, message, signed.signature()).is_ok());
        is_valid.then(HandshakeSignatureValid::assertion).ok_or(CertificateError::BadSignature.into())
    }

    /// By the key alone, because rustls cannot read the version 1 certificates that many servers have.
    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature_with_raw_key(
            message,
            &parse(own)?.public_key().raw.into(),
            signed,
            &self.algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
