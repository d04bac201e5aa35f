//! Gives each request of a limited caller a turn and a budget, whatever its route is.

use std::sync::Arc;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use skep_budget::{Account, Overrun};

use crate::ApiError;
use crate::protocol::lists::{CHUNK_BYTES, is_list};
use crate::routes::route::Route;

impl From<Overrun> for ApiError {
    fn from(overrun: Overrun) -> Self {
        let status = match overrun {
            Overrun::Time(_) | Overrun::Memory(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Overrun::Busy => StatusCode::TOO_MANY_REQUESTS,
            Overrun::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, overrun.to_string())
    }
}

/// Awaits `handler`. Its work is cancelled when the connection closes, which a revocation also does.
pub(super) async fn answer(
    account: Arc<Account>,
    route: Option<Route>,
    handler: impl Future<Output = Result<Response, ApiError>>,
) -> Result<Response, ApiError> {
    let is_build = route.is_some_and(|route| route.path == "/build");
    let budget = if is_build { account.build().await } else { account.request().await }?;
    let cancellation = budget.cancel_on_drop();
    let response = budget.meter(async { handler.await.into_response() }).await?;
    let size = response.body().size_hint().upper();
    if size.is_some_and(|bytes| bytes <= CHUNK_BYTES as u64) {
        return Ok(response);
    }
    // A large answer takes memory until the client has read it. Other streams may stay open for ever.
    let turn = (is_build || size.is_some() || route.as_ref().is_some_and(is_list)).then_some(cancellation);
    Ok(response.map(|body| {
        let parts = stream::unfold((body.into_data_stream(), account, turn), async |(mut body, account, turn)| {
            let part = account.stream(body.next()).await?;
            Some((part, (body, account, turn)))
        });
        Body::from_stream(parts.map_ok(|part| stream::iter(chunks(part))).try_flatten())
    }))
}

/// Copies, because a slice would keep the whole part after the end of the turn.
fn chunks(part: Bytes) -> impl Iterator<Item = Result<Bytes, axum::Error>> {
    let starts = (0..part.len()).step_by(CHUNK_BYTES);
    starts.map(move |start| Ok(Bytes::copy_from_slice(&part[start..part.len().min(start + CHUNK_BYTES)])))
}
