//! The requests. Each kind is repeated on its own, so one that hangs delays no other: a manager without a quorum still
//! reports its conditions.
//!
//! All tasks are read every two seconds, with a connection for each request.

use std::cell::Cell;
use std::time::Duration;

use futures::stream::{self, LocalBoxStream};
use futures::{Stream, StreamExt};
use skep_client::containers::ContainerExt;
use skep_client::services::ContainerSpecExt;
use skep_client::swarm::MembershipExt;
use skep_client::{Client, Filters, Frames, LogOptions, Result};
use skep_model::docker::LocalNodeState;
use skep_model::history::HistoryQuery;
use skep_model::usage::{ContainerUsage, UsageQuery};
use tokio::time::{Instant, sleep, timeout};

use crate::logs::{LogEvent, LogOrigin};
use crate::observed::{FetchError, Fetched, GRAPH_SPAN, Inventory, LiveUsage, NodeRole, Trends, Update};
use skep_client::lines::LineDecoder;

/// The pause after a request for states and present metrics.
const LIVE_PAUSE: Duration = Duration::from_secs(2);
/// The finest step of a node's history.
const HISTORY_PAUSE: Duration = Duration::from_secs(10);
/// A node reads the counters of its containers this often.
const TRENDS_PAUSE: Duration = Duration::from_secs(30);
/// After this time without an answer, the connection counts as lost.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a manager waits for another node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The earlier lines with which a log begins, for each task.
const LOG_TAIL: u64 = 200;
/// The most frames of a log between two checks of the keyboard.
const LOG_BATCH: usize = 256;

tokio::task_local! {
    /// The warning of the request that is being polled.
    static WARNING: Cell<Option<String>>;
}

/// A client that does not print warnings over the screen.
pub(crate) fn quiet(client: &Client) -> Client {
    // Ignored: only the warnings of `usage` are shown.
    client.clone().on_warning(|text| _ = WARNING.try_with(|warning| warning.set(Some(text.to_owned()))))
}

pub(crate) async fn role(client: &Client) -> Result<NodeRole> {
    let membership = client.swarm().membership().await?;
    Ok(match membership.local_node_state {
        Some(LocalNodeState::LOCKED) => NodeRole::Locked,
        _ if membership.control_available == Some(true) => NodeRole::Manager,
        _ if membership.is_member() => NodeRole::Worker,
        _ => NodeRole::Standalone,
    })
}

/// The answers to all requests, without an end. `known_role` follows promotions and demotions.
pub(crate) fn updates<'a>(client: &'a Client, known_role: &'a Cell<NodeRole>) -> impl Stream<Item = Update> + 'a {
    let is_manager = || known_role.get() == NodeRole::Manager;
    let contact = move || async move { role(client).await.inspect(|role| known_role.set(*role)) };
    let health = move || async move {
        if !is_manager() {
            return Ok(None);
        }
        Ok(Some(Box::new(client.swarm().health().await?)))
    };
    let objects = move || async move { if is_manager() { inventory(client).await } else { Ok(Inventory::default()) } };
    let trends = move || async move {
        let of = |used: ContainerUsage| (used.id, Trends::of_readings(&used.history.unwrap_or_default()));
        Ok(client.system().usage(UsageQuery { history: true }).await?.into_iter().map(of).collect())
    };
    let history = move || async move {
        client.system().history(&HistoryQuery { range: GRAPH_SPAN.as_secs() as u32, ..HistoryQuery::default() }).await
    };
    stream::select_all([
        repeat(LIVE_PAUSE, CONTACT_TIMEOUT, contact).map(Update::Role).boxed_local(),
        repeat(LIVE_PAUSE, REQUEST_TIMEOUT, health).map(Update::Health).boxed_local(),
        repeat(LIVE_PAUSE, REQUEST_TIMEOUT, objects).map(Update::Inventory).boxed_local(),
        repeat(LIVE_PAUSE, REQUEST_TIMEOUT, || usage(client)).map(Update::Usage).boxed_local(),
        repeat(TRENDS_PAUSE, REQUEST_TIMEOUT, trends).map(Update::Trends).boxed_local(),
        repeat(HISTORY_PAUSE, REQUEST_TIMEOUT, history).map(Update::History).boxed_local(),
    ])
}

/// Repeats a request. A slow answer makes the pause as long as the answer took, which limits the load on a large
/// cluster.
fn repeat<T, F: Future<Output = Result<T>>>(
    pause: Duration,
    deadline: Duration,
    request: impl Fn() -> F + Copy,
) -> impl Stream<Item = Fetched<T>> {
    stream::unfold(Duration::ZERO, move |wait| async move {
        sleep(wait).await;
        let start = Instant::now();
        let fetched = fetch(deadline, request()).await;
        let wait = if fetched.is_ok() { pause.max(start.elapsed()) } else { pause };
        Some((fetched, wait))
    })
}

async fn fetch<T>(deadline: Duration, request: impl Future<Output = Result<T>>) -> Fetched<T> {
    match timeout(deadline, request).await {
        Ok(result) => result.map_err(FetchError::Client),
        Err(_) => Err(FetchError::Timeout(deadline)),
    }
}

async fn inventory(client: &Client) -> Result<Inventory> {
    let all = Filters::default();
    let (services, tasks, nodes) =
        tokio::try_join!(client.services().list(&all), client.tasks().list(&all), client.nodes().list(&all))?;
    Ok(Inventory { services, tasks, nodes })
}

async fn usage(client: &Client) -> Result<LiveUsage> {
    let read = async {
        let containers = client.system().usage(UsageQuery::default()).await?;
        Ok(LiveUsage { containers, warning: WARNING.with(Cell::take) })
    };
    WARNING.scope(Cell::new(None), read).await
}

/// Follows a log. The last event says why it has ended.
pub(crate) fn log(client: &Client, origin: LogOrigin) -> LocalBoxStream<'_, LogEvent> {
    let events = async move {
        let (frames, mut decoder) = match fetch(REQUEST_TIMEOUT, open_log(client, &origin)).await {
            Ok(opened) => opened,
            Err(failure) => return stream::iter([LogEvent::Failed(failure)]).boxed_local(),
        };
        let batches = frames.ready_chunks(LOG_BATCH).flat_map(move |frames| {
            let (mut lines, mut failure) = (Vec::new(), None);
            for frame in frames {
                match frame {
                    Ok(frame) => lines.extend(decoder.decode(&frame.bytes)),
                    Err(error) => failure = Some(LogEvent::Failed(FetchError::Client(error))),
                }
            }
            stream::iter([LogEvent::Lines(lines)].into_iter().chain(failure))
        });
        stream::iter([LogEvent::Lines(Vec::new())]).chain(batches).chain(stream::iter([LogEvent::Ended])).boxed_local()
    };
    stream::once(events).flatten().fuse().boxed_local()
}

async fn open_log(client: &Client, origin: &LogOrigin) -> Result<(Frames, LineDecoder)> {
    let details = matches!(origin, LogOrigin::Service(_));
    let options = LogOptions { follow: true, timestamps: true, details, tail: Some(LOG_TAIL), ..LogOptions::default() };
    let (frames, has_tty) = match origin {
        LogOrigin::Service(id) => {
            let service = client.services().get(id).await?;
            (client.services().logs(&service, &options).await?, service.spec.has_tty())
        }
        LogOrigin::Task(id) => {
            let task = client.tasks().get(id).await?;
            (client.tasks().logs(&task, &options).await?, task.spec.has_tty())
        }
        LogOrigin::Container(name) => {
            let container = client.containers().get(name).await?;
            (client.containers().logs(&container, &options).await?, container.has_tty())
        }
    };
    Ok((frames, LineDecoder::new(details, has_tty)))
}
