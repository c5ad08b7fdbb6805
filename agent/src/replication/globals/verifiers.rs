//! The password verifiers of a remote node's roles, from the files on its agent's host.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::{Mutex, PoisonError};

use aws_lc_rs::{digest, hmac, pbkdf2};
use base64::prelude::{BASE64_STANDARD, Engine};
use pgleap_postgres::remote::{self, role_passwords};
use pgleap_proto::node::Node;
use pgleap_system::error::Result;

/// PostgreSQL's default.
const ITERATIONS: NonZeroU32 = NonZeroU32::MIN.saturating_add(4095);

/// By salt: the digest of the last password, and its verifier. Each takes milliseconds, and the pause needs them all.
static KNOWN: Mutex<BTreeMap<[u8; 32], (blake3::Hash, String)>> = Mutex::new(BTreeMap::new());

/// By role. The login's password is that with which the agent connects.
pub fn read(node: &Node) -> Result<BTreeMap<String, String>> {
    let mut passwords = role_passwords::read(node)?;
    if let Some(password) = node.remote_login().and_then(|login| remote::password(&login, "postgres").ok()) {
        passwords
            .entry(node.superuser.clone())
            .or_insert(role_passwords::Password { text: password, is_trusted: true });
    }
    let verifiers = passwords.into_iter().map(|(role, password)| {
        let verifier = password.plain().map(|plain| stable(node, &role, plain));
        (role, verifier.unwrap_or(password.text))
    });
    Ok(verifiers.collect())
}

/// The salt is unique but not random, because another verifier would count as another password.
fn stable(node: &Node, role: &str, password: &str) -> String {
    let salt = blake3::derive_key(
        "pgleap role password",
        format!("{}:{}:{role}", node.address, node.port).as_bytes(),
    );
    let digest = blake3::keyed_hash(&salt, password.as_bytes());
    let mut known = KNOWN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some((_, verifier)) = known.get(&salt).filter(|(last, _)| *last == digest) {
        return verifier.clone();
    }
    let verifier = scram(password, &salt[..16]);
    known.insert(salt, (digest, verifier.clone()));
    verifier
}

/// RFC 5802. Like libpq, this uses a password unchanged if SASLprep rejects it.
fn scram(password: &str, salt: &[u8]) -> String {
    let (password, mut salted) = (stringprep::saslprep(password).unwrap_or(password.into()), [0; 32]);
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, salt, password.as_bytes(), &mut salted);
    let key = hmac::Key::new(hmac::HMAC_SHA256, &salted);
    let stored = digest::digest(&digest::SHA256, hmac::sign(&key, b"Client Key").as_ref());
    let server = hmac::sign(&key, b"Server Key");
    let [salt, stored, server] =
        [salt, stored.as_ref(), server.as_ref()].map(|bytes| BASE64_STANDARD.encode(bytes));
    format!("SCRAM-SHA-256${ITERATIONS}:{salt}${stored}:{server}")
}
