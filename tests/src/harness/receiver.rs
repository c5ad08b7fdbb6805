//! An HTTP service that receives notifications, and rejects the first delivery of each.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{HeaderMap, Request, Response, StatusCode};
use pgleap_common::connection_limit::ConnectionLimit;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio_util::sync::{CancellationToken, DropGuard};

/// One request.
#[derive(Debug, Clone)]
pub struct Received {
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub text: String,
    /// The same, parsed.
    pub json: Value,
    taken: bool,
}

/// The service, until it is dropped.
#[derive(Debug)]
pub struct Receiver {
    /// Where it listens.
    pub url: String,
    received: Arc<Mutex<Vec<Received>>>,
    _ends: DropGuard,
}

impl Receiver {
    /// Starts it.
    pub async fn start() -> Result<Receiver> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (received, ended) = (Arc::<Mutex<Vec<Received>>>::default(), CancellationToken::new());
        let receiver = Receiver {
            url: format!("http://{}", listener.local_addr()?),
            received: received.clone(),
            _ends: ended.clone().drop_guard(),
        };
        let respond = move |request: Request<Incoming>| {
            let (received, (head, body)) = (received.clone(), request.into_parts());
            async move {
                let text = String::from_utf8_lossy(&body.collect().await.unwrap_or_default().to_bytes())
                    .into_owned();
                let json: Value = serde_json::from_str(&text).unwrap_or_default();
                let mut received = received.lock().unwrap_or_else(PoisonError::into_inner);
                let taken = received.iter().any(|earlier| earlier.json["id"] == json["id"]);
                received.push(Received { headers: head.headers, text, json, taken });
                let mut response = Response::new(Full::default());
                *response.status_mut() = if taken { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
                response
            }
        };
        tokio::spawn(pgleap_common::http_server::serve(
            listener,
            None,
            "receiver",
            ConnectionLimit::new(8, 8),
            ended,
            respond,
        ));
        Ok(receiver)
    }

    /// The requests that it has accepted, in order.
    pub fn taken(&self) -> Vec<Received> {
        self.received
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .filter(|one| one.taken)
            .cloned()
            .collect()
    }
}
