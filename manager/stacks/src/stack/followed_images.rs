//! Chooses the digests of the image names that a stack follows, for the request of a user or a commit.
//!
//! One service with the label `skep.image.follow` makes its stack follow a name. Other services and jobs with that name
//! usually have the same code, so they keep their digests with it, and get new ones with it.

use std::collections::{BTreeMap, BTreeSet};

use skep_common::labels::IMAGE_FOLLOW;
use skep_proto::id::ImageNameId;
use skep_proto::image;
use skep_proto::v1::{ContainerSpec, DeployStackRequest, Stack, StackDeployment, StackRevision, StackService};
use skep_state::State;

use super::error::Error;
use super::{content, history};

/// By the name of an image, and then by that of a service.
type ContainersByImage<'a> = BTreeMap<String, BTreeMap<&'a str, &'a ContainerSpec>>;

/// Replaces what the tags mean now by the digests that the stack has, so that a request shortens no delay.
///
/// # Errors
/// The request is for a commit, and an automatic revision or an edit has begun since the Git sync service got it. A
/// commit has one attempt, and would fail with that image or setting.
pub(super) fn keep_digests(
    state: &State,
    stack: &Stack,
    request: &DeployStackRequest,
    given: &mut StackRevision,
) -> Result<(), Error> {
    if request.attempt != 0 && stack.deploying().is_some_and(history::delays_commits) {
        let message =
            format!("stack {} is deploying a new image or setting, so the Git commit can't be deployed yet", stack.id);
        return Err(Error::refused(message, format!("skep stack wait {}", stack.id)));
    }
    let mut names = followed_names(state, given);
    if names.is_empty() {
        return Ok(());
    }
    let content_of = |revision: Option<&StackDeployment>| {
        revision.map(|deployment| content::of(state, deployment)).unwrap_or_default()
    };
    let (newest, good) =
        (content_of(stack.newest()), content_of(stack.deployments.iter().find(|deployment| deployment.is_good())));
    let mut present = StackRevision::default();
    content::capture(state, &mut present, &content::members(state, &stack.id), false);
    let [newest, good, present] = [&newest, &good, &present].map(containers);
    let is_deploying = stack.deploying().is_some();
    // The request may bring the correction of an image that has failed, or has never worked.
    names.retain(|name| match (newest.get(name), good.get(name)) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(newest), Some(good)) => is_deploying || digests(newest).is_subset(&digests(good)),
    });
    // A deployment in progress may not have taken all its steps.
    let kept = if is_deploying { newest } else { present };
    for service in &mut given.services {
        let name = image_name(service).filter(|name| names.contains(name));
        let Some(alike) = name.and_then(|name| kept.get(&name)) else { continue };
        let own = alike.get(service.name()).copied();
        let task = service.spec.get_or_insert_default().task.get_or_insert_default();
        let container = task.container.get_or_insert_default();
        if let Some(own) = own {
            container.image.clone_from(&own.image);
            container.image_digest.clone_from(&own.image_digest);
        } else if let Some(digest) = alike.values().find_map(|other| image::digest(other)) {
            image::set_digest(container, digest);
        }
    }
    Ok(())
}

/// A content without the digests that automatic revisions change.
pub(super) fn without_digests(state: &State, mut content: StackRevision) -> StackRevision {
    let names = followed_names(state, &content);
    for service in
        content.services.iter_mut().filter(|service| image_name(service).is_some_and(|name| names.contains(&name)))
    {
        let task = service.spec.get_or_insert_default().task.get_or_insert_default();
        image::set_digest(task.container.get_or_insert_default(), "");
    }
    content
}

/// The image names that a content follows. Builds of the swarm are not followed.
fn followed_names(state: &State, content: &StackRevision) -> BTreeSet<String> {
    let names = content.services.iter().filter(|service| has_label(service)).filter_map(image_name);
    names.filter(|name| !state.image_name(ImageNameId::new(name)).is_some_and(|known| known.is_built())).collect()
}

/// Whether a service has no delay of its own, and gets a new digest with the first one that follows this name.
pub(super) fn is_companion(service: &StackService, name: &str) -> bool {
    !has_label(service) && image_name(service).is_some_and(|own| own == name)
}

/// Whether a service follows its tag.
pub(super) fn has_label(service: &StackService) -> bool {
    IMAGE_FOLLOW.read(&service.spec().annotations().labels).is_some()
}

/// The name of a service's image. `None`: it is pinned to a digest.
fn image_name(service: &StackService) -> Option<String> {
    let name = &service.spec().task().container().image;
    (has_label(service) || !name.contains('@')).then(|| image::tagged_name(name))
}

/// The containers whose images are resolved, and not pinned.
fn containers(content: &StackRevision) -> ContainersByImage<'_> {
    let mut found = ContainersByImage::new();
    for service in &content.services {
        let container = service.spec().task().container();
        if let Some(name) = image_name(service).filter(|_| image::digest(container).is_some()) {
            found.entry(name).or_default().insert(service.name(), container);
        }
    }
    found
}

fn digests<'a>(containers: &BTreeMap<&str, &'a ContainerSpec>) -> BTreeSet<&'a str> {
    containers.values().copied().filter_map(image::digest).collect()
}
