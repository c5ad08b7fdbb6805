//! Certificates: one CA for a fleet, and one certificate for each holder of a role.
//!
//! This module only creates files. The server that receives a certificate decides what its holder may do
//! (`pgleap_common::tls`).

mod files;

use std::path::{Path, PathBuf};

use jiff::{Span, Timestamp, tz::TimeZone};
use pgleap_common::tls::{Role, URI_SCHEME, server_name};
use pgleap_proto::{Code, Diagnostic};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, date_time_ymd,
};

use files::{write_private, write_public};

/// How long a CA lasts, in days.
pub const CA_DAYS: u32 = 3650;
/// The default lifetime of a certificate, in days.
pub const CERTIFICATE_DAYS: u32 = 365;

/// Why certificates could not be created.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.diagnostic())]
pub enum PkiError {
    /// The directory already contains a CA.
    CaExists(PathBuf),
    /// The directory contains no CA.
    NoCa {
        /// `ca.crt` or `ca.key`.
        path: PathBuf,
        /// Why it cannot be read.
        source: std::io::Error,
    },
    /// A file that is not a CA certificate.
    NotCa {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// A name that a certificate cannot contain.
    Name(String),
    /// A file could not be written.
    Write {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The end of the certificate's lifetime is later than a certificate can express.
    Lifetime(u32),
    /// The cryptographic library reported an error.
    Crypto(#[from] rcgen::Error),
}

impl PkiError {
    /// Its code and texts.
    pub fn diagnostic(&self) -> Diagnostic {
        match self {
            Self::CaExists(path) => {
                Diagnostic::new(Code::CaExists, format!("{} already exists", path.display()))
                    .with_detail("A new CA would invalidate every certificate issued so far.")
                    .with_hint(
                        "Choose another directory with --dir, or remove the old CA manually if it was never \
                     used.",
                    )
            }
            Self::NoCa { path, source } => {
                Diagnostic::unspecified(format!("could not read {}: {source}", path.display())).with_hint(
                    format!(
                        "Create the CA first with \"pgleap pki init --dir {}\".",
                        path.parent().unwrap_or(path).display()
                    ),
                )
            }
            Self::NotCa { path, why } => Diagnostic::unspecified(format!("{}: {why}", path.display()))
                .with_hint("Specify the ca.crt that \"pgleap pki init\" created."),
            Self::Name(name) => Diagnostic::unspecified(format!("invalid certificate name \"{name}\""))
                .with_detail(
                    "A name consists of letters, digits, \"-\" and \".\". Each part between dots has at \
                     most 63 characters, and does not start or end with \"-\".",
                )
                .with_hint("For an agent, use its host's name in the fleet file."),
            Self::Write { path, source } => {
                Diagnostic::unspecified(format!("could not write {}: {source}", path.display()))
            }
            Self::Lifetime(days) => {
                Diagnostic::unspecified(format!("invalid certificate lifetime of {days} days"))
                    .with_hint("Use --days between 1 and 3650.")
            }
            Self::Crypto(error) => {
                Diagnostic::unspecified(format!("could not create the certificate: {error}"))
            }
        }
    }
}

/// Creates a CA: `ca.crt` and `ca.key` (0600) in `dir`.
///
/// # Errors
/// When a CA exists already or the files cannot be written.
pub fn init(dir: &Path, now: Timestamp) -> Result<(), PkiError> {
    let (certificate_path, key_path) = (dir.join("ca.crt"), dir.join("ca.key"));
    if let Some(there) = [&certificate_path, &key_path].into_iter().find(|path| path.exists()) {
        return Err(PkiError::CaExists(there.clone()));
    }
    let key = KeyPair::generate()?;
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, "pgleap fleet CA");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    valid_for(&mut params, now, CA_DAYS)?;
    let certificate = params.self_signed(&key)?;
    files::create_dir(dir)?;
    write_private(&key_path, &key.serialize_pem())?;
    write_public(&certificate_path, &certificate.pem())
}

/// Creates `ca.crt`, `tls.crt` and `tls.key` (0600) in `out` for one holder. The holder trusts the CA in
/// `dir`, or those in `trust` if there are any. The call replaces an earlier certificate there, so it also
/// renews one.
///
/// # Errors
/// When `dir` contains no CA, the name is unusable, or the files cannot be written.
pub fn issue(
    dir: &Path,
    role: Role,
    name: &str,
    out: &Path,
    days: u32,
    trust: &[PathBuf],
    now: Timestamp,
) -> Result<(), PkiError> {
    check_name(name)?;
    let read = |file: &str| {
        let path = dir.join(file);
        std::fs::read_to_string(&path).map_err(|source| PkiError::NoCa { path, source })
    };
    let ca = read("ca.crt")?;
    let issuer = Issuer::from_ca_cert_pem(&ca, KeyPair::from_pem(&read("ca.key")?)?)?;

    let mut params = CertificateParams::new(server_name(role, name).into_iter().collect::<Vec<_>>())?;
    params.subject_alt_names.push(SanType::URI(format!("{URI_SCHEME}{role}/{name}").try_into()?));
    params.distinguished_name.push(DnType::CommonName, format!("{role} {name}"));
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if server_name(role, name).is_some() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    valid_for(&mut params, now, days)?;
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &issuer)?;

    files::create_dir(out)?;
    write_private(&out.join("tls.key"), &key.serialize_pem())?;
    write_public(&out.join("tls.crt"), &certificate.pem())?;
    write_public(&out.join("ca.crt"), &if trust.is_empty() { ca } else { bundle(trust)? })
}

/// Replaces `ca.crt` in `out`, so that its holder trusts these CAs from then on.
///
/// # Errors
/// When one of them is no certificate, or the file cannot be written.
pub fn trust(out: &Path, cas: &[PathBuf]) -> Result<(), PkiError> {
    write_public(&out.join("ca.crt"), &bundle(cas)?)
}

/// The certificates in these files, one after the other.
fn bundle(cas: &[PathBuf]) -> Result<String, PkiError> {
    let mut bundle = String::new();
    for path in cas {
        let unusable = |why: String| PkiError::NotCa { path: path.clone(), why };
        let text = std::fs::read_to_string(path).map_err(|e| unusable(e.to_string()))?;
        let mut found = 0;
        for pem in x509_parser::pem::Pem::iter_from_buffer(text.as_bytes()) {
            let pem = pem.map_err(|e| unusable(e.to_string()))?;
            let certificate = pem.parse_x509().map_err(|e| unusable(e.to_string()))?;
            if !certificate.is_ca() {
                return Err(unusable("not a CA certificate".to_owned()));
            }
            found += 1;
        }
        if found == 0 {
            return Err(unusable("the file contains no certificate".to_owned()));
        }
        bundle.push_str(text.trim_end());
        bundle.push('\n');
    }
    Ok(bundle)
}

/// Makes the certificate valid for `days`, beginning on the day before `now`, because the clocks of hosts
/// differ.
fn valid_for(params: &mut CertificateParams, now: Timestamp, days: u32) -> Result<(), PkiError> {
    let day = |offset: i64| {
        let zoned =
            now.to_zoned_datetime(TimeZone::UTC).checked_add(Span::new().try_days(offset).ok()?).ok()?;
        let (month, day) = (u8::try_from(zoned.month()).ok()?, u8::try_from(zoned.day()).ok()?);
        Some(date_time_ymd(i32::from(zoned.year()), month, day))
    };
    if days == 0 || days > CA_DAYS {
        return Err(PkiError::Lifetime(days));
    }
    params.not_before = day(-1).ok_or(PkiError::Lifetime(days))?;
    params.not_after = day(i64::from(days) + 1).ok_or(PkiError::Lifetime(days))?;
    Ok(())
}

/// Checks a name. It becomes part of a DNS name (RFC 1123) and of a URI.
fn check_name(name: &str) -> Result<(), PkiError> {
    let label_ok = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if name.len() <= 200 && name.split('.').all(label_ok) {
        Ok(())
    } else {
        Err(PkiError::Name(name.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use pgleap_common::tls::TlsFiles;

    use super::*;

    #[test]
    fn issued_certificate_has_role_and_name() {
        let dir = tempfile::tempdir().unwrap();
        let now = Timestamp::now();
        init(dir.path(), now).unwrap();
        for role in Role::ALL {
            let out = dir.path().join(role.to_string());
            issue(dir.path(), role, "db-1.rack2", &out, 30, &[], now).unwrap();
            let identity = TlsFiles::in_directory(&out).load().unwrap();
            let peer = identity.peer();
            assert_eq!((peer.role, peer.name.as_str()), (role, "db-1.rack2"));
            let mode = std::fs::metadata(out.join("tls.key")).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600);
        }
    }

    #[test]
    fn trust_accepts_several_cas_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, out] = ["old", "new", "out"].map(|name| dir.path().join(name));
        init(&old, Timestamp::now()).unwrap();
        init(&new, Timestamp::now()).unwrap();
        let both = [old.join("ca.crt"), new.join("ca.crt")];
        issue(&new, Role::Agent, "db1", &out, 1, &both, Timestamp::now()).unwrap();
        let text = std::fs::read_to_string(out.join("ca.crt")).unwrap();
        assert_eq!(text.matches("BEGIN CERTIFICATE").count(), 2);
        for wrong in ["tls.crt", "tls.key", "absent"] {
            assert!(matches!(trust(&out, &[out.join(wrong)]), Err(PkiError::NotCa { .. })), "{wrong}");
        }
        assert_eq!(std::fs::read_to_string(out.join("ca.crt")).unwrap(), text);
        trust(&out, &both[1..]).unwrap();
        assert!(TlsFiles::in_directory(&out).load().is_ok());
        let mode = std::fs::metadata(&out).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }

    #[test]
    fn a_second_init_does_not_replace_the_ca() {
        let dir = tempfile::tempdir().unwrap();
        init(dir.path(), Timestamp::now()).unwrap();
        let before = std::fs::read(dir.path().join("ca.crt")).unwrap();
        assert!(matches!(init(dir.path(), Timestamp::now()), Err(PkiError::CaExists(_))));
        assert_eq!(std::fs::read(dir.path().join("ca.crt")).unwrap(), before);
    }

    #[test]
    fn invalid_names_and_missing_ca_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("x");
        let issue = |name| issue(dir.path(), Role::Agent, name, &out, 1, &[], Timestamp::now());
        for name in ["", "a/b", "a b", "-a", "a-", "a..b", "ü"] {
            assert!(matches!(issue(name), Err(PkiError::Name(_))), "{name:?}");
        }
        assert!(matches!(issue("db1"), Err(PkiError::NoCa { .. })));
    }
}
