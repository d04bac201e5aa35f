//! Decides which messages the targets of notifications get. The leader calls its [`Notifier`] with the conditions of
//! the swarm, and sends what [`outbox`] says is due.
//!
//! The record of a target has the conditions that it knows and the messages that it still has to get. One command
//! changes both, so a new leader repeats no message and loses none.

mod causes;
mod deployments;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_admission::validate;
use skep_proto::id::{NodeId, StackId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Availability, Condition, ConditionKind, ConditionSubject, HealthReport, Notification, NotificationEvent,
    NotificationTarget, Severity, SubjectKind,
};
use skep_state::State;

use crate::outbox;
use causes::{Cause, Causes, Topic};

/// How long a condition has to last before it is announced. A restart of a task or a daemon takes less.
const BEGIN_HOLD: Duration = Duration::from_secs(10);
/// The same while its object is being deployed. A deployment that fails has a message of its own.
const DEPLOYMENT_HOLD: Duration = Duration::from_mins(5);
/// The same for a drained node, unless a service depends on it. An upgrade of its system and a reboot take less.
const MAINTENANCE_HOLD: Duration = Duration::from_mins(30);
/// How long a condition has to be absent before its end is announced.
const END_HOLD: Duration = Duration::from_secs(15);
/// The most conditions that a target knows. Its record has to fit into a log entry.
const MAX_ANNOUNCED: usize = 200;
/// The most of them about services, stacks and volumes. Nodes and the swarm keep the rest, and a part of the outbox.
const MAX_OF_APPLICATIONS: usize = 150;
const OUTBOX_RESERVE: usize = 10;
/// The most of them about one stack, whose token must not silence the others.
const MAX_OF_STACK: usize = 20;

/// The record of a new target. It is told about current conditions, but not about deployments that failed earlier.
///
/// # Errors
/// The request is invalid.
pub fn new_target(state: &State, request: &NotificationTarget) -> Result<NotificationTarget, validate::Error> {
    let target = validate::notification_target(state, request)?;
    Ok(NotificationTarget { failed_deployments: deployments::starts(state), ..target })
}

/// Announces the failed deployments of a stack at once, and returns the targets that change. Call it before the stack
/// or one of its services is removed: the next round may no longer find its history.
pub fn before_removal(
    state: &State,
    stack: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Vec<NotificationTarget> {
    let failures = state.stack(StackId::new(stack)).map(|stack| deployments::of_stack(&stack)).unwrap_or_default();
    let mut changed = Vec::new();
    for stored in state.notification_targets() {
        let mut round = TargetRound { target: stored.as_ref().clone(), now, ids };
        round.announce_deployments(state, &failures, &Causes::default());
        changed.extend(Some(round.target).filter(|target| target != &**stored));
    }
    changed
}

/// Remembers for how long conditions have been present or absent. A new one waits again, and then comes to the same
/// decisions.
#[derive(Debug, Default)]
pub struct Notifier {
    present: BTreeMap<Topic, UnixTime>,
    absent: BTreeMap<Topic, UnixTime>,
}

impl Notifier {
    /// Plans one round, and returns the targets that change. `ids` generates unique ids.
    pub fn plan(
        &mut self,
        state: &State,
        report: &HealthReport,
        now: UnixTime,
        ids: &mut dyn FnMut() -> String,
    ) -> Vec<NotificationTarget> {
        let causes = Causes::of(report);
        let due = self.observe(state, &causes, state.notification_targets().flat_map(|target| &target.announced), now);
        let failures = deployments::failures(state);
        let mut changed = Vec::new();
        for stored in state.notification_targets() {
            let mut round = TargetRound { target: stored.as_ref().clone(), now, ids };
            round.forget_deployments_except(&failures);
            round.announce_deployments(state, &failures, &causes);
            round.announce_conditions(&due);
            changed.extend(Some(round.target).filter(|target| target != &**stored));
        }
        changed
    }

    /// Plans one round while the managers can't store anything. `targets` are copies in the memory of one manager.
    pub fn plan_outage(
        &mut self,
        targets: &mut [NotificationTarget],
        outage: Option<Condition>,
        now: UnixTime,
        ids: &mut dyn FnMut() -> String,
    ) {
        let causes = Causes::of_outage(outage);
        let due = self.observe(&State::default(), &causes, targets.iter().flat_map(|target| &target.announced), now);
        for target in targets {
            let mut round = TargetRound { target: std::mem::take(target), now, ids };
            round.announce_conditions(&due);
            *target = round.target;
        }
    }

    fn observe<'a, 'b>(
        &mut self,
        state: &State,
        causes: &'a Causes,
        announced: impl Iterator<Item = &'b Condition>,
        now: UnixTime,
    ) -> DueChanges<'a> {
        let since = |times: &BTreeMap<Topic, UnixTime>, topic: Topic| {
            let since = times.get(&topic).copied().unwrap_or(now);
            (topic, since)
        };
        self.present = causes.roots.iter().map(|cause| since(&self.present, cause.topic.clone())).collect();
        let gone = announced.filter(|condition| causes.is_gone(state, condition));
        self.absent = gone.map(|condition| since(&self.absent, Topic::of(condition))).collect();
        let has_lasted = |cause: &&Cause| {
            let hold = hold(state, &cause.condition);
            self.present.get(&cause.topic).is_some_and(|since| now.since(*since) >= hold)
        };
        let ended = self.absent.iter().filter(|(_, since)| now.since(**since) >= END_HOLD);
        DueChanges {
            lasting: causes.roots.iter().filter(has_lasted).collect(),
            ended: ended.map(|(topic, _)| topic.clone()).collect(),
        }
    }
}

/// How long a condition has to last before it is announced. It has the severity of its worst effect.
fn hold(state: &State, condition: &Condition) -> Duration {
    let subject = condition.subject();
    let node = state.node(NodeId::new(&subject.id)).filter(|_| subject.kind() == SubjectKind::Node);
    match condition.kind() {
        ConditionKind::RequestsFail => BEGIN_HOLD,
        _ if deployments::is_in_progress(state, subject) => DEPLOYMENT_HOLD,
        _ if node.is_some_and(|node| node.spec().availability() == Availability::Drain)
            && condition.severity() < Severity::Critical =>
        {
            MAINTENANCE_HOLD
        }
        _ => BEGIN_HOLD,
    }
}

/// The condition that keeps the managers from storing messages.
pub fn outage(report: HealthReport) -> Option<Condition> {
    report.conditions.into_iter().find(causes::is_outage)
}

/// What has been present or absent for long enough.
struct DueChanges<'a> {
    lasting: Vec<&'a Cause>,
    ended: BTreeSet<Topic>,
}

/// A target during a round. Nothing is recorded while its outbox is full, so a later round announces what is still true
/// then.
struct TargetRound<'a> {
    target: NotificationTarget,
    now: UnixTime,
    ids: &'a mut dyn FnMut() -> String,
}

impl TargetRound<'_> {
    fn forget_deployments_except(&mut self, failures: &[deployments::FailedDeployment]) {
        let listed: BTreeSet<&String> = failures.iter().map(|failure| &failure.condition.subject().id).collect();
        self.target.failed_deployments.retain(|id, _| listed.contains(id));
    }

    fn announce_deployments(&mut self, state: &State, failures: &[deployments::FailedDeployment], causes: &Causes) {
        for failure in failures {
            let subject = failure.condition.subject();
            let known = self.target.failed_deployments.get(&subject.id);
            if known.is_some_and(|started_ns| *started_ns >= failure.started_ns) || !self.has_room(subject) {
                continue;
            }
            self.target.failed_deployments.insert(subject.id.clone(), failure.started_ns);
            // What the failure leaves behind is part of its message. A rollback may still repair it.
            let is_left = |cause: &&Cause| {
                failure.is_newest
                    && cause.may_follow_from(subject)
                    && !deployments::is_in_progress(state, cause.condition.subject())
            };
            let mut effects = Vec::new();
            for cause in causes.roots.iter().filter(is_left) {
                if self.record(cause).is_some() {
                    effects.push(cause.condition.message.as_str());
                }
            }
            self.queue(NotificationEvent::DeploymentFailed, failure.condition.clone(), causes::listed(effects));
        }
    }

    fn announce_conditions(&mut self, due: &DueChanges<'_>) {
        for condition in std::mem::take(&mut self.target.announced) {
            if due.ended.contains(&Topic::of(&condition)) && self.has_room(condition.subject()) {
                self.queue(NotificationEvent::Ended, Condition { hint: String::new(), ..condition }, Vec::new());
            } else {
                self.target.announced.push(condition);
            }
        }
        for cause in &due.lasting {
            if self.has_room(cause.condition.subject())
                && let Some(event) = self.record(cause)
            {
                self.queue(event, cause.condition.clone(), cause.effects.clone());
            }
        }
    }

    /// Records that the target knows a cause. `None`: it knows it already, or does not want it.
    fn record(&mut self, cause: &Cause) -> Option<NotificationEvent> {
        let severity = cause.condition.severity();
        if severity < self.target.severity() || (cause.is_about_targets() && outbox::is_failing(&self.target)) {
            return None;
        }
        let announced = &mut self.target.announced;
        match announced.iter().position(|known| Topic::of(known) == cause.topic) {
            Some(at) if announced[at].severity() < severity => {
                announced[at].clone_from(&cause.condition);
                Some(NotificationEvent::Worsened)
            }
            None if may_add(announced, cause.condition.subject()) => {
                announced.push(cause.condition.clone());
                Some(NotificationEvent::Began)
            }
            Some(_) | None => None,
        }
    }

    fn has_room(&self, subject: &ConditionSubject) -> bool {
        let reserve = if is_application(subject) { OUTBOX_RESERVE } else { 0 };
        self.target.outbox.len() + reserve < outbox::CAPACITY
    }

    fn queue(&mut self, event: NotificationEvent, condition: Condition, effects: Vec<String>) {
        let (id, at_ns) = ((self.ids)(), self.now.as_ns());
        self.target.outbox.push(Notification { id, at_ns, event: event.into(), condition: Some(condition), effects });
    }
}

fn is_application(subject: &ConditionSubject) -> bool {
    !matches!(subject.kind(), SubjectKind::Swarm | SubjectKind::Node)
}

/// Whether a target may know one more condition of this subject.
fn may_add(announced: &[Condition], subject: &ConditionSubject) -> bool {
    let applications = || announced.iter().map(Condition::subject).filter(|known| is_application(known));
    let of_stack = applications().filter(|known| !known.stack.is_empty() && known.stack == subject.stack);
    announced.len() < MAX_ANNOUNCED
        && (!is_application(subject) || applications().count() < MAX_OF_APPLICATIONS && of_stack.count() < MAX_OF_STACK)
}
