//! The periods that a request selects, and their metrics.

use std::collections::BTreeSet;

use skep_model::history::{History, HistoryQuery, MAX_POINTS, NodeHistory, RouteHistory, Series, ServiceHistory};

use super::file::{HistoryFile, INTERVAL, RINGS, Ring};
use super::frame::{Frame, NodeFrame, RouteFrame, ServiceFrame};

/// The most services in the answer of a node. Its frames may have many more names, if services come and go.
const MAX_SERVICES: usize = 1000;

/// Why a query is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// It reaches back too far, or not at all.
    #[error("invalid range: nodes keep metrics for 30 days, in steps of at least 10 s")]
    Range,
    /// It wants too many points, or none.
    #[error("invalid number of points: ask for 1 to {MAX_POINTS}")]
    Points,
}

/// Equal periods that end with the newest measurement. They begin at multiples of their length, so all nodes choose the
/// same ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Window {
    /// The start of the first period in Unix seconds.
    pub start: u64,
    /// Seconds of a period.
    pub step: u32,
    /// The number of periods.
    pub points: u32,
    ring: Ring,
}

impl Window {
    /// Chooses the finest resolution that reaches back far enough.
    ///
    /// # Errors
    /// The range or the number of points is out of bounds.
    pub fn of(&HistoryQuery { range, points, now, .. }: &HistoryQuery) -> Result<Self, QueryError> {
        let ring = RINGS.into_iter().find(|ring| (INTERVAL..=ring.span()).contains(&range)).ok_or(QueryError::Range)?;
        if !(1..=MAX_POINTS).contains(&points) {
            return Err(QueryError::Points);
        }
        let step = range.div_ceil(points).next_multiple_of(ring.step);
        let points = range.div_ceil(step);
        // Nodes need a moment to store a period that has just ended.
        let measured = now.clamp(1, u32::MAX.into()).saturating_sub(1) / u64::from(INTERVAL) * u64::from(INTERVAL);
        let start = measured.next_multiple_of(step.into()).saturating_sub(u64::from(step) * u64::from(points));
        Ok(Self { start, step, points, ring })
    }

    /// `only`: the name of the only service, which then has its routes; empty: all.
    pub(crate) fn history(self, file: &HistoryFile, only: &str) -> History {
        let frames: Vec<Option<Frame>> = (0..self.points).map(|point| self.average(file, point, only)).collect();
        let of_node = |metric: fn(&NodeFrame) -> f32| series(&frames, |frame| metric(&frame.node));
        let newest = frames.iter().flatten().next_back().map(|frame| frame.node).unwrap_or_default();
        let node = NodeHistory {
            cpu: of_node(|node| node.cpu),
            cpus: newest.cpus,
            memory: of_node(|node| node.memory),
            memory_total: newest.memory_total,
            disk: of_node(|node| node.disk),
            disk_total: newest.disk_total,
            received: of_node(|node| node.received),
            sent: of_node(|node| node.sent),
            ..NodeHistory::default()
        };
        let mut names = BTreeSet::new();
        for name in frames.iter().flatten().rev().flat_map(|frame| frame.services.keys()) {
            if names.len() < MAX_SERVICES {
                names.insert(name);
            }
        }
        let services = names.into_iter().map(|name| service(name, &frames)).collect();
        History { start: self.start, step: self.step, nodes: vec![node], services, missing: Vec::new() }
    }

    fn average(self, file: &HistoryFile, point: u32, only: &str) -> Option<Frame> {
        let start = self.start + u64::from(point) * u64::from(self.step);
        let (mut average, own_routes) = (Frame::default(), Frame::route_key(only, ""));
        file.read(self.ring, (start..start + u64::from(self.step)).step_by(self.ring.step as usize), |mut frame| {
            frame.services.retain(|name, _| only.is_empty() || name == only);
            frame.routes.retain(|key, _| key.starts_with(&own_routes));
            average.merge(&frame);
        });
        (average.weight > 0).then_some(average)
    }
}

fn series(frames: &[Option<Frame>], metric: impl Fn(&Frame) -> f32) -> Series {
    Series(frames.iter().map(|frame| frame.as_ref().map(&metric)).collect())
}

fn service(name: &str, frames: &[Option<Frame>]) -> ServiceHistory {
    let of = |metric: fn(&ServiceFrame) -> f32| series(frames, |frame| frame.services.get(name).map_or(0.0, metric));
    let mut service = ServiceHistory {
        name: name.to_owned(),
        tasks: of(|service| service.tasks),
        cpu: of(|service| service.cpu),
        memory: of(|service| service.memory),
        received: of(|service| service.received),
        sent: of(|service| service.sent),
        requests: of(|service| service.requests),
        errors: of(|service| service.errors),
        waiting: of(|service| service.waiting),
        routes: routes(name, frames),
    };
    service.rank_routes();
    service
}

fn routes(service: &str, frames: &[Option<Frame>]) -> Vec<RouteHistory> {
    let prefix = Frame::route_key(service, "");
    let keys: BTreeSet<&String> = frames.iter().flatten().flat_map(|frame| frame.routes.keys()).collect();
    let mut routes = Vec::new();
    for key in keys {
        let Some(name) = key.strip_prefix(&prefix) else { continue };
        let of = |metric: fn(&RouteFrame) -> f32| series(frames, |frame| frame.routes.get(key).map_or(0.0, metric));
        routes.push(RouteHistory {
            name: name.to_owned(),
            requests: of(|route| route.requests),
            client_errors: of(|route| route.client_errors),
            errors: of(|route| route.errors),
            waiting: of(|route| route.waiting),
        });
    }
    routes
}
