//! The HTTPS listener for browsers: limits, headers, the cookie, and the two static files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::uri::Authority;
use hyper::{Method, Request, Response, StatusCode};
use pgleap_common::connection_limit::ConnectionLimit;
use pgleap_common::http_server;
use pgleap_common::tls::{BrowserTls, TlsError, TlsFiles};
use pgleap_proto::bounds::{HANDSHAKE, MAX_CONNECTIONS, MAX_CONNECTIONS_OF_ONE, MAX_MESSAGE_BYTES};
use pgleap_proto::fleet::web_client::WebClient;
use pgleap_proto::fleet::{PageReply, PageRequest};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::login::VIEWER_HOURS;
use super::pages;
use crate::leading::Leading;

/// With this prefix, browsers accept the cookie only from this host, over TLS.
const COOKIE: &str = "__Host-pgleap=";
/// The largest form, and how long it may take to arrive.
const FORM: (usize, Duration) = (8 << 10, HANDSHAKE);
const HTML: &str = "text/html; charset=utf-8";

const HEADERS: [(HeaderName, &str); 4] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'none'; \
         frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// Where a coordinator serves the web page.
#[derive(Debug, Clone)]
pub struct WebConfig {
    /// The address on which it listens.
    pub listen: SocketAddr,
    /// Host and port for links. None: the coordinator's own host, and that port.
    pub host: Option<Authority>,
    /// Directory with `tls.crt` and `tls.key`. None: the coordinator's own.
    pub tls_dir: Option<PathBuf>,
}

/// The socket for browsers.
#[derive(Debug)]
pub(crate) struct Listener {
    listener: TcpListener,
    tls: BrowserTls,
    /// `https://host:port`
    pub(crate) url: String,
}

impl Listener {
    pub(crate) fn new(
        (listener, address): (TcpListener, SocketAddr),
        config: WebConfig,
        own_tls: &Path,
        advertise: &str,
    ) -> Result<Listener, TlsError> {
        let tls = BrowserTls::load(TlsFiles::in_directory(config.tls_dir.as_deref().unwrap_or(own_tls)))?;
        let own = advertise.rsplit_once(':').map_or(advertise, |(host, _)| host);
        let host = config.host.map_or_else(|| format!("{own}:{}", address.port()), |host| host.to_string());
        Ok(Listener { listener, tls, url: format!("https://{host}") })
    }

    /// Serves requests until it is cancelled.
    pub(crate) async fn serve(self, leader: Leading, ended: CancellationToken) {
        let limit = ConnectionLimit::new(MAX_CONNECTIONS, MAX_CONNECTIONS_OF_ONE);
        let leader = WebClient::new(leader).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let respond = move |request| respond(leader.clone(), request);
        http_server::serve(self.listener, Some(Arc::new(self.tls)), "web page", limit, ended, respond).await;
    }
}

async fn respond(mut leader: WebClient<Leading>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let foreign = head.headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin");
    let form = match (&head.method, head.uri.path()) {
        (&Method::GET, "/page.css") => return response("text/css; charset=utf-8", include_str!("page.css")),
        (&Method::GET, "/page.js") => {
            return response("text/javascript; charset=utf-8", include_str!("page.js"));
        }
        (&Method::GET | &Method::HEAD, _) => head.uri.query().unwrap_or_default().into(),
        (&Method::POST, _) if foreign => {
            return page(pages::refusal(StatusCode::FORBIDDEN, "This form was submitted from another site."));
        }
        (&Method::POST, _) => {
            match tokio::time::timeout(FORM.1, Limited::new(body, FORM.0).collect()).await {
                Ok(Ok(form)) => form.to_bytes().into(),
                _ => {
                    return page(pages::refusal(
                        StatusCode::BAD_REQUEST,
                        "The form is too large, or did not arrive.",
                    ));
                }
            }
        }
        _ => return page(pages::refusal(StatusCode::METHOD_NOT_ALLOWED, "Only GET and POST are allowed.")),
    };
    let (post, path) = (head.method == Method::POST, head.uri.path().to_owned());
    let session = cookie(&head.headers).unwrap_or_default().to_owned();
    page(match leader.page(PageRequest { post, path, form, session }).await {
        Ok(reply) => reply.into_inner(),
        Err(status) => {
            let why = format!(
                "The leader of the coordinators is unreachable: {}. Databases and their clients are not affected.",
                status.message()
            );
            pages::refusal(StatusCode::SERVICE_UNAVAILABLE, &why)
        }
    })
}

fn cookie(headers: &HeaderMap) -> Option<&str> {
    let lines = headers.get_all(header::COOKIE).iter().filter_map(|line| line.to_str().ok());
    lines.flat_map(|line| line.split(';')).find_map(|pair| pair.trim().strip_prefix(COOKIE))
}

fn page(PageReply { status, html, location, session }: PageReply) -> Response<Full<Bytes>> {
    let mut response = response(HTML, html);
    let status = u16::try_from(status).ok().and_then(|status| StatusCode::from_u16(status).ok());
    *response.status_mut() = status.unwrap_or(StatusCode::BAD_GATEWAY);
    let cookie = session.map(|value| {
        // The replicated log has the session's expiry time.
        let seconds = if value.is_empty() { 0 } else { VIEWER_HOURS * 3600 };
        format!("{COOKIE}{value}; Path=/; Secure; HttpOnly; SameSite=Lax; Max-Age={seconds}")
    });
    for (name, value) in
        [(header::LOCATION, Some(location).filter(|to| !to.is_empty())), (header::SET_COOKIE, cookie)]
    {
        response
            .headers_mut()
            .extend(value.and_then(|value| Some((name, HeaderValue::try_from(value).ok()?))));
    }
    response
}

fn response(kind: &'static str, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    let headers = HEADERS.into_iter().chain([(header::CONTENT_TYPE, kind)]);
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}
