//! Validates what the Engine API of another node answers. The node may be hostile, and clients believe what a manager
//! sends them: they follow its redirects, print its texts, and use its ids in their next requests.
//!
//! No response of a node reaches a client. [`check`] builds a new one from an allowed status, allowed headers and
//! printable JSON. Only the output and the files of the node's own containers pass unchanged. [`super::entries`]
//! validates the elements of lists.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use http_body_util::{BodyExt, Limited};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use skep_common::text;
use skep_model::ErrorBody;
use skep_proto::id::is_container_id;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::entries::{Owners, is_id};
use super::forwarder::Forwarder;
use crate::ApiError;
use crate::backends::EngineNode;
use crate::protocol::query::parameter;
use crate::protocol::route::{Forwarding, Reply, Route, TimeLimit};
use crate::protocol::target::Target;

/// The statuses of errors that a node's API has. Clients react to others, such as redirects, with further requests.
const ERRORS: [u16; 9] = [400, 403, 404, 408, 409, 413, 500, 501, 503];
/// The statuses of success that a node's API has, besides that of an upgrade.
const SUCCESSES: [u16; 4] = [200, 201, 204, 304];
/// The media types of a container's output and files.
const MEDIA_TYPES: [&str; 4] = [
    "application/octet-stream",
    "application/vnd.docker.multiplexed-stream",
    "application/vnd.docker.raw-stream",
    "application/x-tar",
];
/// Header with the properties of a file: JSON in Base64.
const PATH_STAT: HeaderName = HeaderName::from_static("x-docker-container-path-stat");
/// Size limit of a JSON document in bytes: the changes of 300,000 files.
const MAX_DOCUMENT: usize = 24 << 20;
/// Size limit of an error, and of one JSON text of a stream, in bytes.
const MAX_LINE: usize = 256 << 10;
/// Limit for the memory of a parsed document in bytes: a list of 5,000 containers.
const MAX_PARSED: usize = 96 << 20;
/// The most characters of an error message, a warning, or a text in a list.
const MAX_TEXT_CHARS: usize = 8192;

/// What the body of a successful response contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Content {
    /// One JSON text, or nothing.
    Document,
    /// A stream of JSON texts, one on each line.
    Lines,
    /// Output or files of a container.
    Bytes,
}

/// An object that a document identifies. Clients use that id or name for their next requests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Subject {
    /// The container with this id or name.
    Container(String),
    /// The volume with this name.
    Volume(String),
    /// A process that the request creates.
    NewExec,
}

/// What a node may answer to a request.
#[derive(Clone, Debug)]
pub(super) struct Expected {
    content: Content,
    subject: Option<Subject>,
    /// Makes a text printable. Texts in lists have one line, so that they can't add rows to a table.
    printable: fn(&str) -> String,
    /// The client has asked for an upgrade.
    may_upgrade: bool,
    /// Time limit for a document, or for the start of a stream.
    pub(super) timeout: Duration,
    /// The process that the request is about.
    pub(super) exec_id: Option<String>,
}

impl Expected {
    /// What the route of a request declares. `None`: no other node may get this request.
    pub(super) fn of(table: &[Route], method: &Method, uri: &Uri, may_upgrade: bool) -> Option<Self> {
        let Target { route, name, .. } = Target::find(table, method, uri.path())?;
        let (reply, limit) = route.forwarding.expected()?;
        let exec_id = matches!(route.forwarding, Forwarding::Exec(..)).then(|| name.clone());
        let message = |text: &str| text::message(text, MAX_TEXT_CHARS);
        let (content, printable, subject): (_, fn(&str) -> String, _) = match reply {
            Reply::Json => (Content::Document, one_line, None),
            Reply::JsonLines => (Content::Lines, one_line, None),
            Reply::Details => (Content::Document, text::lines, None),
            Reply::ContainerDetails => (Content::Document, text::lines, Some(Subject::Container(name))),
            Reply::VolumeDetails => (Content::Document, text::lines, Some(Subject::Volume(name))),
            Reply::NewExec => (Content::Document, one_line, Some(Subject::NewExec)),
            Reply::Report => (Content::Document, message, None),
            Reply::ReportLines => (Content::Lines, message, None),
            Reply::Bytes => (Content::Bytes, one_line, None),
        };
        // The answer to `HEAD` has no body that could name the subject.
        let subject = subject.filter(|_| method != Method::HEAD);
        let measures = parameter(uri, "size").is_some_and(|size| !["0", "false"].contains(&&*size.to_lowercase()));
        let limit = if measures && limit == TimeLimit::Quick { TimeLimit::Work } else { limit };
        Some(Self { content, subject, printable, may_upgrade, timeout: limit.duration(), exec_id })
    }
}

fn one_line(text: &str) -> String {
    text::line(text, MAX_TEXT_CHARS)
}

/// The error for an answer that no node gives.
pub(super) fn invalid(node: &EngineNode, what: impl std::fmt::Display) -> ApiError {
    ApiError::new(StatusCode::BAD_GATEWAY, format!("node {} sent an invalid answer: {what}", node.name))
}

/// The response for the client.
///
/// # Errors
/// The node has answered with an error, or its answer is invalid.
pub(super) async fn check(
    forwarder: &Forwarder,
    node: &EngineNode,
    expected: &Expected,
    answer: Response,
) -> Result<Response, ApiError> {
    let (parts, body) = answer.into_parts();
    let status = parts.status;
    if ERRORS.contains(&status.as_u16()) {
        let error = serde_json::from_slice::<ErrorBody>(&read(node, body, MAX_LINE).await?);
        let message = error.map_or_else(|_| status.to_string(), |error| text::message(&error.message, MAX_TEXT_CHARS));
        return Err(ApiError::new(status, message));
    }
    let upgrades =
        status == StatusCode::SWITCHING_PROTOCOLS && expected.may_upgrade && expected.content == Content::Bytes;
    if !upgrades && !SUCCESSES.contains(&status.as_u16()) {
        return Err(invalid(node, format_args!("status {}", status.as_u16())));
    }
    let mut headers = allowed_headers(&parts.headers, upgrades);
    let json = HeaderValue::from_static("application/json");
    let body = match expected.content {
        _ if upgrades => Body::empty(),
        Content::Bytes => body,
        Content::Lines => {
            headers.insert(header::CONTENT_TYPE, json);
            lines(body, expected.printable)
        }
        Content::Document => match read(node, body, MAX_DOCUMENT).await? {
            empty if empty.is_empty() && expected.subject.is_none() => Body::empty(),
            bytes => {
                headers.insert(header::CONTENT_TYPE, json);
                let document =
                    printable_json(&bytes, expected.printable).ok_or_else(|| invalid(node, "it is not JSON"))?;
                match &expected.subject {
                    Some(subject) => about(forwarder, node, subject, &document).await?.to_string().into(),
                    None => document.into(),
                }
            }
        },
    };
    let mut response = Response::new(body);
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    Ok(response)
}

/// The headers of a node's response that a client gets.
fn allowed_headers(sent: &HeaderMap, upgrades: bool) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut keep = |name: HeaderName, checked: &dyn Fn(&str) -> Option<String>| {
        let value = sent.get(&name).and_then(|value| HeaderValue::try_from(checked(value.to_str().ok()?)?).ok());
        headers.extend(value.map(|value| (name, value)));
    };
    let one_of = |allowed: &'static [&str]| move |value: &str| allowed.contains(&value).then(|| value.to_owned());
    keep(header::CONTENT_TYPE, &one_of(&MEDIA_TYPES));
    keep(header::WARNING, &|value| Some(one_line(value)));
    keep(PATH_STAT, &|value| Some(STANDARD.encode(printable_json(&STANDARD.decode(value).ok()?, one_line)?)));
    if upgrades {
        keep(header::CONNECTION, &|_| Some("Upgrade".to_owned()));
        keep(header::UPGRADE, &one_of(&["tcp", "websocket"]));
        keep(header::SEC_WEBSOCKET_ACCEPT, &|value| STANDARD.decode(value).is_ok().then(|| value.to_owned()));
    }
    headers
}

/// Checks that a document is about an object of its node. Otherwise a client would send its next requests to an object
/// of another node, or to another path of the API.
async fn about(forwarder: &Forwarder, node: &EngineNode, subject: &Subject, document: &str) -> Result<Value, ApiError> {
    let Value::Object(mut members) = parse(node, document.as_bytes())? else {
        return Err(invalid(node, "it is not an object"));
    };
    let key = if matches!(subject, Subject::Volume(_)) { "Name" } else { "Id" };
    // Clients in Go ignore the case of a key.
    members.retain(|name, _| name == key || !name.eq_ignore_ascii_case(key));
    let id = members.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let is_own = match subject {
        Subject::Volume(name) => id == *name,
        Subject::Container(reference) => {
            let is_asked = !is_id(reference) || id.starts_with(reference.as_str()) || is_named(&members, reference);
            is_asked && Owners::of(forwarder).allows(node, &id)
        }
        Subject::NewExec => {
            let is_new = is_container_id(&id) && forwarder.engine.containers().inspect_exec(&id).await.is_err();
            is_new && forwarder.execs.insert(&id, &node.id)
        }
    };
    match subject {
        _ if !is_own => Err(invalid(node, format_args!("its {key} is not that of the requested object"))),
        Subject::NewExec => Ok(json!({ "Id": id })),
        Subject::Container(_) | Subject::Volume(_) => Ok(Value::Object(members)),
    }
}

/// Whether a container has this name. A name may look like an id.
fn is_named(container: &serde_json::Map<String, Value>, name: &str) -> bool {
    container.get("Name").and_then(Value::as_str).is_some_and(|own| own.trim_start_matches('/') == name)
}

/// The whole body of a response.
pub(super) async fn read(node: &EngineNode, body: Body, limit: usize) -> Result<Bytes, ApiError> {
    match Limited::new(body, limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => {
            Err(invalid(node, format_args!("it has more than {limit} bytes")))
        }
        Err(error) => Err(ApiError::unavailable(format!("node {} did not finish its answer: {error}", node.name))),
    }
}

/// Parses a document unless that takes too much memory: `{"":0}` takes a hundred times its size.
pub(super) fn parse(node: &EngineNode, document: &[u8]) -> Result<Value, ApiError> {
    let memory = |byte: &u8| match byte {
        b'{' => 700,
        b'[' => 130,
        b':' => 100,
        b',' => 40,
        _ => 1,
    };
    if document.iter().map(memory).sum::<usize>() > MAX_PARSED {
        return Err(invalid(node, "it has too many values"));
    }
    serde_json::from_slice(document).map_err(|_| invalid(node, "it is not JSON"))
}

/// A stream of JSON texts with printable strings. It fails at the first line that is something else.
fn lines(body: Body, printable: fn(&str) -> String) -> Body {
    let bytes = StreamReader::new(body.into_data_stream().map(|chunk| chunk.map_err(io::Error::other)));
    Body::from_stream(FramedRead::new(bytes, LinesCodec::new_with_max_length(MAX_LINE)).map(move |line| {
        let line = printable_json(line.map_err(io::Error::other)?.as_bytes(), printable);
        line.map(|line| line + "\n").ok_or_else(|| io::Error::other("a node sent a line that is not JSON"))
    }))
}

/// A JSON text on one line, whose keys and strings have passed `printable`. It builds no tree, so it needs little
/// memory. `None`: the text is not JSON.
fn printable_json(json: &[u8], printable: fn(&str) -> String) -> Option<String> {
    let mut rest = std::str::from_utf8(json).ok()?;
    serde_json::from_str::<IgnoredAny>(rest).ok()?;
    let mut result = String::with_capacity(rest.len());
    loop {
        let (other, quoted) = rest.split_at(rest.find('"').unwrap_or(rest.len()));
        result.extend(other.split_ascii_whitespace());
        let mut strings = serde_json::Deserializer::from_str(quoted).into_iter::<String>();
        let Some(string) = strings.next() else { return Some(result) };
        result.push_str(&serde_json::to_string(&printable(&string.ok()?)).ok()?);
        rest = quoted.get(strings.byte_offset()..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_structure_and_loses_its_control_characters() {
        for (json, expected) in [
            ("{ \"a\\\"\": [1, \"b c\\\\\", null],\r\n\"é\": {} }\n", Some(r#"{"a\"":[1,"b c\\",null],"é":{}}"#)),
            ("{\"\\u001b\":\"a\\nb\u{9b}\"}", Some("{\"\u{fffd}\":\"a b\u{fffd}\"}")),
            ("null", Some("null")),
            ("{} \x1b[2J", None),
            ("\"\\ud800\"", None),
            ("", None),
        ] {
            assert_eq!(printable_json(json.as_bytes(), one_line).as_deref(), expected, "{json}");
        }
    }
}
