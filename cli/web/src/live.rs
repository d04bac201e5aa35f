//! Tells a tab when to render its screen again. The stream ends with that of the API.

use std::convert::Infallible;

use axum::Extension;
use axum::response::sse::{Event, KeepAlive, Sse};
use futures::{Stream, StreamExt as _};
use http::StatusCode;
use skep_client::Client;
use skep_client::system::EventOptions;

use crate::view::API_TIMEOUT;

pub(crate) async fn changes(
    Extension(client): Extension<Client>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, StatusCode> {
    let Ok(Ok(events)) = tokio::time::timeout(API_TIMEOUT, client.system().events(&EventOptions::default())).await
    else {
        return Err(StatusCode::BAD_GATEWAY);
    };
    // Health checks cause these events while nothing changes.
    let changes = events
        .take_while(|event| std::future::ready(event.is_ok()))
        .filter(|event| std::future::ready(event.as_ref().is_ok_and(|event| !event.action.starts_with("exec_"))));
    Ok(Sse::new(changes.map(|_| Ok(Event::default().data("changed")))).keep_alive(KeepAlive::default()))
}
