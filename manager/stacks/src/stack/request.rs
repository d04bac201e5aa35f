//! Requests for a deployment or rollback: validates all of a request, and returns the actions that store its revision.

use prost::Message;
use skep_admission::access::{Permit, Right, quotas};
use skep_plan::verdict::{AwaitedChange, Verdict};
use skep_proto::id::StackId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{
    Action, DeployDecision, DeployStackRequest, DeployStackResponse, DeploymentResult, Service, ServiceProgress,
    ServiceSpec, Stack, StackDeployment, StackDocument, StackInputs, StackObject, StackObjectKind as Kind,
    StackProvenance, StackRevision, StackSource,
};
use skep_state::State;

use super::apply::Goal;
use super::batch::{COMMAND_BYTES, StepBatch, Stop};
use super::error::{Error, check_name};
use super::failure;
use super::inputs::{self, Resolved};
use super::preview::{self, Preview};
use super::{content, document, feasibility, followed_images, history, source, takeover};

/// The most characters of the note of a revision: it is one line in the history.
const MAX_NOTE: usize = 200;
/// The lengths of the id of a commit: from Git's usual abbreviation to a whole SHA-256.
const COMMIT_DIGITS: std::ops::RangeInclusive<usize> = 7..=64;

/// A request that was validated.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Prepared {
    /// The parts of a revision that exceeds a log entry. They are proposed first, in any number of commands, and have
    /// no effect without the commit.
    pub staged: Vec<Action>,
    /// The command that stores the revision. Empty: the request changes nothing.
    pub commit: Vec<Action>,
    /// The plan, and what was decided.
    pub answer: DeployStackResponse,
}

/// Validates a deployment or rollback by a dry run. `author`: `NAME@NODE`. `ids` generates unique ids.
///
/// # Errors
/// A step of the deployment is not possible, or the stack does not have the expected revision.
pub fn prepare(
    state: &State,
    request: &DeployStackRequest,
    author: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Prepared, Error> {
    if request.plans_git_sync {
        let (state, request, missing_ports) = source::as_git_sync(state, request)?;
        let Prepared { answer, .. } = prepare_as_given(&state, &request, author, now, ids)?;
        return Ok(Prepared { answer: DeployStackResponse { missing_ports, ..answer }, ..Prepared::default() });
    }
    prepare_as_given(state, request, author, now, ids)
}

fn prepare_as_given(
    state: &State,
    request: &DeployStackRequest,
    author: &str,
    now: UnixTime,
    ids: &mut dyn FnMut() -> String,
) -> Result<Prepared, Error> {
    let permit = request.rights.as_ref().map(|rights| Permit::new(state, rights));
    permit.iter().try_for_each(|permit| permit.require(Right::Deploy, &request.name))?;
    let mut stack = stored(state, &request.name)?;
    let newest = history::next_number(&stack) - 1;
    if let Some(expected) = request.expected_revision.filter(|expected| *expected != newest) {
        let message = format!("stack {} is at revision {newest}, not {expected}; nothing was changed", stack.id);
        return Err(Error::refused(message, "review the plan again"));
    }
    let Resolved { request, inputs, notes } = inputs::resolve(state, &stack, request)?;
    let request = request.as_ref();
    if let Some((permit, document)) = permit.zip(request.document.as_ref()) {
        permit.check_document(&request.name, document)?;
    }
    let deployment = StackDeployment {
        author: author.to_owned(),
        note: skep_common::text::line(&request.note, MAX_NOTE),
        started_ns: now.as_ns(),
        keeps_failure: request.keeps_failure,
        undoes_late_failure: request.undoes_late_failure,
        timeout_ns: request.timeout_ns,
        rights: request.rights.clone(),
        provenance: provenance(state, request)?,
        ..StackDeployment::default()
    };
    let (mut staged, mut answer) = match &request.document {
        Some(document) => deploy(state, &mut stack, deployment, (request, document, &inputs), ids)?,
        None => {
            let restores = target(state, &stack, request.restores)?;
            let restored = stack.deployment(restores).cloned();
            let mut preview = history::roll_back(state, &mut stack, StackDeployment { restores, ..deployment }, ids)?;
            let whole = stack.newest().map(|started| content::of(state, started)).unwrap_or_default();
            let risks_data =
                check_places(state, request, &content::without(whole, &stack.work().skipped), &mut preview)?;
            let asks = risks_data && !request.confirmed;
            let decision = if asks { DeployDecision::Unconfirmed } else { DeployDecision::Started };
            (Vec::new(), DeployStackResponse { restores: restored, ..answer(preview, decision) })
        }
    };
    answer.notes.extend(notes);
    if request.dry_run {
        answer.set_decision(DeployDecision::Planned);
    }
    let starts = answer.decision() == DeployDecision::Started;
    if answer.revision == 0 {
        answer.revision = if starts { history::next_number(&stack) - 1 } else { newest };
    }
    let of_source = source_action(state, request, &mut answer)?;
    if !starts {
        return Ok(Prepared { commit: Vec::from_iter(of_source), answer, ..Prepared::default() });
    }
    let fits = staged.iter().map(Message::encoded_len).sum::<usize>() <= COMMAND_BYTES;
    let mut commit = if fits { std::mem::take(&mut staged) } else { Vec::new() };
    commit.push(Action::put(stack));
    commit.extend(of_source);
    Ok(Prepared { staged, commit, answer })
}

/// What a request means for a stack that follows a repository. Returns the change of its source.
fn source_action(
    state: &State,
    request: &DeployStackRequest,
    answer: &mut DeployStackResponse,
) -> Result<Option<Action>, Error> {
    let name = &request.name;
    let changes = !matches!(answer.decision(), DeployDecision::Planned | DeployDecision::Unconfirmed);
    if request.attempt != 0 {
        return changes.then(|| source::accept(state, name, request.attempt, answer.revision)).transpose();
    }
    // The next commit keeps what an edit changes.
    let is_affected = request.edits.is_empty() && !request.plans_git_sync;
    let Some(followed) = source::view(state, name).filter(|source| is_affected && !source.is_paused) else {
        return Ok(None);
    };
    let (url, is_rollback, attempt) = (&followed.settings().url, request.document.is_none(), followed.attempt());
    // An administrator deploys what the Git sync service could not.
    let is_that_commit = attempt.refusals > 0 && request.commit.split('-').next() == Some(&attempt.commit);
    if is_that_commit && request.rights.is_none() && changes {
        return source::accept(state, name, attempt.number, answer.revision).map(Some);
    }
    answer.notes.push(match is_rollback {
        true => format!("this rollback pauses Git sync with {url}; to resume: skep stack follow {name}"),
        false => format!("the stack syncs with {url}, so the next commit replaces this revision"),
    });
    Ok(source::pause(state, name).filter(|_| is_rollback && changes))
}

/// Validates the commit of a request. `None`: nothing is known about the origin of its content.
fn provenance(state: &State, request: &DeployStackRequest) -> Result<Option<StackProvenance>, Error> {
    let (commit, is_edit) = (request.commit.as_str(), !request.edits.is_empty());
    if commit.is_empty() {
        return Ok(is_edit.then(|| StackProvenance { is_edit, ..StackProvenance::default() }));
    }
    let id = commit.strip_suffix("-dirty").unwrap_or(commit);
    if !COMMIT_DIGITS.contains(&id.len()) || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let hint = "give its id in hexadecimal digits, with \"-dirty\" if the files differ from it";
        return Err(Error::refused(
            format!("invalid Git commit: {:?}", skep_common::text::line(commit, MAX_NOTE)),
            hint,
        ));
    }
    let followed = source::view(state, &request.name).filter(|_| request.attempt != 0);
    let (details, build_started_ns) = match followed.as_ref().map(StackSource::attempt) {
        Some(attempt) => (attempt.details.clone(), attempt.fetched_ns),
        None => (source::stored_details(state, request.commit_details.as_ref()), 0),
    };
    Ok(Some(StackProvenance { commit: commit.to_owned(), details, build_started_ns, is_edit, ..Default::default() }))
}

/// The stack with this name, or a new one.
fn stored(state: &State, name: &str) -> Result<Stack, Error> {
    let Some(stack) = state.stack(StackId::new(name)) else {
        check_name(name)?;
        return Ok(Stack { id: name.to_owned(), ..Stack::default() });
    };
    match stack.removing {
        false => Ok(stack.as_ref().clone()),
        // Only tasks are left, and one on a node that hangs may never stop.
        true if stack.work.is_none() => Ok(Stack { id: name.to_owned(), meta: stack.meta, ..Stack::default() }),
        true => Err(Error::Removing(name.to_owned())),
    }
}

/// The revision to which a rollback returns. `requested`: 0 for the default.
fn target(state: &State, stack: &Stack, requested: u64) -> Result<u64, Error> {
    let name = &stack.id;
    if stack.deployments.is_empty() {
        if content::members(state, name).is_empty() {
            return Err(Error::NotFound(name.clone()));
        }
        let message = format!("stack {name} has no revisions: it was not deployed with \"skep stack deploy\"");
        return Err(Error::refused(message, "\"skep service rollback\" rolls back a single service"));
    }
    let found =
        if requested == 0 { history::rollback_target(stack).map(|target| target.number) } else { Some(requested) };
    found.ok_or_else(|| {
        let hint = format!("\"skep stack history {name}\" lists the revisions for \"skep stack rollback --to\"");
        Error::refused(format!("stack {name} has no earlier successful revision to roll back to"), hint)
    })
}

/// Decides about a document. If its deployment starts, adds that to `stack`, and returns the actions that store its
/// content.
fn deploy(
    state: &State,
    stack: &mut Stack,
    mut deployment: StackDeployment,
    (request, document, inputs): (&DeployStackRequest, &StackDocument, &StackInputs),
    ids: &mut dyn FnMut() -> String,
) -> Result<(Vec<Action>, DeployStackResponse), Error> {
    let now = deployment.started_at();
    let (mut given, versions) = document::read(state, stack, document, ids)?;
    let is_automatic_revision = history::is_automatic_revision(&deployment);
    if !is_automatic_revision {
        followed_images::keep_digests(state, stack, request, &mut given)?;
    }
    let mut batch = StepBatch::of_dry_run(state.clone(), now);
    for version in versions {
        if let Err(Stop::Refused(error)) = batch.put(&version.object(), None, version) {
            return Err(error);
        }
    }
    let (with_versions, mut actions) = batch.finish();
    let defined: Vec<StackObject> = content::objects(&given).into_iter().map(|(object, _)| object).collect();
    let members = content::members(state, &stack.id);
    let mut others: Vec<StackObject> = members.iter().filter(|object| !defined.contains(object)).cloned().collect();
    // A file can name an object of its own stack as external.
    let is_used = |object: &StackObject| given.services.iter().any(|service| content::names(service.spec(), object));
    let unused: Vec<StackObject> = others.iter().filter(|object| !is_used(object)).cloned().collect();
    let removals = if request.prune { unused.as_slice() } else { &[] };
    let goal = Goal {
        rights: deployment.rights.as_ref(),
        stack: &stack.id,
        revision: history::next_number(stack),
        content: &given,
        removals,
        author: &deployment.author,
        is_rollback: false,
        is_automatic_revision,
    };
    let mut preview = preview::run(&with_versions, goal, now, ids)?;
    quotas::check(state, &preview.after, &stack.id, goal.rights.is_some(), quotas::Occasion::Deployment)?;
    let risks_data = check_places(state, request, &given, &mut preview)?;
    others.retain(|object| !preview.removals.contains(object));
    if !request.prune {
        check_leftover_writers(state, &stack.id, &given, &others)?;
    }
    if !request.prune && request.edits.is_empty() {
        let notes = unused.iter().map(|object| format!("{object} is not in the file; use --prune to remove it"));
        // Nobody reads the plan of a commit, so the history has to say it.
        preview.lasting_notes.extend(notes.clone().filter(|_| request.attempt != 0));
        preview.notes.extend(notes);
    }
    // The revision has the objects as they will be, so a rollback to it is exact, and equal files give equal revisions.
    let mut content = StackRevision::default();
    content::capture(&preview.after, &mut content, &defined, false);
    for (service, given) in content.services.iter_mut().zip(&given.services) {
        service.depends_on.clone_from(&given.depends_on);
    }
    let without_digests = |content| followed_images::without_digests(state, content);
    if let Some(failed) = source::failed_revision(state, stack, request.attempt)
        && content::is_same(without_digests(content::defined(state, failed)), &without_digests(content.clone()))
    {
        let notes = vec![format!("not deployed: identical to revision {}, which failed", failed.number)];
        let decision = DeployDecision::Unchanged.into();
        return Ok((
            Vec::new(),
            DeployStackResponse { decision, revision: failed.number, notes, ..Default::default() },
        ));
    }
    let has_same_inputs = stack.newest().is_some_and(|newest| inputs::of(state, newest) == *inputs);
    if let Some(decision) = repetition(state, stack, &deployment, &content, &preview).filter(|_| has_same_inputs) {
        let is_final = decision == DeployDecision::Unchanged;
        let problems = if is_final { problems(state, &content, now) } else { Vec::new() };
        return Ok((Vec::new(), DeployStackResponse { problems, ..answer(preview, decision) }));
    }
    // The user who has told a Git sync service to prune has agreed to removals, but to no risk for data.
    if (risks_data || !preview.removals.is_empty() && request.attempt == 0) && !request.confirmed {
        return Ok((Vec::new(), answer(preview, DeployDecision::Unconfirmed)));
    }
    let has_services = members.iter().any(|object| object.kind() == Kind::Service);
    if stack.deployments.is_empty() && has_services && !preview.changes.is_empty() {
        actions.extend(adopt(state, stack, &members, now));
    }
    let mut whole = content.clone();
    content::capture(&preview.after, &mut whole, &others, true);
    let number = history::next_number(stack);
    deployment.number = number;
    let last_good = stack.deployments.iter().find(|earlier| earlier.is_good());
    if let Some(same) = last_good.filter(|good| content::is_same(content::of(state, good), &whole)) {
        // A rollback to that revision would change nothing, so it has to lead further back.
        deployment.origin = same.origin;
        deployment.parts.clone_from(&same.parts);
    } else {
        let parts = content::split(state, &stack.id, number, whole);
        deployment.origin = number;
        deployment.parts = parts.iter().map(|part| part.id.clone()).collect();
        actions.extend(parts.into_iter().map(Action::put));
    }
    actions.extend(inputs::attach(state, stack, &mut deployment, inputs).map(Action::put));
    history::start(state, stack, deployment, (&content, others), &preview);
    Ok((actions, answer(preview, DeployDecision::Started)))
}

/// Refuses services that no node can run, and adds where volumes take the others. Returns whether data is at risk.
fn check_places(
    state: &State,
    request: &DeployStackRequest,
    given: &StackRevision,
    preview: &mut Preview,
) -> Result<bool, Error> {
    let services: Vec<_> =
        given.services.iter().filter_map(|service| content::service(&preview.after, service.name())).collect();
    let specs: Vec<&ServiceSpec> = services.iter().map(|service| service.spec()).collect();
    specs.iter().try_for_each(|spec| feasibility::check_constraints(state, spec))?;
    match feasibility::check(state, &specs, preview, &request.surveys) {
        // A rollback returns all that it can, and a stored revision can't get a constraint.
        Err(obstacle) if request.document.is_none() => preview.notes.push(obstacle.cause()),
        checked => checked?,
    }
    let findings = skep_domain::volumes::check(state, &specs);
    // A service that already waits for its volume does not prevent changes of the others.
    if let Some(refusal) = findings.refusals.iter().find(|refusal| preview.changes_service(&refusal.service)) {
        let message = format!("service {}: {}", refusal.service, refusal.text);
        return Err(Error::refused(message, "nothing was changed; \"skep volume ls\" shows the nodes of volumes"));
    }
    let notes = findings.notes.iter().filter(|note| preview.changes_service(&note.service));
    let notes: Vec<String> = notes.map(|note| format!("service {}: {}", note.service, note.text)).collect();
    preview.notes.extend(notes);
    let risks = findings.risks.iter().filter(|risk| preview.changes_service(&risk.service));
    preview.risks = risks.map(|risk| format!("service {}: {}", risk.service, risk.text)).collect();
    Ok(!preview.risks.is_empty())
}

/// Refuses a service that would write to the data of one that the document lacks, and that stays. It is usually the
/// same service with another name.
fn check_leftover_writers(
    state: &State,
    stack: &str,
    given: &StackRevision,
    leftovers: &[StackObject],
) -> Result<(), Error> {
    let stays = |other: &Service, _: &str| {
        !other.removing && leftovers.contains(&StackObject::new(Kind::Service, other.name()))
    };
    for wanted in &given.services {
        if let Some(writer) = takeover::former_writers(state, stack, wanted.spec(), stays).first() {
            let (name, former, data) = (wanted.name(), writer.service.name(), &writer.data);
            return Err(Error::refused(
                format!(
                    "can't deploy: {name} and {former} would both write to {data}, and {former} is no longer in the file"
                ),
                format!("add --prune to remove {former} first, or put it back in the file to run both"),
            ));
        }
    }
    Ok(())
}

/// The decision about a request for the content that the newest revision has. `None`: it needs a revision of its own.
fn repetition(
    state: &State,
    stack: &Stack,
    requested: &StackDeployment,
    content: &StackRevision,
    preview: &Preview,
) -> Option<DeployDecision> {
    // After a rollback by the managers, a revision records that the user has accepted its result.
    let newest = stack.newest().filter(|deployment| {
        deployment.undoes == 0 && content::is_same(content::defined(state, deployment), content)
    })?;
    let (work, settings) = (stack.work(), (requested.keeps_failure, requested.timeout_ns));
    // Automatic revisions take their settings from a revision, so other ones have to be stored.
    let has_new_settings = content.services.iter().any(followed_images::has_label)
        && settings != history::automatic_revision_settings(stack);
    let is_covered = || {
        newest.restores == 0
            && (newest.keeps_failure, newest.timeout_ns) == settings
            && work.removals == preview.removals
            && work.steps.iter().all(|step| step.applied_ns == 0 || !preview.changes_service(&step.name))
    };
    match newest.result() {
        DeploymentResult::Deployed if preview.changes.is_empty() && !has_new_settings => {
            Some(DeployDecision::Unchanged)
        }
        DeploymentResult::Deploying if is_covered() => Some(DeployDecision::InProgress),
        _ => None,
    }
}

/// What is wrong with the services of an unchanged stack.
fn problems(state: &State, content: &StackRevision, now: UnixTime) -> Vec<String> {
    let mut problems = Vec::new();
    for service in content.services.iter().filter_map(|service| content::service(state, service.name())) {
        match failure::verdict(state, &service, AwaitedChange::none(now), now) {
            Verdict::Succeeded { .. } => {}
            Verdict::Pending { .. } => {
                let ServiceProgress { running, wanted, .. } = skep_plan::progress::of(state, &service);
                if running < wanted {
                    let text = format!("service {} is still starting ({running}/{wanted} running)", service.name());
                    history::list(&mut problems, &text);
                }
            }
            Verdict::Incomplete(failure) | Verdict::Unconfirmed(failure) | Verdict::Failed(failure) => {
                history::list(&mut problems, &failure.cause);
            }
        }
    }
    problems
}

/// Gives a stack that has only labels a first revision with what runs now, so that a failed deployment can return to
/// it.
fn adopt(state: &State, stack: &mut Stack, members: &[StackObject], now: UnixTime) -> Vec<Action> {
    let mut content = StackRevision::default();
    content::capture(state, &mut content, members, false);
    let parts = content::split(state, &stack.id, 1, content);
    stack.deployments.push(StackDeployment {
        number: 1,
        origin: 1,
        parts: parts.iter().map(|part| part.id.clone()).collect(),
        note: "existing stack, before its first deployment with Skep".to_owned(),
        started_ns: now.as_ns(),
        ended_ns: now.as_ns(),
        result: DeploymentResult::Deployed.into(),
        ..StackDeployment::default()
    });
    parts.into_iter().map(Action::put).collect()
}

fn answer(Preview { changes, unchanged, notes, risks, .. }: Preview, decision: DeployDecision) -> DeployStackResponse {
    DeployStackResponse { decision: decision.into(), changes, unchanged, notes, risks, ..Default::default() }
}
