//! Sends one notification to a URL or a program. No error includes the URL or the receiver's response: either may
//! be a secret.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper::{Request, header};
use jiff::Timestamp;
use pgleap_common::http;
use sha2::Sha256;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::process::Command;

use pgleap_core::fleet::{NotifySpec, receiver_url};

/// Longest time for one attempt.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

pub(super) async fn send(directory: &Path, receiver: &NotifySpec, body: String) -> Result<(), String> {
    let read = |name: &String| {
        let path = directory.join(name);
        std::fs::read_to_string(&path)
            .map(|text| text.trim().to_owned())
            .map_err(|error| format!("could not read file \"{}\": {error}", path.display()))
    };

    let sent = async {
        if let Some(program) = &receiver.program {
            return run(directory, program, &body)
                .await
                .map_err(|error| format!("program \"{program}\" failed: {error}"));
        }
        let url =
            receiver.url_file.as_ref().map(read).transpose()?.or(receiver.url.clone()).unwrap_or_default();
        post(&url, receiver.secret_file.as_ref().map(read).transpose()?, body).await
    };
    tokio::time::timeout(SEND_TIMEOUT, sent).await.map_err(|_| crate::explain::no_response(SEND_TIMEOUT))?
}

async fn run(directory: &Path, program: &str, body: &str) -> std::io::Result<()> {
    let mut command = Command::new(std::path::absolute(directory.join(program))?);
    command.current_dir(directory).env_clear().env("PATH", "/usr/local/bin:/usr/bin:/bin");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // A program need not read it. Its exit code counts.
        let _ = input.write_all(format!("{body}\n").as_bytes()).await;
    }
    let status = child.wait().await?;
    if status.success() { Ok(()) } else { Err(std::io::Error::other(status.to_string())) }
}

async fn post(url: &str, secret: Option<String>, body: String) -> Result<(), String> {
    let url = receiver_url(url).map_err(|why| format!("url_file {why}"))?;
    let target = url.query().map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let mut request = Request::post(target)
        .header(header::HOST, url.authority().map_or("", |at| at.as_str()))
        .header(header::CONTENT_TYPE, "application/json");
    if let Some(secret) = secret {
        let now = Timestamp::now().as_second();
        let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).ok().filter(|_| !secret.is_empty());
        let signature = mac.ok_or("secret_file is empty")?.chain_update(format!("{now}.{body}")).finalize();
        request = request
            .header("pgleap-timestamp", now)
            .header("pgleap-signature", STANDARD.encode(signature.into_bytes()));
    }
    let request = request.body(body.into()).map_err(|error| error.to_string())?;
    let (tls, host) =
        (url.scheme_str() == Some("https"), url.host().unwrap_or_default().trim_matches(['[', ']']));
    let port = url.port_u16().unwrap_or(if tls { 443 } else { 80 });
    let tcp = TcpStream::connect((host, port))
        .await
        .map_err(|error| format!("could not connect to {host}: {error}"))?;
    let (status, _) = if tls {
        let config = http::client(None, None).map_err(|(path, why)| format!("{}: {why}", path.display()))?;
        http::exchange_over_tls(tcp, (Arc::new(config), host), request, MAX_RESPONSE_BYTES).await?
    } else {
        http::exchange(tcp, request, MAX_RESPONSE_BYTES).await?
    };
    if status.is_success() { Ok(()) } else { Err(format!("{host} responded with {status}")) }
}
