//! The checkers, each for one promise. They read the state only for what users have asked and what managers claim or
//! order. Whether that is true or harmful, they decide from the world, and not with the planner's code.
//!
//! A checker must have no false alarms: it is exempted where a fault or a request can explain what it sees. `history`
//! keeps exemptions narrow, `findings` counts them, and `coverage` fails if a check no longer takes place.

mod availability;
mod conditions;
mod convergence;
mod coverage;
mod failover;
mod findings;
mod floating;
mod forecast;
mod history;
mod jobs;
mod marks;
mod paths;
mod placement;
mod protection;
mod recovery;
mod removals;
mod requests;
mod restarts;
mod rollouts;
mod safety;
mod schedules;
mod standby;
mod stops;
mod success;
mod view;
mod violation;

pub use coverage::Coverage;
use coverage::Exemption;
use findings::CheckResults;
use history::Disturbances;
use marks::Mark;
pub(crate) use view::ClusterView;
pub use violation::Violation;

use crate::managers::Commit;
use crate::script::{ScriptStep, UserRequest};

#[derive(Default)]
pub(crate) struct Checkers {
    pub(crate) findings: CheckResults,
    history: Disturbances,
    safety: safety::Safety,
    availability: availability::Availability,
    rollouts: rollouts::Rollouts,
    restarts: restarts::Restarts,
    failovers: failover::Failovers,
    forecasts: forecast::Forecasts,
    protection: protection::Protection,
    drains: removals::Drains,
    schedules: schedules::Schedules,
    success: success::Success,
    convergence: convergence::Convergence,
    jobs: jobs::Jobs,
    requests: requests::RequestCheck,
    stops: stops::Stops,
    floating: floating::FloatingCheck,
    paths: paths::PathCheck,
    standbys: standby::Standbys,
    /// The number of processes whose start was checked.
    checked_starts: usize,
}

impl Checkers {
    pub(crate) fn before_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        self.forecasts.before_step(step, &self.history, view, &mut self.findings);
        self.history.note_step(step, view);
        self.floating.note_step(step, view.now);
        self.paths.note_step(step, view.now);
    }

    pub(crate) fn after_step(&mut self, step: &ScriptStep, view: ClusterView<'_>) {
        self.history.observe(view);
        let (history, findings) = (&self.history, &mut self.findings);
        self.safety.note_step(step, view);
        self.availability.note_step(step, view);
        self.jobs.note_step(step, view);
        self.stops.note_step(step, view.now);
        self.standbys.note_step(step, view);
        self.rollouts.observe(history, view, findings);
        if let ScriptStep::Request(UserRequest::Recover(volume)) = step {
            recovery::check_choice(volume, history, view, findings);
        }
        if matches!(step, ScriptStep::Settle) {
            check_settled(history, view, findings);
            self.rollouts.check_unfinished(history, view, findings);
        }
        if matches!(step, ScriptStep::Run(_) | ScriptStep::Settle) {
            availability::check_failover(history, view, findings);
            self.paths.check_packets(view, findings);
            self.drains.check(history, view, findings);
            self.standbys.check_claims(history, view, findings);
            conditions::check(history, view, findings);
        }
    }

    pub(crate) fn after_commit(&mut self, commit: &Commit, view: ClusterView<'_>) {
        self.history.observe(view);
        let (history, findings) = (&self.history, &mut self.findings);
        self.safety.note_adoptions(history, view, findings);
        self.jobs.note_successes(view);
        self.stops.note_withdrawals(commit, view);
        self.paths.check_choices(commit, view, findings);
        self.standbys.check_promotions(view, findings);
        self.availability.check_stops(commit, history, view, findings);
        self.rollouts.observe(history, view, findings);
        self.drains.check(history, view, findings);
        self.success.check(history, view, findings);
        self.convergence.check_failures(history, view, findings);
        convergence::check_plan(commit, findings);
        marks::observe(view, findings);
    }

    pub(crate) fn after_event(&mut self, view: ClusterView<'_>) {
        let (history, findings) = (&self.history, &mut self.findings);
        let processes = &view.world.processes;
        for (pid, process) in processes.iter().enumerate().skip(self.checked_starts) {
            let earlier = &processes[..pid];
            self.safety.check_start(process, earlier, history, view, findings);
            self.availability.check_start(process, earlier, history, view, findings);
            self.rollouts.check_start(process, history, view, findings);
            placement::check_start(process, history, view, findings);
            self.jobs.check_start(process, earlier, history, view, findings);
            jobs::check_concurrency(process, history, view, findings);
            marks::observe_start(process, view, findings);
        }
        self.checked_starts = processes.len();
        self.availability.check_gaps(history, view, findings);
        self.restarts.check(history, view, findings);
        self.failovers.check(history, view, findings);
        self.forecasts.check(history, view, findings);
        self.protection.check_standbys(history, view, findings);
        self.schedules.check(history, view, findings);
        self.requests.check(history, view, findings);
        self.stops.check(view, findings);
        self.floating.check(view, findings);
        self.standbys.check_fences(view, findings);
    }

    /// Checks the starts without a script. All services that exist together may share volumes.
    pub(crate) fn check_safety(&mut self, view: ClusterView<'_>) {
        let processes = &view.world.processes;
        if self.checked_starts < processes.len() {
            self.safety.note_specs(view.state.services().map(|service| service.spec().clone()));
        }
        for pid in std::mem::replace(&mut self.checked_starts, processes.len())..processes.len() {
            self.safety.check_start(&processes[pid], &processes[..pid], &self.history, view, &mut self.findings);
        }
    }

    pub(crate) fn has_converged(&self, view: ClusterView<'_>) -> bool {
        let mut findings = CheckResults::default();
        check_settled(&self.history, view, &mut findings);
        findings.violations.is_empty()
    }
}

/// The promises about a cluster whose faults have ended long ago.
fn check_settled(history: &Disturbances, view: ClusterView<'_>, findings: &mut CheckResults) {
    convergence::check(history, view, findings);
    protection::check_settled(history, view, findings);
    success::check_results(history, view, findings);
}
