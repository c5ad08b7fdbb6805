//! Ends a request whose response does not start in time.

use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use pgleap_proto::bounds::{MAX_PREWARM_SECONDS, OPERATOR_REQUEST};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};

/// The calls that prewarm a cluster first.
const PREWARMING: [&str; 2] = ["/pgleap.fleet.v1.Fleet/Switchover", "/pgleap.fleet.v1.Fleet/SwitchReads"];

#[derive(Clone)]
pub(super) struct Deadline<S>(pub S);

impl<S: Service<Request<Body>, Response = Response<Body>, Future: Send + 'static>> Service<Request<Body>>
    for Deadline<S>
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let extra = if PREWARMING.contains(&request.uri().path()) { MAX_PREWARM_SECONDS } else { 0 };
        let limit = OPERATOR_REQUEST + Duration::from_secs(extra.into());
        let response = tokio::time::timeout(limit, self.0.call(request));
        // The status of tonic's own timeout.
        Box::pin(async {
            response.await.unwrap_or_else(|_| Ok(Status::cancelled("Timeout expired").into_http()))
        })
    }
}

#[cfg(test)]
mod tests {
    use pgleap_proto::fleet::fleet_server::SERVICE_NAME;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_calls_that_prewarm_may_take_an_hour() {
        let mut service = Deadline(tower::service_fn(|_: Request<Body>| async {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            Ok::<_, ()>(Response::new(Body::empty()))
        }));
        for (call, expires) in [("Switchover", false), ("SwitchReads", false), ("Check", true)] {
            let request = Request::post(format!("/{SERVICE_NAME}/{call}")).body(Body::empty()).unwrap();
            let response = service.call(request).await.unwrap();
            assert_eq!(Status::from_header_map(response.headers()).is_some(), expires, "{call}");
        }
    }
}
