//! What an identity accepts as its files, and negotiates with them.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd};
use rustls::NamedGroup;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::identity::reload;
use super::*;

struct Directory {
    dir: tempfile::TempDir,
    ca: CertifiedIssuer<'static, KeyPair>,
}

impl Directory {
    fn new() -> Directory {
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(parameters, KeyPair::generate().unwrap()).unwrap();
        Directory { dir: tempfile::tempdir().unwrap(), ca }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    fn issue(&self, holder: &str, year: i32) {
        let mut parameters = CertificateParams::new(["localhost".to_owned()]).unwrap();
        parameters.subject_alt_names.push(SanType::URI(format!("pgleap://{holder}").try_into().unwrap()));
        parameters.not_after = date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = parameters.signed_by(&key, &self.ca).unwrap();
        fs::write(self.path("ca.crt"), self.ca.pem()).unwrap();
        fs::write(self.path("tls.crt"), certificate.pem()).unwrap();
        fs::write(self.path("tls.key"), key.serialize_pem()).unwrap();
    }

    fn load(&self) -> Result<TlsIdentity, TlsError> {
        TlsFiles::in_directory(self.dir.path()).load()
    }
}

#[test]
fn invalid_files_are_not_reloaded() {
    let directory = Directory::new();
    directory.issue("agent/db1", 2090);
    let identity = directory.load().unwrap();
    let before = identity.current();
    let refused = |what: &str| {
        let error = reload(&identity).unwrap_err().to_string();
        assert!(std::ptr::eq(&*identity.current(), &*before), "{what}");
        error
    };
    // Another key than the certificate's: half of a pair is written.
    let key = fs::read(directory.path("tls.key")).unwrap();
    fs::write(directory.path("tls.key"), KeyPair::generate().unwrap().serialize_pem()).unwrap();
    assert!(refused("a mismatching pair").contains("tls.key"));
    fs::write(directory.path("tls.key"), key).unwrap();
    // Half of a file.
    let certificate = fs::read(directory.path("tls.crt")).unwrap();
    for half in [&certificate[..certificate.len() / 2], b"", b"garbage"] {
        fs::write(directory.path("tls.crt"), half).unwrap();
        assert!(refused("a half-written file").contains("tls.crt"));
    }
    fs::write(directory.path("tls.crt"), certificate).unwrap();
    fs::write(directory.path("ca.crt"), "").unwrap();
    assert!(refused("no CA").contains("ca.crt"));
    fs::remove_file(directory.path("ca.crt")).unwrap();
    assert!(refused("a missing file").contains("ca.crt"));
    directory.issue("agent/db2", 2090);
    assert!(refused("another holder").contains("agent db2"));
    directory.issue("agent/db1", 2020);
    assert!(refused("an expired certificate").contains("expired"));

    directory.issue("agent/db1", 2091);
    let readable = fs::Permissions::from_mode(0o640);
    fs::set_permissions(directory.path("tls.key"), readable).unwrap();
    assert!(identity.forbid(0o077).unwrap_err().to_string().contains("has mode 640"));
    assert!(refused("a key that others can read").contains("chmod 600"));
    identity.forbid(0o027).unwrap();
    reload(&identity).unwrap();
    assert!(identity.ends() > before.ends);
    assert_eq!(identity.expires_soon(), None);
}

#[test]
fn two_cas_are_trusted_when_the_file_holds_two() {
    let (one, other) = (Directory::new(), Directory::new());
    one.issue("agent/db1", 2090);
    let both = [one.ca.pem(), other.ca.pem()].concat();
    fs::write(one.path("ca.crt"), both).unwrap();
    assert!(one.load().is_ok());
    // A file whose second certificate is truncated is rejected as a whole.
    let torn = [one.ca.pem(), other.ca.pem()[..200].to_owned()].concat();
    fs::write(one.path("ca.crt"), torn).unwrap();
    assert!(one.load().is_err());
}

#[tokio::test]
async fn key_exchange_is_post_quantum() {
    let directory = Directory::new();
    directory.issue("agent/db1", 2090);
    let loaded = directory.load().unwrap().current();
    let (near, far) = tokio::io::duplex(1 << 16);
    let client = TlsConnector::from(loaded.client.clone()).connect("localhost".try_into().unwrap(), near);
    let (client, _server) =
        tokio::try_join!(client, TlsAcceptor::from(loaded.server.clone()).accept(far)).unwrap();
    let group = client.get_ref().1.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), NamedGroup::X25519MLKEM768);
}
