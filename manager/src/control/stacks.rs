//! Calls for stacks. They store a revision or start a removal; the leader's loop does the rest.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use skep_domain::routing::report;
use skep_health::conditions;
use skep_proto::id::ServiceId;
use skep_proto::v1::{
    DeployDecision, DeployStackRequest, DeployStackResponse, GetRequest, HealthRequest, ListStacksRequest,
    ListStacksResponse, RemoveStackResponse, SourceAccess, SourceAccessRequest, SourceChange, SourceChangeResponse,
    StackSettings, StackView,
};
use skep_stacks::stack::source::{self, NewValues};
use skep_stacks::stack::{self, Prepared};
use skep_state::State;
use tonic::{Code, Status};

use super::{CALL_DEADLINE, Call, Control, MAX_ATTEMPTS, errors, health, notifications};
use crate::store;

/// A lock for each stack, so that an expensive deployment delays no other stack.
#[derive(Default)]
pub(super) struct StackLocks(parking_lot::Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>);

impl StackLocks {
    fn of(&self, stack: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(stack.to_owned()).or_default())
    }
}

impl Control {
    /// Hold the result from the preparation of a stack's revision until it is stored.
    pub(crate) async fn lock_revisions(&self, stack: &str) -> tokio::sync::OwnedMutexGuard<()> {
        self.storing_revision.of(stack).lock_owned().await
    }
}

/// Validates a deployment or rollback, and stores its revision.
pub(super) async fn deploy(
    control: &Control,
    call: &Call,
    request: DeployStackRequest,
) -> Result<DeployStackResponse, Status> {
    let request = DeployStackRequest { rights: call.rights.clone(), ..request };
    let storing = if request.dry_run { None } else { Some(control.lock_revisions(&request.name).await) };
    let mut attempts = 1;
    loop {
        let state = control.store.view().state;
        // An earlier attempt of this call may have had the lock.
        if let Some(answer) = state.answer_of(&call.id).and_then(|stored| prost::Message::decode(stored).ok()) {
            return Ok(answer);
        }
        let Prepared { staged, commit, mut answer } = prepare(state, request.clone(), call.author.clone()).await?;
        if commit.is_empty() {
            drop(storing);
            if answer.decision() == DeployDecision::Unchanged && answer.problems.is_empty() {
                let report = health::get(control, HealthRequest::default()).await?;
                answer.problems = conditions::problems_of_stack(report, &request.name);
            }
            if answer.decision() == DeployDecision::Unchanged && answer.problems.is_empty() {
                let (inputs, state) = (control.liveness.inputs(Instant::now()), control.store.view().state);
                answer.problems =
                    report::problems_of_stack(&state, &request.name, &inputs, control.clocks.now().into());
            }
            return Ok(answer);
        }
        control.require_space(call)?;
        // The state keeps the answer for a repetition of the call, and has no room for the plan.
        let kept = DeployStackResponse { decision: answer.decision, revision: answer.revision, ..Default::default() };
        let stored = match store::propose_all(&control.raft, super::now(), staged, CALL_DEADLINE).await {
            Ok(()) => control.change(call, commit, kept).await,
            Err(error) => Err(errors::store(error)),
        };
        match stored {
            // The leader has taken a step of the deployment in progress, or removed what an earlier request has left.
            Err(status) if is_conflict(&status) && attempts < MAX_ATTEMPTS => attempts += 1,
            result => return result.map(|_| answer),
        }
    }
}

/// The dry run of a large stack would block the other tasks of this thread.
async fn prepare(state: Arc<State>, request: DeployStackRequest, author: String) -> Result<Prepared, Status> {
    let run = move || stack::prepare(&state, &request, &author, super::now(), &mut skep_proto::id::new);
    skep_budget::blocking(run).await.map_err(errors::overrun)?.map_err(errors::stack)
}

fn is_conflict(status: &Status) -> bool {
    matches!(status.code(), Code::Aborted | Code::AlreadyExists | Code::NotFound)
}

/// Starts the removal of a stack.
pub(super) async fn remove(control: &Control, call: &Call, request: GetRequest) -> Result<RemoveStackResponse, Status> {
    notifications::before_removal(control, &request.reference).await;
    let plan = |state: &State| stack::remove(state, &request.reference, super::now()).map_err(errors::stack);
    control.change_current(call, plan).await
}

/// The settings and secrets for a poll of the repository of a stack.
pub(super) async fn source_access(control: &Control, request: SourceAccessRequest) -> Result<SourceAccess, Status> {
    source::access(&control.current().await?.state, request).map_err(errors::stack)
}

/// Lets a stack follow a repository, ends that, or stores what has happened there.
pub(super) async fn change_source(
    control: &Control,
    call: &Call,
    request: SourceChange,
) -> Result<SourceChangeResponse, Status> {
    if call.rights.is_some() {
        return Err(Status::permission_denied("only an administrator can change the repository of a stack"));
    }
    let webhook_secret = &hex::encode(rand::random::<[u8; 24]>());
    let new = NewValues { git_sync_id: ServiceId::new(&call.id), webhook_secret };
    let plan = |state: &State| source::change(state, &request, &call.author, new, super::now()).map_err(errors::stack);
    control.change_current(call, plan).await
}

/// One stack by its name.
pub(super) async fn get(control: &Control, request: GetRequest) -> Result<StackView, Status> {
    stack::view(&control.current().await?.state, &request.reference).map_err(errors::stack)
}

/// The variables, secrets and configs of a stack.
pub(super) async fn settings(control: &Control, request: GetRequest) -> Result<StackSettings, Status> {
    stack::settings(&control.current().await?.state, &request.reference).map_err(errors::stack)
}

/// All stacks.
pub(super) async fn list(control: &Control, _: ListStacksRequest) -> Result<ListStacksResponse, Status> {
    Ok(ListStacksResponse { stacks: stack::list(&control.current().await?.state) })
}
