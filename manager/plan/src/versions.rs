//! Replaces the data of secrets and configs. The new version gets the name, and the services that use the object change
//! to it by their update policy. The former version stays as long as a task or a rollback may need it. It gets the name
//! back if all services return to it.

use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Config, ConfigSpec, Secret, SecretSpec, Service, ServiceSpec};
use skep_state::State;

use crate::draft::Draft;
use crate::validate::{self, Error};

macro_rules! versions {
    ($($replace:ident, $restore:ident, $object:ident, $spec:ident, $references:ident, $id:ident, $name:ident, $word:literal;)*) => {$(
        #[doc = concat!("The actions that replace a ", $word, ". `id`: that of the new version.")]
        /// Replaces an object by a new version. `except`: names of services that the client updates itself.
        ///
        /// # Errors
        /// A service can't use the new version.
        pub fn $replace(
            state: &State,
            old: &$object,
            spec: $spec,
            id: &str,
            changed_by: &str,
            except: &[String],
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
            for service in state.services().filter(|service| !service.removing && !except.iter().any(|name| name == service.name())) {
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

        /// Gives a former version its name back, if a service has returned to it from the current version, and no
        /// service uses the current version.
        fn $restore(draft: &mut Draft<'_>, former: &$object) {
            let (view, mut restored) = (draft.state.clone(), former.clone());
            restored.spec.get_or_insert_default().annotations.get_or_insert_default().mark_current();
            let Some(current) = view.$references().find(|other| other.name() == restored.name()) else { return };
            let uses = |spec: &ServiceSpec, id: &str| spec.task().container().$references.iter().any(|used| used.$id == id);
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
    replace_secret, restore_secret, Secret, SecretSpec, secrets, secret_id, secret_name, "secret";
    replace_config, restore_config, Config, ConfigSpec, configs, config_id, config_name, "config";
}

/// Removes former versions that no service and no task uses, and restores those to which services have returned.
pub(crate) fn reap(draft: &mut Draft<'_>) {
    let view = draft.state.clone();
    for secret in view.secrets().filter(|secret| secret.spec().annotations().is_former_version()) {
        if validate::is_secret_used(&view, secret.id()) {
            restore_secret(draft, secret);
        } else {
            draft.remove(secret.id());
        }
    }
    for config in view.configs().filter(|config| config.spec().annotations().is_former_version()) {
        if validate::is_config_used(&view, config.id()) {
            restore_config(draft, config);
        } else {
            draft.remove(config.id());
        }
    }
}
