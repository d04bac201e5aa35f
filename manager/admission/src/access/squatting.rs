//! Keeps what a token has prepared from getting more rights through a later request of an administrator.
//!
//! A token can take a name first: that of an image, the port of a registry, or one that begins like those of a later
//! stack (`shop_pay_data` for `shop`). The allow-list can't refuse that, because nothing is wrong yet. So validation
//! applies these checks to the requests of all callers.

use std::collections::BTreeSet;

use skep_common::Hinted;
use skep_common::labels::{HostName, Value as _};
use skep_proto::STACK_LABEL;
use skep_proto::id::NetworkId;
use skep_proto::v1::{Annotations, ContainerSpec, GrantKind, Mount, MountType, NamedImage, Service, ServiceSpec};
use skep_state::State;

use super::claims::{may_be_equal, volume_names};
use super::images::{images, images_named, is_image_granted, registry_port, repository};
use super::owners::{Owners, has_deploy_tokens, has_prefix, is_granted, possible_specs, possible_tasks};

/// Refuses to run the build of a token with more than that token could have given it. A service keeps what it has.
pub(crate) fn check_images(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Hinted> {
    for wanted in images(spec) {
        if old.is_none_or(|old| !images(old.spec()).contains(&wanted)) {
            check_registry(state, spec, &wanted.image)?;
        }
        let name = repository(&wanted.image);
        let Some(builder) = restricted_stack(state, &name, &wanted) else { continue };
        let own = spec.annotations().stack().filter(|own| is_image_granted(state, own, &name));
        let owners = Owners::new(state, own.unwrap_or(builder));
        let is_kept = |old: &ServiceSpec| images(old).contains(&wanted) && owners.exceeds_token_rights(old);
        if owners.exceeds_token_rights(spec)
            && !is_image_granted(state, builder, &name)
            && !old.map(Service::spec).is_some_and(is_kept)
        {
            return Err(Hinted::new(
                format!(
                    "image {name} was built with a token of stack {builder}, but this service has privileges or \
                     objects that such a token can't have"
                ),
                format!(
                    "build it yourself, or trust those tokens with every service that uses the image: skep grant add \
                     {builder} --image {name}"
                ),
            ));
        }
    }
    Ok(())
}

/// The same for an image from a registry whose port the tokens of a stack have published.
fn check_registry(state: &State, spec: &ServiceSpec, image: &str) -> Result<(), Hinted> {
    let Some(port) = registry_port(state, image) else { return Ok(()) };
    let publishers =
        state.services().filter(|service| service.endpoint().ports.iter().any(|own| own.published_port == port));
    let is_risk = |stack: &&str| {
        has_deploy_tokens(state, stack)
            && !is_granted(state, stack, GrantKind::Port, |granted| granted == port.to_string())
            && Owners::new(state, stack).exceeds_token_rights(spec)
    };
    publishers.filter_map(|service| service.spec().annotations().stack()).find(is_risk).map_or(Ok(()), |stack| {
        Err(Hinted::new(
            format!("image {image} is pulled from node port {port}, which the tokens of stack {stack} control"),
            format!(
                "use another registry, or trust those tokens with every service that uses its images: skep grant \
             add {stack} --port {port}"
            ),
        ))
    })
}

/// The stack whose token may have made an image. An image that the state does not list counts, because old names are
/// forgotten.
fn restricted_stack<'a>(state: &'a State, name: &'a str, wanted: &ContainerSpec) -> Option<&'a str> {
    let id = format!("sha256:{}", wanted.image.trim_start_matches("sha256:"));
    let digest = skep_proto::image::digest(wanted);
    let has_digest = |image: &NamedImage| digest.is_some_and(|digest| image.digest == digest || image.id == digest);
    // Nodes find an image by its digest, whatever name is in front of it.
    let is_renamed = !images_named(state, name).any(has_digest);
    let mut built =
        state.image_names().flat_map(|known| known.images()).filter(|image| !image.restricted_stack.is_empty());
    if let Some(found) = built.find(|image| image.id.starts_with(&id) || is_renamed && has_digest(image)) {
        return Some(&found.restricted_stack);
    }
    let is_vouched = images_named(state, name)
        .any(|image| image.restricted_stack.is_empty() && Some(image.digest.as_str()) == digest);
    images_named(state, name)
        .map(|image| image.restricted_stack.as_str())
        .find(|stack| !stack.is_empty() && !is_vouched)
}

/// Refuses a stack's first use of a volume that has its prefix, if a stack with a shorter name has taken that volume.
pub(crate) fn check_volumes(state: &State, spec: &ServiceSpec) -> Result<(), Hinted> {
    let Some(stack) = spec.annotations().stack() else { return Ok(()) };
    let specs = || state.services().map(|service| service.spec());
    let is_shorter =
        |service: &Service| service.spec().annotations().stack().is_some_and(|other| is_shorter_prefix(other, stack));
    let tasks: Vec<_> = state
        .services()
        .filter(|service| is_shorter(service))
        .flat_map(|service| possible_tasks(state, service))
        .collect();
    for name in volume_names(spec.task()).filter(|name| has_prefix(name, stack, "_")) {
        let is_meant = |other: &str| may_be_equal(name, other);
        let mounts = tasks.iter().flat_map(|task| &task.container().mounts);
        let reports = state.all_node_facts().filter_map(|facts| facts.volumes.as_ref());
        let copies = reports.flat_map(|report| &report.present).filter(|(other, _)| is_meant(other));
        let mut owners = mounts
            .filter(|mount| is_meant(&mount.source))
            .filter_map(declaring_stack)
            .chain(copies.map(|(_, copy)| copy.stack.as_str()));
        let Some(other) = owners.find(|other| is_shorter_prefix(other, stack)) else { continue };
        let is_shared =
            [stack, other].iter().any(|party| is_granted(state, party, GrantKind::Volume, |granted| granted == name));
        let mut own = specs().filter(|own| own.annotations().stack() == Some(stack));
        if !is_shared && !own.any(|own| volume_names(own.task()).any(|used| used == name)) {
            return Err(Hinted::new(
                format!(
                    "volume {name} belongs to stack {other}, which could read and change the data of stack {stack}"
                ),
                format!("choose another name, or share the volume: skep grant add {stack} --volume {name}"),
            ));
        }
    }
    Ok(())
}

/// Refuses a service's first use of a secret or config that has its stack's prefix, if a restricted stack with a
/// shorter name has created it.
pub(crate) fn check_files(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Hinted> {
    let Some(stack) = spec.annotations().stack() else { return Ok(()) };
    let files = |spec: &ServiceSpec| -> Vec<Annotations> {
        let container = spec.task().container();
        let secrets =
            container.secrets.iter().filter_map(|secret| state.secret(secret.secret_id())?.spec().annotations.clone());
        let configs =
            container.configs.iter().filter_map(|config| state.config(config.config_id())?.spec().annotations.clone());
        secrets.chain(configs).collect()
    };
    for file in files(spec).iter().filter(|file| has_prefix(&file.name, stack, "_")) {
        let name = file.name_of_versions();
        if let Some(other) =
            file.stack().filter(|other| is_shorter_prefix(other, stack) && has_deploy_tokens(state, other))
            && old.is_none_or(|old| files(old.spec()).iter().all(|had| had.name_of_versions() != name))
        {
            return Err(Hinted::new(
                format!("{name} belongs to stack {other}, so holders of that stack's tokens may know its content"),
                "choose another name",
            ));
        }
    }
    Ok(())
}

/// Refuses to attach a service to a network of another stack, on which that stack's tokens have names that would
/// mislead it.
pub(crate) fn check_networks(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Hinted> {
    let is_new = |id: &&str| old.is_none_or(|old| old.spec().task().networks.iter().all(|had| had.target != *id));
    let added = spec.task().networks.iter().map(|attachment| attachment.target.as_str()).filter(is_new);
    for network in added.filter_map(|id| state.network(NetworkId::new(id))) {
        let other = network.spec().annotations().stack().filter(|other| spec.annotations().stack() != Some(other));
        let Some(other) = other.filter(|other| has_deploy_tokens(state, other)) else { continue };
        let owners = Owners::new(state, other);
        let mut specs = state
            .services()
            .flat_map(|service| possible_specs(service))
            .filter(|spec| spec.annotations().stack() == Some(other));
        if let Some(name) = specs.find_map(|own| owners.misleading_name(own, &network)) {
            return Err(Hinted::new(
                format!(
                    "on network {}, stack {other} already uses the name {name}, so its services would get that traffic",
                    network.name()
                ),
                "remove that alias, host name or group, or use a network of no stack with a grant",
            ));
        }
    }
    Ok(())
}

/// Refuses a new host name of which the tokens of another stack have a path without a grant. Its pages could read all
/// cookies.
pub(crate) fn check_hosts(state: &State, spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Hinted> {
    let hosts = |spec: &ServiceSpec| -> BTreeSet<HostName> {
        spec.http().iter().flat_map(|http| http.addresses()).map(|address| address.host).collect()
    };
    let added = &hosts(spec) - &old.map(|old| hosts(old.spec())).unwrap_or_default();
    if added.is_empty() {
        return Ok(());
    }
    for other in state.services().filter(|service| !service.removing).flat_map(|service| possible_specs(service)) {
        let stack = other.annotations().stack().filter(|stack| spec.annotations().stack() != Some(stack));
        let Some(stack) = stack.filter(|stack| has_deploy_tokens(state, stack)) else { continue };
        let is_granted = |host: &HostName| {
            is_granted(state, stack, GrantKind::Host, |text| {
                HostName::parse(text).is_ok_and(|granted| granted == *host || granted.covers(host))
            })
        };
        if let Some(host) = hosts(other).intersection(&added).find(|host| !is_granted(host)) {
            return Err(Hinted::new(
                format!(
                    "stack {stack} serves a path on {host} (now or after a rollback), so its tokens could read all \
                     cookies of that host"
                ),
                format!("remove it there, or share the name: skep grant add {stack} --host {host}"),
            ));
        }
    }
    Ok(())
}

/// Refuses to move a secret or config to a stack with a longer name. `docker stack deploy` updates one that exists, and
/// the services of its former stack would get the new content.
pub(crate) fn check_file(kind: &str, old: &Annotations, new: &Annotations) -> Result<(), Hinted> {
    match (old.stack(), new.stack()) {
        (Some(other), Some(stack)) if is_shorter_prefix(other, stack) => Err(Hinted::new(
            format!("{kind} {} exists already, and belongs to stack {other}", old.name),
            "choose another name",
        )),
        _ => Ok(()),
    }
}

/// Whether all names of `stack` begin like those of `other`.
fn is_shorter_prefix(other: &str, stack: &str) -> bool {
    !other.is_empty() && other != stack && has_prefix(&format!("{stack}_"), other, "_")
}

/// The stack that a mount makes the owner of its volume. An external volume has none.
fn declaring_stack(mount: &Mount) -> Option<&str> {
    let options = mount.volume.as_ref().filter(|_| mount.r#type() == MountType::Volume)?;
    options.labels.get(STACK_LABEL).map(String::as_str)
}
