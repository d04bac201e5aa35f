//! `/events`: streams events of this node and, on a manager, of the swarm as JSON lines.

pub(crate) mod cluster;
pub(crate) mod hub;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use http::header;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::facilities::BoxStream;
use super::{ApiError, Event, EventHub, EventKind, Scope, images};
use crate::protocol::clock;
use crate::protocol::filters::Filters;
use crate::protocol::params::Params;

/// Supported filters. A filter that is named after an object type matches the object's id or name.
const FILTERS: [&str; 16] = [
    "type",
    "event",
    "label",
    "scope",
    "container",
    "image",
    "network",
    "node",
    "service",
    "secret",
    "config",
    "daemon",
    "volume",
    "plugin",
    "builder",
    "reload",
];

/// The kinds of objects that a filter can select by id or name.
const OBJECT_FILTERS: [EventKind; 9] = [
    EventKind::Container,
    EventKind::Image,
    EventKind::Network,
    EventKind::Node,
    EventKind::Service,
    EventKind::Secret,
    EventKind::Config,
    EventKind::Daemon,
    EventKind::Volume,
];

pub(crate) async fn events(
    State((hub, ending)): State<(Arc<EventHub>, CancellationToken)>,
    params: Params,
) -> Result<Response, ApiError> {
    let filters = params.filters(&FILTERS)?;
    let since = clock::parse("since", params.text("since"))?;
    let until = clock::parse("until", params.text("until"))?;
    let now = clock::now_ns();
    // Without `since` and `until`, past events are not sent.
    let from = if params.text("since").is_empty() && until == 0 { now } else { since };
    let source: BoxStream<Event> =
        if until != 0 && until <= now { Box::pin(futures::stream::iter(hub.past_events())) } else { hub.subscribe() };
    let chosen = source.filter(move |event| {
        let in_time = event.at_ns >= from && (until == 0 || event.at_ns <= until);
        std::future::ready(in_time && matches_filters(event, &filters))
    });
    let remaining = if until == 0 { None } else { Some(Duration::from_nanos(u64::try_from(until - now).unwrap_or(0))) };
    let end = async move {
        match remaining {
            // With `until` in the past, only the history is sent. Else the stream ends at `until`.
            Some(remaining) => {
                tokio::select! { () = tokio::time::sleep(remaining) => {}, () = ending.cancelled() => {} }
            }
            None => ending.cancelled().await,
        }
    };
    let lines = chosen.map(|event| {
        let mut line = out(&event).to_string();
        line.push('\n');
        Ok::<_, std::io::Error>(Bytes::from(line))
    });
    let body = if remaining == Some(Duration::ZERO) {
        Body::from_stream(lines)
    } else {
        Body::from_stream(lines.take_until(Box::pin(end)))
    };
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn matches_filters(event: &Event, filters: &Filters) -> bool {
    let scope = scope_name(event.scope);
    // The action `exec_start: sh` matches the filter `exec_start`.
    let action = event.action.split(':').next().unwrap_or_default();
    let name = event.attributes.get("name").map(String::as_str).unwrap_or_default();
    let is_image = |wanted: &str, named: &str| wanted == named || wanted == images::repository(named);
    let object = |of: EventKind| {
        let kind = of.name();
        !filters.has(kind)
            || match (of, event.kind) {
                (EventKind::Image, EventKind::Image) => {
                    filters.any(kind, |wanted| is_image(wanted, &event.id) || is_image(wanted, name))
                }
                // The filter `image` also matches events of the image's containers.
                (EventKind::Image, _) => {
                    let image = event.attributes.get("image").map(String::as_str).unwrap_or_default();
                    filters.any(kind, |wanted| is_image(wanted, image))
                }
                _ if of == event.kind => filters.any(kind, |wanted| event.id.starts_with(wanted) || wanted == name),
                _ => false,
            }
    };
    filters.exact("type", event.kind.name())
        && filters.any("event", |wanted| wanted == event.action || wanted == action)
        && filters.exact("scope", scope)
        && filters.labels("label", &event.attributes)
        && OBJECT_FILTERS.into_iter().all(object)
        // Skep has no plugins.
        && !filters.has("plugin")
}

fn scope_name(scope: Scope) -> &'static str {
    match scope {
        Scope::Local => "local",
        Scope::Swarm => "swarm",
    }
}

pub(super) fn out(event: &Event) -> Value {
    let mut value = json!({
        "Type": event.kind.name(), "Action": event.action,
        "Actor": { "ID": event.id, "Attributes": event.attributes },
        "scope": scope_name(event.scope), "time": event.at_ns / 1_000_000_000, "timeNano": event.at_ns,
    });
    // Older clients read these members.
    if let (Some(members), EventKind::Container | EventKind::Image) = (value.as_object_mut(), event.kind) {
        members.insert("status".to_owned(), json!(event.action));
        members.insert("id".to_owned(), json!(event.id));
        if let Some(image) = event.attributes.get("image") {
            members.insert("from".to_owned(), json!(image));
        }
    }
    value
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn filters_select_events() {
        let event = Event {
            kind: EventKind::Container,
            action: "die".to_owned(),
            id: "abcdef".to_owned(),
            attributes: BTreeMap::from([
                ("name".to_owned(), "web.1".to_owned()),
                ("image".to_owned(), "busybox:1".to_owned()),
                ("tier".to_owned(), "front".to_owned()),
            ]),
            ..Event::default()
        };
        for (filters, expected) in [
            ("{}", true),
            (r#"{"type":["container"]}"#, true),
            (r#"{"type":["image"]}"#, false),
            (r#"{"event":["die","start"]}"#, true),
            (r#"{"event":["start"]}"#, false),
            (r#"{"container":["web.1"]}"#, true),
            (r#"{"container":["abc"]}"#, true),
            (r#"{"container":["other"]}"#, false),
            (r#"{"image":["busybox"]}"#, true),
            (r#"{"image":["busybox:1"]}"#, true),
            (r#"{"image":["busybox:2"]}"#, false),
            (r#"{"service":["web"]}"#, false),
            (r#"{"scope":["local"]}"#, true),
            (r#"{"scope":["swarm"]}"#, false),
            (r#"{"label":["tier=front"]}"#, true),
        ] {
            let parsed = Filters::parse(Some(filters), &FILTERS).unwrap();
            assert_eq!(matches_filters(&event, &parsed), expected, "{filters}");
        }
    }
}
