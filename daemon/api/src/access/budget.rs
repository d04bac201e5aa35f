//! Gives each request of a limited caller a turn and a budget, whatever its route is.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody as _};
use axum::response::Response;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::StatusCode;
use skep_budget::{Account, Budget, Overrun};
use tokio_util::task::AbortOnDropHandle;

use crate::ApiError;
use crate::protocol::lists::{CHUNK_BYTES, is_list};
use crate::protocol::route::Route;

/// The time until an answer begins. It includes the upload of a build context.
const ANSWER_TIMEOUT: Duration = Duration::from_hours(1);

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

/// The permission of a request to run.
pub(super) struct RequestTurn {
    account: Arc<Account>,
    budget: Budget,
    is_build: bool,
    is_list: bool,
}

impl RequestTurn {
    pub(super) async fn wait(account: Arc<Account>, route: Option<Route>) -> Result<Self, Overrun> {
        let is_build = route.is_some_and(|route| route.path == "/build");
        let budget = if is_build { account.build().await } else { account.request().await }?;
        Ok(Self { account, budget, is_build, is_list: route.as_ref().is_some_and(is_list) })
    }
}

/// Awaits `handler`. Its work is cancelled when the connection closes, which a revocation also does.
/// `watch` runs as long as a build does.
pub(super) async fn answer(
    RequestTurn { account, budget, is_build, is_list }: RequestTurn,
    handler: impl Future<Output = Result<Response, ApiError>>,
    watch: impl Future<Output = ()> + Send + 'static,
) -> Result<Response, ApiError> {
    let guards = (budget.cancel_on_drop(), is_build.then(|| AbortOnDropHandle::new(tokio::spawn(watch))));
    let late = |_| ApiError::new(StatusCode::REQUEST_TIMEOUT, "the request took more than an hour; send less data");
    let response = tokio::time::timeout(ANSWER_TIMEOUT, budget.meter(handler)).await.map_err(late)???;
    let size = response.body().size_hint().upper();
    if size.is_some_and(|bytes| bytes <= CHUNK_BYTES as u64) {
        return Ok(response);
    }
    // A large answer takes memory until the client has read it. Other streams may stay open for ever.
    let turn = (is_build || size.is_some() || is_list).then_some(guards);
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
