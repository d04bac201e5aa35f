//! Tells a tab when to fetch its screen again. The stream ends when the node stops answering.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::response::IntoResponse;
use axum::response::sse::{Event, Sse};
use futures::{Stream, StreamExt as _, stream};
use skep_client::system::{EventOptions, ObjectEvent};
use skep_client::{Client, Filters};

use crate::error::{Result, required};

/// Conditions have no events: the managers derive them when they are asked.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// Events that arrive together cause one message.
const MAX_BATCH: usize = 1024;

/// The events that change a screen. Tasks have none of their own, so those of containers stand for them.
pub(crate) fn visible_events() -> EventOptions {
    let kinds = ["node", "service", "network", "secret", "config", "container"].map(|kind| ("type", kind));
    let actions = ["create", "update", "remove", "start", "die", "oom", "health_status"].map(|it| ("event", it));
    let filters = kinds
        .into_iter()
        .chain(actions)
        .fold(Filters::by("scope", "cluster"), |all, (name, value)| all.with(name, value));
    EventOptions { filters, ..EventOptions::default() }
}

pub(crate) async fn changes(Extension(client): Extension<Client>) -> Result<impl IntoResponse> {
    let events = required(client.system().events(&visible_events())).await?;
    let as_message =
        |batch: Vec<skep_client::Result<ObjectEvent>>| batch.iter().all(Result::is_ok).then_some("changed");
    let events = events.ready_chunks(MAX_BATCH).map(as_message).chain(stream::iter([None]));
    Ok(until_lost(stream::select(events, health(client)).map(|name| Some(message(name?, "-")))))
}

/// A message for each check of the health, and `None` if the node does not answer.
fn health(client: Client) -> impl Stream<Item = Option<&'static str>> {
    stream::unfold((client, None), async |(client, before)| {
        if before.is_some() {
            tokio::time::sleep(HEALTH_INTERVAL).await;
        }
        let now = required(client.swarm().health()).await.ok().map(|report| {
            let kinds = report.conditions.into_iter().map(|it| (it.object.id, it.kind, it.severity));
            (report.current, report.totals, kinds.collect::<Vec<_>>())
        });
        let name = now.as_ref().map(|_| if before.is_none() || before == now { "alive" } else { "changed" });
        Some((name, (client, now)))
    })
}

pub(crate) fn message(name: &str, data: impl AsRef<str>) -> Event {
    Event::default().event(name).data(data)
}

/// Sends the messages before the first `None`.
pub(crate) fn until_lost(messages: impl Stream<Item = Option<Event>> + Send + 'static) -> impl IntoResponse {
    Sse::new(messages.scan((), |(), message| std::future::ready(message.map(Ok::<_, Infallible>))))
}
