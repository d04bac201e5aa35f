//! `/events`: streams events of this node and, on a manager, of the swarm as JSON lines.

pub(crate) mod cluster;
pub(crate) mod hub;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::response::Response;
use futures::StreamExt;
use serde_json::{Value, json};
use skep_image::reference::Parts;
use skep_proto::time::UnixTime;
use tokio_util::sync::CancellationToken;

use super::backends::BoxStream;
use super::{ApiError, Event, EventHub, EventKind, Scope};
use crate::protocol::clock;
use crate::protocol::filters::Filters;
use crate::protocol::params::Params;
use crate::protocol::stream::json_stream;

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
    if until != 0 && since > until {
        let (since, until) = (params.text("since"), params.text("until"));
        return Err(ApiError::bad_request(format!("`since` time ({since}) cannot be after `until` time ({until})")));
    }
    let now = clock::now_ns();
    // Without `since` and `until`, past events are not sent.
    let from = if params.text("since").is_empty() && until == 0 { now } else { since };
    let source: BoxStream<Event> =
        if until != 0 && until <= now { Box::pin(futures::stream::iter(hub.past_events())) } else { hub.subscribe() };
    let chosen = source.filter(move |event| {
        let in_time = event.at_ns >= from && (until == 0 || event.at_ns <= until);
        std::future::ready(in_time && matches_filters(event, &filters))
    });
    let lines = chosen.map(|event| format!("{}\n", out(&event)));
    let remaining = match until {
        0 => Duration::MAX,
        // Only the history is sent.
        _ if until <= now => return Ok(json_stream(lines)),
        _ => skep_proto::time::duration(until - now),
    };
    Ok(json_stream(lines.take_until(tokio::time::timeout(remaining, ending.cancelled_owned()))))
}

fn matches_filters(event: &Event, filters: &Filters) -> bool {
    let scope = scope_name(event.scope);
    // The action `exec_start: sh` matches the filter `exec_start`.
    let action = event.action.split(':').next().unwrap_or_default();
    let name = event.attributes.get("name").map(String::as_str).unwrap_or_default();
    let is_image = |wanted: &str, named: &str| wanted == named || wanted == Parts::of(named).repository;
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
        "scope": scope_name(event.scope), "time": UnixTime::from_ns(event.at_ns).as_secs(), "timeNano": event.at_ns,
    });
    // Older clients read these members.
    if matches!(event.kind, EventKind::Container | EventKind::Image) {
        (value["status"], value["id"]) = (json!(event.action), json!(event.id));
        if let Some(image) = event.attributes.get("image") {
            value["from"] = json!(image);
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
