//! Receives the announcements of a Git server. One with the right signature causes a poll; its content is not read.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::Request;
use futures::TryStreamExt as _;
use http::{HeaderMap, Method, StatusCode};
use ring::hmac::{self, HMAC_SHA256, Key};
use skep_common::source::{WEBHOOK_PORT, WEBHOOK_SECRET};
use subtle::ConstantTimeEq as _;
use tokio::net::TcpListener;
use tokio::sync::Notify;

/// GitHub sends no larger ones.
const MAX_BODY_BYTES: usize = 25 << 20;
/// Headers with the HMAC of the body in hexadecimal digits: of GitHub, Bitbucket, and Gitea or Forgejo.
const SIGNATURES: [&str; 3] = ["x-hub-signature-256", "x-hub-signature", "x-gitea-signature"];
/// GitLab sends the secret itself.
const TOKEN: &str = "x-gitlab-token";

/// Returns only an error. Clients come through the router, which limits their connections and their time.
pub(super) async fn serve(pushed: Arc<Notify>) -> io::Result<()> {
    let Ok(secret) = std::env::var(WEBHOOK_SECRET) else { return std::future::pending().await };
    let answer = move |request: Request| async move {
        let status = check(&secret, request).await;
        if status.is_success() {
            pushed.notify_one();
        }
        (status, format!("{status}\n"))
    };
    axum::serve(TcpListener::bind((Ipv4Addr::UNSPECIFIED, WEBHOOK_PORT)).await?, axum::Router::new().fallback(answer))
        .await
}

async fn check(secret: &str, request: Request) -> StatusCode {
    let (head, body) = request.into_parts();
    if head.method != Method::POST {
        return StatusCode::METHOD_NOT_ALLOWED;
    }
    let mut digest = hmac::Context::with_key(&Key::new(HMAC_SHA256, secret.as_bytes()));
    let (mut pieces, mut bytes) = (body.into_data_stream(), 0);
    while let Ok(Some(piece)) = pieces.try_next().await {
        bytes += piece.len();
        if bytes > MAX_BODY_BYTES {
            return StatusCode::PAYLOAD_TOO_LARGE;
        }
        digest.update(&piece);
    }
    let signature = hex::encode(digest.sign());
    let is_signed = SIGNATURES.iter().any(|name| has(&head.headers, name, &signature));
    if is_signed || has(&head.headers, TOKEN, secret) { StatusCode::ACCEPTED } else { StatusCode::FORBIDDEN }
}

fn has(headers: &HeaderMap, name: &str, expected: &str) -> bool {
    let value = headers.get(name).map_or(&[][..], |value| value.as_bytes());
    value.strip_prefix(b"sha256=").unwrap_or(value).ct_eq(expected.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_request_with_the_secret_causes_a_poll() -> http::Result<()> {
        // The second case of RFC 4231.
        let (secret, body) = ("Jefe", "what do ya want for nothing?");
        let signature = "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843";
        for (header, value, body, expected) in [
            ("X-Hub-Signature-256", format!("sha256={signature}"), body, 202),
            ("X-Gitea-Signature", signature.to_owned(), body, 202),
            ("X-Gitlab-Token", secret.to_owned(), "", 202),
            ("X-Hub-Signature-256", format!("sha256={signature}"), "another body", 403),
            ("X-Hub-Signature-256", secret.to_owned(), body, 403),
            ("X-Gitlab-Token", String::new(), body, 403),
            ("X-Other", signature.to_owned(), body, 403),
        ] {
            let request = http::Request::post("/shop").header(header, &value).body(body.into())?;
            assert_eq!(check(secret, request).await, expected, "{header}: {value}");
        }
        Ok(())
    }
}
