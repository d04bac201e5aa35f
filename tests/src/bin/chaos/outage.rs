//! Finds periods with failed requests, and the faults that explain them. Pure.
//!
//! Traffic doesn't depend on the daemons, so killing one for a short time, or filling its disk, explains no failed
//! request. A node that is off, isolated, or without its daemon long enough to be reported as down, explains failed
//! requests to this node, and for some time those that other nodes still send to its tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

/// How long requests to other nodes may fail after a node was lost or has returned. The managers detect a lost node
/// after four seconds.
const RECOVERY_TIME: Duration = Duration::from_secs(12);
/// The recovery time if other faults delay managers and daemons.
pub(crate) const SLOW_RECOVERY_TIME: Duration = Duration::from_secs(25);

/// Failures of a node with less time between them belong to the same outage, because requests to other tasks succeed.
const MIN_OUTAGE_GAP: Duration = Duration::from_secs(3);

/// The most causes that are listed for an outage.
const MAX_CAUSES: usize = 4;

/// A client's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    /// The node that it was sent to.
    pub(crate) node: String,
    /// When it was sent, relative to the start of the run.
    pub(crate) sent: Duration,
    /// When it was answered or failed.
    pub(crate) ended: Duration,
    /// The error, if it failed.
    pub(crate) error: Option<String>,
}

/// An injected fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InjectedFault {
    /// Description for the report.
    pub(crate) what: String,
    /// When it was injected, relative to the start of the run.
    pub(crate) begun: Duration,
    /// When it was undone.
    pub(crate) ended: Duration,
    /// The affected nodes.
    pub(crate) nodes: BTreeSet<String>,
    /// The nodes that can't serve requests during the fault. Empty if it doesn't affect traffic.
    pub(crate) unreachable: BTreeSet<String>,
}

/// A period in which requests to one node failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outage {
    pub(crate) node: String,
    pub(crate) from: Duration,
    /// When the last failed request ended.
    pub(crate) to: Duration,
    /// The number of failed requests.
    pub(crate) failed: usize,
    /// The first error.
    pub(crate) error: String,
    /// The faults that explain it.
    pub(crate) causes: Vec<String>,
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { node, from, to, failed, error, causes } = self;
        let causes = if causes.is_empty() { "NO FAULT EXPLAINS IT".to_owned() } else { causes.join("; ") };
        let (from, to) = (from.as_secs_f64(), to.as_secs_f64());
        let error = error.split(" (os error").next().unwrap_or_default();
        write!(f, "{node} {from:7.2} to {to:7.2} s, {failed:3} failed ({error}): {causes}")
    }
}

/// The outages of all nodes with their causes. The requests to each node must be in order.
pub(crate) fn outages(requests: &[Request], faults: &[InjectedFault]) -> Vec<Outage> {
    let mut last: BTreeMap<&str, Outage> = BTreeMap::new();
    let mut outages = Vec::new();
    for request in requests {
        let Some(error) = &request.error else { continue };
        match last.get_mut(request.node.as_str()).filter(|outage| request.sent < outage.to + MIN_OUTAGE_GAP) {
            Some(outage) => {
                outage.failed += 1;
                outage.to = request.ended;
            }
            None => {
                let (node, error) = (request.node.clone(), error.clone());
                let (from, to) = (request.sent, request.ended);
                let outage = Outage { node, from, to, failed: 1, error, causes: Vec::new() };
                outages.extend(last.insert(&request.node, outage));
            }
        }
    }
    outages.extend(last.into_values());
    outages.sort_by_key(|outage| outage.from);
    for outage in &mut outages {
        let explains = |fault: &&InjectedFault| explains(fault, outage, faults);
        let cause = |fault: &InjectedFault| format!("{} at {:.1} s", fault.what, fault.begun.as_secs_f64());
        let mut causes: Vec<&InjectedFault> = faults.iter().filter(explains).collect();
        causes.sort_by_key(|fault| std::cmp::Reverse(fault.begun));
        outage.causes = causes.into_iter().take(MAX_CAUSES).map(cause).collect();
    }
    outages
}

/// Whether a fault may still have affected the beginning of an outage.
fn explains(fault: &InjectedFault, outage: &Outage, all: &[InjectedFault]) -> bool {
    if fault.unreachable.is_empty() {
        return false;
    }
    let latest = |since: Duration| {
        let other = |other: &InjectedFault| {
            other != fault && other.begun < since + RECOVERY_TIME && other.ended + RECOVERY_TIME > since
        };
        since + if all.iter().any(other) { SLOW_RECOVERY_TIME } else { RECOVERY_TIME }
    };
    let overlaps = |from: Duration, to: Duration| outage.from <= to && outage.to >= from;
    let own = fault.unreachable.contains(&outage.node) && overlaps(fault.begun, fault.ended);
    own || overlaps(fault.begun, latest(fault.begun)) || overlaps(fault.ended, latest(fault.ended))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn fault(what: &str, begun: u64, ended: u64, unreachable: &[&str]) -> InjectedFault {
        let unreachable: BTreeSet<String> = unreachable.iter().map(|node| (*node).to_owned()).collect();
        let nodes = unreachable.clone();
        InjectedFault { what: what.to_owned(), begun: seconds(begun), ended: seconds(ended), nodes, unreachable }
    }

    fn request(node: &str, sent: u64, fails: bool) -> Request {
        let (sent, ended) = (seconds(sent), seconds(sent + 1));
        Request { node: node.to_owned(), sent, ended, error: fails.then(|| "timed out".to_owned()) }
    }

    #[test]
    fn consecutive_failures_of_a_node_are_one_outage() {
        let requests = [
            request("n1", 1, true),
            request("n2", 1, true),
            request("n1", 3, false),
            request("n1", 4, true),
            request("n1", 7, false),
            request("n1", 9, true),
        ];
        let found: Vec<_> = outages(&requests, &[])
            .into_iter()
            .map(|outage| (outage.node, outage.from.as_secs(), outage.to.as_secs(), outage.failed))
            .collect();
        let expected = [("n1", 1, 5, 2), ("n2", 1, 2, 1), ("n1", 9, 10, 1)];
        assert_eq!(found, expected.map(|(node, from, to, failed)| (node.to_owned(), from, to, failed)));
    }

    #[test]
    fn only_faults_that_affect_traffic_explain_an_outage() {
        let killed = || fault("n2 killed", 100, 160, &["n2"]);
        let daemon = |at| fault("daemon of n1 killed", at, at + 1, &[]);
        for (faults, node, at, causes) in [
            (vec![], "n1", 50, 0),
            (vec![daemon(50)], "n1", 50, 0),
            (vec![killed()], "n2", 90, 0),
            (vec![killed()], "n2", 140, 1),
            (vec![killed()], "n1", 105, 1),
            (vec![killed()], "n1", 140, 0),
            (vec![killed()], "n1", 165, 1),
            (vec![killed()], "n1", 180, 0),
            // The daemon that should have detected the loss was down as well.
            (vec![killed(), daemon(105)], "n1", 120, 1),
            (vec![killed(), daemon(105)], "n1", 130, 0),
        ] {
            let found = outages(&[request(node, at, true), request(node, at + 1, false)], &faults);
            assert_eq!(found[0].causes.len(), causes, "{faults:?}: {found:?}");
        }
    }
}
