//! The secrets of links, cookies and forms, and how long a session may last.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use pgleap_common::tls::{Peer, Role};
use pgleap_proto::Diagnostic;
use pgleap_proto::fleet::LinkRequest;
use sha2::{Digest as _, Sha256};
use tonic::{Request, Status};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use pgleap_core::state::sessions::Session;

const OPERATOR_HOURS: u32 = 24;
pub(super) const VIEWER_HOURS: u32 = 720;

/// The user of a browser.
#[derive(Debug)]
pub(super) struct Visitor {
    pub peer: Peer,
    /// Every form includes it. It can be derived only from the cookie.
    pub form_token: String,
}

impl Visitor {
    pub fn of(session: &Session, cookie: &str) -> Visitor {
        Visitor { peer: person(session), form_token: digest(&format!("form {cookie}")) }
    }

    /// Compares digests, so that the response time reveals nothing about the token.
    pub fn has_sent(&self, form_token: &str) -> bool {
        digest(form_token) == digest(&self.form_token)
    }

    /// A request to the fleet service on behalf of this user.
    pub fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.extensions_mut().insert(self.peer.clone());
        request
    }
}

pub(super) fn person(session: &Session) -> Peer {
    Peer { role: if session.operator { Role::Operator } else { Role::Viewer }, name: session.name.clone() }
}

pub(super) fn new_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

pub(super) fn digest(secret: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(secret))
}

/// The requested session. It expires with the caller's certificate at the latest.
pub(super) fn session(
    peer: &Peer,
    request: &Request<LinkRequest>,
    now: Timestamp,
) -> Result<Session, Status> {
    let LinkRequest { view_only, hours } = *request.get_ref();
    let operator = peer.role == Role::Operator && !view_only;
    if hours == 0 || hours > if operator { OPERATOR_HOURS } else { VIEWER_HOURS } {
        let error =
            Diagnostic::unspecified(format!("invalid session duration of {hours} hours")).with_hint(format!(
                "A session lasts from 1 to {OPERATOR_HOURS} hours, or up to {VIEWER_HOURS} with --view-only."
            ));
        return Err(error.into_status(tonic::Code::InvalidArgument));
    }
    let certified = request.peer_certs().and_then(|chain| {
        let (_, own) = X509Certificate::from_der(chain.first()?).ok()?;
        Timestamp::from_second(own.validity().not_after.timestamp()).ok()
    });
    let ends = (now + SignedDuration::from_hours(hours.into())).min(certified.unwrap_or(now));
    Ok(Session { name: peer.name.clone(), operator, ends })
}
