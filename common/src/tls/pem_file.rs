//! Reads the names in certificates of other programs. It verifies nothing.

use std::net::IpAddr;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use x509_parser::pem::Pem;
use x509_parser::prelude::{GeneralName, X509Certificate};

/// What a certificate says about its holder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// Distinguished name of the holder.
    pub subject: String,
    /// Distinguished name of the issuer.
    pub issuer: String,
    /// Its alternative host names and addresses, and its common names.
    pub names: Vec<String>,
    /// Whether the present time is within its period of validity.
    pub is_current: bool,
    /// The certificate alone, as in a file.
    pub pem: String,
}

/// The certificates of a PEM file, in their order. Empty if the file cannot be read.
pub fn certificates(path: &Path) -> Vec<Certificate> {
    let bytes = std::fs::read(path).unwrap_or_default();
    let all = Pem::iter_from_buffer(&bytes).map_while(Result::ok);
    all.filter_map(|pem| pem.parse_x509().ok().map(|parsed| read(&parsed, &pem.contents))).collect()
}

fn read(certificate: &X509Certificate<'_>, der: &[u8]) -> Certificate {
    let alternative = certificate.subject_alternative_name().ok().flatten();
    let alternative = alternative.iter().flat_map(|names| &names.value.general_names);
    let alternative = alternative.filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            Some(four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    });
    let common = certificate.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    let lines = String::from_iter(der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n"));
    Certificate {
        is_current: certificate.validity().is_valid(),
        pem: format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n"),
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        names: alternative.chain(common.map(str::to_owned)).collect(),
    }
}
