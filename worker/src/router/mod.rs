//! Gives the router of this node its desired state, and acknowledges a generation when the kernel and the router both
//! have it.
//!
//! The managers stop a task, and let a CA validate, after that acknowledgement. So what they have to know besides is in
//! the facts before it: the tasks that still answer a request, and why the router does not serve.

pub(crate) mod config;
mod reports;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_engine::Engine;
use skep_netdrv::SilentPeers;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::{PortConfig, RouterFault, node_fault};
use skep_router::{Places, RouterStatus, Verification, Wanted};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::assignments::Assignments;
use crate::facts::{Facts, FaultSource};

/// Requests that end within this time only delay the acknowledgement. Longer ones cost two entries of the managers'
/// log.
const SHORT_REQUEST: Duration = Duration::from_millis(250);
/// How long an acknowledgement waits for the facts before it. The managers wait five seconds for it.
const FACTS_TIMEOUT: Duration = Duration::from_secs(3);

/// Connects the router with the other parts of the worker.
pub(crate) struct RouterLoop {
    pub(crate) node_id: OwnedNodeId,
    pub(crate) engine: Engine,
    pub(crate) facts: Facts,
    pub(crate) assigned: watch::Receiver<Arc<Assignments>>,
    /// The nodes that don't answer over the overlay networks.
    pub(crate) silent: watch::Receiver<SilentPeers>,
    /// The acknowledged generation.
    pub(crate) applied: watch::Sender<u64>,
    /// Whether the router should serve, and does not.
    pub(crate) fails: Arc<AtomicBool>,
}

impl RouterLoop {
    /// Runs until it is dropped. The router goes on.
    pub(crate) async fn run(self, places: Places) {
        let (wanted, status) = (watch::Sender::new(Wanted::Unknown), watch::Sender::default());
        tokio::select! {
            () = Box::pin(skep_router::supervise(places, wanted.subscribe(), status.clone())) => {}
            () = self.configure(&wanted) => {}
            () = self.acknowledge(status.subscribe()) => {}
        }
    }

    async fn configure(&self, wanted: &watch::Sender<Wanted>) {
        let (mut assigned, mut kernel) = (self.assigned.clone(), self.engine.network().driver().status());
        let mut silent = self.silent.clone();
        loop {
            kernel.borrow_and_update();
            let current = Arc::clone(&assigned.borrow_and_update());
            let silent_peers = silent.borrow_and_update().clone();
            let next = self.wanted(&current, &silent_peers);
            let is_waiting = next == Wanted::Unknown;
            wanted.send_replace(next);
            tokio::select! {
                changed = assigned.changed() => if changed.is_err() { return },
                changed = silent.changed() => if changed.is_err() { return },
                changed = kernel.changed(), if is_waiting => if changed.is_err() { return },
            }
        }
    }

    fn wanted(&self, assignments: &Assignments, silent: &SilentPeers) -> Wanted {
        // Stored assignments have all routes or none. A router of the earlier daemon may know more.
        if !assignments.is_confirmed() && !assignments.has_sites() {
            return Wanted::Unknown;
        }
        let Some((settings, ingress)) =
            assignments.router().and_then(|settings| Some((settings, config::ingress(assignments)?)))
        else {
            return Wanted::Stopped { generation: assignments.generation };
        };
        match self.engine.network().driver().balancer(&ingress.id) {
            Some(namespace) => {
                Wanted::Running { config: Arc::new(config::of(assignments, settings, ingress, silent)), namespace }
            }
            None => Wanted::Unknown,
        }
    }

    async fn acknowledge(&self, mut router: watch::Receiver<RouterStatus>) {
        let mut kernel = self.engine.network().driver().status();
        let (mut busy, mut fault, mut served) = (BTreeSet::new(), None, None);
        loop {
            let _ = timeout(SHORT_REQUEST, router.wait_for(|status| status.busy.is_subset(&busy))).await;
            let (network, status) = (Arc::clone(&kernel.borrow_and_update()), router.borrow_and_update().clone());
            let in_kernel = if network.swarm.as_deref() == Some(self.node_id.as_str()) { network.applied } else { 0 };
            // A router that does not serve uses no task.
            let generation = if status.problem.is_some() { in_kernel } else { in_kernel.min(status.applied) };
            self.report(&status.verification);
            let serves = Some((status.applied, status.problem.is_none()));
            if std::mem::replace(&mut served, serves) != serves {
                self.engine.network().driver().check_listeners();
            }
            let problem = self.taken_port().or(status.problem);
            self.fails.store(problem.is_some(), Ordering::Relaxed);
            let is_needed_first = !status.busy.is_subset(&busy) || problem != fault;
            if (&status.busy, &problem) != (&busy, &fault) {
                (busy, fault) = (status.busy, problem);
                self.facts.update(|facts| facts.busy_task_ids = busy.iter().cloned().collect());
                let as_fact = fault.clone().map(|error| node_fault::Kind::Router(RouterFault { error }));
                self.facts.set_faults(FaultSource::Router, as_fact);
            }
            if is_needed_first {
                let _ = timeout(FACTS_TIMEOUT, self.facts.delivered()).await;
            }
            self.applied.send_if_modified(|before| std::mem::replace(before, generation) != generation);
            tokio::select! {
                changed = kernel.changed() => if changed.is_err() { return },
                changed = router.changed() => if changed.is_err() { return },
            }
        }
    }

    fn report(&self, verification: &Verification) {
        let assignments = Arc::clone(&self.assigned.borrow());
        let (replays, faults) = reports::of(&assignments, verification);
        self.facts.update(|facts| facts.replays = replays);
        self.facts.set_faults(FaultSource::Requests, faults);
    }

    /// The kernel forwards the published port of a container before the router can accept a connection.
    fn taken_port(&self) -> Option<String> {
        self.assigned.borrow().router()?;
        skep_net_plan::ROUTER_PORTS.into_iter().map(u32::from).find_map(|port| {
            let config = PortConfig { published_port: port, target_port: port, ..PortConfig::default() };
            Some(format!("port {port} is published by {}", self.engine.publisher(&config)?))
        })
    }
}
