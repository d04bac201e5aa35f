//! `/containers/{id}/logs`, and the logs of tasks: one frame for each line, optionally with a timestamp and the line's
//! origin.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::RequestPartsExt as _;
use axum::body::Body;
use axum::extract::{Extension, FromRef, FromRequestParts, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use http::request::Parts;
use http::{HeaderMap, header};
use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;
use skep_common::frames::{self, Output};
use skep_engine::{ContainerLog, Engine};
use skep_proto::id::{OwnedServiceId, OwnedTaskId};
use skep_proto::v1::{self, Driver, LocalContainer, LogBatch, LogLine, LogOptions, TaskView};
use skep_runtime::{LineGrouping, LinePattern, MAX_CONTEXT_LINES};
use tokio_util::sync::CancellationToken;

use crate::backends::{BoxStream, TaskLogs};
use crate::protocol::caller::Caller;
use crate::protocol::clock;
use crate::protocol::params::{Params, Path, RESERVED};
use crate::swarm_handle::NodeSwarm;
use crate::{ApiError, ApiVersion, Swarm};

/// Since this version, multiplexed and raw logs have different media types.
const MEDIA_TYPES_SINCE: ApiVersion = ApiVersion(1, 42);
/// The lines that are ready are sent together, up to this size: a message for each line takes most of the time.
const BATCH_BYTES: usize = 32 << 10;

/// How lines are formatted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LineFormat {
    timestamps: bool,
    /// Whether each line starts with its origin: node, service and task.
    details: bool,
    framing: Framing,
}

/// What a frame of the response contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    /// There are no frames, as for a terminal.
    Raw,
    /// As in Docker. Some SDKs return each frame as a line.
    Line,
    /// All lines of a stream that are ready. For command lines, which copy each frame with a system call.
    Batch,
}

impl Framing {
    fn of_container(tty: bool, request: &HeaderMap) -> Self {
        let agent = request.get(header::USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
        match tty {
            true => Self::Raw,
            false if agent.starts_with(b"Docker-Client/") || agent.starts_with(b"skep/") => Self::Batch,
            false => Self::Line,
        }
    }
}

impl LineFormat {
    fn new(params: &Params, framing: Framing) -> Self {
        Self { timestamps: params.flag("timestamps"), details: params.flag("details"), framing }
    }

    /// Lines may be joined unless each needs a prefix or a frame.
    fn grouping(self) -> LineGrouping {
        let is_per_line = self.timestamps || self.details || self.framing == Framing::Line;
        if is_per_line { LineGrouping::Single } else { LineGrouping::ByWrite }
    }
}

/// Parses the query parameters.
fn options(params: &Params) -> Result<LogOptions, ApiError> {
    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    // As in Docker, an invalid number means all lines.
    let tail = params.text("tail").parse::<i64>().ok().filter(|lines| *lines >= 0);
    Ok(LogOptions {
        follow: params.flag("follow"),
        since_ns: clock::parse("since", params.text("since"))?,
        until_ns: clock::parse("until", params.text("until"))?,
        tail,
        stdout,
        stderr,
        ..LogOptions::default()
    })
}

/// Parses the query parameters for tasks, which have Skep's own three as well.
fn task_options(params: &Params, caller: &Caller) -> Result<LogOptions, ApiError> {
    let (options, grep) = (options(params)?, params.text("grep").to_owned());
    let account = caller.account().unwrap_or_default().to_owned();
    if !grep.is_empty() {
        skep_budget::aside(|| LinePattern::for_account(&grep, &account))
            .map_err(|error| ApiError::bad_request(format!("invalid pattern: {error}")))?;
    }
    let context = Some(params.text("context")).filter(|text| !text.is_empty()).unwrap_or("0");
    let context = context.parse().ok().filter(|lines| *lines as usize <= MAX_CONTEXT_LINES);
    let invalid = || ApiError::bad_request(format!("invalid context: use 0 to {MAX_CONTEXT_LINES} lines"));
    Ok(LogOptions {
        context: context.ok_or_else(invalid)?,
        // `docker service logs` fails at the first line of a task that it can't inspect, so a client has to ask.
        history: params.flag("history") || !grep.is_empty(),
        follow: options.follow && !(1..=clock::now_ns()).contains(&options.until_ns),
        grep,
        account,
        ..options
    })
}

/// Tells the reader of a history which lines it lacks.
struct Gaps {
    /// Host names, by the id of the node.
    nodes: BTreeMap<String, String>,
    /// The reader expects all lines after this time.
    complete_since_ns: i64,
    /// The creation of the service, for a reader who has asked for an earlier time, or has got no line so far. `None`
    /// after any other note.
    beginning_ns: Option<i64>,
    has_since: bool,
    /// Whether the answer has no end to wait for.
    follows: bool,
}

impl Gaps {
    /// Nodes remove their files at slightly different times, which is not worth a note for each.
    const TOLERANCE_NS: i64 = 60_000_000_000;

    fn new(nodes: &[v1::Node], options: &LogOptions, service: Option<&v1::Service>) -> Self {
        let since_ns = options.since_ns;
        let name = |node: &v1::Node| Some((node.id.clone(), node.description.as_ref()?.hostname.clone()));
        let created_ns = service.map_or(0, |service| service.meta().created_ns);
        Self {
            nodes: nodes.iter().filter_map(name).collect(),
            complete_since_ns: since_ns.max(created_ns),
            beginning_ns: (since_ns < created_ns).then_some(created_ns),
            has_since: since_ns > 0,
            follows: options.follow,
        }
    }

    fn time(ns: i64) -> String {
        clock::rfc3339(ns - ns % 1_000_000_000)
    }

    /// Takes what a batch says about whole nodes. Returns the frames of the notes.
    fn take(&mut self, batch: &mut LogBatch) -> Vec<u8> {
        let mut notes = Vec::new();
        let name = |id: &String| self.nodes.get(id).unwrap_or(id).clone();
        if let Some(mut beginning) = batch.beginning.take().filter(|beginning| beginning.at_ns > self.complete_since_ns)
        {
            beginning.at_ns = beginning.at_ns.min(clock::now_ns());
            let (time, node) = (Self::time(beginning.at_ns), name(&beginning.node_id));
            notes.push(format!("the log is complete only since {time}: node {node} has removed older lines"));
            self.complete_since_ns = beginning.at_ns.saturating_add(Self::TOLERANCE_NS);
        }
        // No error, because the service may never have run there.
        for failure in batch.failures.extract_if(.., |failure| failure.task_id.is_empty()) {
            notes.push(format!("lines on node {} are missing: {}", name(&failure.node_id), failure.message));
        }
        if !notes.is_empty() || !self.has_since && !batch.lines.is_empty() {
            self.beginning_ns = None;
        }
        let beginning = if self.follows && self.has_since { self.beginning() } else { Vec::new() };
        notes.iter().flat_map(|note| Self::frame(note)).chain(beginning).collect()
    }

    /// Takes the frame of the note about the creation. Only at the end is it certain that no node lacks lines.
    fn beginning(&mut self) -> Vec<u8> {
        let note = |ns| format!("the log begins at {}, when the service was created", Self::time(ns));
        self.beginning_ns.take().map(|ns| Self::frame(&note(ns))).unwrap_or_default()
    }

    fn frame(note: &str) -> Vec<u8> {
        [&frames::header(Output::Note, note.len())[..], note.as_bytes()].concat()
    }
}

/// A request for the logs of a service or a task.
pub(crate) struct TaskLogRequest {
    swarm: Swarm,
    logs: Arc<dyn TaskLogs>,
    version: ApiVersion,
    params: Params,
}

impl<S: Send + Sync> FromRequestParts<S> for TaskLogRequest
where
    NodeSwarm: FromRef<S>,
    Arc<dyn TaskLogs>: FromRef<S>,
{
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let (swarm, State(logs), Extension(version), params) = parts.extract_with_state(state).await?;
        Ok(Self { swarm, logs, version, params })
    }
}

pub(crate) async fn of_service(Path(reference): Path, request: TaskLogRequest) -> Result<Response, ApiError> {
    let service = request.swarm.get_service(reference).await?;
    let of_service = v1::ListTasksRequest { service_id: service.id.clone(), ..v1::ListTasksRequest::default() };
    let tasks = request.swarm.list_tasks(of_service).await?;
    let tty = service.spec().task().container().tty;
    of_tasks(request, tasks, Some(&service), tty).await
}

pub(crate) async fn of_task(Path(reference): Path, request: TaskLogRequest) -> Result<Response, ApiError> {
    let view = request.swarm.get_task(reference).await?;
    let tty = view.spec.as_ref().is_some_and(|spec| spec.container().tty);
    of_tasks(request, vec![view], None, tty).await
}

/// The logs of the given tasks, on any node. With a service, also those of its later and its removed tasks, if the
/// request asks for them.
async fn of_tasks(
    TaskLogRequest { swarm, logs, version, params }: TaskLogRequest,
    tasks: Vec<TaskView>,
    service: Option<&v1::Service>,
    tty: bool,
) -> Result<Response, ApiError> {
    let (options, service_id) = (task_options(&params, &swarm.caller)?, service.map(|service| service.id().to_owned()));
    let gaps = match options.history {
        true => Some(Gaps::new(&swarm.list_nodes().await?, &options, service)),
        false => None,
    };
    // `docker service logs` reads the origin of a line from the start of a frame.
    let format = LineFormat::new(&params, if tty && !options.history { Framing::Raw } else { Framing::Line });
    // Tasks that are created later have the attributes of the newest one.
    let newest = tasks.iter().max_by_key(|view| view.task.as_ref().map_or(0, |task| task.meta().created_ns));
    let of_later_tasks = newest.map(attributes_of_task).unwrap_or_default();
    let attributes: BTreeMap<OwnedTaskId, _> =
        tasks.iter().filter_map(|view| Some((view.task.as_ref()?.id().to_owned(), attributes_of_task(view)))).collect();
    let services: BTreeMap<OwnedTaskId, OwnedServiceId> =
        tasks.into_iter().filter_map(|view| view.task).map(|task| (task.id.into(), task.service_id.into())).collect();
    let batches = logs.task_logs(services.keys().cloned().collect(), service_id.clone(), options).await?;
    let origin = move |line: &LogLine| {
        let service = services.get(line.task_id()).or(service_id.as_ref()).map_or("", |id| id.as_str());
        let mut pairs = attributes.get(line.task_id()).unwrap_or(&of_later_tasks).clone();
        let own = [("node", line.node_id.as_str()), ("service", service), ("task", line.task_id.as_str())];
        pairs.extend(own.map(|(kind, id)| (format!("com.docker.swarm.{kind}.id"), id.to_owned())));
        joined(&pairs)
    };
    Ok(answer(swarm.ending, version, format, batches, gaps, origin))
}

/// The prefix of a line with `details`.
fn joined(attributes: &BTreeMap<String, String>) -> String {
    let pair = |(name, value): (&String, &String)| format!("{}={}", escape(name), escape(value));
    attributes.iter().map(pair).collect::<Vec<_>>().join(",") + " "
}

fn attributes_of_task(view: &TaskView) -> BTreeMap<String, String> {
    let Some(spec) = &view.spec else { return BTreeMap::new() };
    let container = spec.container();
    attributes(spec.log_driver.as_ref(), &container.env, &container.labels)
}

/// The attributes of a container's log lines: the variables and labels that its log options `env` and `labels` name,
/// and its tag.
fn attributes(
    driver: Option<&Driver>,
    variables: &[String],
    labels: &BTreeMap<String, String>,
) -> BTreeMap<String, String> {
    let Some(driver) = driver else { return BTreeMap::new() };
    let named = |option: &str| driver.options.get(option).map_or("", String::as_str).split(',').map(str::to_owned);
    let variable = |name: String| {
        let value = variables.iter().rev().find_map(|entry| entry.strip_prefix(&name)?.strip_prefix('='))?;
        Some((name, value.to_owned()))
    };
    let label = |name: String| labels.get(&name).cloned().map(|value| (name, value));
    // A tag with placeholders is for log drivers that know the container.
    let tag = driver.options.get("tag").filter(|tag| !tag.contains("{{")).map(|tag| ("tag".to_owned(), tag.clone()));
    named("env").filter_map(variable).chain(named("labels").filter_map(label)).chain(tag).collect()
}

/// Escapes a text as in a query string, so that it has no spaces and commas.
fn escape(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string().replace("%20", "+")
}

pub(crate) async fn of_container(
    State(engine): State<Engine>,
    State(ending): State<CancellationToken>,
    Extension(version): Extension<ApiVersion>,
    Path(name): Path,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let container = engine.containers().inspect(&name)?.record;
    let spec = container.spec.clone().unwrap_or_default();
    let format = LineFormat::new(&params, Framing::of_container(spec.tty, &headers));
    let batches = read(&engine, &container, &options(&params)?, format.grouping())?;
    let details = joined(&attributes(container.log_driver.as_ref(), &spec.env, &spec.labels));
    Ok(answer(ending, version, format, batches, None, move |_| details.clone()))
}

/// The output of a container on this node. The lines have no `task_id` and `node_id`.
pub(crate) fn read(
    engine: &Engine,
    container: &LocalContainer,
    options: &LogOptions,
    grouping: LineGrouping,
) -> Result<BoxStream<Result<LogBatch, ApiError>>, ApiError> {
    if container.log_driver.as_ref().is_some_and(|driver| driver.name == "none") {
        return Err(ApiError::bad_request("configured logging driver does not support reading"));
    }
    let log = ContainerLog::open(engine.runtime(), &container.id, options).grouping(grouping);
    Ok(Box::pin(futures::stream::unfold(log, |mut log| async move {
        let batch = log.next_lines(BATCH_BYTES).await?.map(|lines| LogBatch { lines, ..LogBatch::default() });
        Some((batch.map_err(ApiError::internal), log))
    })))
}

/// The media type of the output. Before version 1.42 it is always `raw-stream`.
pub(super) fn media_type(version: ApiVersion, tty: bool) -> &'static str {
    match tty || version < MEDIA_TYPES_SINCE {
        true => "application/vnd.docker.raw-stream",
        false => "application/vnd.docker.multiplexed-stream",
    }
}

fn answer(
    ending: CancellationToken,
    version: ApiVersion,
    format: LineFormat,
    batches: BoxStream<Result<LogBatch, ApiError>>,
    gaps: Option<Gaps>,
    origin: impl Fn(&LogLine) -> String + Send + 'static,
) -> Response {
    let found = Arc::new(Mutex::new((gaps, Vec::new())));
    let collected = Arc::clone(&found);
    let frames = batches.map(move |mut batch| {
        let (gaps, failures) = &mut *collected.lock();
        let notes = gaps.as_mut().zip(batch.as_mut().ok()).map(|(gaps, batch)| gaps.take(batch)).unwrap_or_default();
        let (frames, mut failed) = render(batch, format, &origin);
        failures.append(&mut failed);
        if notes.is_empty() { frames } else { [&notes[..], &frames].concat().into() }
    });
    let frames = frames.take_until(ending.clone().cancelled_owned());
    // Clients stop reading after an error frame, so it comes last: logs of other nodes must not be lost.
    let frames = frames.chain(futures::stream::once(async move {
        let (gaps, failures) = &mut *found.lock();
        failures.extend(ending.is_cancelled().then(|| "the daemon is stopping".to_owned()));
        match gaps {
            Some(gaps) if failures.is_empty() => gaps.beginning().into(),
            _ => summary(failures, format),
        }
    }));
    let body =
        Body::from_stream(frames.filter(|frame| std::future::ready(!frame.is_empty())).map(Ok::<_, std::io::Error>));
    ([(header::CONTENT_TYPE, media_type(version, format.framing == Framing::Raw))], body).into_response()
}

/// Formats a batch without timestamps and origins.
pub(crate) fn plain(batch: Result<LogBatch, ApiError>, raw: bool) -> Bytes {
    let framing = if raw { Framing::Raw } else { Framing::Line };
    render(batch, LineFormat { timestamps: false, details: false, framing }, &|_| String::new()).0
}

/// Formats a batch. Also returns the failures that it reports.
fn render(
    batch: Result<LogBatch, ApiError>,
    format: LineFormat,
    origin: &impl Fn(&LogLine) -> String,
) -> (Bytes, Vec<String>) {
    let batch = match batch {
        Ok(batch) => batch,
        Err(failure) => return (Bytes::new(), vec![failure.to_string()]),
    };
    // Exact for lines without prefixes: many buffers may wait for slow clients.
    let mut out = Vec::with_capacity(batch.lines.iter().map(|line| line.data.len() + frames::HEADER).sum());
    for lines in batch.lines.chunk_by(|a, b| format.framing == Framing::Batch && a.stderr == b.stderr) {
        let (start, is_framed) = (out.len(), format.framing != Framing::Raw);
        out.resize(start + if is_framed { frames::HEADER } else { 0 }, 0);
        let content = out.len();
        for line in lines {
            let time = if format.timestamps { clock::rfc3339_fixed(line.at_ns) + " " } else { String::new() };
            let details = if format.details { shortened(origin(line)) } else { String::new() };
            [time.as_bytes(), details.as_bytes(), &line.data].iter().for_each(|part| out.extend_from_slice(part));
        }
        if is_framed {
            let header =
                frames::header(if lines[0].stderr { Output::Stderr } else { Output::Stdout }, out.len() - content);
            out[start..content].copy_from_slice(&header);
        }
    }
    let failures =
        batch.failures.iter().map(|failure| format!("task {}: {}", failure.task_id, failure.message)).collect();
    (Bytes::from(out), failures)
}

/// Leaves out the last attributes of a line if they are too long. A batch repeats them for hundreds of lines.
fn shortened(details: String) -> String {
    const MAX_BYTES: usize = 2048;
    if details.len() <= MAX_BYTES {
        return details;
    }
    format!("{} ", details[..details.floor_char_boundary(MAX_BYTES)].rsplit_once(',').unwrap_or_default().0)
}

/// Reports failures at the end of the stream, because the response headers were already sent.
fn summary(failures: &[String], format: LineFormat) -> Bytes {
    if failures.is_empty() {
        return Bytes::new();
    }
    let text = format!("warning: incomplete log stream. Some logs could not be retrieved: {}\n", failures.join("; "));
    match format.framing == Framing::Raw {
        true => Bytes::from(text),
        false => Bytes::from([&frames::header(Output::System, text.len())[..], text.as_bytes()].concat()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_proto::v1::LogFailure;

    fn line(data: &'static str, stderr: bool) -> LogLine {
        LogLine {
            task_id: "t".to_owned(),
            node_id: "n".to_owned(),
            at_ns: 1_700_000_000_000_000_000,
            stderr,
            data: Bytes::from_static(data.as_bytes()),
        }
    }

    #[test]
    fn lines_are_framed_and_prefixed_with_time_and_origin() {
        let lines = || vec![line("a\n", false), line("b\n", true)];
        let batch = || Ok(LogBatch { lines: lines(), ..LogBatch::default() });
        let origin = |_: &LogLine| "o=1 ".to_owned();
        let plain = LineFormat { timestamps: false, details: false, framing: Framing::Line };
        assert_eq!(&render(batch(), plain, &origin).0[..], b"\x01\0\0\0\0\0\0\x02a\n\x02\0\0\0\0\0\0\x02b\n");
        let three = LogBatch { lines: [vec![line("0\n", false)], lines()].concat(), ..LogBatch::default() };
        let joined = render(Ok(three), LineFormat { framing: Framing::Batch, ..plain }, &origin).0;
        assert_eq!(&joined[..], b"\x01\0\0\0\0\0\0\x040\na\n\x02\0\0\0\0\0\0\x02b\n");
        let raw = LineFormat { framing: Framing::Raw, ..plain };
        assert_eq!(&render(batch(), raw, &origin).0[..], b"a\nb\n");
        let full = LineFormat { timestamps: true, details: true, framing: Framing::Raw };
        assert_eq!(
            &render(batch(), full, &origin).0[..],
            b"2023-11-14T22:13:20.000000000Z o=1 a\n2023-11-14T22:13:20.000000000Z o=1 b\n"
        );
    }

    #[test]
    fn log_options_choose_the_attributes_of_lines() {
        let options = [("env", "FOO,NONE"), ("labels", "lab"), ("tag", "t")];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let spec = v1::TaskSpec {
            log_driver: Some(v1::Driver { options, ..Default::default() }),
            container: Some(v1::ContainerSpec {
                env: vec!["FOOD=no".to_owned(), "FOO=a b".to_owned()],
                labels: [("lab".to_owned(), "x/ä".to_owned()), ("other".to_owned(), String::new())].into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let found = attributes_of_task(&TaskView { spec: Some(Box::new(spec)), ..TaskView::default() });
        let pairs: Vec<_> = found.iter().map(|(name, value)| format!("{name}={}", escape(value))).collect();
        assert_eq!(pairs, ["FOO=a+b", "lab=x%2F%C3%A4", "tag=t"]);
    }

    #[test]
    fn failures_are_reported_in_the_stream() {
        let failure = LogFailure { task_id: "t".to_owned(), node_id: "n".to_owned(), message: "gone".to_owned() };
        let format = LineFormat { timestamps: false, details: false, framing: Framing::Line };
        let batch = LogBatch { failures: vec![failure], ..LogBatch::default() };
        let (out, failures) = render(Ok(batch), format, &|_| String::new());
        assert!(out.is_empty());
        let out = summary(&failures, format);
        assert_eq!(out[0], 3);
        assert!(String::from_utf8_lossy(&out).contains("task t: gone"));
        assert!(summary(&[], format).is_empty());
    }

    #[tokio::test]
    async fn an_answer_that_the_daemon_cuts_short_says_so() -> Result<(), axum::Error> {
        let format = LineFormat { timestamps: false, details: false, framing: Framing::Line };
        let (ending, batches) = (CancellationToken::new(), Box::pin(futures::stream::pending()));
        let response = answer(ending.clone(), MEDIA_TYPES_SINCE, format, batches, None, |_| String::new());
        ending.cancel();
        let body = axum::body::to_bytes(response.into_body(), usize::MAX).await?;
        assert!(body.starts_with(&[3]) && body.ends_with(b"the daemon is stopping\n"), "{body:?}");
        Ok(())
    }
}
