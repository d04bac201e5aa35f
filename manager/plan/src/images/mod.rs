//! The images of a swarm: what their names mean, which of them are in use, and which nodes get them without a task.

pub(crate) mod copies;
pub mod names;
pub mod requests;
pub mod usage;

use std::collections::BTreeSet;

use skep_domain::nodes::node_state;
use skep_domain::rollout::Rollout;
use skep_proto::id::{ImageNameId, NodeId};
use skep_proto::image;
use skep_proto::v1::{ContainerSpec, NamedImage, NodeState};
use skep_state::State;

pub use usage::{references, used};

/// The digits of an id or a digest that lists show.
const SHORT_DIGITS: usize = 12;
const ALGORITHM: &str = "sha256:";

/// The images that no prune may remove: the [`used`] ones, and those of slots that a rollout has not reached. Their
/// restarts and prepared successors may have any earlier specification.
pub fn protected(state: &State) -> BTreeSet<String> {
    let unfinished = state.services().filter(|service| Rollout::of(service) != Rollout::Done);
    let tasks = unfinished.flat_map(|service| state.tasks_of_service(service.id())).filter(|task| task.in_service());
    let specs = tasks.filter_map(|task| state.spec_of(task));
    specs.flat_map(|spec| references(spec.container())).chain(used(state)).collect()
}

/// The images that are in use and in no registry, as `NAME@DIGEST`. The flag says whether the image has that name now.
pub fn without_registry(state: &State) -> Vec<(String, bool)> {
    let (used, mut found) = (protected(state), Vec::new());
    for name in state.image_names() {
        for image in name.images().filter(|image| !image.in_registry && used.contains(&image.digest)) {
            found.push((format!("{}@{}", name.id, image.digest), name.newest.as_ref() == Some(image)));
        }
    }
    found
}

/// The images that users have loaded or built under a name, that are in no registry, and that nothing uses, as
/// `NAME@DIGEST`. A later build may need them as its base.
pub fn unused_without_registry(state: &State) -> Vec<String> {
    let used = protected(state);
    let is_unused = |image: &&NamedImage| !image.in_registry && image.stack.is_empty() && !used.contains(&image.digest);
    let named = state.image_names().filter_map(|name| Some((&name.id, name.newest.as_ref().filter(is_unused)?)));
    named.map(|(name, image)| format!("{name}@{}", image.digest)).collect()
}

/// The host name of the node on which an image was built or loaded, if it is down and no other node keeps a copy. A
/// node that has left is named by its id.
pub fn absent_holder(state: &State, image: &NamedImage) -> Option<String> {
    let holder = match state.node(NodeId::new(&image.node_id)) {
        Some(node) if node_state(&node) != NodeState::Down => return None,
        Some(node) => node.description().hostname.clone(),
        None => image.node_id.clone(),
    };
    (!image.in_registry && !used(state).contains(&image.digest)).then_some(holder)
}

/// How `docker images` shows the image of a container: its id if the swarm knows it, else the start of its digest,
/// which `--digests` shows. Empty if the name was not resolved.
pub fn label(state: &State, container: &ContainerSpec) -> String {
    let Some(digest) = image::digest(container) else { return String::new() };
    let name = state.image_name(ImageNameId::new(&image::tagged_name(&container.image)));
    match name.as_ref().and_then(|name| name.id_of(digest)).filter(|id| !id.is_empty()) {
        Some(id) => id.trim_start_matches(ALGORITHM).chars().take(SHORT_DIGITS).collect(),
        None => digest.chars().take(ALGORITHM.len() + SHORT_DIGITS).collect(),
    }
}
