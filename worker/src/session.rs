//! The worker's side of a session: connects to a manager, receives assignments and sends reports. When a manager is
//! lost, the worker connects to another one; tasks continue to run.
//!
//! The session has a thread of its own, on which nothing may wait for a disk. A disk that hangs can block all other
//! threads of the daemon, and the managers have to learn of that.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use sha2::{Digest, Sha256};
use skep_common::debounce::Debounce;
use skep_common::timer;
use skep_proto::id::{NodeId, OwnedNodeId};
use skep_proto::time::UnixTime;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::session_message::Kind;
use skep_proto::v1::{AssignmentChange, NodeDescription, ReportRequest, SessionMessage, SessionRequest};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tracing::Instrument as _;
use tracing::field::Empty;

use crate::assignments::{PartialChange, Refused};
use crate::facts::Monitor;
use crate::logs;
use crate::pace::Pace;
use crate::registration::{self, OpenSession};
use crate::reports::ReportSender;
use crate::state::WorkerState;

/// How long a manager may take to open a session, when CPUs are busy.
const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a manager may take to answer a report, before the worker tries the next manager.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a manager may take to answer while it is a standby that grants no leases. The other managers have to hear
/// of that before the lease ends, or the containers are killed.
const SILENT_STANDBY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the host of a manager that doesn't answer may take to accept a TCP connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// While tasks are starting, reports are delayed by this time, because each report costs all managers a log entry.
const REPORT_DELAY: Duration = Duration::from_millis(100);
/// The most statuses in one report. With the longest errors, they fit into the 2 MiB that managers accept.
const REPORT_SIZE: usize = 400;
/// The most statuses in a report with facts, which may take half of that size.
const REPORT_SIZE_WITH_FACTS: usize = REPORT_SIZE / 4;
/// The pauses after no known manager opened a session.
const RETRY: ExponentialBuilder =
    ExponentialBuilder::new().with_min_delay(RETRY_MIN).with_max_delay(RETRY_MAX).without_max_times();
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);
/// A session shorter than this counts as a failed connection.
const STABLE_SESSION: Duration = Duration::from_secs(5);

/// Starts the thread of the session and of the monitor. It ends with the worker.
pub(crate) fn start(worker: Arc<WorkerState>, node_id: OwnedNodeId, monitor: Monitor) {
    worker.background.clone().spawn_blocking(move || {
        let work =
            Box::pin(async { tokio::join!(run(&worker, &node_id), worker.stop.run_until_cancelled(monitor.run())) });
        match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(own) => {
                own.block_on(work);
                // The measurement of a disk that hangs never ends.
                own.shutdown_background();
            }
            Err(error) => {
                tracing::warn!(%error, "can't start a separate runtime for heartbeats; a hanging disk may delay them");
                worker.runtime.block_on(work);
            }
        }
    });
}

/// Keeps a session open until the worker ends it. `node_id`: this node's id, which selects the first manager.
async fn run(worker: &WorkerState, node_id: &NodeId) {
    let (link, stop) = (&worker.link, &worker.link.session);
    let mut next_manager = first_manager(node_id);
    let (mut pauses, mut pace) = (RETRY.build(), Pace::default());
    loop {
        let addresses = link.managers.borrow().clone();
        for _ in 0..addresses.len() {
            let address = &addresses[next_manager % addresses.len()];
            next_manager = next_manager.wrapping_add(1);
            let span = tracing::info_span!("session", manager.address = Empty, session.id = Empty);
            let outcome = tokio::select! {
                outcome = run_session(worker, address, &mut pace).instrument(span) => outcome,
                () = stop.cancelled() => return,
            };
            link.connected.send_replace(None);
            if link.leave_acknowledged.is_cancelled() {
                return;
            }
            match outcome {
                Ok(open) => pauses = pauses_after(pauses, open),
                Err(status) => {
                    update_known(worker, &status);
                    if matches!(status.code(), Code::AlreadyExists | Code::InvalidArgument) {
                        link.set_refusal(Some(status.message()));
                    }
                    tracing::debug!(manager.address = address, error = status.message(), code = ?status.code(), "no session");
                }
            }
            let pause = pace.next_pause();
            if !pause.is_zero() && stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_none() {
                return;
            }
        }
        if stop.run_until_cancelled(tokio::time::sleep(pauses.next().unwrap_or(RETRY_MAX))).await.is_none() {
            return;
        }
    }
}

/// The index of the first manager for a node, modulo the number of managers. A node always starts with the same
/// manager, and the nodes of a cluster are distributed evenly.
fn first_manager(node_id: &NodeId) -> usize {
    let digest: [u8; 32] = Sha256::digest(node_id.as_str()).into();
    usize::from(u16::from_be_bytes([digest[0], digest[1]]))
}

/// The pauses after a session that was open for the time `open`.
fn pauses_after(pauses: ExponentialBackoff, open: Duration) -> ExponentialBackoff {
    if open >= STABLE_SESSION { RETRY.build() } else { pauses }
}

/// Runs one session until it ends. Returns how long it was open.
async fn run_session(worker: &WorkerState, address: &str, pace: &mut Pace) -> Result<Duration, Status> {
    let (link, connector) = (&worker.link, &worker.connector);
    let path_mtu = worker.engine.network().driver().status().borrow().path_mtu.unwrap_or_default();
    let mut description = NodeDescription { path_mtu, ..worker.description.clone() };
    connector.describe(&mut description);
    let ask = |address: String, follows_redirect| {
        let (generation, instance_id) = (worker.assigned.borrow().generation, link.instance_id.clone());
        let request =
            SessionRequest { description: Some(description.clone()), generation, instance_id, follows_redirect };
        let probe_interval = pace.probe_interval();
        async move {
            let channel = connector.channel(&address).map_err(|error| Status::unavailable(error.to_string()))?;
            let answer = registration::request(channel, request);
            wait_for_answer(worker, &address, SESSION_TIMEOUT, probe_interval, answer).await
        }
    };
    let (address, OpenSession { client, registered, messages }) = Box::pin(registration::open(address, ask)).await?;
    tracing::Span::current().record("manager.address", &address).record("session.id", &registered.session_id);
    tracing::info!("session open");
    let begun = Instant::now();
    link.connected.send_replace(Some(address.clone()));
    link.set_known(true);
    link.set_refusal(None);
    worker.statuses.report_all();
    pace.answered(registered.heartbeat_ns, registered.spread_ns);
    let ended = tokio::select! {
        ended = receive_messages(worker, messages, &client) => ended,
        ended = send_reports(worker, ReportSender::new(client.clone()), &address, &registered.session_id, pace) => ended,
        () = path_mtu_changed(worker, path_mtu) => Status::ok("the MTU of this node's network path changed"),
        () = connector.description_changed(&description) => Status::ok("this node's CA certificate or local subnets changed"),
    };
    update_known(worker, &ended);
    tracing::info!(why = ended.message(), "session ended");
    Ok(begun.elapsed())
}

/// Waits for a manager's answer until the deadline, or until the manager's host is not reachable. So a slow manager
/// gets much time, and a dead one is detected quickly.
async fn wait_for_answer<T>(
    worker: &WorkerState,
    address: &str,
    within: Duration,
    probe_interval: Duration,
    answer: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let gone = async {
        loop {
            tokio::time::sleep(probe_interval).await;
            let connected =
                tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(worker.connector.route(address))).await;
            if !matches!(connected, Ok(Ok(_))) {
                return;
            }
        }
    };
    let hangs = async {
        loop {
            tokio::time::sleep(SILENT_STANDBY_TIMEOUT).await;
            if worker.moves.standbys.is_silent_standby(address) {
                return;
            }
        }
    };
    tokio::select! {
        answer = tokio::time::timeout(within, answer) => {
            answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("the manager did not answer within {within:?}"))))
        }
        () = gone => Err(Status::unavailable("the manager did not answer, and its host accepts no connection")),
        () = hangs => Err(Status::unavailable("the manager did not respond, and volume replication to its node stopped responding too")),
    }
}

/// Returns when the path MTU differs from the one that the manager was told.
async fn path_mtu_changed(worker: &WorkerState, sent: u32) {
    let mut status = worker.engine.network().driver().status();
    if status.wait_for(|status| status.path_mtu.unwrap_or_default() != sent).await.is_err() {
        // The driver has stopped, so the MTU can't change.
        std::future::pending().await
    }
}

/// Managers only refuse a node if their state doesn't contain it, or if the root CA was rotated without it.
fn update_known(worker: &WorkerState, status: &Status) {
    if status.code() == Code::PermissionDenied || worker.connector.is_unknown_to_manager(status) {
        worker.link.set_known(false);
    }
}

/// Applies a change in place, so that it can't overwrite the assignments of a node that leaves.
fn assign(worker: &WorkerState, change: AssignmentChange) -> Result<(), Refused> {
    let mut result = Ok(());
    worker.assigned.send_if_modified(|held| {
        // A refusal would end the session, which the node needs to announce that it leaves.
        if held.has_left() {
            return false;
        }
        result = held.take(change).map(|next| *held = Arc::new(next));
        result.is_ok()
    });
    result
}

/// Answers a manager's question whether this node has an image. `always`: also reports that the image is missing.
fn answer_about_image(worker: &WorkerState, digest: String, always: bool) {
    let images = Arc::clone(&worker.images);
    // The task has deadlines, so it always ends.
    worker.background.spawn_on(async move { images.wanted(&digest, always).await }, &worker.runtime);
}

/// Handles a manager's messages until the stream ends.
async fn receive_messages(
    worker: &WorkerState,
    mut messages: Streaming<SessionMessage>,
    client: &DispatcherClient<Channel>,
) -> Status {
    // The log streams of this session. They end with it.
    let mut streams: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
    let log_turn = Arc::new(tokio::sync::Semaphore::new(1));
    let mut pieces = PartialChange::default();
    loop {
        let message = match messages.message().await {
            Ok(Some(message)) => message,
            Ok(None) => return Status::unavailable("the manager closed the connection"),
            Err(status) => return status,
        };
        match message.kind {
            Some(Kind::Assignment(piece)) => {
                let taken = pieces.add(piece).and_then(|whole| whole.map_or(Ok(()), |change| assign(worker, change)));
                if let Err(refused) = taken {
                    return Status::failed_precondition(refused.to_string());
                }
            }
            Some(Kind::Managers(list)) if list.addresses.is_empty() => {}
            Some(Kind::Managers(list)) => drop(worker.link.managers.send_replace(list.addresses)),
            Some(Kind::RemovedNodes(list)) => worker.removed_nodes.add(list.nodes, SystemTime::now().into()),
            Some(Kind::Logs(subscription)) => {
                streams.retain(|_, task| !task.is_finished());
                if streams.len() >= logs::MAX_STREAMS {
                    tracing::warn!(streams = streams.len(), "refused a log stream: too many are open");
                    continue;
                }
                let id = subscription.id.clone();
                let task = worker.runtime.spawn(logs::publish(
                    Arc::clone(worker.engine.runtime()),
                    Arc::clone(&log_turn),
                    client.clone(),
                    subscription,
                ));
                streams.insert(id, AbortOnDropHandle::new(task));
                debug_assert!(streams.len() <= logs::MAX_STREAMS, "the log streams of a session have a limit");
            }
            Some(Kind::CloseLogSubscriptionId(id)) => drop(streams.remove(&id)),
            Some(Kind::WantedImageDigest(digest)) => answer_about_image(worker, digest, false),
            Some(Kind::AskedImageDigest(digest)) => answer_about_image(worker, digest, true),
            Some(Kind::Registered(_) | Kind::RedirectAddress(_)) | None => {}
        }
    }
}

/// Sends reports: after each change, and with every heartbeat.
async fn send_reports(
    worker: &WorkerState,
    mut sender: ReportSender,
    address: &str,
    session_id: &str,
    pace: &mut Pace,
) -> Status {
    let mut changes = worker.statuses.changes();
    let mut applied = worker.applied.clone();
    let mut unsent_facts = worker.facts.unsent();
    let mut debounce = Debounce::default();
    loop {
        let begun = Instant::now();
        changes.borrow_and_update();
        let facts = unsent_facts.take();
        let room = if facts.is_some() { REPORT_SIZE_WITH_FACTS } else { REPORT_SIZE };
        let mut statuses = worker.statuses.take(room);
        worker.statuses.output.add_to(&mut statuses, worker.engine.runtime()).await;
        for report in &statuses {
            let state = report.status.as_ref().map(|status| status.state().word());
            tracing::debug!(task.id = report.task_id, state, "reporting the task's status");
        }
        let more = statuses.len() == room;
        let leaving = !more && worker.link.leave_requested.is_cancelled();
        let report = ReportRequest {
            session_id: session_id.to_owned(),
            statuses,
            applied_generation: *applied.borrow_and_update(),
            leaving,
            facts,
        };
        let sent = SystemTime::now();
        // If the report fails, its statuses are lost, but the next session sends all statuses and facts again.
        let answer =
            match wait_for_answer(worker, address, REPORT_TIMEOUT, pace.probe_interval(), sender.send(report)).await {
                Ok(answer) => answer,
                Err(status) => return status,
            };
        pace.answered(answer.heartbeat_ns, answer.spread_ns);
        let heartbeat = pace.heartbeat();
        worker.facts.compare_clock(sent, UnixTime::from_ns(answer.now_ns));
        let facts_pause = unsent_facts.answered(answer.facts_pending);
        if leaving {
            worker.link.leave_acknowledged.cancel();
            return Status::ok("this node is leaving the swarm");
        }
        if more {
            continue;
        }
        let now = Instant::now();
        debounce.finished(begun, now);
        let for_facts = facts_pause.map(|pause| timer::aligned(timer::epoch(), now, pause.min(heartbeat)));
        let next_heartbeat = for_facts.into_iter().fold(pace.next_heartbeat(&answer, now), Instant::min);
        tokio::select! {
            _ = changes.changed() => {}
            _ = applied.changed() => {}
            () = unsent_facts.changed() => {}
            () = worker.link.leave_requested.cancelled() => continue,
            // Heartbeats are not delayed.
            () = tokio::time::sleep_until(next_heartbeat.into()) => continue,
        }
        // Waits until the time is over or no task is starting.
        let linger = REPORT_DELAY.min(heartbeat / 4);
        let _ = tokio::time::timeout(linger, worker.statuses.all_started()).await;
        tokio::time::sleep_until(debounce.next_run(Instant::now()).into()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_distributed_over_managers() {
        for (node_id, of_three, of_five) in
            [("", 1, 3), ("a", 2, 3), ("b", 1, 2), ("c", 0, 1), ("4ad9u0gkqv3tq2j1y5b1y9w8s", 0, 3)]
        {
            let begins = first_manager(NodeId::new(node_id));
            assert_eq!((begins % 3, begins % 5), (of_three, of_five), "{node_id}");
        }
        for managers in [2, 3, 5, 7] {
            let mut nodes = vec![0; managers];
            for n in 0..1000 {
                nodes[first_manager(NodeId::new(&format!("node-{n}"))) % managers] += 1;
            }
            let fair = 1000 / managers;
            assert!(nodes.iter().all(|node| (fair * 3 / 4..=fair * 5 / 4).contains(node)), "{nodes:?}");
        }
    }

    #[test]
    fn only_stable_sessions_reset_the_pause() {
        let (ms, longer) = (Duration::from_millis, Duration::from_millis(800));
        for (open, expected) in [(ms(0), longer), (ms(4999), longer), (ms(5000), RETRY_MIN), (ms(60_000), RETRY_MIN)] {
            let pauses = RETRY.with_min_delay(longer).build();
            assert_eq!(pauses_after(pauses, open).next(), Some(expected), "open for {open:?}");
        }
    }
}
