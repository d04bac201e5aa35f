//! Finds the images that services use.

use std::collections::BTreeSet;

use skep_proto::image;
use skep_proto::v1::{ContainerSpec, ServiceSpec};
use skep_state::State;

/// The images of services, of their previous specifications, and of the kept revisions of stacks. Each is given by its
/// digest, or by its name if the specification has no digest.
pub fn used(state: &State) -> BTreeSet<String> {
    let of_services = state.services().flat_map(|service| service.spec.iter().chain(&service.previous_spec));
    let of_stacks = state.stack_revisions().flat_map(|revision| &revision.services).flat_map(|service| &service.spec);
    let containers = of_services.chain(of_stacks).filter_map(|spec: &ServiceSpec| spec.task().container.as_ref());
    containers.flat_map(references).collect()
}

/// The digest of each image of a container, or else its name.
pub fn references(container: &ContainerSpec) -> impl Iterator<Item = String> + use<> {
    let reference =
        |spec: ContainerSpec| image::digest(&spec).map_or_else(|| image::tagged_name(&spec.image), str::to_owned);
    image::all(container).into_iter().map(reference)
}
