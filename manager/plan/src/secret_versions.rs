//! Replaces the data of secrets and configs. The new version gets the name, and the services that use the object change
//! to it by their update policy. The former version stays as long as a task, a rollback or a kept revision
//! of a stack may need it. It gets the name back if all services return to it.
//!
//! A secret or config that is removed while tasks need it becomes a former version too. It ends with the last of these
//! tasks, whatever revisions refer to it.

use std::time::Duration;

use skep_admission::validate::{self, Error};
use skep_domain::round::draft::Draft;
use skep_domain::services;
use skep_domain::services::jobs::runs_once;
use skep_proto::id::{StackId, StackRevisionId};
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Annotations, Config, ConfigSpec, Meta, Secret, SecretSpec, Service, ServiceSpec};
use skep_state::{Baseline, State};

macro_rules! versions {
    ($($replace:ident, $remove:ident, $restore:ident, $is_needed:path, $object:ident, $spec:ident, $references:ident, $id:ident, $name:ident, $word:literal;)*) => {$(
        #[doc = concat!("The actions that replace a ", $word, ". `id`: that of the new version.")]
        ///
        /// # Errors
        /// A service can't use the new version.
        pub fn $replace(
            state: &State,
            old: &$object,
            spec: $spec,
            id: &str,
            changed_by: &str,
        ) -> Result<Vec<Action>, Error> {
            let mut former = old.clone();
            former.spec.get_or_insert_default().annotations.get_or_insert_default().mark_former(&old.id);
            let current = $object { id: id.to_owned(), spec: Some(spec), ..$object::default() };
            let mut actions = vec![Action::put(former), Action::put(current)];
            let mut next = state.clone();
            for action in &actions {
                // The log refuses the same action, with the same error for the client.
                let _ = next.apply_action(0, UnixTime::EPOCH, action);
            }
            let services = state.services().filter(|service| !service.removing && !service.is_hidden());
            for service in services.filter(|service| !runs_with_deployments(state, service)) {
                let (mut spec, mut is_used) = (service.spec().clone(), false);
                let containers = spec.task.iter_mut().flat_map(|task| &mut task.container);
                let references = containers.flat_map(|container| &mut container.$references);
                // By name too: a service that was rolled back may have an earlier version.
                for reference in references.filter(|reference| reference.$id == old.id || reference.$name == old.name()) {
                    reference.$id = id.to_owned();
                    is_used = true;
                }
                if is_used {
                    let spec = validate::service(&next, spec, Some(service))?;
                    actions.push(Action::put(spec.update(service, changed_by)));
                }
            }
            Ok(actions)
        }

        #[doc = concat!("The action that removes a ", $word, ". Its name is free at once, also if its data stays.")]
        pub fn $remove(state: &State, object: &$object) -> Action {
            if !$is_needed(state, object.id()) {
                return Action::remove(object.id(), object.meta().version);
            }
            let mut former = object.clone();
            former.spec.get_or_insert_default().annotations.get_or_insert_default().mark_removed(&object.id);
            Action::put(former)
        }

        /// Gives a former version its name back, if a service has returned to it, and no service uses the current
        /// version.
        fn $restore(draft: &mut Draft<'_>, former: &$object) {
            let (view, mut restored) = (draft.state.clone(), former.clone());
            restored.spec.get_or_insert_default().annotations.get_or_insert_default().mark_current();
            let uses = |spec: &ServiceSpec, id: &str| spec.task().container().$references.iter().any(|used| used.$id == id);
            if !view.services().any(|service| !service.removing && uses(service.spec(), &former.id)) {
                return;
            }
            let Some(current) = view.$references().find(|other| other.name() == restored.name()) else {
                if former.spec().annotations().is_removed() {
                    draft.rename(restored);
                }
                return;
            };
            let has_returned = |service: &Service| {
                let last = service.history.first().and_then(|revision| revision.spec.as_ref());
                !service.removing && uses(service.spec(), &former.id) && last.is_some_and(|last| uses(last, &current.id))
            };
            let is_in_use = || view.services().any(|service| uses(service.spec(), &current.id));
            if view.services().any(|service| has_returned(service)) && !is_in_use() {
                let mut replaced = current.as_ref().clone();
                replaced.spec.get_or_insert_default().annotations.get_or_insert_default().mark_former(&current.id);
                draft.rename(replaced);
                draft.rename(restored);
            }
        }
    )*};
}

versions! {
    replace_secret, remove_secret, restore_secret, validate::is_secret_needed,
    Secret, SecretSpec, secrets, secret_id, secret_name, "secret";
    replace_config, remove_config, restore_config, validate::is_config_needed,
    Config, ConfigSpec, configs, config_id, config_name, "config";
}

/// Tracks whether the users of former versions may have changed. Stacks keep many versions, and looking for their users
/// is expensive.
#[derive(Debug, Default)]
pub(crate) struct DirtyVersions {
    /// The state of the last round, unless that round has decided something or waits for a point in time.
    pub(crate) last: Option<Baseline>,
}

/// What becomes of a former version.
enum Fate {
    Stays,
    /// It stays, and gets its name back if the services have returned to it.
    MayReturn,
    Ends,
}

/// Removes former versions that nothing needs, and restores those to which services have returned.
pub(crate) fn reap(draft: &mut Draft<'_>, dirty: &mut DirtyVersions) {
    if draft.state.former_secrets().next().is_none() && draft.state.former_configs().next().is_none() {
        dirty.last = None;
        return;
    }
    let (view, before) = (draft.state.clone(), draft.activity());
    let difference = dirty.last.take().map(|last| last.until(&view));
    let of_objects = difference.as_ref().is_none_or(|difference| {
        !difference.services.is_empty() || !difference.stacks.is_empty() || difference.has_files()
    });
    let of_tasks = difference.is_some_and(|difference| difference.has_tasks());
    let fate = |draft: &mut Draft<'_>, annotations: &Annotations, id: &str, meta: &Meta, is_used: &dyn Fn() -> bool| {
        if !(of_objects || of_tasks) {
            return Fate::Stays;
        }
        let is_in_revision = !annotations.is_removed() && keeps_version(&view, annotations, id);
        if is_in_revision || is_used() {
            // A deployment decides itself which version has the name.
            let stack = annotations.stack().and_then(|name| view.stack(StackId::new(name)));
            let is_deploying = stack.is_some_and(|stack| stack.deploying().is_some());
            return if of_objects && !is_deploying { Fate::MayReturn } else { Fate::Stays };
        }
        // A version that has never had the name is a part of a request whose revision may still follow.
        let staged_until = meta.created_at() + STAGING_TIME;
        if annotations.stack().is_some() && meta.created_ns == meta.updated_ns && draft.now < staged_until {
            draft.wake_at(staged_until);
            return Fate::Stays;
        }
        Fate::Ends
    };
    for secret in view.former_secrets() {
        let is_used = || match secret.spec().annotations().is_removed() {
            true => validate::is_secret_needed(&view, secret.id()),
            false => validate::is_secret_used(&view, secret.id()),
        };
        match fate(draft, secret.spec().annotations(), &secret.id, secret.meta(), &is_used) {
            Fate::Stays => {}
            Fate::MayReturn => restore_secret(draft, secret),
            Fate::Ends => draft.remove(secret.id()),
        }
    }
    for config in view.former_configs() {
        let is_used = || match config.spec().annotations().is_removed() {
            true => validate::is_config_needed(&view, config.id()),
            false => validate::is_config_used(&view, config.id()),
        };
        match fate(draft, config.spec().annotations(), &config.id, config.meta(), &is_used) {
            Fate::Stays => {}
            Fate::MayReturn => restore_config(draft, config),
            Fate::Ends => draft.remove(config.id()),
        }
    }
    dirty.last = (draft.activity() == before).then(|| Baseline::of(&view));
}

/// Whether a kept revision, or the rollback after a failure, needs this version of a secret or config.
pub(crate) fn keeps_version(state: &State, annotations: &Annotations, id: &str) -> bool {
    let Some(stack) = annotations.stack().and_then(|name| state.stack(StackId::new(name))) else { return false };
    let ids = stack.deployments.iter().flat_map(|deployment| &deployment.parts);
    let mut parts = ids.filter_map(|id| state.stack_revision(StackRevisionId::new(id)));
    parts.any(|part| part.files.iter().any(|file| file.version_id == id))
        || stack.work().updated_versions.iter().any(|updated| updated == id)
}

/// How long the parts of a large request are kept although no revision refers to them. They are stored before the
/// revision, and a request has 30 s.
pub const STAGING_TIME: Duration = Duration::from_secs(120);

/// Whether a service is a job that only the deployments of its stack start. A new secret or config must not: after a
/// rollback, the job is an old migration.
pub fn runs_with_deployments(state: &State, service: &Service) -> bool {
    runs_once(service.spec())
        && services::stack_of(service).is_some_and(|stack| state.stack(StackId::new(stack)).is_some())
}
