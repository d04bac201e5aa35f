//! Creates and removes services. After a removal was acknowledged and had some time, the service's published port must
//! not answer.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use skep_lab::Lab;
use skep_lab::layout::OUTSIDE;

use crate::outage::{InjectedFault, SLOW_RECOVERY_TIME};

/// The published ports of these services.
const PORTS: std::ops::Range<u16> = 9000..9500;
/// How long such a service exists.
const SERVICE_LIFETIME: Duration = Duration::from_secs(5);
/// The most removed services whose ports are checked.
const MAX_CHECKED_PORTS: usize = 20;
/// The timeout of a check. A port that is not published refuses connections immediately.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two rounds of checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The published port of a removed service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Removed {
    port: u16,
    /// When the removal was acknowledged, relative to the start of the run.
    at: Duration,
}

/// The latest removed services.
#[derive(Debug, Default)]
pub(crate) struct Removals(Mutex<VecDeque<Removed>>);

/// An answer on the port of a removed service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StaleAnswer {
    pub(crate) node: String,
    port: u16,
    removed: Duration,
    pub(crate) answered: Duration,
}

impl Removals {
    fn latest(&self) -> Vec<Removed> {
        self.0.lock().iter().copied().collect()
    }

    fn add(&self, removed: Removed) {
        let mut latest = self.0.lock();
        if latest.len() == MAX_CHECKED_PORTS {
            latest.pop_front();
        }
        latest.push_back(removed);
    }
}

/// Creates and removes services until `stop` is set. Returns how many.
pub(crate) fn churn(
    lab: &Lab,
    managers: &[(String, PathBuf)],
    removals: &Removals,
    begun: Instant,
    stop: &AtomicBool,
) -> Result<usize> {
    let mut count = 0;
    // Each port is used once, so only the removed service can answer on it later.
    for port in PORTS {
        let name = format!("passing-{port}");
        let publish = format!("{port}:80");
        let create = ["service", "create", "--detach", "--name", &name, "--publish", &publish, "whoami"];
        let made = managers.iter().any(|(node, _)| lab.skep_ok(node, &create).is_ok());
        let until = Instant::now() + SERVICE_LIFETIME;
        while Instant::now() < until && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(50));
        }
        // Remove the service even if its creation was not acknowledged, because the service may exist.
        let remove = |(node, _): &(String, PathBuf)| {
            lab.skep_ok(node, &["service", "rm", &name])
                .map_or_else(|error| error.to_string().contains("not found"), |_| true)
        };
        while !managers.iter().any(remove) && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        if stop.load(Ordering::Relaxed) {
            return Ok(count);
        }
        count += usize::from(made);
        removals.add(Removed { port, at: begun.elapsed() });
    }
    Ok(count)
}

/// Checks the ports of removed services on a node until `stop` is set.
pub(crate) fn watch(
    lab: &Lab,
    node: &str,
    removals: &Removals,
    begun: Instant,
    stop: &AtomicBool,
) -> Result<Vec<StaleAnswer>> {
    let address = lab.address(node)?;
    let mut stale_answers = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        for Removed { port, at } in removals.latest() {
            let late = begun.elapsed() > at + SLOW_RECOVERY_TIME;
            if late && lab.get(OUTSIDE, format!("{address}:{port}").parse()?, ANSWER_TIMEOUT).is_ok() {
                stale_answers.push(StaleAnswer { node: node.to_owned(), port, removed: at, answered: begun.elapsed() });
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(stale_answers)
}

/// Answers that no fault explains. A fault can prevent that a node learns of the removal, or that the managers send it.
pub(crate) fn unexplained(stale_answers: &[StaleAnswer], faults: &[InjectedFault]) -> Vec<String> {
    let explained = |stale: &StaleAnswer| {
        faults.iter().any(|fault| {
            let lasted = fault.begun <= stale.answered && fault.ended + SLOW_RECOVERY_TIME >= stale.answered;
            lasted && (fault.nodes.contains(&stale.node) || fault.nodes.len() > 1)
        })
    };
    let words = |stale: &StaleAnswer| {
        format!(
            "port {} on {} answers at {:.1} s, though its service was removed at {:.1} s",
            stale.port,
            stale.node,
            stale.answered.as_secs_f64(),
            stale.removed.as_secs_f64()
        )
    };
    stale_answers.iter().filter(|stale| !explained(stale)).map(words).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_faults_of_the_node_or_of_several_nodes_explain_an_answer() {
        let seconds = Duration::from_secs;
        let stale = StaleAnswer { node: "n1".into(), port: 9000, removed: seconds(10), answered: seconds(60) };
        for (nodes, ended, explained) in
            [(&["n1"][..], 50, true), (&["n1"], 20, false), (&["n2"], 50, false), (&["n2", "n3"], 50, true)]
        {
            let fault = InjectedFault {
                what: String::new(),
                begun: seconds(5),
                ended: seconds(ended),
                nodes: nodes.iter().map(|node| (*node).to_owned()).collect(),
                unreachable: std::collections::BTreeSet::new(),
            };
            assert_eq!(
                unexplained(std::slice::from_ref(&stale), &[fault]).is_empty(),
                explained,
                "{nodes:?} until {ended}"
            );
        }
    }
}
