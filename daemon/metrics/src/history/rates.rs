//! Turns two readings of the counters into the averages of the time between them. Pure.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use skep_proto::time::UnixTime;
use skep_router::{ServiceTraffic, Traffic};

use super::frame::{Frame, NodeFrame, RouteFrame};
use crate::reading::{ContainerReading, MachineReading};

/// All counters at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Counters {
    pub(crate) at: Instant,
    pub(crate) time: UnixTime,
    pub(crate) machine: MachineReading,
    pub(crate) containers: Vec<ContainerReading>,
    /// By service.
    pub(crate) traffic: BTreeMap<String, ServiceTraffic>,
}

/// One measurement, without a start.
pub(crate) fn between(before: &Counters, now: &Counters) -> Frame {
    let seconds = now.at.duration_since(before.at).as_secs_f32().max(f32::EPSILON);
    let rate = |now: u64, before: u64| now.saturating_sub(before) as f32 / seconds;
    let mut frame = Frame { weight: 1, node: node(&before.machine, &now.machine), ..Frame::default() };
    let earlier: HashMap<_, _> =
        before.containers.iter().map(|container| ((&container.record.id, container.started_ns), container)).collect();
    let unused = ContainerReading::default();
    for container in &now.containers {
        let old = match earlier.get(&(&container.record.id, container.started_ns)) {
            Some(old) => old,
            None if UnixTime::from_ns(container.started_ns) >= before.time => &unused,
            // It could not be read last time. Its whole life must not count for this period.
            None => container,
        };
        let [received, sent] = [0, 1].map(|direction| rate(container.traffic()[direction], old.traffic()[direction]));
        frame.node.received += received;
        frame.node.sent += sent;
        if let Some(service) = &container.service {
            let sums = frame.services.entry(service.clone()).or_default();
            sums.tasks += 1.0;
            sums.cpu += rate(container.used.cpu_ns, old.used.cpu_ns) / 1e7;
            sums.memory += container.used.memory_bytes as f32;
            sums.received += received;
            sums.sent += sent;
        }
    }
    let no_traffic = ServiceTraffic::default();
    for (service, new) in now.traffic.iter().filter(|(service, _)| !service.is_empty()) {
        add_requests(&mut frame, service, before.traffic.get(service).unwrap_or(&no_traffic), new, seconds);
    }
    frame
}

/// The name for the requests whose routes the router does not list, such as those that have only had a 404.
const OTHER_ROUTES: &str = "other paths";

fn add_requests(frame: &mut Frame, service: &str, before: &ServiceTraffic, now: &ServiceTraffic, seconds: f32) {
    let Some(total) = request_rates(&before.total, &now.total, seconds) else { return };
    let sums = frame.services.entry(service.to_owned()).or_default();
    (sums.requests, sums.errors, sums.waiting) = (total.requests, total.errors, total.waiting);
    let mut other = total;
    for (route, new) in &now.routes {
        let old = before.routes.get(route).copied().unwrap_or_default();
        if let Some(rates) = request_rates(&old, new, seconds) {
            other = without(&other, &rates, seconds);
            frame.routes.insert(Frame::route_key(service, route), rates);
        }
    }
    if other.requests > 0.0 {
        frame.routes.insert(Frame::route_key(service, OTHER_ROUTES), other);
    }
}

fn without(all: &RouteFrame, part: &RouteFrame, seconds: f32) -> RouteFrame {
    // Whole requests, so that no error of rounding remains.
    let rest = |all: f32, part: f32| ((all - part) * seconds).round().max(0.0) / seconds;
    RouteFrame {
        requests: rest(all.requests, part.requests),
        client_errors: rest(all.client_errors, part.client_errors),
        errors: rest(all.errors, part.errors),
        waiting: (all.waiting - part.waiting).max(0.0),
    }
}

/// `None`: there was no request.
fn request_rates(before: &Traffic, now: &Traffic, seconds: f32) -> Option<RouteFrame> {
    let rate = |counter: fn(&Traffic) -> u64| counter(now).saturating_sub(counter(before)) as f32 / seconds;
    (now.requests() > before.requests()).then(|| RouteFrame {
        requests: rate(Traffic::requests),
        client_errors: rate(Traffic::client_errors),
        errors: rate(Traffic::errors),
        waiting: rate(|traffic| traffic.waited_us) / 1e6,
    })
}

fn node(before: &MachineReading, now: &MachineReading) -> NodeFrame {
    let [busy, all] = [0, 1].map(|kind| now.ticks[kind].saturating_sub(before.ticks[kind]) as f32);
    let ([memory, memory_total], [disk, disk_total]) =
        (now.memory.map(|bytes| bytes as f32), now.disk.map(|bytes| bytes as f32));
    let cpus = now.cpus as f32;
    let cpu = (busy / all.max(1.0)).min(1.0) * cpus * 100.0;
    NodeFrame { cpu, cpus, memory, memory_total, disk, disk_total, received: 0.0, sent: 0.0 }
}
