//! What this node reports about itself. Any part of the worker changes its part of the [`Facts`], and the session sends
//! them.
//!
//! Each change becomes an entry in the managers' log. So facts are levels with hysteresis, and never raw measurements.

mod clock;
mod disk;
mod memory;
mod monitor;

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use prost::Message as _;
use skep_proto::time::UnixTime;
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{NodeFacts, NodeFault};
use tokio::sync::watch;

pub(crate) use monitor::Monitor;

/// When a session first asks again whether its facts are stored. Each further pause is twice as long.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(10);

/// The facts of this node. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Facts(watch::Sender<CollectedFacts>);

#[derive(Debug, Default)]
struct CollectedFacts {
    /// All facts except the faults.
    facts: NodeFacts,
    faults: BTreeMap<FaultSource, Vec<Kind>>,
    /// The number of existing [`FactsHold`]s.
    holds: usize,
    /// Counts the changes.
    revision: u64,
    /// The newest revision that the managers have stored.
    stored: Option<u64>,
}

/// A part of the node that finds faults. Each one replaces only its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultSource {
    Disks,
    Memory,
    Limits,
    Clock,
    Certificate,
    Network,
    Firewall,
    Overlay,
    Backups,
    Images,
    Router,
    Requests,
}

impl Facts {
    /// Changes the facts, except for their faults. They are sent if they differ afterwards. `change` must not block.
    pub fn update(&self, change: impl FnOnce(&mut NodeFacts)) {
        self.0.send_if_modified(|collected| {
            let before = collected.facts.clone();
            change(&mut collected.facts);
            let has_changed = collected.facts != before;
            collected.revision += u64::from(has_changed);
            has_changed
        });
    }

    /// Reads the facts, except for their faults. `read` must not block.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&NodeFacts) -> T) -> T {
        read(&self.0.borrow().facts)
    }

    /// Waits until the managers have stored the facts as they are now, or have answered that they store none because of
    /// their version. The caller sets the deadline.
    pub async fn delivered(&self) {
        let revision = self.0.borrow().revision;
        // The sender is `self`, so the channel stays open.
        let _ = self.0.subscribe().wait_for(|collected| collected.stored >= Some(revision)).await;
    }

    /// Keeps the facts from being sent until the result is dropped. The first report of a daemon replaces those of the
    /// daemon before it, so a part that needs time for its first value holds them meanwhile, for two seconds at most.
    #[must_use]
    pub fn hold(&self) -> FactsHold {
        self.0.send_modify(|collected| collected.holds += 1);
        FactsHold(self.clone())
    }

    /// Replaces the faults of a source.
    pub(crate) fn set_faults(&self, source: FaultSource, faults: impl IntoIterator<Item = Kind>) {
        let faults: Vec<Kind> = faults.into_iter().collect();
        self.0.send_if_modified(|collected| {
            let known = collected.faults.entry(source).or_default();
            if *known == faults {
                return false;
            }
            if faults.is_empty() {
                tracing::info!(?source, "a fault of this node has ended");
            } else {
                tracing::warn!(?faults, "detected a problem on this node");
            }
            *known = faults;
            collected.revision += 1;
            true
        });
    }

    /// Compares this machine's clock with that of a manager, whose answer to a request of the time `sent` has just
    /// arrived.
    pub(crate) fn compare_clock(&self, sent: SystemTime, manager: UnixTime) {
        let known = match self.0.borrow().faults.get(&FaultSource::Clock).and_then(|faults| faults.first()) {
            Some(Kind::Clock(fault)) => Some(*fault),
            _ => None,
        };
        let fault = clock::judge(known, sent.into(), manager, SystemTime::now().into());
        self.set_faults(FaultSource::Clock, fault.map(Kind::Clock));
    }

    /// The facts for a new session, which has to send them once in any case.
    pub(crate) fn unsent(&self) -> UnsentFacts {
        UnsentFacts { facts: self.clone(), taken: None, unconfirmed: None }
    }
}

/// See [`Facts::hold`].
#[derive(Debug)]
pub struct FactsHold(Facts);

impl Drop for FactsHold {
    fn drop(&mut self) {
        self.0.0.send_modify(|collected| collected.holds -= 1);
    }
}

/// The changes that a session has not sent yet.
pub(crate) struct UnsentFacts {
    facts: Facts,
    /// The revision of the last [`UnsentFacts::take`].
    taken: Option<u64>,
    /// The revision that was sent and is not known to be stored, and the pause before the next question.
    unconfirmed: Option<(u64, Duration)>,
}

impl UnsentFacts {
    fn is_due(&self, collected: &CollectedFacts) -> bool {
        collected.holds == 0 && self.taken != Some(collected.revision)
    }

    /// All facts, if some have changed since the last call.
    pub(crate) fn take(&mut self) -> Option<NodeFacts> {
        let collected = self.facts.0.borrow();
        if !self.is_due(&collected) {
            return None;
        }
        self.taken = Some(collected.revision);
        let faults =
            collected.faults.values().flatten().map(|kind| NodeFault { since_ns: 0, kind: Some(kind.clone()) });
        let facts = NodeFacts { faults: faults.collect(), ..collected.facts.clone() };
        // A manager would refuse the whole report, and the node would lose its session.
        let (bytes, limit) = (facts.encoded_len(), skep_proto::MAX_FACTS_BYTES);
        if bytes > limit {
            tracing::error!(bytes, limit, "this node's status report is too large to send; this is a bug");
            return None;
        }
        self.unconfirmed = Some((collected.revision, CONFIRMATION_DELAY));
        Some(facts)
    }

    /// Takes a manager's answer to a report. Returns when to ask again, if the facts are not stored yet.
    pub(crate) fn answered(&mut self, is_pending: bool) -> Option<Duration> {
        let (revision, pause) = self.unconfirmed.take()?;
        if is_pending {
            self.unconfirmed = Some((revision, pause.saturating_mul(2)));
            return Some(pause);
        }
        self.facts.0.send_modify(|collected| collected.stored = Some(revision));
        None
    }

    /// Waits until there are facts to take.
    pub(crate) async fn changed(&self) {
        let _ = self.facts.0.subscribe().wait_for(|collected| self.is_due(collected)).await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use skep_proto::v1::MemoryFault;

    use super::*;

    #[test]
    fn facts_are_sent_once_in_each_session_and_after_each_change() {
        let (facts, fault) = (Facts::default(), || [Kind::Memory(MemoryFault::default())]);
        let (hold, mut session) = (facts.hold(), facts.unsent());
        assert_eq!(session.take(), None, "a part has no value yet");
        drop(hold);
        assert_eq!([session.take(), session.take()], [Some(NodeFacts::default()), None]);
        facts.set_faults(FaultSource::Memory, fault());
        assert_eq!(session.take().map(|sent| sent.faults.len()), Some(1));
        facts.set_faults(FaultSource::Memory, fault());
        facts.set_faults(FaultSource::Clock, None);
        facts.update(|_| {});
        assert_eq!(session.take(), None, "nothing has changed");
        assert_eq!(facts.unsent().take().map(|sent| sent.faults.len()), Some(1));
    }

    #[test]
    fn facts_are_delivered_when_a_manager_has_stored_their_newest_change() {
        let facts = Facts::default();
        let (mut session, is_delivered) = (facts.unsent(), || facts.delivered().now_or_never().is_some());
        assert!(session.take().is_some());
        assert!(session.answered(true).is_some() && !is_delivered());
        assert!(session.answered(false).is_none() && is_delivered());
        facts.set_faults(FaultSource::Memory, [Kind::Memory(MemoryFault::default())]);
        assert!(session.answered(false).is_none() && !is_delivered(), "the change was not sent yet");
    }
}
