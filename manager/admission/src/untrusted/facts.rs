//! Validates the facts of a node. What is wrong is left out or cut, and never refused: facts travel with heartbeats.

use skep_common::text;
use skep_domain::facts::subject;
use skep_domain::routing;
use skep_domain::volumes::has_catalogue;
use skep_domain::volumes::moves::{MAX_MOVES, MAX_VOLUMES};
use skep_proto::formats::{DISK_CONSUMERS, STANDBY_IMAGES};
use skep_proto::id::{NodeId, ServiceId, TaskId, is_container_id};
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{
    BackupFault, CertificateFault, ClockFault, DiskConsumer, DiskConsumerKind, DiskFault, DiskState, FirewallFault,
    FloatingReport, ImageAnswer, ImageFault, LimitFault, LostWrites, MemoryFault, MissingImage, MoveFacts, MoveReport,
    NetworkFault, NodeFacts, NodeFault, OverlayFault, Regression, ReplayReport, RequestFault, RouterFault,
    StandbyFacts, StandbyReport,
};

use super::checked::{MAX_NAME_CHARS, Reporter, error_status};
use super::volumes::{past, without_catalogue};

/// The most faults of a node. Honest nodes report those of 32 volumes, 32 backups, 16 limits and 24 routes.
const MAX_FAULTS: usize = 128;
/// The most standby copies from and to one node: one for each of its tasks.
const MAX_STANDBYS: usize = 1000;
/// The most characters of the error in a fault.
const MAX_FAULT_CHARS: usize = 500;
/// The most answers to requests for images: one for each service that is being updated.
const MAX_IMAGE_ANSWERS: usize = 1000;
/// The most characters of the id of such a request.
const MAX_REQUEST_ID: usize = 100;
/// The most images in a fault, as honest nodes report.
const MAX_DAMAGED_IMAGES: usize = 32;
/// The most consumers of a disk, as honest nodes report.
const MAX_DISK_CONSUMERS: usize = 9;
/// The most deregistered tasks for which a router waits.
const MAX_BUSY_TASKS: usize = 1000;
/// The most nodes in each list of a fault of the overlay network.
const MAX_SILENT_NODES: usize = 32;
/// The most nodes to which one node gets a relay.
const MAX_BLOCKED_NODES: usize = 256;
/// The most comparisons of a router, as honest nodes report.
const MAX_REPLAYS: usize = 128;
/// The most characters of a route, as honest nodes report.
const MAX_ROUTE_CHARS: usize = 210;

/// The facts, as those of the sender.
pub(super) fn checked(facts: NodeFacts, source: &Reporter<'_>) -> NodeFacts {
    let NodeFacts {
        id: _,
        meta: _,
        faults,
        volumes,
        moves,
        standby,
        images,
        floating,
        mut busy_task_ids,
        mut blocked_node_ids,
        replays,
    } = facts;
    // A lie only sends the node's own traffic through a relay.
    blocked_node_ids.truncate(MAX_BLOCKED_NODES);
    blocked_node_ids.retain(|id| id != source.node_id.as_str() && source.state.node(NodeId::new(id)).is_some());
    // A lie delays the stop of a task by its drain timeout at most.
    busy_task_ids.truncate(MAX_BUSY_TASKS);
    busy_task_ids.retain(|id| source.state.task(TaskId::new(id)).is_some_and(|task| task.http_port.is_some()));
    let volumes = volumes.map(|report| super::volumes::volumes(report, source.now));
    NodeFacts {
        busy_task_ids,
        blocked_node_ids,
        replays: replays.into_iter().take(MAX_REPLAYS).filter_map(|report| checked_replay(report, source)).collect(),
        floating: floating.map(checked_floating),
        id: source.node_id.to_string(),
        meta: None,
        faults: checked_faults(faults, source),
        volumes: if has_catalogue(source.state) { volumes } else { volumes.map(without_catalogue) },
        moves: moves.map(|moves| checked_moves(moves, source)),
        standby: standby.map(|standby| checked_standby(standby, source)),
        images: checked_image_answers(images),
    }
}

/// The report is only shown to users. It decides nothing.
fn checked_floating(FloatingReport { held_address, error }: FloatingReport) -> FloatingReport {
    FloatingReport {
        held_address: held_address.parse::<std::net::Ipv4Addr>().map(|address| address.to_string()).unwrap_or_default(),
        error: text::line(&error, MAX_FAULT_CHARS),
    }
}

/// An answer only counts for a request that its sender got, so its id needs no further check.
fn checked_image_answers(answers: Vec<ImageAnswer>) -> Vec<ImageAnswer> {
    let check = |ImageAnswer { request_id, error }| ImageAnswer {
        request_id: text::line(&request_id, MAX_REQUEST_ID),
        error: text::line(&error, MAX_FAULT_CHARS),
    };
    answers.into_iter().take(MAX_IMAGE_ANSWERS).map(check).collect()
}

/// A report counts only for a move of its node, and only for the pass that the node was told to make.
fn checked_moves(MoveFacts { reports, frozen_volumes }: MoveFacts, source: &Reporter<'_>) -> MoveFacts {
    let check = |report| {
        let MoveReport {
            id,
            completed_pass,
            was_full,
            sent_bytes,
            total_bytes,
            examined_bytes,
            installed,
            error,
            lost,
        } = report;
        let lost = lost.map(|LostWrites { from_ns, until_ns }| LostWrites {
            from_ns: past(from_ns, source.now),
            until_ns: past(until_ns, source.now),
        });
        let (id, error) = (text::line(&id, MAX_NAME_CHARS), text::message(&error, MAX_FAULT_CHARS));
        MoveReport { id, completed_pass, was_full, sent_bytes, total_bytes, examined_bytes, installed, error, lost }
    };
    MoveFacts {
        // A drain may send more moves to a node than a user could start.
        reports: reports.into_iter().take(4 * MAX_MOVES).map(check).collect(),
        frozen_volumes: frozen_volumes.into_iter().take(MAX_MOVES * MAX_VOLUMES).filter_map(volume_name).collect(),
    }
}

/// Only the reports of the two nodes of a copy are read. The standby can't cause a failover from a healthy node.
fn checked_standby(facts: StandbyFacts, source: &Reporter<'_>) -> StandbyFacts {
    let StandbyFacts { unsupported, copies, mut unanswered_epochs } = facts;
    let can_store_images = source.state.cluster().is_none_or(|cluster| cluster.wire_version >= STANDBY_IMAGES);
    let check_image = |MissingImage { name, error }| MissingImage {
        name: text::line(&name, MAX_NAME_CHARS),
        error: text::line(&error, MAX_FAULT_CHARS),
    };
    let most_versions = if has_catalogue(source.state) { MAX_VOLUMES } else { 0 };
    let check =
        |StandbyReport { id, is_current, content_ns, epoch, silent_ns, error, missing_image, versions, is_paused }| {
            StandbyReport {
                versions: versions
                    .into_iter()
                    .take(most_versions)
                    .filter(|(name, _)| name.len() <= MAX_NAME_CHARS)
                    .collect(),
                missing_image: missing_image.filter(|_| can_store_images).map(check_image),
                id: text::line(&id, MAX_NAME_CHARS),
                is_paused: is_paused && has_catalogue(source.state),
                is_current,
                content_ns: past(content_ns, source.now),
                epoch,
                silent_ns: past(silent_ns, source.now),
                error: text::line(&error, MAX_FAULT_CHARS),
            }
        };
    unanswered_epochs.truncate(MAX_STANDBYS);
    let copies = copies.into_iter().take(MAX_STANDBYS).map(check).collect();
    StandbyFacts { unsupported: text::line(&unsupported, MAX_FAULT_CHARS), copies, unanswered_epochs }
}

/// Whether the sender has a router that connects to a service.
fn may_report_on(service_id: &str, source: &Reporter<'_>) -> bool {
    let state = source.state;
    let service = state.service(ServiceId::new(service_id));
    service.is_some_and(|service| state.settings(&service).http.is_some())
        && state.node(source.node_id).is_some_and(|node| routing::runs_router(state, &node))
        && routing::stack_check::has_replays(state)
}

/// A lie can fail an update, as that of a node with a new task can.
fn checked_replay(report: ReplayReport, source: &Reporter<'_>) -> Option<ReplayReport> {
    let ReplayReport { service_id, task_id, stack_check, routes, is_running, regression } = report;
    let has_subject = match stack_check {
        Some(_) => task_id.is_empty(),
        None => source.state.task(TaskId::new(&task_id)).is_some_and(|task| task.service_id == service_id),
    };
    let regression = regression.map(|Regression { route, status, reference_status }| Regression {
        route: text::line(&route, MAX_ROUTE_CHARS),
        status: if (300..400).contains(&status) { status } else { error_status(status) },
        reference_status: reference_status.clamp(200, 299),
    });
    let is_valid = has_subject && may_report_on(&service_id, source);
    is_valid.then_some(ReplayReport { service_id, task_id, stack_check, routes, is_running, regression })
}

/// One fault for each subject, in a fixed order. The managers set the times.
fn checked_faults(faults: Vec<NodeFault>, source: &Reporter<'_>) -> Vec<NodeFault> {
    let check =
        |NodeFault { since_ns: _, kind }| Some(NodeFault { since_ns: 0, kind: Some(checked_fault(kind?, source)?) });
    let mut faults: Vec<NodeFault> = faults.into_iter().take(MAX_FAULTS).filter_map(check).collect();
    faults.sort_by(|a, b| subject(a).cmp(&subject(b)));
    faults.dedup_by(|a, b| subject(a) == subject(b));
    faults
}

/// `None`: the fault says nothing that this version knows.
fn checked_fault(kind: Kind, source: &Reporter<'_>) -> Option<Kind> {
    let message = |error: String| text::message(&error, MAX_FAULT_CHARS);
    Some(match kind {
        Kind::Disk(DiskFault { volume, state, inodes, free, total, error, consumers }) => {
            DiskState::try_from(state).ok()?;
            let (volume, free, error) = (volume_name(volume)?, free.min(total), message(error));
            let is_storable = source.state.cluster().is_none_or(|cluster| cluster.wire_version >= DISK_CONSUMERS);
            let most = if volume.is_empty() && is_storable { MAX_DISK_CONSUMERS } else { 0 };
            let consumers = consumers.into_iter().take(most).filter(|consumer| is_own_consumer(consumer, source));
            Kind::Disk(DiskFault { volume, state, inodes, free, total, error, consumers: consumers.collect() })
        }
        Kind::Memory(MemoryFault { available_bytes, total_bytes }) => {
            Kind::Memory(MemoryFault { available_bytes: available_bytes.min(total_bytes), total_bytes })
        }
        // The smallest number has no absolute value.
        Kind::Clock(ClockFault { ahead_ns }) => Kind::Clock(ClockFault { ahead_ns: ahead_ns.max(-i64::MAX) }),
        Kind::Certificate(CertificateFault { expires_ns }) => {
            Kind::Certificate(CertificateFault { expires_ns: expires_ns.max(0) })
        }
        Kind::Network(NetworkFault { error }) => Kind::Network(NetworkFault { error: message(error) }),
        Kind::Router(RouterFault { error }) => Kind::Router(RouterFault { error: message(error) }),
        Kind::Firewall(FirewallFault { error, advice }) => {
            let fault = FirewallFault { error: message(error), advice: message(advice) };
            Kind::Firewall(fault)
        }
        Kind::Image(ImageFault { names }) => {
            let names = names.iter().take(MAX_DAMAGED_IMAGES).map(|name| text::line(name, MAX_NAME_CHARS)).collect();
            Kind::Image(ImageFault { names })
        }
        Kind::Limit(LimitFault { task_id, container_id, processes }) => {
            let is_own = is_own_container(&task_id, &container_id, source);
            let fault = LimitFault { task_id, container_id, processes };
            is_own.then_some(Kind::Limit(fault))?
        }
        // One such report alone causes only a condition: see `FailedRoute::is_credible`.
        Kind::Requests(RequestFault { service_id, route, status, failures, has_several_clients, gap_seconds }) => {
            // Routers of earlier versions report no route.
            let is_valid = !route.is_empty() && may_report_on(&service_id, source);
            let (route, status) = (text::line(&route, MAX_ROUTE_CHARS), error_status(status));
            let failures = failures.min(RequestFault::ENOUGH_FAILURES);
            let fault = RequestFault { service_id, route, status, failures, has_several_clients, gap_seconds };
            is_valid.then_some(Kind::Requests(fault))?
        }
        Kind::Overlay(OverlayFault { node_ids, encrypted_node_ids, isolated }) => {
            let (node_ids, encrypted_node_ids) =
                (other_nodes(node_ids, source), other_nodes(encrypted_node_ids, source));
            if node_ids.is_empty() && encrypted_node_ids.is_empty() {
                return None;
            }
            Kind::Overlay(OverlayFault { node_ids, encrypted_node_ids, isolated })
        }
        Kind::Backup(BackupFault { volume, at_ns, error }) => {
            let volume = volume_name(volume).filter(|volume| !volume.is_empty())?;
            Kind::Backup(BackupFault {
                volume,
                at_ns: at_ns.clamp(0, source.now.as_ns().max(0)),
                error: message(error),
            })
        }
    })
}

/// Whether exactly one of the ids is set, and names a task of the sender or a container.
fn is_own_container(task_id: &str, container_id: &str, source: &Reporter<'_>) -> bool {
    match source.state.task(TaskId::new(task_id)) {
        Some(task) => task.node_id() == Some(source.node_id) && container_id.is_empty(),
        None => task_id.is_empty() && is_container_id(container_id),
    }
}

/// A node must not blame the tasks of another one. The numbers are only shown.
fn is_own_consumer(consumer: &DiskConsumer, source: &Reporter<'_>) -> bool {
    let DiskConsumer { kind, name, task_id, used: _, growth: _, partial: _ } = consumer;
    match DiskConsumerKind::try_from(*kind) {
        Ok(DiskConsumerKind::Volume | DiskConsumerKind::StandbyCopy | DiskConsumerKind::RetainedCopy) => {
            task_id.is_empty() && !name.is_empty() && volume_name(name.clone()).is_some()
        }
        Ok(DiskConsumerKind::WritableLayer | DiskConsumerKind::Logs) => is_own_container(task_id, name, source),
        Ok(DiskConsumerKind::PoolHeadroom | DiskConsumerKind::Other) => task_id.is_empty() && name.is_empty(),
        Err(_) => false,
    }
}

/// Names of volumes become parts of commands that users copy into a shell.
fn volume_name(name: String) -> Option<String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    (is_plain && name.len() <= MAX_NAME_CHARS && !name.starts_with('-')).then_some(name)
}

fn other_nodes(mut ids: Vec<String>, source: &Reporter<'_>) -> Vec<String> {
    ids.truncate(MAX_SILENT_NODES);
    ids.retain(|id| id != source.node_id.as_str() && source.state.node(NodeId::new(id)).is_some());
    ids.sort();
    ids.dedup();
    ids
}

#[cfg(test)]
mod tests {
    use skep_proto::time::UnixTime;
    use skep_proto::v1::{Action, Command, Node};
    use skep_state::State;

    use super::*;

    fn faults(kinds: impl IntoIterator<Item = Kind>, since_ns: i64) -> Vec<NodeFault> {
        kinds.into_iter().map(|kind| NodeFault { since_ns, kind: Some(kind) }).collect()
    }

    #[test]
    fn facts_describe_only_their_sender() {
        let (mut state, node) = (State::default(), |id: &str| Action::put(Node { id: id.into(), ..Node::default() }));
        state.apply(1, &Command { actions: vec![node("own"), node("other")], ..Command::default() });
        let source = Reporter { state: &state, node_id: NodeId::new("own"), address: None, now: UnixTime::from_ns(7) };
        let overlay = |ids: &[&str]| {
            Kind::Overlay(OverlayFault {
                node_ids: ids.iter().map(ToString::to_string).collect(),
                ..Default::default()
            })
        };
        let backup = |volume: &str, at_ns, error: &str| {
            Kind::Backup(BackupFault { volume: volume.into(), at_ns, error: error.into() })
        };
        let sent = [
            backup("db", i64::MAX, "\x1b[2J"),
            backup("db", 1, "a second one"),
            backup("a; rm -rf /", 1, ""),
            overlay(&["other", "own", "unknown", "other"]),
            Kind::Disk(DiskFault { state: 99, ..DiskFault::default() }),
        ];
        let facts = checked(NodeFacts { id: "other".into(), faults: faults(sent, 1), ..NodeFacts::default() }, &source);
        assert_eq!(facts.id, "own");
        assert_eq!(facts.faults, faults([overlay(&["other"]), backup("db", 7, "\u{fffd}[2J")], 0));
        let flood = faults((0..10_000).map(|number| backup(&format!("v{number}"), 1, "")), 0);
        assert_eq!(checked_faults(flood, &source).len(), MAX_FAULTS);
    }

    #[test]
    fn only_plausible_consumers_of_a_disk_are_kept() {
        let state = State::default();
        let source = Reporter { state: &state, node_id: NodeId::new("own"), address: None, now: UnixTime::EPOCH };
        let consumer = |kind: DiskConsumerKind, name: &str, task_id: &str| DiskConsumer {
            kind: kind.into(),
            name: name.into(),
            task_id: task_id.into(),
            ..DiskConsumer::default()
        };
        let disk = |consumers| Kind::Disk(DiskFault { consumers, ..DiskFault::default() });
        let volume = consumer(DiskConsumerKind::Volume, "db", "");
        let mut sent = vec![
            consumer(DiskConsumerKind::Volume, "a; rm -rf /", ""),
            consumer(DiskConsumerKind::Logs, "\x1b[2J", ""),
            consumer(DiskConsumerKind::WritableLayer, "", "unknown"),
            consumer(DiskConsumerKind::PoolHeadroom, "db", ""),
            DiskConsumer { kind: 99, ..volume.clone() },
        ];
        let valid = vec![volume; MAX_DISK_CONSUMERS - sent.len()];
        sent.extend(valid.clone());
        sent.push(consumer(DiskConsumerKind::Volume, "one-too-many", ""));
        assert_eq!(checked_fault(disk(sent), &source), Some(disk(valid)));
        let headroom = consumer(DiskConsumerKind::PoolHeadroom, "", "");
        let sent = vec![consumer(DiskConsumerKind::Volume, "db", "task"), headroom.clone()];
        assert_eq!(checked_fault(disk(sent), &source), Some(disk(vec![headroom])));
    }

    #[test]
    fn hostile_reports_about_moves_are_cut() {
        let text = "\x1b[2J".repeat(1000);
        let report = MoveReport { id: text.clone(), error: text.clone(), ..MoveReport::default() };
        let frozen_volumes = vec![text, "../data".into(), "data".into()];
        let state = State::default();
        let source = Reporter { state: &state, node_id: NodeId::new("own"), address: None, now: UnixTime::EPOCH };
        let copy = StandbyReport { error: report.error.clone(), content_ns: i64::MAX, ..StandbyReport::default() };
        let copies = checked_standby(StandbyFacts { copies: vec![copy; 2000], ..Default::default() }, &source).copies;
        assert!(copies.len() == MAX_STANDBYS && copies[0].content_ns == 0 && !copies[0].error.contains('\x1b'));
        let checked = checked_moves(MoveFacts { reports: vec![report; 1000], frozen_volumes }, &source);
        assert_eq!((checked.reports.len(), checked.frozen_volumes), (4 * MAX_MOVES, vec!["data".to_owned()]));
        let MoveReport { id, error, .. } = &checked.reports[0];
        assert!([id, error].iter().all(|text| text.chars().count() <= MAX_FAULT_CHARS && !text.contains('\x1b')));
    }
}
