//! The revisions of a stack: how a deployment starts and ends, and where a rollback leads.

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_admission::access::quotas::{self, Occasion};
use skep_domain::rollout::MANAGERS;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    DeploymentResult, Service, Stack, StackChange, StackDeployment, StackFile, StackObject, StackProvenance,
    StackRevision, StackStep, StackWork,
};
use skep_state::State;

use super::apply::Goal;
use super::content::{self, FileVersion};
use super::error::Error;
use super::preview::{self, Preview};

/// The number of revisions that a stack keeps.
const MAX_REVISIONS: usize = 10;
/// So many good revisions with different contents stay, however many have failed since.
const KEPT_GOOD: usize = 4;
/// The most changes, notes and problems that a revision lists. With [`MAX_TEXT`], ten revisions have less than 400 kB.
const MAX_LISTED: usize = 20;
/// The most characters of a cause, note or problem.
const MAX_TEXT: usize = 500;

pub(super) fn next_number(stack: &Stack) -> u64 {
    stack.newest().map_or(0, |newest| newest.number) + 1
}

/// Whether the managers have made a revision for a new image. Its steps change nothing but digests.
pub(super) fn is_automatic_revision(deployment: &StackDeployment) -> bool {
    deployment.author == MANAGERS && deployment.restores == 0
}

/// Whether a commit has to wait for the end of this deployment. If the commit failed, its rollback would undo the
/// edit; and a new image could be the cause of that failure.
pub(super) fn delays_commits(deployment: &StackDeployment) -> bool {
    is_automatic_revision(deployment) || is_edit(deployment)
}

pub(super) fn is_edit(deployment: &StackDeployment) -> bool {
    deployment.provenance.as_ref().is_some_and(|provenance| provenance.is_edit)
}

/// The last files or rollback that a user or a commit has asked for, if that has failed. Automatic revisions and the
/// rollbacks of the managers correct nothing in its files. An edit does so only if it builds on them.
pub fn failed_request(stack: &Stack) -> Option<&StackDeployment> {
    let requests = || stack.deployments.iter().filter(|deployment| deployment.author != MANAGERS);
    let last = requests().find(|deployment| !is_edit(deployment))?;
    let is_edited = requests().next().is_some_and(is_edit);
    match last.result() {
        DeploymentResult::RolledBack => Some(last),
        DeploymentResult::Failed if !is_edited => Some(last),
        _ => None,
    }
}

/// The `keeps_failure` and `timeout_ns` of the next automatic revision: those with which the present content was
/// deployed. Rollbacks lack them.
pub(super) fn automatic_revision_settings(stack: &Stack) -> (bool, i64) {
    let origin = stack.newest().map(|newest| newest.origin);
    let deployed = stack
        .deployments
        .iter()
        .find(|deployment| deployment.is_good() && deployment.restores == 0 && Some(deployment.origin) == origin);
    deployed.map(|deployment| (deployment.keeps_failure, deployment.timeout_ns)).unwrap_or_default()
}

/// Makes a deployment the newest one of a stack. `content`: the objects that it applies. `skipped`: the others of its
/// revision.
pub(super) fn start(
    state: &State,
    stack: &mut Stack,
    mut deployment: StackDeployment,
    (content, skipped): (&StackRevision, Vec<StackObject>),
    preview: &Preview,
) {
    // What an unsuccessful deployment has changed is not verified yet.
    let earlier =
        if stack.newest().is_some_and(StackDeployment::is_good) { &[] } else { stack.work().steps.as_slice() };
    let is_unverified =
        |name: &str| earlier.iter().any(|step| step.name == name && step.is_changed && step.applied_ns != 0);
    let steps = content.services.iter().map(|service| {
        let (name, existing) = (service.name(), content::service(state, service.name()).unwrap_or_default());
        StackStep {
            name: name.to_owned(),
            service_id: existing.id.clone(),
            service_revision: existing.revision,
            is_changed: preview.changes_service(name) || is_unverified(name),
            applied_ns: 0,
            preparation: None,
        }
    });
    let work = StackWork {
        final_check_ns: 0,
        has_objects: false,
        steps: steps.collect(),
        removals: preview.removals.clone(),
        skipped,
        updated_versions: updated_versions(state, stack),
    };
    stack.work = Some(work);
    let summary = |change: &StackChange| StackChange {
        kind: change.kind,
        name: change.name.clone(),
        action: change.action,
        replaces_tasks: change.replaces_tasks,
        digests: change.digests.clone(),
        ..StackChange::default()
    };
    deployment.changes = preview.changes.iter().take(MAX_LISTED).map(summary).collect();
    deployment.more_changes = preview.changes.len().saturating_sub(MAX_LISTED) as u64;
    preview.lasting_notes.iter().for_each(|note| list(&mut deployment.notes, note));
    let by = if deployment.author.is_empty() { String::new() } else { format!(" by {}", deployment.author) };
    let cause = format!("superseded by revision {}{by}", deployment.number);
    end(stack, DeploymentResult::Replaced, &cause, deployment.started_at());
    stack.deployments.iter_mut().for_each(|earlier| earlier.monitored_until_ns = 0);
    stack.deployments.insert(0, deployment);
    if stack.deployments.len() > MAX_REVISIONS {
        forget_one(stack);
    }
}

/// The ids of the versions that users have given to the secrets and configs of the last good revision without a
/// deployment. Unsuccessful deployments may have replaced them since.
fn updated_versions(state: &State, stack: &Stack) -> Vec<String> {
    let Some(good) = good_before(stack, u64::MAX) else { return Vec::new() };
    let later = stack.deployments.iter().take_while(|later| later.number > good.number);
    let unverified: BTreeSet<String> =
        later.flat_map(|later| content::of(state, later).files).map(|file| file.version_id).collect();
    let recorded = content::versions(state, &stack.work().updated_versions);
    let updated = |file: &StackFile| {
        let object = content::file_object(file);
        let current = FileVersion::current(state, file.kind(), &object.name);
        let current =
            current.filter(|spec| spec.annotations.stack() == Some(&*stack.id) && !unverified.contains(&spec.id));
        let version = current.or_else(|| recorded.iter().find(|version| version.object() == object).cloned())?;
        (version.id != file.version_id).then_some(version.id)
    };
    content::of(state, good).files.iter().filter_map(updated).collect()
}

/// Removes the oldest revision to which none of the next rollbacks would lead, and that is no [`failed_request`].
fn forget_one(stack: &mut Stack) {
    let way_back = std::iter::successors(good_before(stack, u64::MAX), |good| good_before(stack, good.origin));
    let way_back = way_back.take(KEPT_GOOD).flat_map(|good| [good, requested(stack, good)]);
    let needed: Vec<u64> = way_back.chain(failed_request(stack)).map(|deployment| deployment.number).collect();
    let oldest = stack.deployments.iter().rposition(|kept| !needed.contains(&kept.number));
    // A rollback and the revision that it undoes stay.
    stack.deployments.remove(oldest.filter(|at| *at > 1).unwrap_or(MAX_REVISIONS));
}

/// Ends the deployment in progress, if there is one.
pub(super) fn end(stack: &mut Stack, result: DeploymentResult, cause: &str, now: UnixTime) {
    let newest = stack.deployments.first_mut();
    let Some(deployment) = newest.filter(|newest| newest.result() == DeploymentResult::Deploying) else { return };
    deployment.set_result(result);
    deployment.ended_ns = now.as_ns();
    deployment.cause = shortened(cause);
    let undone = deployment.undoes;
    if result == DeploymentResult::Deployed
        && let Some(work) = &mut stack.work
    {
        work.updated_versions.clear();
    }
    if result == DeploymentResult::Deployed
        && let Some(failed) = stack.deployments.iter_mut().find(|failed| failed.number == undone)
    {
        failed.set_result(DeploymentResult::RolledBack);
    }
}

/// A cause, note or problem as it is stored.
pub(super) fn shortened(text: &str) -> String {
    skep_common::shortened(text, MAX_TEXT)
}

/// Adds a note or problem to its list.
pub(super) fn list(texts: &mut Vec<String>, text: &str) {
    let text = shortened(text);
    if texts.len() < MAX_LISTED && !texts.contains(&text) {
        texts.push(text);
    }
}

/// The last good revision before the current one. After a rollback, that is one before the revision that it has
/// restored: the user has left those in between.
pub(super) fn rollback_target(stack: &Stack) -> Option<&StackDeployment> {
    let newest = stack.newest()?;
    let before = if newest.is_good() || newest.failed_late { newest.origin } else { newest.number };
    // Without a good revision, one that was deployed and has failed later is better than none.
    let has_run = || stack.deployments.iter().find(|earlier| earlier.failed_late && earlier.number < before);
    good_before(stack, before).map(|good| requested(stack, good)).or_else(has_run)
}

fn good_before(stack: &Stack, number: u64) -> Option<&StackDeployment> {
    stack.deployments.iter().find(|earlier| earlier.is_good() && earlier.number < number)
}

/// For a rollback by the managers, the revision that it has restored: users know that number. Otherwise the revision
/// itself.
fn requested<'a>(stack: &'a Stack, good: &'a StackDeployment) -> &'a StackDeployment {
    stack.deployment(good.restores).filter(|_| good.undoes != 0).unwrap_or(good)
}

/// Starts a deployment with the content of an earlier revision. `deployment` has the request: author, time, `restores`
/// and `undoes`.
pub(super) fn roll_back(
    state: &State,
    stack: &mut Stack,
    mut deployment: StackDeployment,
    ids: &mut dyn FnMut() -> String,
) -> Result<Preview, Error> {
    let Some(target) = stack.deployment(deployment.restores) else {
        let message = format!("stack {} does not have revision {}", stack.id, deployment.restores);
        return Err(Error::refused(message, format!("\"skep stack history {}\" lists those that are kept", stack.id)));
    };
    (deployment.number, deployment.origin) = (next_number(stack), target.origin);
    deployment.parts.clone_from(&target.parts);
    inherit_provenance(&mut deployment, target);
    let whole = content::of(state, target);
    let restored = content::objects(&whole);
    let later = stack.deployments.iter().take_while(|later| later.number > target.number);
    let defined = later.flat_map(|later| content::objects(&content::of(state, later)));
    let defined: Vec<StackObject> = defined.filter(|(_, is_leftover)| !is_leftover).map(|(object, _)| object).collect();
    let members = content::members(state, &stack.id);
    // Objects that no later revision has touched stay as their users have left them.
    let is_added = |object: &&StackObject| defined.contains(object) && restored.iter().all(|(own, _)| own != *object);
    let removals: Vec<StackObject> = members.iter().filter(is_added).cloned().collect();
    let is_pruned = |object: &StackObject| {
        !members.contains(object) && (deployment.undoes == 0 || stack.work().removals.contains(object))
    };
    let leftovers = restored.into_iter().filter(|(_, is_leftover)| *is_leftover).map(|(object, _)| object);
    let skipped: Vec<StackObject> =
        leftovers.filter(|object| !defined.contains(object) && !is_pruned(object)).collect();
    let mut content = content::without(whole, &skipped);
    let versions = if deployment.undoes == 0 { Vec::new() } else { updated_versions(state, stack) };
    let updated = content::use_versions(state, &mut content, &versions);
    let goal = Goal {
        rights: deployment.rights.as_ref(),
        stack: &stack.id,
        revision: deployment.number,
        content: &content,
        removals: &removals,
        author: &deployment.author,
        is_rollback: true,
        is_automatic_revision: false,
    };
    let mut preview = preview::run(state, goal, deployment.started_at(), ids)?;
    let note =
        |object: &StackObject| format!("{object} is not rolled back: it was updated after revision {}", target.number);
    preview.lasting_notes.extend(updated.iter().map(note));
    let occasion = if deployment.undoes == 0 { Occasion::Command } else { Occasion::Recovery };
    quotas::check(state, &preview.after, &stack.id, goal.rights.is_some(), occasion)?;
    if !stack.deployments.iter().any(|kept| (kept.is_good() || kept.failed_late) && kept.origin == target.origin) {
        check_skipped_jobs(&preview, target.number)?;
    }
    if !target.is_good() && !target.cause.is_empty() {
        let what = if target.failed_late { "failed after it was deployed" } else { "was never deployed completely" };
        preview.notes.push(format!("revision {} {what}: {}", target.number, target.cause));
    }
    start(state, stack, deployment, (&content, skipped), &preview);
    Ok(preview)
}

/// Gives a rollback the note and the commit of its target, so that the newest revision says what runs.
fn inherit_provenance(rollback: &mut StackDeployment, target: &StackDeployment) {
    let StackProvenance { commit, details, .. } = target.provenance.clone().unwrap_or_default();
    let rollback_note = std::mem::take(&mut rollback.note);
    rollback.provenance = Some(StackProvenance { commit, details, rollback_note, ..StackProvenance::default() });
    if rollback.note.is_empty() {
        rollback.note.clone_from(&target.note);
    }
}

/// Refuses a rollback that changes a job, for a revision that was never good. It would count the job as done, and start
/// what waits for it.
fn check_skipped_jobs(preview: &Preview, revision: u64) -> Result<(), Error> {
    let is_skipped = |job: &&Arc<Service>| job.has_run && !job.removing && preview.changes_service(job.name());
    let Some(job) = preview.after.services().find(is_skipped) else { return Ok(()) };
    let message = format!(
        "can't roll back to revision {revision}: that revision never finished deploying, and a rollback would skip \
         its job {}",
        job.name()
    );
    Err(Error::refused(message, "deploy the files of that revision again"))
}
