//! The checkers, each for one promise. They read the state only for what users have asked and what managers claim or
//! order. Whether that is true or harmful, they decide from the world, and with no predicate of the planner.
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
mod history;
mod jobs;
mod marks;
mod paths;
mod placement;
mod protection;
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

pub use coverage::Coverage;
use coverage::Exemption;
use findings::CheckResults;
use history::Disturbances;
use marks::Mark;
pub(crate) use view::ClusterView;

use crate::managers::Commit;
use crate::script::ScriptStep;

/// A kind of broken promise. Its name begins with that of its checker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::Display, strum::VariantArray)]
pub enum Violation {
    /// Two processes have a volume that the user has not shared between them.
    #[strum(to_string = "safety/two-writers")]
    TwoWriters,
    /// After a failover, processes on two machines have the volume.
    #[strum(to_string = "safety/two-owners")]
    TwoOwners,
    /// After a failover, a process could still start with the copy of the former primary.
    #[strum(to_string = "standby/unfenced")]
    Unfenced,
    /// A fence kills a process whose node has reached the managers all the time.
    #[strum(to_string = "standby/needless-fence")]
    NeedlessFence,
    /// A standby that takes over has lost other writes than the managers say.
    #[strum(to_string = "standby/false-lost-writes")]
    FalseLostWrites,
    /// A copy that is far behind takes over without a command.
    #[strum(to_string = "standby/outdated-failover")]
    OutdatedFailover,
    /// A copy is older than users are told, or a primary that counts as fenced needs no lease.
    #[strum(to_string = "standby/false-protection")]
    FalseProtection,
    /// A copy is far behind, and no condition says so.
    #[strum(to_string = "standby/silently-unprotected")]
    SilentlyUnprotected,
    /// A standby takes over from a machine that works.
    #[strum(to_string = "safety/needless-failover")]
    NeedlessFailover,
    /// A process starts with an empty volume in place of its data.
    #[strum(to_string = "safety/empty-data")]
    EmptyData,
    /// A process starts with an earlier state of its data.
    #[strum(to_string = "safety/older-data")]
    OlderData,
    /// The processes of a machine have reserved more memory than it has.
    #[strum(to_string = "safety/overbooked")]
    Overbooked,
    /// Two processes have the same address, or the same port of a host.
    #[strum(to_string = "safety/same-address")]
    SameAddress,
    /// More slots were stopped at a time than the parallelism allows.
    #[strum(to_string = "availability/over-budget")]
    OverBudget,
    /// A working task was stopped, and no other one starts in its place.
    #[strum(to_string = "availability/no-successor")]
    NoSuccessor,
    /// A working task was stopped while the image of its successor was still on its way.
    #[strum(to_string = "availability/stopped-before-image")]
    StoppedBeforeImage,
    /// A replica without data is not replaced while its machine is gone.
    #[strum(to_string = "availability/no-failover")]
    NoFailover,
    /// A task of a start-first service was stopped before its successor worked.
    #[strum(to_string = "availability/stopped-first")]
    StoppedFirst,
    /// A version that never works has replaced more working tasks than the parallelism.
    #[strum(to_string = "availability/broken-version-spreads")]
    BrokenVersionSpreads,
    /// The same, through the restart of a slot that the update had not reached.
    #[strum(to_string = "availability/broken-restart")]
    BrokenRestart,
    /// A slot is updated while as many others as the parallelism allows do not serve yet.
    #[strum(to_string = "rollouts/parallelism")]
    Parallelism,
    /// A further slot is updated before a new process has served for the monitor time.
    #[strum(to_string = "rollouts/monitor")]
    Monitor,
    /// A further slot is updated before the update delay has passed.
    #[strum(to_string = "rollouts/delay")]
    UpdateDelay,
    /// A new process starts beside the old one, although the order is stop-first.
    #[strum(to_string = "rollouts/order")]
    Order,
    /// A rollout goes on after too many failures, or ends after too few.
    #[strum(to_string = "rollouts/failure-ratio")]
    FailureRatio,
    /// A rollout that has failed does something else than its failure action says.
    #[strum(to_string = "rollouts/failure-action")]
    FailureAction,
    /// A rollout completes before each slot has a new process that has served for the monitor time.
    #[strum(to_string = "rollouts/early-completion")]
    EarlyCompletion,
    /// A version that fails without an exit does not fail its rollout in time.
    #[strum(to_string = "rollouts/late-detection")]
    LateDetection,
    /// A rollout waits, although nothing in its configuration or in the world makes it.
    #[strum(to_string = "rollouts/slow")]
    SlowRollout,
    /// A process is restarted against its restart condition.
    #[strum(to_string = "restarts/condition")]
    RestartCondition,
    /// A process is restarted more often than its policy allows within the window.
    #[strum(to_string = "restarts/attempts")]
    RestartAttempts,
    /// A process is restarted before its delay or its back-off has passed.
    #[strum(to_string = "restarts/delay")]
    RestartDelay,
    /// A process is not restarted when that is due.
    #[strum(to_string = "restarts/missing")]
    NoRestart,
    /// A process starts on a node that is drained, or that does not satisfy its constraints.
    #[strum(to_string = "placement/constraints")]
    Constraints,
    /// A node has more replicas of a service than the user allows.
    #[strum(to_string = "placement/max-replicas")]
    MaxReplicas,
    /// A standby takes over by itself, although the user has not asked for that.
    #[strum(to_string = "failover/unasked")]
    ManualFailover,
    /// A standby that could take over from a lost primary does not.
    #[strum(to_string = "failover/missing")]
    NoStandbyFailover,
    /// A volume never gets the standby or the fence that its services ask for, or keeps one that they do not.
    #[strum(to_string = "protection/missing")]
    Unprotected,
    /// A standby is replaced after a short absence, or is kept after a long one.
    #[strum(to_string = "protection/replacement")]
    StandbyReplacement,
    /// A working process is replaced, although it is up to date and may stay on its node.
    #[strum(to_string = "removals/needless")]
    NeedlessStop,
    /// A scale-down keeps a replica that does not run, upsets the spread, or stops the wrong numbered volume.
    #[strum(to_string = "removals/scale-down")]
    ScaleDown,
    /// A process stays on a drained node for longer than its replacement takes.
    #[strum(to_string = "removals/slow-drain")]
    SlowDrain,
    /// A job with a schedule does not start when it is due, or starts at another time.
    #[strum(to_string = "schedules/runs")]
    ScheduledRuns,
    /// A run is stopped against its overlap policy, or goes on although it is replaced or has timed out.
    #[strum(to_string = "schedules/overlap")]
    RunOverlap,
    /// The recorded result of a run is false.
    #[strum(to_string = "schedules/result")]
    RunResult,
    /// A service counts as converged, but its tasks have not worked.
    #[strum(to_string = "success/service")]
    FalseConvergence,
    /// An update counts as completed, but its version can't work.
    #[strum(to_string = "success/update")]
    FalseCompletion,
    /// Clients never learn the result of a change, or are told that tasks which serve have no node.
    #[strum(to_string = "success/result")]
    WrongResult,
    /// A stack counts as deployed, but a change that it has planned has not succeeded.
    #[strum(to_string = "success/deployment")]
    FalseDeployment,
    /// A lasting fault has no condition.
    #[strum(to_string = "conditions/missing")]
    MissingCondition,
    /// A condition has no fault.
    #[strum(to_string = "conditions/false")]
    FalseCondition,
    /// A service lacks tasks of its version, although nothing prevents them.
    #[strum(to_string = "convergence/missing-tasks")]
    MissingTasks,
    /// A process runs that the user no longer wants.
    #[strum(to_string = "convergence/surplus-tasks")]
    SurplusTasks,
    /// An update, rebalancing, removal, move or deployment never ends.
    #[strum(to_string = "convergence/endless")]
    Endless,
    /// An update is paused, although none of its processes has failed.
    #[strum(to_string = "convergence/needless-pause")]
    NeedlessPause,
    /// A deployment fails because of a service that nothing prevents from working.
    #[strum(to_string = "convergence/needless-failure")]
    NeedlessFailure,
    /// The state from which a plan was made refuses it.
    #[strum(to_string = "convergence/refused-plan")]
    RefusedPlan,
    /// The planner's memory has changed a decision.
    #[strum(to_string = "convergence/planners-differ")]
    PlannersDiffer,
    /// Rounds follow each other without end.
    #[strum(to_string = "convergence/livelock")]
    Livelock,
    /// A job that has succeeded runs again.
    #[strum(to_string = "jobs/repeated")]
    RepeatedJob,
    /// More tasks of a job run at a time than the user allows.
    #[strum(to_string = "jobs/concurrent")]
    ConcurrentJobs,
    /// A bad release gets requests that nothing repeats, although a version that works runs beside it.
    #[strum(to_string = "requests/bad-release")]
    BadRelease,
    /// A process gets its stop signal while a balancer still sends it new requests.
    #[strum(to_string = "stops/in-service")]
    StoppedInService,
    /// A process gets its stop signal while a router waits for its answer.
    #[strum(to_string = "stops/cut-request")]
    CutRequest,
    /// Two machines have the floating IP.
    #[strum(to_string = "floating/two-holders")]
    TwoHolders,
    /// No machine has the floating IP, although a majority of its voters is connected.
    #[strum(to_string = "floating/no-holder")]
    NoHolder,
    /// Two nodes can't exchange packets, although their direct path or a relay would work.
    #[strum(to_string = "paths/no-path")]
    NoPath,
    /// The two ends of a path have different relays.
    #[strum(to_string = "paths/relays-differ")]
    RelaysDiffer,
    /// A pair keeps its relay after the repair of its direct path.
    #[strum(to_string = "paths/needless-relay")]
    NeedlessRelay,
    /// The relay of a pair changes again and again.
    #[strum(to_string = "paths/flapping")]
    RelayFlaps,
    /// An assertion has failed.
    #[strum(to_string = "panic")]
    Panic,
}

#[derive(Default)]
pub(crate) struct Checkers {
    pub(crate) findings: CheckResults,
    history: Disturbances,
    safety: safety::Safety,
    availability: availability::Availability,
    rollouts: rollouts::Rollouts,
    restarts: restarts::Restarts,
    failovers: failover::Failovers,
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
        self.safety.note_adoptions(view, findings);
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
