//! Specifications that validation has accepted. Stored services are made from these only.
//!
//! Specifications in the state were accepted by the version that wrote them. They are read with the getters of
//! `skep-proto`, and not validated again: a rule that a later version adds applies to the next change of a service.

use std::ops::Deref;

use skep_common::labels::NO_VERIFY;
use skep_domain::rollout::{self, Rollout};
use skep_domain::services::canonical::{is_same_task, replaces_tasks, same_meaning};
use skep_proto::id::ServiceId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Service, ServiceRevision, ServiceSpec, UpdateStatus};

/// Maximum number of earlier specifications that a service keeps.
const MAX_HISTORY: usize = 9;

/// A specification that was checked and completed. Only validation makes one.
#[derive(Debug, Clone, PartialEq)]
pub struct Valid<T>(pub(super) T);

impl<T> Deref for Valid<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Valid<T> {
    /// The specification itself.
    pub fn into_inner(self) -> T {
        self.0
    }
}

/// The earlier specifications of a service once its present one is replaced.
pub fn history(service: &Service) -> Vec<ServiceRevision> {
    std::iter::once(service.present_revision()).chain(service.history.iter().cloned()).take(MAX_HISTORY).collect()
}

/// A specification without the ids of its secrets and configs, and these ids.
fn split_versions(spec: &ServiceSpec) -> (ServiceSpec, Vec<String>) {
    let (mut spec, mut ids) = (spec.clone(), Vec::new());
    for container in spec.task.iter_mut().flat_map(|task| &mut task.container) {
        ids.extend(container.secrets.iter_mut().map(|used| std::mem::take(&mut used.secret_id)));
        ids.extend(container.configs.iter_mut().map(|used| std::mem::take(&mut used.config_id)));
    }
    (spec, ids)
}

/// Whether `next` belongs to the same deployment as the service's change to new versions of secrets or configs.
/// `docker stack deploy` updates these first and the service afterwards, and a rollback has to undo both.
fn continues_deployment(service: &Service, next: &ServiceSpec) -> bool {
    let is_open = service.update_status.is_none() || is_updating(service);
    let Some(previous) = service.previous_spec.as_ref().filter(|_| is_open && !service.is_job()) else { return false };
    let [(before, old), (now, new), (_, kept)] = [previous, service.spec(), next].map(split_versions);
    before == now && old != new && new.iter().all(|id| old.contains(id) || kept.contains(id))
}

/// Whether an update is unfinished and `next` replaces no task, for example because it only scales the service. The
/// previous specification then has to stay: otherwise a rollback would replace working tasks with the failed version.
fn continues_update(service: &Service, next: &ServiceSpec) -> bool {
    // A repeated request can arrive before the planner has begun the update.
    let is_early_repetition = service.update_status.is_none() && !service.is_job() && service.spec() == next;
    (is_updating(service) || is_early_repetition)
        && !replaces_tasks(service.spec(), next)
        && service.previous_spec.as_ref().is_some_and(|previous| replaces_tasks(previous, next))
}

/// Whether a rollout is unfinished, and is no rollback.
fn is_updating(service: &Service) -> bool {
    Rollout::of(service) != Rollout::Done && !rollout::is_rollback(service)
}

/// The status of the rollout after a change to `next`. `None`: the planner begins a rollout if a task is outdated.
///
/// An unfinished rollout must outlive a change that keeps its tasks. Otherwise nothing would monitor them any more.
fn status_after(service: &Service, next: &ServiceSpec) -> Option<UpdateStatus> {
    let (status, spec) = (service.update_status.clone()?, service.spec());
    let state = Rollout::read(&status);
    if state == Rollout::Done {
        // The history shows the result of the revision.
        return (spec == next && rollout::is_completed_update(&status)).then_some(status);
    }
    if replaces_tasks(spec, next) {
        return None;
    }
    if state == Rollout::Paused && same_meaning(spec, next) {
        return Some(rollout::resumed(service));
    }
    // It is the user's own update, also if a rollback was under way.
    let may_move_tasks = spec.task().placement() != next.task().placement();
    Some(if may_move_tasks { rollout::new_update() } else { status })
}

/// Clients send the labels of a service again with each update, so only a new value counts for a new version.
fn skips_verification(service: &Service, next: &ServiceSpec) -> bool {
    let Some(value) = NO_VERIFY.text(&next.annotations().labels) else { return false };
    let is_new = NO_VERIFY.text(service.labels()) != Some(value);
    is_new || (service.skips_verification && !replaces_tasks(service.spec(), next))
}

impl Valid<ServiceSpec> {
    /// A new service with this specification.
    pub fn into_service(self, id: &ServiceId, created_by: &str) -> Service {
        let skips_verification = NO_VERIFY.text(&self.0.annotations().labels).is_some();
        let (id, changed_by) = (id.to_string(), created_by.to_owned());
        Service { id, spec: Some(self.0), changed_by, skips_verification, ..Service::default() }
    }

    /// The service with this specification instead of its own, which is kept as the previous one. `changed_by`: see
    /// [`Service`].
    pub fn update(mut self, service: &Service, changed_by: &str) -> Service {
        // Each change of the stored specification of its tasks runs a job again.
        if service.is_job() && is_same_task(service.spec().task(), self.0.task()) {
            self.0.task.clone_from(&service.spec().task);
        }
        let is_same = service.spec.as_ref() == Some(&self.0);
        let update_status = status_after(service, &self.0);
        let continues = continues_deployment(service, &self.0) || continues_update(service, &self.0);
        let (previous_spec, previous_spec_version) = if continues {
            (service.previous_spec.clone(), service.previous_spec_version)
        } else {
            (service.spec.clone(), service.spec_version)
        };
        Service {
            skips_verification: skips_verification(service, &self.0),
            revision: service.revision + u64::from(!is_same),
            history: if is_same { service.history.clone() } else { history(service) },
            has_run: service.has_run && service.spec().task() == self.0.task() && service.spec().mode == self.0.mode,
            spec: Some(self.0),
            previous_spec,
            previous_spec_version,
            update_status,
            failed_revision: 0,
            undoes_failure: service.undoes_failure && continues,
            changed_by: if is_same { &service.changed_by } else { changed_by }.to_owned(),
            ..service.clone()
        }
    }

    /// Like [`Self::update`], for a user who asked for the previous specification.
    pub fn roll_back(self, service: &Service, changed_by: &str, now: UnixTime) -> Service {
        let status = rollout::new_rollback("manually requested rollback".to_owned(), now);
        Service { update_status: Some(status), ..self.update(service, changed_by) }
    }
}
