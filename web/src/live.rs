//! Tells a tab when to fetch its screen again. The stream ends when the node stops answering.

use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::response::IntoResponse;
use axum::response::sse::{Event, Sse};
use futures::{Stream, StreamExt as _, stream};
use skep_client::{Client, Messages};
use skep_model::swarm::StateSignal;
use tokio::time::{sleep, timeout};

use crate::error::{Result, required};

/// Some conditions begin without a change of the state, such as the loss of the quorum.
const HEALTH_INTERVAL: Duration = Duration::from_secs(2);
/// A manager examines each service for an answer, so a large swarm is asked less often.
const INTERVAL_PER_SERVICE: Duration = Duration::from_millis(10);
const MAX_HEALTH_INTERVAL: Duration = Duration::from_secs(10);
/// A manager that is silent for this long counts as lost.
const MAX_SILENCE: Duration = StateSignal::INTERVAL.saturating_mul(4);

pub(crate) async fn changes(Extension(client): Extension<Client>) -> Result<impl IntoResponse> {
    let signals = required(client.swarm().changes()).await?;
    let as_message = |has_changed: Option<bool>| Some(message(if has_changed? { "changed" } else { "alive" }, "-"));
    Ok(until_lost(stream::select(state(signals), health(client)).map(as_message)))
}

/// For each signal, whether the state has changed. `None`: the manager is silent, or has ended the stream.
fn state(signals: Messages<StateSignal>) -> impl Stream<Item = Option<bool>> {
    stream::unfold(signals, async |mut signals| {
        let signal = timeout(MAX_SILENCE, signals.next()).await.ok().flatten().and_then(|signal| signal.ok());
        Some((signal.map(|signal| signal.changed), signals))
    })
}

/// For each check, whether the conditions have changed. `None`: the manager does not answer.
fn health(client: Client) -> impl Stream<Item = Option<bool>> {
    stream::unfold((client, None, Duration::ZERO), async |(client, before, pause)| {
        sleep(pause).await;
        let report = required(client.swarm().health()).await.ok();
        let services = report.as_ref().map_or(0, |report| report.totals.services as u32);
        let pause = (INTERVAL_PER_SERVICE * services).clamp(HEALTH_INTERVAL, MAX_HEALTH_INTERVAL);
        let now = report.map(|report| {
            let kinds = report
                .conditions
                .into_iter()
                .map(|condition| (condition.object.id, condition.kind, condition.severity));
            (report.current, report.totals, kinds.collect::<Vec<_>>())
        });
        Some((now.as_ref().map(|_| before.is_some() && before != now), (client, now, pause)))
    })
}

pub(crate) fn message(name: &str, data: impl AsRef<str>) -> Event {
    Event::default().event(name).data(data)
}

/// Sends the messages before the first `None`.
pub(crate) fn until_lost(messages: impl Stream<Item = Option<Event>> + Send + 'static) -> impl IntoResponse {
    Sse::new(messages.scan((), |(), message| std::future::ready(message.map(Ok::<_, Infallible>))))
}
