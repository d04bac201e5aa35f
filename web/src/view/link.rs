//! The address of each object, and links to it.

use std::collections::BTreeSet;

use maud::{Markup, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use skep_client::nodes::NodeExt as _;
use skep_client::tasks::{Slot, TaskExt as _};
use skep_model::conditions::{ConditionObject, SubjectKind};
use skep_model::docker::Node;
use skep_model::task::Task;

use crate::need::Need;

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// An object that has a screen, or a row on one.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Place<'a> {
    Stack(&'a str),
    StackSettings(&'a str),
    Revision {
        stack: &'a str,
        number: u64,
    },
    Operation(&'a str),
    Service(&'a str),
    /// By its id: host names can be equal.
    Node(&'a str),
    Task {
        service: &'a str,
        id: &'a str,
    },
    Shell(&'a str),
    Host(&'a str),
    Network(&'a str),
    Volume(&'a str),
    Secret(&'a str),
    Config(&'a str),
}

impl<'a> Place<'a> {
    pub(crate) fn of_condition(object: &'a ConditionObject) -> Option<Self> {
        match object.kind {
            SubjectKind::Swarm => None,
            SubjectKind::Node => Some(Self::Node(&object.id)),
            SubjectKind::Volume => Some(Self::Volume(&object.name)),
            SubjectKind::Service => Some(Self::Service(&object.name)),
            SubjectKind::Stack => Some(Self::Stack(&object.name)),
        }
    }

    pub(crate) fn url(self) -> String {
        match self {
            Self::Stack(name) => format!("/stacks/{}", encode(name)),
            Self::StackSettings(name) => format!("/stacks/{}/settings", encode(name)),
            Self::Revision { stack, number } => format!("/stacks/{}/revisions/{number}", encode(stack)),
            Self::Operation(id) => format!("/operations/{}", encode(id)),
            Self::Service(name) => format!("/services/{}", encode(name)),
            Self::Node(id) => format!("/nodes/{}", encode(id)),
            Self::Shell(task) => format!("/shell/{}", encode(task)),
            Self::Task { service, .. } => format!("/services/{}#{}", encode(service), self.anchor()),
            Self::Host(_) | Self::Network(_) => format!("/traffic#{}", self.anchor()),
            Self::Volume(_) | Self::Secret(_) | Self::Config(_) => format!("/data#{}", self.anchor()),
        }
    }

    /// The id of its row.
    pub(crate) fn anchor(self) -> String {
        let (kind, name) = match self {
            Self::Stack(name) | Self::StackSettings(name) => ("stack", name),
            Self::Revision { number, .. } => return format!("revision-{number}"),
            Self::Operation(id) => ("operation", id),
            Self::Service(name) => ("service", name),
            Self::Node(id) => ("node", id),
            Self::Task { id, .. } | Self::Shell(id) => ("task", id),
            Self::Host(name) => ("host", name),
            Self::Network(name) => ("network", name),
            Self::Volume(name) => ("volume", name),
            Self::Secret(name) => ("secret", name),
            Self::Config(name) => ("config", name),
        };
        format!("{kind}-{}", encode(name))
    }

    pub(crate) fn link(self, text: &str) -> Markup {
        html! { a href=(self.url()) { (text) } }
    }
}

pub(crate) fn service(name: &str) -> Markup {
    Place::Service(name).link(name)
}

/// Links to services, with commas.
pub(crate) fn services<'a>(names: impl IntoIterator<Item = &'a str>) -> Markup {
    let names: BTreeSet<_> = names.into_iter().collect();
    html! { @for (index, name) in names.into_iter().enumerate() { @if index > 0 { ", " } (service(name)) } }
}

pub(crate) fn stack(name: &str) -> Markup {
    Place::Stack(name).link(name)
}

pub(crate) fn node(node: &Node) -> Markup {
    Place::Node(node.id()).link(node_name(node))
}

/// A node has no host name until it has connected.
pub(crate) fn node_name(node: &Node) -> &str {
    Some(node.hostname()).filter(|name| !name.is_empty()).unwrap_or(node.id())
}

/// A link to what a service serves.
pub(crate) fn site(url: &str) -> Markup {
    match url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")) {
        Some(rest) if !rest.starts_with('*') => html! { a href=(url) target="_blank" rel="noreferrer" { (rest) } },
        _ => html! { (url) },
    }
}

/// `web.1`; for a global service, with the start of the task's id.
pub(crate) fn task_name(task: &Task, service: &str) -> String {
    match task.slot() {
        Slot::Replica(_) => task.slot_name(service),
        Slot::Node(_) => format!("{service}.{:.6}", task.id),
    }
}

pub(crate) fn with_query(path: &str, pairs: &[(&str, &str)]) -> String {
    format!("{path}?{}", form_urlencoded::Serializer::new(String::new()).extend_pairs(pairs).finish())
}

/// Links to the log and the activity of a stack or a service.
pub(crate) fn logs_and_activity(kind: &str, name: &str) -> Markup {
    html! {
        a.button href=(with_query("/logs", &[("of", &format!("{kind}/{name}"))])) { "Logs" }
        (activity(name))
    }
}

/// A link to the form for a new stack.
pub(crate) fn deploy() -> Markup {
    html! { a.button.primary href="/deploy" data-needs=(Need::Deploy.word()) { "Deploy" } }
}

pub(crate) fn activity(name: &str) -> Markup {
    html! { a.button href=(with_query("/activity", &[("object", name)])) { "Activity" } }
}

fn encode(name: &str) -> String {
    utf8_percent_encode(name, RESERVED).to_string()
}
