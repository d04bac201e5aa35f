//! The lines of all tasks of a service or a stack, as a live stream or as a file.

use std::collections::{BTreeSet, HashMap};
use std::convert::Infallible;
use std::task::Poll;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::response::IntoResponse;
use futures::stream::{BoxStream, SelectAll};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::header;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_with::{NoneAsEmptyString, serde_as};
use skep_client::lines::{LineDecoder, LogEntry};
use skep_client::services::ServiceSpecExt as _;
use skep_client::{Client, Frame, LogOptions, Output};
use skep_model::service::Service;

use crate::error::{Error, Result, optional, required};
use crate::extract::Query;
use crate::live::{message, until_lost};
use crate::queries::services_of_stack;
use crate::view::ansi;
use crate::view::health::is_away;
use crate::view::link::task_name;
use crate::view::parts::sentence;
use crate::view::range::Range;

/// The earlier lines of each task, unless the user searches.
const TAIL: u64 = 500;
/// Lines are sent together, because a browser needs more time for a message than for a line.
const MAX_BATCH: usize = 1000;
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// The names of tasks that a stream remembers.
const MAX_NAMES: usize = 4096;
/// A quiet log must not look like a lost connection.
const ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How often a live log looks for new services. Their earlier lines are not lost meanwhile.
const SERVICES_INTERVAL: Duration = Duration::from_secs(5);

/// Selects lines. `of` is `stack/NAME` or `service/NAME`.
#[serde_as]
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    pub(crate) of: String,
    /// A part of the line, in any case.
    pub(crate) text: String,
    /// The lines of its task that are shown before and after each match.
    pub(crate) context: u32,
    pub(crate) range: Range,
    /// The end of the range in Unix seconds. Without it, new lines follow.
    #[serde_as(as = "NoneAsEmptyString")]
    pub(crate) until: Option<i64>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Item {
    Line {
        time: String,
        task: String,
        text: String,
        /// The pieces of a text with colours, each with its classes.
        #[serde(skip_serializing_if = "Option::is_none")]
        spans: Option<Vec<(String, String)>>,
        stderr: bool,
    },
    /// Why lines are missing.
    Gap { gap: String },
    /// Where the log begins, or which node it lacks.
    Note { note: String },
}

pub(crate) async fn follow(
    Extension(client): Extension<Client>,
    Query(selection): Query<Selection>,
) -> Result<impl IntoResponse> {
    let tail = (selection.text.is_empty() && selection.until.is_none()).then_some(TAIL);
    let is_live = selection.until.is_none();
    let opened =
        required(open(&client, &selection, LogOptions { follow: is_live, tail, ..LogOptions::default() })).await;
    let (items, is_live) = match opened {
        Ok(items) => (items, is_live),
        // A browser does not read the answer of a stream that is refused. It would only connect again.
        Err(error) if error.is_final() => (stream::iter([Item::Gap { gap: sentence(&error.text()) }]).boxed(), false),
        Err(error) => return Err(error),
    };
    let batches = tokio_stream::StreamExt::chunks_timeout(items, MAX_BATCH, BATCH_DELAY)
        .map(|batch| Some(message("lines", serde_json::to_string(&batch).ok()?)));
    let end = stream::iter([(!is_live).then(|| message("end", "-")), None]);
    let alive = stream::unfold((client, Duration::ZERO), async |(client, pause)| {
        tokio::time::sleep(pause).await;
        Some((absent_nodes(&client).await.map(|names| message("alive", names)), (client, ALIVE_INTERVAL)))
    });
    Ok(until_lost(stream::select(batches.chain(end), alive)))
}

/// A JSON list of names. The API waits silently for the lines of these nodes. `None`: the manager does not answer.
async fn absent_nodes(client: &Client) -> Option<String> {
    let conditions = required(client.swarm().health()).await.ok()?.conditions;
    let names: BTreeSet<_> =
        conditions.iter().filter(|condition| is_away(condition)).map(|condition| &condition.object.name).collect();
    serde_json::to_string(&names).ok()
}

pub(crate) async fn download(
    Extension(client): Extension<Client>,
    Query(selection): Query<Selection>,
) -> Result<impl IntoResponse> {
    let lines = required(open(&client, &selection, LogOptions::default())).await?.map(|item| match item {
        Item::Line { time, task, text, .. } => format!("{time} {task} {text}\n"),
        Item::Gap { gap } => format!("Lines are missing: {gap}\n"),
        Item::Note { note } => note + "\n",
    });
    let name = selection.of.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
    let headers = [
        (header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}.log\"")),
    ];
    Ok((headers, Body::from_stream(lines.map(Ok::<_, Infallible>))))
}

/// The services that `of` names.
pub(crate) async fn services(client: &Client, of: &str) -> Result<Vec<Service>> {
    match of.split_once('/') {
        Some(("service", name)) => Ok(vec![client.services().get(name).await?]),
        Some(("stack", name)) => services_of_stack(client, &client.stacks().get(name).await?.name).await,
        _ => Err(Error::Refused("choose a stack or a service".to_owned())),
    }
}

async fn open(client: &Client, selection: &Selection, options: LogOptions) -> Result<BoxStream<'static, Item>> {
    let end = selection.until.unwrap_or_else(|| Timestamp::now().as_second());
    let since = Some(end.saturating_sub(selection.range.seconds().into()).to_string());
    let until = selection.until.map(|until| until.to_string());
    let grep = (!selection.text.is_empty()).then(|| format!("(?i){}", regex_syntax::escape(&selection.text)));
    let context = Some(selection.context);
    let options = LogOptions { timestamps: true, details: true, history: true, since, until, grep, context, ..options };
    let (mut streams, mut known) = (SelectAll::new(), BTreeSet::new());
    for service in services(client, &selection.of).await? {
        streams.push(of_service(client, &service, &options).await?);
        known.insert(service.id.clone());
    }
    if !options.follow || !selection.of.starts_with("stack/") {
        return Ok(streams.boxed());
    }
    let new_services = NewServices { client: client.clone(), of: selection.of.clone(), options, known };
    let later = stream::unfold(new_services, async |mut services| Some((services.next_log().await, services)));
    Ok(merge(streams, later.boxed()))
}

/// The items of `streams`, and of those that arrive `later`. It ends when no stream is open, because the browser then
/// connects again.
fn merge<T: 'static>(
    mut streams: SelectAll<BoxStream<'static, T>>,
    later: BoxStream<'static, BoxStream<'static, T>>,
) -> BoxStream<'static, T> {
    let mut later = later.fuse();
    stream::poll_fn(move |context| {
        while let Poll::Ready(Some(stream)) = later.poll_next_unpin(context) {
            streams.push(stream);
        }
        streams.poll_next_unpin(context)
    })
    .boxed()
}

/// Finds the services that join a stack while its log is open.
struct NewServices {
    client: Client,
    of: String,
    options: LogOptions,
    /// The ids of the services whose logs were opened.
    known: BTreeSet<String>,
}

impl NewServices {
    /// Waits for a new service. A failed call is repeated: the screen reports a lost manager by itself.
    async fn next_log(&mut self) -> BoxStream<'static, Item> {
        loop {
            if let Ok(Some(log)) = required(self.open_new()).await {
                return log;
            }
            tokio::time::sleep(SERVICES_INTERVAL).await;
        }
    }

    async fn open_new(&mut self) -> Result<Option<BoxStream<'static, Item>>> {
        let services = services(&self.client, &self.of).await?;
        self.known.retain(|id| services.iter().any(|service| service.id == *id));
        let Some(new) = services.iter().find(|service| !self.known.contains(&service.id)) else { return Ok(None) };
        let log = of_service(&self.client, new, &self.options).await?;
        self.known.insert(new.id.clone());
        Ok(Some(log))
    }
}

async fn of_service(client: &Client, service: &Service, options: &LogOptions) -> Result<BoxStream<'static, Item>> {
    let mut decoder = LineDecoder::new(true, false);
    let entries = client.services().logs(service, options).await?.map_ok(move |Frame { output, bytes }| {
        let note = || LogEntry { text: String::from_utf8_lossy(&bytes).into(), ..LogEntry::default() };
        let entries = if output == Output::Note { vec![note()] } else { decoder.decode(&bytes) };
        stream::iter(entries.into_iter().map(move |entry| Ok((output, entry))))
    });
    let names = TaskNames { client: client.clone(), service: service.spec.name().to_owned(), known: HashMap::new() };
    let items = stream::unfold((entries.try_flatten().boxed(), names), async |(mut entries, mut names)| {
        let item = match entries.next().await? {
            Ok((Output::Note, LogEntry { text, .. })) => Item::Note { note: format!("{}: {text}.", names.service) },
            Ok((output, LogEntry { time, task, text, coloured })) => {
                let spans = coloured.as_deref().map(ansi::spans);
                Item::Line { time, task: names.of(task).await, text, spans, stderr: output == Output::Stderr }
            }
            Err(error) => Item::Gap { gap: format!("{}: {}", names.service, Error::Api(error).text()) },
        };
        Some((item, (entries, names)))
    });
    Ok(items.boxed())
}

/// A line has only the id of its task.
struct TaskNames {
    client: Client,
    service: String,
    known: HashMap<String, String>,
}

impl TaskNames {
    async fn of(&mut self, id: String) -> String {
        if let Some(name) = self.known.get(&id) {
            return name.clone();
        }
        if self.known.len() >= MAX_NAMES {
            self.known.clear();
        }
        let task = optional(self.client.tasks().get(&id)).await;
        let name = task.map_or_else(|_| self.service.clone(), |task| task_name(&task, &self.service));
        self.known.entry(id).or_insert(name).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::channel::mpsc::channel;

    use super::*;

    #[test]
    fn a_live_log_gets_the_lines_of_a_later_service_and_ends_with_the_last_one() {
        let ((mut web, of_web), (mut new_services, later)) = (channel(1), channel(1));
        let mut log = merge(stream::select_all([of_web.boxed()]), later.boxed());
        assert!(web.try_send("web").is_ok());
        assert_eq!(log.next().now_or_never(), Some(Some("web")));
        assert!(new_services.try_send(stream::iter(["db"]).boxed()).is_ok());
        assert_eq!(log.next().now_or_never(), Some(Some("db")));
        assert_eq!(log.next().now_or_never(), None);
        drop(web);
        assert_eq!(log.next().now_or_never(), Some(None));
    }
}
