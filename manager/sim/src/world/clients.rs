//! The load that clients cause, and its measurement for autoscaling.

use std::collections::BTreeMap;

use skep_domain::autoscaling::{HISTORY, PERIOD, PeriodMetrics, ServiceLoad};
use skep_proto::time::UnixTime;

use super::{NodeMachine, TaskProcess};
use crate::managers::Managers;

#[derive(Default)]
pub(crate) struct Clients {
    /// Percent of one CPU, by the name of the service.
    pub(crate) load: BTreeMap<String, f64>,
    pub(super) period_end: UnixTime,
    periods: Vec<PeriodMetrics>,
}

impl Clients {
    /// Gives the leader the metrics at the end of each period.
    pub(super) fn measure(
        &mut self,
        machines: &BTreeMap<String, NodeMachine>,
        processes: &[TaskProcess],
        managers: &mut Managers,
        now: UnixTime,
    ) {
        if self.load.is_empty() || now < self.period_end {
            return;
        }
        let mut period = PeriodMetrics { start: now - PERIOD, ..PeriodMetrics::default() };
        for machine in machines.values().filter(|machine| machine.is_connected()) {
            period.nodes.insert(machine.name.clone().into());
            for service in machine.pids().map(|pid| &processes[pid].workload.service) {
                let load = ServiceLoad { cpu: self.load.get(service).copied().unwrap_or(0.0), ..Default::default() };
                period.services.entry(service.clone()).or_insert(load).tasks += 1.0;
            }
        }
        self.periods.retain(|period| now.since(period.start) <= HISTORY);
        self.periods.push(period);
        self.period_end = now + PERIOD;
        managers.autoscale(&self.periods, now);
    }
}
