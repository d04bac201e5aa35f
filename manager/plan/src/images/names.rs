//! Stores which image a name means in the whole swarm: the one that got the name last on any manager. The order is that
//! of the log, so no clock and no date in an image decides. Called by the cluster API, which workers can't call.
//!
//! For a name that was pulled, the registry decides. Its last known image is stored for the time in which it can't be
//! asked: the manager that resolves the name then may have pulled an older one.

use std::collections::{BTreeMap, BTreeSet};

use skep_admission::access::repository;
use skep_proto::id::ImageNameId;
use skep_proto::image::tagged_name;
use skep_proto::v1::{Action, ImageName, ImageNameChange, ImageNaming, NamedImage};
use skep_state::State;

use super::usage;

/// The most names in the state. A pipeline that tags each commit adds names for ever.
pub const MAX_NAMES: usize = 2000;
/// The most earlier images of a name that are kept although nothing uses them: more than the history of a service
/// shows.
const MAX_UNUSED: usize = 12;
/// The most earlier images of a name.
const MAX_EARLIER: usize = 100;

/// The actions that store these changes. There are none if nothing changes.
pub fn change(state: &State, changes: &[ImageNameChange]) -> Vec<Action> {
    let used = usage::used(state);
    let mut changed: BTreeMap<String, ImageName> = BTreeMap::new();
    for change in changes {
        let id = tagged_name(&change.name);
        let stored = || state.image_name(ImageNameId::new(&id)).map(|name| name.as_ref().clone());
        let old = changed.get(&id).cloned().or_else(stored);
        let old = old.unwrap_or_else(|| ImageName { id: id.clone(), ..ImageName::default() });
        if let Some(next) = change.image.as_ref().and_then(|image| renamed(old, image, change.naming(), &used)) {
            changed.insert(id, next);
        }
    }
    let mut actions = make_room(state, &changed, &used);
    actions.extend(changed.into_values().map(Action::put));
    actions
}

/// The name after something has happened to an image with it. `None`: it does not change.
fn renamed(mut name: ImageName, image: &NamedImage, naming: ImageNaming, used: &BTreeSet<String>) -> Option<ImageName> {
    let in_registry = naming == ImageNaming::Registry || (naming == ImageNaming::Found && image.in_registry);
    let old = name.newest.as_ref();
    let has_digest = old.is_some_and(|old| old.digest == image.digest);
    let applies = match naming {
        ImageNaming::Made | ImageNaming::Registry => {
            !has_digest
                || old.is_some_and(|old| {
                    old.in_registry != in_registry
                        || old.stack.is_empty() && !image.stack.is_empty()
                        || !old.restricted_stack.is_empty() && image.restricted_stack.is_empty()
                })
        }
        // No user has asked for this change, so it never replaces a build.
        ImageNaming::Found => old.is_none_or(|old| old.in_registry && in_registry && !has_digest),
        // Other nodes keep an image that is in use, and a registry keeps its own. Without their names, a deployment
        // would return to an older build.
        ImageNaming::Removed => {
            let hides_build = old.is_some_and(|old| old.in_registry) && name.earlier.iter().any(|old| !old.in_registry);
            // An image has another digest in each repository.
            let is_same = has_digest || old.is_some_and(|old| !old.id.is_empty() && old.id == image.id);
            is_same && !old.is_some_and(|old| used.contains(&old.digest)) && !hides_build
        }
    };
    if !applies {
        return None;
    }
    let newest = if naming == ImageNaming::Removed {
        // A manager may still have the name for an image that is older than the one that services run.
        name.earlier.iter().find(|old| used.contains(&old.digest)).cloned()
    } else {
        Some(NamedImage { in_registry, ..image.clone() })
    };
    let earlier = name.newest.take().into_iter().chain(std::mem::take(&mut name.earlier));
    // A push changes the digest, so an image that services use by its former digest is still in no registry.
    let is_newest = |old: &NamedImage| {
        newest.as_ref().is_some_and(|new| new.digest == old.digest && (old.in_registry || !new.in_registry))
    };
    let kept = earlier.filter(|old| !is_newest(old)).enumerate();
    let kept = kept.filter(|(age, old)| *age < MAX_UNUSED || used.contains(&old.digest));
    let earlier = kept.map(|(_, old)| old).take(MAX_EARLIER).collect();
    Some(ImageName { newest, earlier, ..name })
}

/// Removes the names that exceed the limit: first those that a registry can resolve, and those whose images nothing
/// uses; the oldest first. A token displaces its own older tags before anything else, and the newest one stays as the
/// record that a token has built under that name.
fn make_room(state: &State, changed: &BTreeMap<String, ImageName>, used: &BTreeSet<String>) -> Vec<Action> {
    let mut others: Vec<_> = state.image_names().filter(|name| !changed.contains_key(&name.id)).collect();
    let surplus = (others.len() + changed.len()).saturating_sub(MAX_NAMES);
    if surplus > 0 {
        let is_restricted = |name: &ImageName| name.images().any(|image| !image.restricted_stack.is_empty());
        others.sort_by_key(|name| name.meta().version);
        let newest: BTreeMap<String, &String> = others
            .iter()
            .copied()
            .filter(|name| is_restricted(name))
            .map(|name| (repository(&name.id), &name.id))
            .collect();
        others.sort_by_cached_key(|name| {
            let is_record = newest.get(&repository(&name.id)) == Some(&&name.id);
            let is_used = name.images().any(|image| used.contains(&image.digest));
            let is_built = name.images().any(|image| !image.in_registry);
            (is_record, is_used || !is_restricted(name), is_built, is_used)
        });
    }
    others.into_iter().take(surplus).map(|name| Action::remove(name.id(), name.meta().version)).collect()
}
