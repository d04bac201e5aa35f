//! What the objects of stacks take, or may take without a further request.

use std::collections::BTreeMap;

use prost::Message;
use skep_common::labels::{Overlap, ServiceSettings};
use skep_domain::defaults;
use skep_domain::nodes::is_lost;
use skep_domain::services::jobs::MAX_RUNNING;
use skep_proto::id::{StackGrantsId, StackId, TaskId};
use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Annotations, FailureAction, ObjectKind, QuotaKind, Service, ServiceSpec, TaskSpec};
use skep_state::State;

use crate::access::claims::volume_names;
use crate::access::owners::possible_specs;

/// Objects count in blocks of this size, because each also needs room in tables and indexes.
const BLOCK_BYTES: u64 = 4096;
/// What a volume counts. It outlives its service, and is in each report of its node.
const VOLUME_BYTES: u64 = 64 << 10;

/// What one object takes of one resource.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Share {
    /// For its present content.
    pub(super) current: u64,
    /// For what it leaves behind: earlier specifications, and tasks that stop.
    pub(super) former: u64,
}

/// The shares by stack, kind of object, and name.
pub(super) type Shares<'a> = BTreeMap<(&'a str, ObjectKind, &'a str), Share>;

/// The shares of the objects of the selected stacks.
pub(super) fn shares<'a>(state: &'a State, kind: QuotaKind, is_selected: &dyn Fn(&str) -> bool) -> Shares<'a> {
    let mut shares = Shares::new();
    let mut add = |stack: Option<&'a str>, object, name: &'a str, share: &dyn Fn() -> Share| {
        if let Some(stack) = stack.filter(|stack| is_selected(stack)) {
            let (entry, share) = (shares.entry((stack, object, name)).or_default(), share());
            entry.current = entry.current.max(share.current);
            entry.former = entry.former.saturating_add(share.former);
        }
    };
    let current = |current| Share { current, former: 0 };
    let bytes = |object: &dyn Message| if kind == QuotaKind::Bytes { blocks(object.encoded_len() as u64) } else { 0 };
    for service in state.services().filter(|service| service.attached_container().is_none()) {
        let stack = service.spec().annotations().stack();
        add(stack, ObjectKind::Service, service.name(), &|| of_service(state, kind, service));
    }
    for planned in state.deploying_revisions().flat_map(|part| &part.services).filter(|service| !service.is_leftover) {
        let stack = planned.spec().annotations().stack();
        add(stack, ObjectKind::Service, planned.name(), &|| current(of_spec(state, kind, planned.spec())));
    }
    let planned = state.deploying_revisions().flat_map(|part| &part.networks).map(|network| network.spec());
    for spec in state.networks().map(|network| network.spec()).chain(planned) {
        let amount = || current(bytes(spec) + u64::from(kind == QuotaKind::Networks));
        add(spec.annotations().stack(), ObjectKind::Network, &spec.annotations().name, &amount);
    }
    if kind == QuotaKind::Bytes {
        for secret in state.secrets() {
            add(secret.spec().annotations().stack(), ObjectKind::Secret, &secret.id, &|| current(bytes(secret.spec())));
        }
        for config in state.configs() {
            add(config.spec().annotations().stack(), ObjectKind::Config, &config.id, &|| current(bytes(config.spec())));
        }
        for volume in state.volumes() {
            add(Some(&volume.stack), ObjectKind::Volume, volume.name(), &|| {
                current(VOLUME_BYTES.max(bytes(&**volume)))
            });
        }
        let planned = state.deploying_revisions().flat_map(|part| &part.services).map(|service| service.spec());
        for spec in state.services().map(|service| service.spec()).chain(planned) {
            for name in volume_names(spec.task()) {
                let count = || if name.contains("{{") { most_tasks(state, spec).1 } else { 1 };
                add(spec.annotations().stack(), ObjectKind::Volume, name, &|| {
                    current(VOLUME_BYTES.saturating_mul(count()))
                });
            }
        }
        for part in state.stack_revisions() {
            add(Some(&part.stack), ObjectKind::StackRevision, "", &|| Share { current: 0, former: bytes(&**part) });
        }
    }
    shares
}

/// The sum of the shares; the maximum for grace periods.
pub(super) fn total(kind: QuotaKind, shares: impl IntoIterator<Item = Share>) -> u64 {
    let amounts = shares.into_iter().map(|share| share.current.saturating_add(share.former));
    amounts.fold(0, if kind == QuotaKind::Grace { u64::max } else { u64::saturating_add })
}

fn of_service(state: &State, kind: QuotaKind, service: &Service) -> Share {
    let spec = service.spec();
    let mut share = Share { current: of_spec(state, kind, spec), former: 0 };
    if kind == QuotaKind::Bytes {
        share.former = service.encoded_len() as u64;
    } else if matches!(kind, QuotaKind::Memory | QuotaKind::Cpus | QuotaKind::Tasks) {
        let wanted = of_task(state, kind, spec.annotations(), spec.task());
        for task in
            state.tasks_of_service(service.id()).filter(|task| !task.observed().is_terminal() && !is_lost(state, task))
        {
            // A prepared successor runs nothing, and its predecessor counts for the slot.
            if task.is_prepared()
                && state.task(TaskId::new(&task.replaces().task_id)).is_some_and(|old| old.in_service())
            {
                continue;
            }
            let taken = state.spec_of(task).map_or(0, |own| of_task(state, kind, spec.annotations(), &own));
            if task.in_service() && !service.removing {
                // A paused update keeps a larger task for any time.
                share.current = share.current.saturating_add(taken.saturating_sub(wanted));
            } else {
                share.former = share.former.saturating_add(taken);
            }
        }
    }
    if service.removing {
        share.current = 0;
    } else if let Some(previous) = service.previous_spec.as_ref().filter(|_| may_roll_back(state, service)) {
        share.current = share.current.max(of_spec(state, kind, previous));
    }
    share
}

/// Whether the managers restore the previous specification if an update or a deployment fails.
fn may_roll_back(state: &State, service: &Service) -> bool {
    let stack = service.spec().annotations().stack().and_then(|name| state.stack(StackId::new(name)));
    stack.is_some_and(|stack| stack.deploying().is_some_and(|deployment| deployment.started_ns <= service.revision_ns))
        || service.spec().update.is_some_and(|update| update.failure_action() == FailureAction::Rollback)
            && possible_specs(service).count() > 1
}

fn of_spec(state: &State, kind: QuotaKind, spec: &ServiceSpec) -> u64 {
    let (running, stored) = most_tasks(state, spec);
    match kind {
        QuotaKind::Memory | QuotaKind::Cpus => {
            running.saturating_mul(of_task(state, kind, spec.annotations(), spec.task()))
        }
        QuotaKind::Tasks => stored.max(1),
        // Nodes get the specification with each task, also with those that have ended.
        QuotaKind::Bytes => {
            let copies = stored.max(1).saturating_mul(1 + defaults::task_history(state).min(10) as u64);
            blocks(copies.saturating_mul(spec.encoded_len() as u64))
        }
        QuotaKind::Hosts => spec.http().map_or(0, |http| http.addresses().count() as u64),
        QuotaKind::Grace => spec.task().container().stop_grace_period_ns.unwrap_or(0).unsigned_abs(),
        // Networks are objects of their own, and only nodes know what is on their disks.
        QuotaKind::Networks => 0,
    }
}

/// What one task holds. A limit takes nothing from other stacks, so it counts only for a quota that was set.
fn of_task(state: &State, kind: QuotaKind, service: &Annotations, task: &TaskSpec) -> u64 {
    if kind == QuotaKind::Tasks {
        return 1;
    }
    let resources = task.resources.unwrap_or_default();
    let limits =
        resources.limits.filter(|_| service.stack().and_then(|stack| explicit_quota(state, stack, kind)).is_some());
    let both = [resources.reservations, limits].into_iter().flatten();
    both.map(|resources| if kind == QuotaKind::Memory { resources.memory_bytes } else { resources.nano_cpus })
        .max()
        .unwrap_or(0)
        .unsigned_abs()
}

/// The most tasks that run at a time, and the most slots.
fn most_tasks(state: &State, spec: &ServiceSpec) -> (u64, u64) {
    let (running, slots) = match spec.mode {
        Some(Mode::ReplicatedJob(job)) => (job.max_concurrent, job.total_completions),
        Some(Mode::Global(_) | Mode::GlobalJob(_)) => (state.node_count() as u64, 0),
        Some(Mode::Replicated(_)) | None => {
            (spec.autoscaling().map(|scaling| scaling.range.max()).or(spec.replicas()).unwrap_or(1), 0)
        }
    };
    let schedule = spec.is_job().then(|| ServiceSettings::read(&spec.annotations().labels).schedule).flatten();
    let runs = if schedule.is_some_and(|schedule| schedule.overlap == Overlap::Allow) { MAX_RUNNING as u64 } else { 1 };
    (running.saturating_mul(runs), running.max(slots).saturating_mul(runs))
}

fn blocks(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

pub(super) fn explicit_quota(state: &State, stack: &str, kind: QuotaKind) -> Option<u64> {
    state.stack_grants(StackGrantsId::new(stack))?.quota(kind)
}
