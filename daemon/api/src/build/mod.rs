//! `/build` and `/build/prune`: builds for clients without BuildKit, and the build cache.

pub(crate) mod builder;
pub(crate) mod buildkit;
pub(crate) mod client;
mod download;
pub(crate) mod git;
pub(super) mod options;
mod owner;
mod transcript;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Json;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_build::{Event, Plan, PlannedStep, Progress};
use skep_image::{CacheItem, Store};
use skep_model::build::{BuildMessage, StepEvent, StepUpdate};
use skep_registry::Credentials;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::images::SharedBody;
use super::{ApiError, EventKind};
use crate::build::buildkit::query;
use crate::protocol::caller::Caller;
use crate::protocol::clock;
use crate::protocol::params::Params;
use crate::protocol::stream::{error_line, json_stream};
use builder::Builder;
use client::{BuildClient, StoredCredentials};
use transcript::Transcript;

/// Maximum bytes of output that are buffered for a slow client. Further output is dropped.
const MAX_UNREAD: usize = 64 << 20;

/// The memory of a buffered message besides its text, in bytes.
const MESSAGE_OVERHEAD: usize = 100;

/// Maximum bytes of text in one message.
const MAX_MESSAGE_TEXT: usize = 32 << 10;

/// Sends the output of a build to the client.
struct OutputSender {
    /// The steps, if the client wants their events as they happen. Otherwise it gets the transcript.
    live: Option<Vec<PlannedStep>>,
    transcript: Mutex<Transcript>,
    lines: mpsc::UnboundedSender<Bytes>,
    /// Buffered bytes that the client has not read yet.
    unread: Arc<AtomicUsize>,
    quiet: bool,
}

impl OutputSender {
    fn send(&self, line: &Value) {
        let line = Bytes::from(format!("{line}\r\n"));
        self.unread.fetch_add(line.len() + MESSAGE_OVERHEAD, Ordering::Relaxed);
        // Ignored: when the client disconnects, the build is cancelled.
        let _ = self.lines.send(line);
    }

    fn text(&self, text: &str) {
        pieces(text).for_each(|piece| self.send(&json!({ "stream": piece })));
    }

    /// Sends an event of a step that can change files. The others take no time, and their errors end the build.
    fn step(&self, steps: &[PlannedStep], id: usize, event: Event) {
        let is_shown = |step: &&PlannedStep| step.number.is_some();
        let Some(step) = steps.get(id).filter(is_shown) else { return };
        let send =
            |event| self.send(&json!(BuildMessage { step: Some(StepUpdate { id, event }), ..BuildMessage::default() }));
        match event {
            Event::Started => {
                let title = skep_common::text::line(&step.title(), MAX_MESSAGE_TEXT);
                send(StepEvent::Started { title, total: steps.iter().filter(is_shown).count() });
            }
            Event::Printed(..) if self.unread.load(Ordering::Relaxed) >= MAX_UNREAD => {}
            Event::Printed(_, bytes) => {
                pieces(&String::from_utf8_lossy(&bytes)).for_each(|piece| send(StepEvent::Printed(piece.to_owned())));
            }
            // `FROM` counts as cached even if it has pulled the image.
            Event::Done { cached, .. } => send(StepEvent::Done { cached: cached && step.number != Some(1) }),
            Event::Failed(_) => send(StepEvent::Failed),
        }
    }
}

/// Splits a text for messages of limited size.
fn pieces(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let piece;
        (piece, text) = text.split_at(text.floor_char_boundary(MAX_MESSAGE_TEXT));
        (!piece.is_empty()).then_some(piece)
    })
}

impl Progress for OutputSender {
    fn event(&self, step: usize, event: Event) {
        if let Some(steps) = &self.live {
            return self.step(steps, step, event);
        }
        let mut transcript = self.transcript.lock();
        let text = transcript.push(step, event);
        if !self.quiet && self.unread.load(Ordering::Relaxed) < MAX_UNREAD {
            // Sent while the lock is held, to keep the order of events.
            self.text(&text);
        }
    }
}

pub(crate) async fn build(
    State(mut builder): State<Builder>,
    axum::Extension(caller): axum::Extension<Caller>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    // A request without a session has its build context in the body, as for the classic builder.
    let has_session = !params.text("session").is_empty() || params.text("buildid").starts_with(query::UPLOAD_PREFIX);
    if params.text("version") == "2" && has_session {
        if caller.permit().is_some() {
            return Err(skep_admission::access::Denial::reserved(
                "a build with BuildKit",
                "use skep build, or set DOCKER_BUILDKIT=0",
            )
            .into());
        }
        return query::build(builder, &params, request).await;
    }
    let mut options = options::read(&params)?;
    let dockerfile = params.get("dockerfile").filter(|name| !name.is_empty()).unwrap_or("Dockerfile").to_owned();
    let client = client(&builder, &caller, &params, request.headers()).await?;
    let body = SharedBody::new(request);
    builder.owner = match owner::BuildOwner::admit(&caller, &params, &mut options) {
        Ok(owner) => owner,
        Err(error) => return body.drain_on_error(Err(error)).await,
    };
    let received = match params.text("remote") {
        "" => builder.receive(body.upload(), dockerfile).await,
        address => builder.fetch(address, dockerfile, &*client).await,
    };
    let received = body.drain_on_error(received).await?;
    let plan = skep_budget::aside(|| Plan::read(&received.dockerfile, &options)).map_err(ApiError::bad_request)?;
    // Limited by `MAX_UNREAD` instead of a number of messages.
    let (lines, output) = mpsc::unbounded_channel::<Bytes>();
    let (quiet, unread) = (params.flag("q"), Arc::new(AtomicUsize::new(0)));
    let transcript = Mutex::new(Transcript::new(plan.steps()));
    let live = params.flag("steps").then(|| plan.steps().to_vec());
    let sender = Arc::new(OutputSender { live, transcript, lines, unread: Arc::clone(&unread), quiet });
    let build = async move {
        let progress: Arc<dyn Progress> = sender.clone();
        match builder.build(received, plan, options, progress, client).await {
            Ok(built) => {
                for name in &built.unused_args {
                    sender.text(&format!("[Warning] One or more build-args [{name}] were not consumed\n"));
                }
                sender.send(&json!({ "aux": { "ID": built.id } }));
                if quiet {
                    sender.text(&format!("{}\n", built.id));
                    return;
                }
                let digits = built.id.trim_start_matches("sha256:");
                sender.text(&format!("Successfully built {}\n", &digits[..digits.len().min(12)]));
                built.names.iter().for_each(|name| sender.text(&format!("Successfully tagged {name}\n")));
            }
            Err(error) => {
                let text = sender.transcript.lock().end();
                sender.text(&text);
                sender.send(&error_message(&error));
            }
        }
    };
    let build = AbortOnDropHandle::new(tokio::spawn(build));
    let output = futures::StreamExt::map(UnboundedReceiverStream::new(output), move |line| {
        // The closure owns the build: a closed connection drops the closure, which cancels the build.
        let _ = &build;
        unread.fetch_sub(line.len() + MESSAGE_OVERHEAD, Ordering::Relaxed);
        line
    });
    Ok(json_stream(output))
}

/// The build's client: over its BuildKit session if it has one, else the credentials in the request.
async fn client(
    builder: &Builder,
    caller: &Caller,
    params: &Params,
    headers: &HeaderMap,
) -> Result<Arc<dyn BuildClient>, ApiError> {
    let session = params.text("session");
    if !session.is_empty() {
        return builder.active.client(&caller.own_id(session)).await;
    }
    let header = headers.get("x-registry-config").and_then(|value| value.to_str().ok()).unwrap_or_default();
    let logins = Credentials::all_from_header(header).map_err(ApiError::bad_request)?;
    Ok(Arc::new(StoredCredentials(logins)))
}

/// The error of a failed build, with the texts of Docker's classic builder.
fn error_message(error: &skep_build::Error) -> Value {
    match error {
        skep_build::Error::Step { command: Some((command, code)), .. } => {
            let message = format!("The command '{command}' returned a non-zero code: {code}");
            json!({ "errorDetail": { "code": code, "message": message }, "error": message })
        }
        other => error_line(&other.to_string()),
    }
}

/// Removes entries of the build cache: by default those that no image uses.
pub(crate) async fn prune(State(builder): State<Builder>, params: Params) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&[
        "until",
        "id",
        "unused-for",
        "inuse",
        "shared",
        "private",
        "type",
        "description",
        "parent",
    ])?;
    let until = filters.get("until").first().or(filters.get("unused-for").first());
    let until = until.map(|text| clock::parse("until", text)).transpose()?;
    let all = params.flag("all");
    let keep =
        ["reserved-space", "keep-storage"].iter().find_map(|name| params.get(name)).filter(|text| !text.is_empty());
    let keep = keep.map(|text| text.parse::<u64>()).transpose();
    let keep = keep.map_err(|_| ApiError::bad_request("keep-storage is a number of bytes"))?.unwrap_or(0);
    let items = builder.images.blocking(Store::cache).await?;
    let ids = filters.get("id");
    let unwanted = items.iter().filter(|item| {
        let used = i64::try_from(item.last_used.as_nanosecond()).unwrap_or(i64::MAX);
        let old = until.is_none_or(|until| used <= until);
        old && keep == 0
            && (all || !item.shared)
            && (ids.is_empty() || ids.iter().any(|id| item.key.hex().starts_with(id.as_str())))
    });
    let keys = unwanted.map(|item| item.key.clone()).collect();
    let limit = if keep == 0 { u64::MAX } else { keep };
    let pruned = builder.prune(keys, limit, until.is_none() && ids.is_empty() && keep == 0).await?;
    builder.images.events.pruned(EventKind::Builder, pruned.bytes);
    let keys: Vec<&str> = pruned.keys.iter().map(|key| &key.hex()[..25]).collect();
    Ok(Json(json!({ "CachesDeleted": (!keys.is_empty()).then_some(keys), "SpaceReclaimed": pruned.bytes })))
}

/// The build cache as `docker system df` and `docker builder prune` show it.
pub(super) fn cache(items: &[CacheItem]) -> Vec<Value> {
    let item = |item: &CacheItem| {
        json!({
            "ID": &item.key.hex()[..25], "Parents": [], "Type": "regular", "Description": item.description, "InUse": false,
            "Shared": item.shared, "Size": item.size, "CreatedAt": item.created.to_string(),
            "LastUsedAt": item.last_used.to_string(), "UsageCount": 1,
        })
    };
    items.iter().map(item).collect()
}
