//! HTTPS for `instant-acme`. Its own client has no deadline, no limit for answers and no proxy, and does not tell
//! `Retry-After`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::header::RETRY_AFTER;
use http_body_util::{BodyExt, Limited};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient};
use parking_lot::Mutex;

/// Deadline for one request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit of an answer. A chain has less than 10 KiB.
const MAX_ANSWER: usize = 64 * 1024;

/// The connections of one order. Clones share them.
#[derive(Clone)]
pub(super) struct AcmeTransport {
    client: reqwest::Client,
    retry_after: Arc<Mutex<Duration>>,
}

impl AcmeTransport {
    /// `roots_pem`: the certificates to trust; empty: those of the system.
    pub(super) fn new(roots_pem: &str) -> reqwest::Result<Self> {
        // Fails only if another part of the binary has done the same.
        let _ = crate::tls_provider::ring().install_default();
        let mut builder = reqwest::Client::builder().https_only(true).timeout(TIMEOUT);
        if !roots_pem.is_empty() {
            builder = builder.tls_certs_only(reqwest::Certificate::from_pem_bundle(roots_pem.as_bytes())?);
        }
        Ok(Self { client: builder.build()?, retry_after: Arc::default() })
    }

    /// The last pause that an error has demanded.
    pub(super) fn retry_after(&self) -> Duration {
        *self.retry_after.lock()
    }

    async fn send(self, request: http::Request<BodyWrapper<Bytes>>) -> reqwest::Result<BytesResponse> {
        let (parts, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        let response = self.client.execute(http::Request::from_parts(parts, body.to_bytes()).try_into()?).await?;
        let demanded = response.headers().get(RETRY_AFTER).filter(|_| !response.status().is_success());
        if let Some(pause) = demanded.and_then(|value| pause(value.to_str().ok()?)) {
            *self.retry_after.lock() = pause;
        }
        Ok(http::Response::from(response).map(|body| Limited::new(body, MAX_ANSWER)).into())
    }
}

impl HttpClient for AcmeTransport {
    fn request(
        &self,
        request: http::Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let sent = self.clone().send(request);
        Box::pin(async { sent.await.map_err(|error| instant_acme::Error::Other(error.without_url().into())) })
    }
}

/// Reads seconds or a date (RFC 9110, 10.2.3).
fn pause(text: &str) -> Option<Duration> {
    let until =
        || jiff::fmt::rfc2822::parse(text).ok()?.timestamp().duration_since(jiff::Timestamp::now()).try_into().ok();
    text.parse().ok().map(Duration::from_secs).or_else(until)
}
