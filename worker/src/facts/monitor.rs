//! The loops that look for faults of this node. They run on the session's thread, and never wait for a disk there.
//!
//! Faults are confirmed by a number of rounds, and not by a time. A daemon that gets no CPU makes no rounds, so
//! starvation delays a report, and causes no false one.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_common::timer;
use skep_engine::Engine;
use skep_engine::spec::TASK_LABEL;
use skep_netdrv::{PeerProbe, SilentPeers};
use skep_proto::time::unix_ns;
use skep_proto::v1::node_fault::Kind;
use skep_proto::v1::{CertificateFault, FirewallFault, LimitFault, NetworkFault, OverlayFault};
use skep_runtime::{LimitHit, Resource};
use tokio::sync::watch;

use super::disk::Disks;
use super::{Facts, FactsHold, FaultSource};
use crate::Connector;

/// The time between two rounds while all is well. They are the cost of an idle node, so they are as rare as possible:
/// with the 7 s that confirm a fault, the managers know it within 12 s.
const INTERVAL: Duration = Duration::from_secs(5);
/// The time between two rounds while the machine has a fault, or may have one.
const FAULT_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two probes of a node that has missed some.
const SUSPECT_INTERVAL: Duration = Duration::from_secs(1);
/// The number of rounds in a row after which a fault begins or ends.
const CONFIRMATIONS: u8 = 4;

/// Looks for the faults of this node.
pub(crate) struct Monitor {
    facts: Facts,
    engine: Engine,
    connector: Arc<dyn Connector>,
    disks: Disks,
    silent: watch::Sender<SilentPeers>,
    /// Dropped after the first round: a restart of the daemon must not make a full disk look healthy.
    hold: Option<FactsHold>,
}

impl Monitor {
    /// `disk_probe`: see [`crate::Config::disk_probe`].
    pub(crate) fn new(facts: Facts, engine: Engine, connector: Arc<dyn Connector>, disk_probe: PathBuf) -> Self {
        Self {
            hold: Some(facts.hold()),
            facts,
            engine,
            connector,
            disks: Disks::new(disk_probe),
            silent: watch::Sender::default(),
        }
    }

    /// The nodes that don't answer over the overlay networks.
    pub(crate) fn silent_peers(&self) -> watch::Receiver<SilentPeers> {
        self.silent.subscribe()
    }

    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        let overlay =
            watch_overlay(self.facts.clone(), self.engine.network().driver().peer_probe(), self.silent.clone());
        let (facts, engine) = (self.facts.clone(), self.engine.clone());
        let limits = async {
            loop {
                engine.runtime().next_limit_hit().await;
                report_limits(&facts, &engine);
            }
        };
        tokio::join!(self.watch_machine(), overlay, limits);
    }

    async fn watch_machine(mut self) {
        let (facts, driver) = (&self.facts, self.engine.network().driver().status());
        let [mut memory, mut network, mut firewall, mut certificate]: [ConfirmedFault; 4] = Default::default();
        loop {
            let started = Instant::now();
            let disks = self.disks.check(&self.engine).await;
            facts.set_faults(FaultSource::Disks, disks.into_iter().map(Kind::Disk));
            drop(self.hold.take());
            facts.set_faults(FaultSource::Memory, memory.observe(super::memory::shortage().map(Kind::Memory)));
            report_limits(facts, &self.engine);
            let error = driver.borrow().last_error.clone().map(|error| Kind::Network(NetworkFault { error }));
            facts.set_faults(FaultSource::Network, network.observe(error));
            let obstacle = self.engine.network().driver().obstacle();
            let obstacle = obstacle
                .map(|obstacle| Kind::Firewall(FirewallFault { error: obstacle.message, advice: obstacle.advice }));
            facts.set_faults(FaultSource::Firewall, firewall.observe(obstacle));
            let expiry = self.connector.overdue_certificate().map(|at| CertificateFault { expires_ns: unix_ns(at) });
            facts.set_faults(FaultSource::Certificate, certificate.observe(expiry.map(Kind::Certificate)));
            let is_healthy = self.disks.is_healthy()
                && [&memory, &network, &firewall, &certificate].iter().all(|tracker| tracker.is_healthy());
            pause(started, if is_healthy { INTERVAL } else { FAULT_INTERVAL }).await;
        }
    }
}

fn report_limits(facts: &Facts, engine: &Engine) {
    facts.set_faults(FaultSource::Limits, engine.runtime().limit_hits().into_iter().map(limit_fault));
}

fn limit_fault(hit: LimitHit) -> Kind {
    let fault = LimitFault { processes: hit.resource == Resource::Processes, ..LimitFault::default() };
    Kind::Limit(match hit.labels.into_iter().find(|(name, _)| name == TASK_LABEL) {
        Some((_, task_id)) => LimitFault { task_id, ..fault },
        None => LimitFault { container_id: hit.id, ..fault },
    })
}

async fn watch_overlay(facts: Facts, mut probe: PeerProbe, silent: watch::Sender<SilentPeers>) {
    loop {
        let started = Instant::now();
        let found = probe.round().await;
        let fault = OverlayFault {
            node_ids: found.plain.clone(),
            encrypted_node_ids: found.encrypted.clone(),
            isolated: found.is_isolated,
        };
        facts.set_faults(FaultSource::Overlay, (!found.is_empty()).then_some(Kind::Overlay(fault)));
        silent.send_if_modified(|known| std::mem::replace(known, found) != *known);
        if probe.has_suspects() {
            pause(started, SUSPECT_INTERVAL).await;
            continue;
        }
        // A deployment takes only a few seconds, and should report a blocked path before it ends.
        tokio::select! {
            () = pause(started, INTERVAL) => {}
            () = probe.new_path() => {}
        }
    }
}

/// Waits for the next round. It begins together with a heartbeat, so that an idle node wakes less often.
async fn pause(started: Instant, interval: Duration) {
    tokio::time::sleep_until(timer::aligned(timer::epoch(), started, interval).into()).await;
}

/// A fault that begins and ends only when several rounds agree. It keeps the details with which it began.
#[derive(Debug, Default)]
struct ConfirmedFault {
    fault: Option<Kind>,
    /// The number of rounds in a row that contradict `fault`.
    contrary: u8,
}

impl ConfirmedFault {
    /// Takes the result of a round, and returns what to report.
    fn observe(&mut self, seen: Option<Kind>) -> Option<Kind> {
        self.contrary = if seen.is_some() == self.fault.is_some() { 0 } else { self.contrary + 1 };
        if self.contrary == CONFIRMATIONS {
            *self = Self { fault: seen, contrary: 0 };
        }
        self.fault.clone()
    }

    /// Whether there is no fault, and no sign of one.
    fn is_healthy(&self) -> bool {
        self.fault.is_none() && self.contrary == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_begins_and_ends_after_four_rounds_and_keeps_its_details() {
        let mut confirmed = ConfirmedFault::default();
        let observe = |seen: char| match confirmed
            .observe((seen != '-').then(|| Kind::Network(NetworkFault { error: seen.into() })))
        {
            Some(Kind::Network(fault)) => fault.error,
            _ => "-".to_owned(),
        };
        assert_eq!("abc-defg---h----".chars().map(observe).collect::<String>(), "-------gggggggg-");
    }
}
