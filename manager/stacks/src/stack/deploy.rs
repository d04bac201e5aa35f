//! Takes the next steps of a deployment, and ends it with its result.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skep_domain::constraint::Class;
use skep_domain::rollout::MANAGERS;
use skep_domain::services::canonical::replaces_tasks;
use skep_domain::verification::is_available;
use skep_domain::{defaults, services};
use skep_plan::images::requests;
use skep_plan::orchestrate::settle::{JOB_TIMEOUT, STOP_TIMEOUT};
use skep_plan::verdict::{AwaitedChange, STALL_TIMEOUT, StartStage, Verdict};
use skep_proto::id::{NodeId, ServiceId};
use skep_proto::time::{UnixTime, duration};
use skep_proto::v1::{
    DependencyCondition, DeploymentResult, HandoverPreparation, HealthState, ImageRequest, Service, ServiceSpec, Stack,
    StackCheck, StackDeployment, StackObject, StackObjectKind as Kind, StackService, StackStep, StackWork, TaskState,
};
use skep_state::State;

use super::apply::{self, Goal};
use super::batch::{StepBatch, Stop};
use super::failure::{self, DeploymentFailure, ServiceVerdict};
use super::route_check::{self, RouteCheck};
use super::routes::{self, RouteVerdict};
use super::takeover::FormerWriter;
use super::times::RoundTimes;
use super::{content, history, jobs, monitoring};

/// The most nodes that get the images of a service in advance. The stack stores their ids.
const MAX_PREPARED_NODES: usize = 100;

/// Why a deployment is not complete after a round.
enum Halt {
    /// It continues in a later round, at this time at the latest.
    Waits(Option<UnixTime>),
    Failed(DeploymentFailure),
    /// Someone else has changed what it deploys.
    Replaced(String),
}

impl From<Stop> for Halt {
    fn from(stop: Stop) -> Self {
        match stop {
            Stop::Full => Self::Waits(None),
            Stop::Refused(error) => Self::Failed(DeploymentFailure::because(error.cause())),
        }
    }
}

/// Takes the steps that are due, and records them in `stack`. Returns when to check again if nothing changes before.
pub(super) fn advance(
    batch: &mut StepBatch,
    stack: &mut Stack,
    times: RoundTimes,
    ids: &mut dyn FnMut() -> String,
) -> Option<UnixTime> {
    let (work, deployment) = (stack.work.get_or_insert_default(), stack.deployments.first_mut()?);
    match take_steps(batch, &stack.id, (deployment, work), times, ids) {
        Ok(()) => {
            // An automatic rollback is not monitored, because no further rollback could follow.
            if deployment.undoes == 0 {
                deployment.monitored_until_ns = (times.now + monitoring::MONITORING_PERIOD).as_ns();
            }
            history::end(stack, DeploymentResult::Deployed, "", times.now);
        }
        Err(Halt::Waits(wake)) => return wake,
        Err(Halt::Replaced(cause)) => {
            deployment.is_untried = history::is_automatic_revision(deployment);
            history::end(stack, DeploymentResult::Replaced, &cause, times.now);
        }
        Err(Halt::Failed(failure)) => {
            deployment.is_untried =
                history::is_automatic_revision(deployment) && !is_caused_by_image(&batch.state, work, &failure);
            fail(&batch.state, stack, failure, times.now, ids);
        }
    }
    None
}

/// Whether a failure counts against a new image: it is of a changed service, and not of a node's download.
fn is_caused_by_image(state: &State, work: &StackWork, failure: &DeploymentFailure) -> bool {
    let lacks_image = failure.task.as_ref().and_then(|id| state.task(id)).is_some_and(|task| {
        // The task of a job is usually not prepared in advance, so a node that does not get its image rejects it.
        task.health() == HealthState::ImageUnavailable
            || task.observed() == TaskState::Preparing
            || task.job && task.observed() == TaskState::Rejected
    });
    !lacks_image && work.steps.iter().any(|step| step.is_changed && step.name == failure.service)
}

fn take_steps(
    batch: &mut StepBatch,
    stack: &str,
    (deployment, work): (&mut StackDeployment, &mut StackWork),
    times: RoundTimes,
    ids: &mut dyn FnMut() -> String,
) -> Result<(), Halt> {
    let mut content = content::without(content::of(&batch.state, deployment), &work.skipped);
    if deployment.undoes != 0 {
        content::use_versions(&batch.state, &mut content, &work.updated_versions);
    }
    if content.services.len() > work.steps.len() {
        return Err(Halt::Failed(DeploymentFailure::because("the content of the revision is missing".to_owned())));
    }
    let (author, is_rollback) = (deployment.author.clone(), deployment.restores != 0);
    let rights = deployment.rights.clone();
    let goal = Goal {
        stack,
        revision: deployment.number,
        rights: rights.as_ref(),
        content: &content,
        removals: &work.removals,
        author: &author,
        is_rollback,
        is_automatic_revision: history::is_automatic_revision(deployment),
    };
    let timeout = Some(duration(deployment.timeout_ns)).filter(|timeout| !timeout.is_zero());
    let judge = |state: &State, step: &StackStep| verdict_of_step(state, step, timeout, times);
    for note in jobs::failed_runs(&batch.state, stack, deployment.started_at()) {
        history::list(&mut deployment.notes, &note);
    }
    let mut verdicts = BTreeMap::new();
    for step in &mut work.steps {
        notice_changes(&batch.state, goal, step, &mut deployment.notes)?;
        if step.applied_ns != 0 {
            verdicts.insert(step.name.clone(), judge(&batch.state, step));
        }
    }
    // A rollback returns all that it can, so that one failure does not leave the other services at the broken revision.
    if !is_rollback {
        check_failures(&work.steps, &verdicts)?;
    }
    if !work.has_objects {
        let baseline = StackCheck { revision: deployment.number, is_final: false };
        let since = deployment.started_at().max(times.elected_at);
        if let RouteCheck::Pending(until) = route_check::of(&batch.state, stack, baseline, since, None, times.now) {
            return Err(Halt::Waits(Some(until)));
        }
        let before = batch.state.clone();
        let result = goal.put_objects(batch, ids);
        // Services outside of the revision have got new secrets or configs. Their steps follow those of the revision.
        for user in batch.state.since(&before).services.into_iter().filter_map(|(_, new)| new) {
            let step = applied(&user, true, times.now);
            verdicts.insert(step.name.clone(), judge(&batch.state, &step));
            work.steps.retain(|earlier| earlier.name != step.name);
            work.steps.push(step);
        }
        result?;
        work.has_objects = true;
    }
    let (mut deadlines, since) = (Vec::new(), deployment.started_at().max(times.elected_at));
    for (step, service) in work.steps.iter_mut().zip(&content.services).filter(|(step, _)| step.applied_ns == 0) {
        if !is_due(service, &verdicts, step.is_changed && !is_rollback)? {
            continue;
        }
        jobs::suspend_former(batch, goal, service.spec())?;
        let job = jobs::before_change(&batch.state, goal, service.spec(), deployment.started_at());
        if let Some(until) = wait_for_job(job.as_deref().filter(|_| step.is_changed), deployment, times)? {
            deadlines.push(until);
            continue;
        }
        if let Some(until) = wait_for_images(&batch.state, goal, step, service.spec(), timeout, times)? {
            deadlines.push(until);
            continue;
        }
        if let Some(writer) = goal.free_data(batch, service.spec())? {
            deadlines.push(wait_for_writer(&batch.state, &step.name, &writer, timeout, since, times.now)?);
            continue;
        }
        *step = applied(&*goal.put_service(batch, service.spec(), ids)?, step.is_changed, times.now);
        verdicts.insert(step.name.clone(), judge(&batch.state, step));
    }
    let wake = verdicts.values().filter_map(Verdict::next_check).chain(deadlines).min();
    // The tasks of a service that has just changed are not planned yet.
    if wake.is_some() || verdicts.len() < work.steps.len() || !batch.is_empty() {
        return Err(Halt::Waits(wake));
    }
    check_failures(&work.steps, &verdicts)?;
    if !is_rollback {
        require_passing_checks(deployment, &work.steps, &verdicts)?;
        let changed = work.steps.iter().filter(|step| step.is_changed);
        let changed = changed.filter_map(|step| batch.state.service(ServiceId::new(&step.service_id)));
        let mut changed = changed.filter(|service| !service.is_job());
        let killed =
            changed.find_map(|service| monitoring::memory_kill(&batch.state, &service, deployment.started_at()));
        killed.map_or(Ok(()), |failure| Err(Halt::Failed(failure)))?;
        let has_other_cause = verdicts.values().any(|verdict| !matches!(verdict, Verdict::Succeeded { .. }));
        let began = &mut work.final_check_ns;
        if let Some(cause) = final_check(&batch.state, stack, deployment, began, has_other_cause, times)? {
            return Err(Halt::Failed(route_check::failure(&batch.state, &work.steps, &cause)));
        }
    }
    if let Some(until) = wait_for_job(jobs::before_removals(&batch.state, goal).as_deref(), deployment, times)? {
        return Err(Halt::Waits(Some(until)));
    }
    for object in &work.removals {
        if let Some(stays) = apply::remove(batch, stack, object)? {
            history::list(&mut deployment.problems, &stays);
        }
    }
    if let Some(until) = removal_deadline(&batch.state, stack, &work.removals, times).filter(|at| *at > times.now) {
        return Err(Halt::Waits(Some(until)));
    }
    let changed_at = UnixTime::from_ns(work.steps.iter().map(|step| step.applied_ns).max().unwrap_or_default());
    match routes::verdict(&batch.state, stack, changed_at, times) {
        RouteVerdict::Pending(until) => return Err(Halt::Waits(Some(until))),
        RouteVerdict::Settled(problems) => {
            problems.iter().for_each(|text| history::list(&mut deployment.problems, text))
        }
    }
    for verdict in verdicts.values() {
        match verdict {
            Verdict::Succeeded { .. } | Verdict::Pending { .. } => {}
            Verdict::Incomplete(failure) | Verdict::Unconfirmed(failure) | Verdict::Failed(failure) => {
                history::list(&mut deployment.problems, &failure.cause);
            }
        }
    }
    if is_rollback { Ok(()) } else { require_replicas(&batch.state, goal, &work.steps) }
}

/// Has the routers replay their requests after the last change, and waits for the result. Returns why the deployment
/// fails. `began_ns`: see `StackWork.final_check_ns`. `has_other_cause`: a service is unhealthy, which the result
/// reports anyway, and which a rollback would not cure.
fn final_check(
    state: &State,
    stack: &str,
    deployment: &StackDeployment,
    began_ns: &mut i64,
    has_other_cause: bool,
    times: RoundTimes,
) -> Result<Option<String>, Halt> {
    if has_other_cause || route_check::checked_services(state, stack).next().is_none() {
        return Ok(None);
    }
    if *began_ns == 0 {
        *began_ns = times.now.as_ns();
    }
    let check = StackCheck { revision: deployment.number, is_final: true };
    let since = UnixTime::from_ns(*began_ns).max(times.elected_at);
    let timeout = Some(duration(deployment.timeout_ns)).filter(|timeout| !timeout.is_zero());
    match route_check::of(state, stack, check, since, timeout, times.now) {
        RouteCheck::Passed => Ok(None),
        RouteCheck::Regressed { cause, until } if until <= times.now => Ok(Some(cause)),
        RouteCheck::Pending(until) | RouteCheck::Regressed { until, .. } => Err(Halt::Waits(Some(until))),
    }
}

fn verdict_of_step(state: &State, step: &StackStep, timeout: Option<Duration>, times: RoundTimes) -> ServiceVerdict {
    let service = state.service(ServiceId::new(&step.service_id)).unwrap_or_default();
    let change = AwaitedChange {
        made_at: UnixTime::from_ns(step.applied_ns),
        revision: Some(step.service_revision),
        affects_service: step.is_changed,
        timeout,
        waits_from: times.elected_at,
        reported_until: times.reported_until,
    };
    failure::verdict(state, &service, change, times.now)
}

/// The step of a service that has just got its specification.
fn applied(service: &Service, is_changed: bool, now: UnixTime) -> StackStep {
    StackStep {
        name: service.name().to_owned(),
        service_id: service.id.clone(),
        service_revision: service.revision,
        is_changed,
        applied_ns: now.as_ns(),
        preparation: None,
    }
}

/// Until when a deployment waits for the run of a job. It fails after that time, and a rollback goes on.
fn wait_for_job(
    job: Option<&Service>,
    deployment: &mut StackDeployment,
    times: RoundTimes,
) -> Result<Option<UnixTime>, Halt> {
    let Some(name) = job.map(Service::name) else { return Ok(None) };
    let timeout = if deployment.timeout_ns > 0 { duration(deployment.timeout_ns) } else { JOB_TIMEOUT };
    let until = deployment.started_at().max(times.elected_at) + timeout;
    if until > times.now {
        return Ok(Some(until));
    }
    let cause = format!("the previous run of job {name} did not finish within {} s", timeout.as_secs());
    if deployment.restores == 0 {
        return Err(Halt::Failed(DeploymentFailure { cause, service: name.to_owned(), task: None }));
    }
    history::list(&mut deployment.notes, &format!("{cause} and was interrupted"));
    Ok(None)
}

/// Asks the nodes of the services that a step displaces to get its images. Returns until when those go on serving.
fn wait_for_images(
    state: &State,
    goal: Goal<'_>,
    step: &mut StackStep,
    wanted: &ServiceSpec,
    timeout: Option<Duration>,
    times: RoundTimes,
) -> Result<Option<UnixTime>, Halt> {
    let (displaced, class) = (goal.displaced(state, wanted), Class::of(wanted.task().placement()));
    let tasks = displaced
        .iter()
        .filter(|service| !service.removing && !service.is_job())
        .flat_map(|service| state.tasks_of_service(service.id()));
    let nodes = tasks.filter(|task| is_available(state, task)).filter_map(|task| state.node_of(task));
    let node_ids: BTreeSet<String> =
        nodes.filter(|node| class.check(node).is_ok()).map(|node| node.id.clone()).collect();
    if node_ids.is_empty() {
        return Ok(None);
    }
    let requested_ns = step.preparation.as_ref().map_or(times.now.as_ns(), |stored| stored.requested_ns);
    let id = format!("{}/{requested_ns}", step.name);
    let until = UnixTime::from_ns(requested_ns).max(times.elected_at)
        + timeout.unwrap_or(skep_domain::verification::IMAGE_TIMEOUT);
    let request = Some(ImageRequest { id: id.clone(), images: skep_proto::image::all(wanted.task().container()) });
    let node_ids = node_ids.into_iter().take(MAX_PREPARED_NODES).collect();
    let preparation = step.preparation.insert(HandoverPreparation { node_ids, request, requested_ns });
    for node in preparation.node_ids.iter().filter_map(|node| state.node(NodeId::new(node))) {
        let reason = match requests::answer_to(state, &id, node.id()) {
            Some(answer) if answer.error.is_empty() => continue,
            Some(answer) => answer.error,
            None if until > times.now => return Ok(Some(until)),
            None => "timed out".to_owned(),
        };
        let cause = format!("node {} failed to pull the image of service {}: {reason}", node.name(), step.name);
        return Err(Halt::Failed(DeploymentFailure::because(cause)));
    }
    Ok(None)
}

/// Until when a service waits for the tasks of another one, whose data it gets. Fails after that time. `since`: the
/// earliest start of the wait.
fn wait_for_writer(
    state: &State,
    name: &str,
    FormerWriter { service, data }: &FormerWriter,
    timeout: Option<Duration>,
    since: UnixTime,
    now: UnixTime,
) -> Result<UnixTime, Halt> {
    // The stop may have begun in this round.
    let stopped_at = state.service(service.id()).map_or(now, |stopped| stopped.meta().updated_at());
    let default = if service.is_job() && !service.removing { JOB_TIMEOUT } else { STALL_TIMEOUT };
    let until = stopped_at.max(since) + defaults::stop_grace(service) + timeout.unwrap_or(default);
    if until > now {
        return Ok(until);
    }
    let former = service.name();
    let cause = format!("service {name} can't use {data}: service {former} writes to it and did not stop");
    Err(Halt::Failed(DeploymentFailure::because(cause)))
}

/// Until when a deployment waits for the tasks of the services that it has removed. `None`: they have stopped.
fn removal_deadline(state: &State, stack: &str, removals: &[StackObject], times: RoundTimes) -> Option<UnixTime> {
    let removed = state.services().filter(|service| service.removing && services::stack_of(service) == Some(stack));
    let removed = removed.filter(|service| removals.contains(&StackObject::new(Kind::Service, service.name())));
    let start = |service: &Service| service.meta().updated_at().max(times.elected_at);
    removed.map(|service| start(service) + defaults::stop_grace(service) + STOP_TIMEOUT).max()
}

/// Fails if a service has failed that the deployment has changed. Another one that fails does not prevent deployments:
/// it is a problem in the result.
fn check_failures(steps: &[StackStep], verdicts: &BTreeMap<String, ServiceVerdict>) -> Result<(), Halt> {
    let mut changed = steps.iter().filter(|step| step.is_changed).filter_map(|step| verdicts.get(&step.name));
    changed.try_for_each(|verdict| match verdict {
        Verdict::Failed(failure) => Err(Halt::Failed(failure.clone())),
        _ => Ok(()),
    })
}

/// Fails without a rollback if a changed service has a task that fails its probes. Such a revision must not count as
/// good. But the first start of some applications takes many minutes, and a rollback would interrupt it.
fn require_passing_checks(
    deployment: &mut StackDeployment,
    steps: &[StackStep],
    verdicts: &BTreeMap<String, ServiceVerdict>,
) -> Result<(), Halt> {
    for step in steps.iter().filter(|step| step.is_changed) {
        if let Some(Verdict::Unconfirmed(failure)) = verdicts.get(&step.name) {
            deployment.keeps_failure = true;
            let advice = "not rolled back, because it may just be slow to start; deploy again when it responds";
            history::list(&mut deployment.problems, advice);
            return Err(Halt::Failed(failure.clone()));
        }
    }
    Ok(())
}

/// Whether the dependencies of a service allow its step. `is_strict`: a condition that will never hold fails the
/// deployment.
fn is_due(service: &StackService, verdicts: &BTreeMap<String, ServiceVerdict>, is_strict: bool) -> Result<bool, Halt> {
    let mut is_due = true;
    for dependency in &service.depends_on {
        let (name, other) = (service.name(), &dependency.service);
        let Some(verdict) = verdicts.get(other) else {
            is_due = false;
            continue;
        };
        match is_met(dependency.condition(), other, verdict) {
            Ok(is_met) => is_due &= is_met,
            Err(failure) if is_strict => {
                let cause = format!("service {name} depends on {other}: {}", failure.cause);
                return Err(Halt::Failed(DeploymentFailure { cause, ..failure }));
            }
            Err(_) => {}
        }
    }
    Ok(is_due)
}

/// Whether the service with this name meets a condition now. Fails if it never will.
fn is_met(condition: DependencyCondition, name: &str, verdict: &ServiceVerdict) -> Result<bool, DeploymentFailure> {
    use DependencyCondition::{Completed, Healthy, Started};
    match (condition, verdict) {
        (Started, Verdict::Pending { stage, .. }) => Ok(*stage >= StartStage::Started),
        (Healthy, Verdict::Pending { stage, .. }) => Ok(*stage == StartStage::Ready),
        (Completed, Verdict::Pending { .. }) => Ok(false),
        (Healthy, Verdict::Succeeded { has_ended: true }) => Err(DeploymentFailure {
            cause: format!(
                "service {name} is not healthy: its tasks exited, and its restart policy does not restart them"
            ),
            service: name.to_owned(),
            task: None,
        }),
        (Healthy | Completed, Verdict::Failed(failure))
        | (Completed, Verdict::Incomplete(failure) | Verdict::Unconfirmed(failure)) => Err(failure.clone()),
        (Started, _)
        | (Healthy, Verdict::Incomplete(_) | Verdict::Unconfirmed(_))
        | (Healthy | Completed, Verdict::Succeeded { .. }) => Ok(true),
    }
}

/// Reacts to what others have done to the service of a step since the last round.
fn notice_changes(state: &State, goal: Goal<'_>, step: &mut StackStep, notes: &mut Vec<String>) -> Result<(), Halt> {
    if step.service_id.is_empty() {
        return Ok(());
    }
    let name = &step.name;
    // A rollback would bring back what the user has removed.
    let Some(service) = state.service(ServiceId::new(&step.service_id)).filter(|service| !service.removing) else {
        return Err(Halt::Replaced(format!("service {name} was removed during the deployment")));
    };
    // The verdict reports a rollback by the service's own policy.
    if service.revision == step.service_revision || service.failed_revision != 0 {
        return Ok(());
    }
    let by = if service.changed_by.is_empty() { String::new() } else { format!(" by {}", service.changed_by) };
    let changed = format!("service {name} was changed{by} during the deployment");
    if step.applied_ns == 0 && !goal.is_automatic_revision {
        history::list(notes, &format!("{changed}; the deployment overwrote that change"));
    } else if has_other_tasks(&service, step.service_revision) {
        return Err(Halt::Replaced(changed));
    } else {
        history::list(notes, &format!("{changed}; the change was kept, so the service differs from the revision"));
    }
    step.service_revision = service.revision;
    Ok(())
}

/// A revision must not count as good because a changed service has lost the tasks that could have failed.
fn require_replicas(state: &State, goal: Goal<'_>, steps: &[StackStep]) -> Result<(), Halt> {
    let is_scaled_away = |step: &&StackStep| {
        let present = state.service(ServiceId::new(&step.service_id)).and_then(|service| service.spec().replicas());
        present == Some(0) && goal.spec_of(&step.name).is_some_and(|spec| spec.replicas() != Some(0))
    };
    match steps.iter().filter(|step| step.is_changed).find(is_scaled_away) {
        Some(step) => Err(Halt::Replaced(format!("service {} was scaled to 0 during the deployment", step.name))),
        None => Ok(()),
    }
}

/// Whether the tasks of a service differ from those that it had in one of its revisions.
fn has_other_tasks(service: &Service, revision: u64) -> bool {
    let earlier = service.history.iter().find(|earlier| earlier.revision == revision);
    earlier.and_then(|earlier| earlier.spec.as_ref()).is_none_or(|earlier| replaces_tasks(earlier, service.spec()))
}

/// Until when the newest revision of a stack is monitored.
pub fn monitored_until(stack: &Stack) -> Option<UnixTime> {
    let until = stack.newest()?.monitored_until_ns;
    (until != 0 && !stack.removing).then(|| UnixTime::from_ns(until))
}

/// The stack, if the monitoring period of its newest revision ends now: the time is over, or the revision failed.
pub(super) fn end_monitoring(
    state: &State,
    stack: &Stack,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Option<Stack> {
    let until = monitored_until(stack)?;
    let failure = if now < until { Some(monitoring::failure(state, stack, now)?) } else { None };
    let mut next = stack.clone();
    let (newest, earlier) = next.deployments.split_first_mut()?;
    newest.monitored_until_ns = 0;
    if let Some((failure, first)) = failure {
        for has_it_too in earlier.iter_mut().filter(|deployment| deployment.number >= first && deployment.is_good()) {
            has_it_too.set_result(DeploymentResult::Failed);
            (has_it_too.failed_late, has_it_too.cause) = (true, history::shortened(&failure.cause));
            // The rollback of an automatic revision would undo this revision too, so its author has to have asked for
            // that.
            if history::is_automatic_revision(newest) && has_it_too.undoes == 0 {
                newest.undoes_late_failure &= has_it_too.undoes_late_failure;
            }
        }
        newest.set_result(DeploymentResult::Deploying);
        (newest.failed_late, newest.keeps_failure) = (true, !newest.undoes_late_failure);
        fail(state, &mut next, failure, now, ids);
    }
    Some(next)
}

/// Ends the deployment, and starts the rollback if one follows.
fn fail(state: &State, stack: &mut Stack, failure: DeploymentFailure, now: UnixTime, ids: &mut dyn FnMut() -> String) {
    history::end(stack, DeploymentResult::Failed, &failure.cause, now);
    let target = history::rollback_target(stack).map(|target| (target.number, target.origin));
    let has_updates = !stack.work().updated_versions.is_empty();
    let Some(failed) = stack.deployments.first_mut() else { return };
    failed.failed_service = failure.service;
    failed.failed_task_id = failure.task.map(|id| id.to_string()).unwrap_or_default();
    let is_wanted = !failed.keeps_failure && failed.undoes == 0;
    let Some((restores, _)) = target.filter(|(_, origin)| is_wanted && (has_updates || *origin != failed.origin))
    else {
        return;
    };
    let rollback = StackDeployment {
        author: MANAGERS.to_owned(),
        started_ns: now.as_ns(),
        restores,
        undoes: failed.number,
        // Otherwise a failure would restore what its author may not deploy.
        rights: failed.rights.clone(),
        ..StackDeployment::default()
    };
    if let Err(error) = history::roll_back(state, stack, rollback, ids)
        && let Some(failed) = stack.deployments.first_mut()
    {
        history::list(
            &mut failed.problems,
            &format!("a rollback to revision {restores} is not possible: {}", error.cause()),
        );
    }
}
