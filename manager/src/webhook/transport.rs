//! Sends a message over HTTP. The address is a secret, and the answer may repeat it, so errors contain neither.

use std::error::Error;
use std::time::Duration;

use http::StatusCode;
use http::header::RETRY_AFTER;
use reqwest::{Url, redirect};
use skep_common::text;
use skep_health::outbox::DeliveryFailure;

use super::format::Payload;

/// Deadline for one request. A test has to end within one attempt of a call to the leader.
const TIMEOUT: Duration = Duration::from_secs(10);
const MAX_URL_BYTES: usize = 2048;
const MAX_ERROR_CHARS: usize = 200;

/// `None`: messages can't be sent to this address.
pub(crate) fn address(text: &str) -> Option<Url> {
    Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https") && text.len() <= MAX_URL_BYTES)
}

/// Succeeds if the answer has a status of 2xx.
pub(crate) async fn post(url: &str, payload: Payload) -> Result<(), DeliveryFailure> {
    let failure = |error| DeliveryFailure { error, ..DeliveryFailure::default() };
    let url = address(url).ok_or_else(|| failure("its address is not valid".to_owned()))?;
    let response = request(&url, payload).await.map_err(|error| failure(describe(&error.without_url(), &url)))?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let seconds = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    Err(DeliveryFailure {
        error: format!("it responded with {status}"),
        retry_after: Duration::from_secs(seconds.unwrap_or(0)),
        is_final: matches!(
            status,
            StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY
        ),
    })
}

async fn request(url: &Url, Payload { headers, body }: Payload) -> reqwest::Result<reqwest::Response> {
    // Fails only if another part of the binary has done the same.
    let _ = crate::tls_provider::ring().install_default();
    // A redirect would let the target choose where the manager connects to.
    let mut client = reqwest::Client::builder().user_agent("skep").timeout(TIMEOUT).redirect(redirect::Policy::none());
    if url.scheme() == "http" {
        // The machine may have no root certificates.
        client = client.tls_certs_only([]);
    }
    let request = client.build()?.post(url.clone()).body(body);
    headers.into_iter().fold(request, |request, (name, value)| request.header(name, value)).send().await
}

fn describe(error: &reqwest::Error, url: &Url) -> String {
    if error.is_timeout() {
        return format!("no response within {} s", TIMEOUT.as_secs());
    }
    let cause = std::iter::successors(Some(error as &dyn Error), |error| (*error).source()).last();
    let cause = cause.map(ToString::to_string).unwrap_or_default();
    // Errors of certificates name the host.
    let cause = url.host_str().map_or(cause.clone(), |host| cause.replace(host, "HOST"));
    format!("it is unreachable: {}", text::line(&cause, MAX_ERROR_CHARS))
}
