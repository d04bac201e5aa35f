//! The promises that the checkers test.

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
    /// A recovery continues with an older copy than it could have.
    #[strum(to_string = "recovery/outdated")]
    OutdatedRecovery,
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
    /// The status showed a volume as protected, and its services do not run again after the loss of its primary.
    #[strum(to_string = "forecast/no-failover")]
    ForecastFailover,
    /// The status showed a volume as protected, and its copy lacks more than ten seconds.
    #[strum(to_string = "forecast/lost-writes")]
    ForecastLoss,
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
