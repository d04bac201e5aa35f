//! The metrics of screens. To read them, a manager asks every node: that takes long if one hangs, and costs much if
//! there are many.
//!
//! So a screen waits only briefly, and otherwise shows the metrics that were read before, with their time. The request
//! goes on, and the browser fetches the screen again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use maud::{Markup, html};
use parking_lot::Mutex;
use skep_client::Client;
use skep_model::history::{History, HistoryQuery};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::error::{Error, required};
use crate::view::parts::{clock, empty, refresh_soon};

/// How long a screen waits for new metrics. A small swarm answers in this time.
const MAX_WAIT: Duration = Duration::from_millis(50);
/// Nodes measure every ten seconds.
const MIN_LIFETIME: Duration = Duration::from_secs(5);
/// With a hundred nodes, a manager asks them about once a minute.
const LIFETIME_PER_NODE: Duration = Duration::from_millis(550);
/// Older metrics are shown with their time.
const MAX_UNMARKED_SECONDS: i64 = 20;
/// The most answers that are kept, each with up to some megabytes.
const MAX_ENTRIES: usize = 32;

/// The newest answer to a query.
#[derive(Clone, Default)]
pub(crate) struct Metrics {
    answer: Option<Arc<CachedHistory>>,
    is_loading: bool,
}

struct CachedHistory {
    history: Result<History, Error>,
    read_at: Timestamp,
    valid_until: Instant,
}

impl Metrics {
    pub(crate) fn history(&self) -> Option<&History> {
        self.answer.as_ref()?.history.as_ref().ok()
    }

    /// Says why metrics are missing or old. Each screen with metrics needs it.
    pub(crate) fn remarks(&self) -> Markup {
        html! {
            @if self.is_loading { (refresh_soon()) }
            @if let Some(answer) = &self.answer { @match &answer.history {
                Err(error) => p.faint.more { "Metrics are not shown: " (error.text()) },
                Ok(history) => {
                    @if let [first, others @ ..] = history.missing.as_slice() { p.faint.more {
                        "The metrics are incomplete: " (first.trim_end_matches('.')) "."
                        @if !others.is_empty() { " Other nodes are missing as well." }
                    } }
                    @if Timestamp::now().duration_since(answer.read_at).as_secs() > MAX_UNMARKED_SECONDS {
                        p.faint.more { "The metrics are from " (clock(answer.read_at)) "." }
                    }
                }
            } }
        }
    }

    /// A section that has nothing but metrics.
    pub(crate) fn charts(&self, draw: impl FnOnce(&History) -> Markup) -> Markup {
        html! {
            (self.remarks())
            @if let Some(history) = self.history() { (draw(history)) }
            @else if self.is_loading { (empty("Loading metrics…", "")) }
        }
    }

    fn is_due(&self) -> bool {
        !self.is_loading && self.answer.as_ref().is_none_or(|answer| answer.valid_until <= Instant::now())
    }
}

/// Reads metrics with the rights of one caller.
#[derive(Clone)]
pub(crate) struct MetricsSource {
    pub(crate) client: Client,
    /// The digest of the caller's token. `None`: the dashboard has only one caller.
    pub(crate) caller: Option<String>,
    pub(crate) cache: Arc<MetricsCache>,
}

impl MetricsSource {
    pub(crate) async fn get(&self, query: HistoryQuery) -> Metrics {
        let mut metrics = self.cache.request(self, query);
        // Ignored: the metrics say that they are still loading.
        let _ = timeout(MAX_WAIT, metrics.wait_for(|metrics| !metrics.is_loading)).await;
        metrics.borrow().clone()
    }
}

/// The answers for all callers, the most recently used first.
#[derive(Default)]
pub(crate) struct MetricsCache(Mutex<VecDeque<CachedMetrics>>);

struct CachedMetrics {
    key: (Option<String>, HistoryQuery),
    metrics: watch::Sender<Metrics>,
    /// The last request. It ends with the entry.
    request: JoinSet<()>,
}

impl MetricsCache {
    /// Starts a request unless one is running, or the last answer is still valid.
    fn request(&self, source: &MetricsSource, query: HistoryQuery) -> watch::Receiver<Metrics> {
        let (mut entries, key) = (self.0.lock(), (source.caller.clone(), query));
        let known = entries.iter().position(|entry| entry.key == key).and_then(|index| entries.remove(index));
        let mut entry =
            known.unwrap_or_else(|| CachedMetrics { key, metrics: watch::Sender::default(), request: JoinSet::new() });
        if entry.metrics.borrow().is_due() {
            entry.metrics.send_modify(|metrics| metrics.is_loading = true);
            entry.request = JoinSet::new();
            entry.request.spawn(read(source.client.clone(), entry.key.1.clone(), entry.metrics.clone()));
        }
        let metrics = entry.metrics.subscribe();
        entries.push_front(entry);
        entries.truncate(MAX_ENTRIES);
        metrics
    }
}

async fn read(client: Client, query: HistoryQuery, metrics: watch::Sender<Metrics>) {
    let read_at = Timestamp::now();
    let history = required(client.system().history(&query)).await;
    let nodes = history.as_ref().map_or(0, |history| history.nodes.len() as u32);
    let valid_until = Instant::now() + MIN_LIFETIME.max(LIFETIME_PER_NODE * nodes);
    metrics.send_replace(Metrics {
        answer: Some(Arc::new(CachedHistory { history, read_at, valid_until })),
        is_loading: false,
    });
}
