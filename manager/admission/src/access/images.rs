//! Which images a stack may run, and which names it may give to its builds.
//!
//! Nodes share their images, and find them by name, id or digest without credentials. So each of these ways is checked.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_common::Hinted;
use skep_common::reach::is_node_only;
use skep_domain::tags::registry_host;
use skep_proto::image::{self, tagged_name};
use skep_proto::v1::{ContainerSpec, GrantKind, ImageTrust, NamedImage, ServiceSpec};
use skep_state::State;

use super::denial::{Denial, Right};
use super::owners::{Owners, has_deploy_tokens, has_prefix, is_granted};
use super::permit::Permit;
use super::records::missing;

/// What follows the name of a stack in the names of its images. Not `/`: `grafana/loki` is not the image of a stack
/// `grafana`.
const SEPARATORS: &str = "-_";
/// The most names of one build, and the most names without tags that the tokens of a stack build. The swarm stores a
/// limited number of names, and with a forgotten one it would forget who has built the image.
const MAX_BUILD_NAMES: usize = 20;
const MAX_REPOSITORIES: usize = 100;

/// What remains to be checked about an image outside of the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ImageSource {
    /// Nothing: it was granted, or the stack runs it already.
    Trusted,
    /// The name of its registry must not lead to a node.
    Public,
    /// Its registry also has to confirm it for the caller: another stack pulls it with credentials, or the digest may
    /// be that of another image.
    Unconfirmed,
}

impl Permit {
    /// Checks an image that a stack wants to run or to build on.
    pub fn check_image(&self, stack: &str, name: &str) -> Result<ImageSource, Denial> {
        skep_domain::interrupt::checkpoint();
        Owners::new(&self.state, stack)
            .check_image(&ContainerSpec { image: name.to_owned(), ..ContainerSpec::default() })
    }

    /// Whether an administrator has granted an image, and with it the address of its registry.
    pub fn is_image_granted(&self, stack: &str, name: &str) -> bool {
        is_image_granted(&self.state, stack, &repository(name))
    }

    /// Whether one of the caller's stacks has a grant for an image.
    pub fn has_image_grant(&self, name: &str) -> bool {
        let mut stacks = self.state.all_stack_grants().map(|grants| &grants.id);
        stacks.any(|stack| self.require(Right::Deploy, stack).is_ok() && self.is_image_granted(stack, name))
    }

    /// Whether one of the caller's stacks has a grant for some image of a registry, which is a host and perhaps a port.
    pub fn has_registry_grant(&self, registry: &str) -> bool {
        let start = format!("{registry}/");
        let is_there = |pattern: &str| pattern.starts_with(&start) || matches(pattern, &start);
        let mut stacks = self.state.all_stack_grants().map(|grants| &grants.id);
        stacks.any(|stack| {
            self.require(Right::Deploy, stack).is_ok() && is_granted(&self.state, stack, GrantKind::Image, is_there)
        })
    }

    /// Whether an address is that of a node, or reachable from nodes only.
    pub fn is_of_nodes(&self, address: IpAddr) -> bool {
        is_of_nodes(&self.state, address)
    }

    /// The stack for which the caller may build an image with these names. `stack`: the one that the request names, or
    /// empty.
    pub fn check_build(&self, stack: &str, names: &[String]) -> Result<String, Denial> {
        if names.len() > MAX_BUILD_NAMES {
            return Err(Denial::reserved(
                format_args!("a build with more than {MAX_BUILD_NAMES} names"),
                "use fewer tags",
            ));
        }
        let candidates = if stack.is_empty() { self.rights.stacks.clone() } else { vec![stack.to_owned()] };
        let mut result = Err(Denial::reserved("a build outside of a stack", "build with \"skep stack deploy\""));
        for stack in candidates {
            self.require(Right::Deploy, &stack)?;
            let owners = Owners::new(&self.state, &stack);
            result = result
                .or_else(|_| names.iter().try_for_each(|name| owners.check_new_image(name)).map(|()| stack.clone()));
        }
        result
    }
}

impl Owners<'_> {
    /// Checks the image of a container.
    pub(super) fn check_image(&self, wanted: &ContainerSpec) -> Result<ImageSource, Denial> {
        skep_domain::interrupt::checkpoint();
        let (name, digest) = (repository(&wanted.image), image::digest(wanted));
        let given = wanted.image.trim();
        if name == "sha256" {
            return Err(Denial::reserved(format_args!("the image ID {given}"), "use a name with a tag"));
        }
        if given.chars().all(|character| character.is_ascii_hexdigit()) && !wanted.image.is_empty() {
            let hint = format!("if it is a name, write {given}:latest");
            return Err(Denial::Forbidden(Hinted::new(format!("{given} looks like an image ID"), hint)));
        }
        let is_granted = self.is_granted(GrantKind::Image, |pattern| matches(pattern, &name));
        let is_same = |other: &ContainerSpec| {
            repository(&other.image) == name && digest.is_some() && image::digest(other) == digest
        };
        let mut own = self.own_specs().map(|spec| spec.task().container());
        if self.own_specs().any(|spec| is_same(spec.task().container())) {
            return Ok(ImageSource::Trusted);
        }
        let has_digest = |image: &NamedImage| digest.is_some_and(|digest| image.digest == digest || image.id == digest);
        // Under another name, a build would be read, or would stand in for the image of that name.
        let is_recorded = self.images_named(&name).any(has_digest);
        let is_renamed = !is_recorded
            && self
                .state
                .image_names()
                .flat_map(|known| known.images())
                .any(|named| !named.in_registry && has_digest(named));
        if self.lacks_image_grant(&name) || is_renamed {
            return Err(missing(self.stack, GrantKind::Image, &name));
        }
        let is_built =
            self.images_named(&name).next().is_some() && self.images_named(&name).all(|image| !image.in_registry);
        let is_private = || {
            self.images_named(&name)
                .any(|named| named.in_registry && !named.stack.is_empty() && named.stack != self.stack)
                || self
                    .foreign_specs()
                    .flat_map(images)
                    .any(|other| !other.registry_auth.is_empty() && repository(&other.image) == name)
        };
        Ok(if digest.is_some() && !is_recorded {
            ImageSource::Unconfirmed
        } else if is_granted || own.any(|own| own.image == wanted.image && image::digest(own).is_some()) {
            ImageSource::Trusted
        } else if !is_built && is_private() {
            ImageSource::Unconfirmed
        } else {
            ImageSource::Public
        })
    }

    /// Nodes find a mounted image without a digest by its name, at each start. A later stack can give any name to a
    /// build, also one with this stack's prefix.
    pub(super) fn check_mounted_images(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        let unpinned = images(spec).into_iter().skip(1).filter(|image| image::digest(image).is_none());
        let mut names = unpinned.map(|image| repository(&image.image));
        names.find(|name| !is_image_granted(self.state, self.stack, name)).map_or(Ok(()), |name| {
            Err(Denial::reserved(
                format_args!("a mount of image {name} without a digest"),
                "add its digest to the name",
            ))
        })
    }

    /// Whether the images of a name need a grant that the stack does not have.
    pub(super) fn lacks_image_grant(&self, name: &str) -> bool {
        (self.is_foreign_image(name) || has_registry_on_nodes(self.state, name))
            && !is_image_granted(self.state, self.stack, name)
    }

    /// Whether the images of a name are those of another stack.
    fn is_foreign_image(&self, name: &str) -> bool {
        let built = self.images_named(name).filter(|image| !image.in_registry);
        let mut builders = built.map(|image| &image.stack).filter(|stack| !stack.is_empty()).peekable();
        if builders.peek().is_some() {
            return builders.any(|stack| stack != self.stack);
        }
        !name.contains('/') && self.is_foreign_name(name, SEPARATORS)
            || self.images_named(name).any(|image| !image.in_registry)
                && self.is_granted_to_other(GrantKind::Image, |pattern| matches(pattern, name))
    }

    /// A name decides what all stacks run under it, so a build gets only names that no other stack can mean.
    fn check_new_image(&self, name: &str) -> Result<(), Denial> {
        let name = repository(name);
        let built =
            self.state.image_names().filter(|known| known.images().any(|named| named.restricted_stack == self.stack));
        let built: BTreeSet<String> = built.map(|known| repository(&known.id)).collect();
        if built.len() >= MAX_REPOSITORIES && !built.contains(&name) {
            let what = format_args!("a build with more than {MAX_REPOSITORIES} image names in stack {}", self.stack);
            return Err(Denial::reserved(what, "use tags of the names that it has"));
        }
        let is_own = has_prefix(&name, self.stack, SEPARATORS)
            && !name.contains('/')
            && !self.is_foreign_image(&name)
            && !self.is_of_administrator(&name)
            && !self.is_granted_to_other(GrantKind::Image, |pattern| matches(pattern, &name))
            && !self.foreign_specs().flat_map(images).any(|other| repository(&other.image) == name);
        if is_own || self.is_granted(GrantKind::Image, |pattern| matches(pattern, &name)) {
            Ok(())
        } else {
            Err(missing(self.stack, GrantKind::Image, &name))
        }
    }

    /// Whether an administrator has built an image outside of all stacks, or uses it without a digest in this stack,
    /// with more than a token may have. The next task would give those rights to a new image with that name.
    fn is_of_administrator(&self, name: &str) -> bool {
        let revisions = self.state.stack_revisions().filter(|part| part.stack == self.stack);
        let specs = self.own_specs().chain(revisions.flat_map(|part| &part.services).map(|service| service.spec()));
        let mut users = specs.filter(|spec| {
            images(spec).iter().any(|used| repository(&used.image) == name && image::digest(used).is_none())
        });
        self.images_named(name).any(|image| image.stack.is_empty() && !image.in_registry)
            || users.any(|spec| self.exceeds_token_rights(spec))
    }

    fn images_named(&self, name: &str) -> impl Iterator<Item = &NamedImage> {
        images_named(self.state, name)
    }
}

/// The images that have or had a name, with any tag.
pub(super) fn images_named<'a>(state: &'a State, name: &str) -> impl Iterator<Item = &'a NamedImage> {
    state
        .image_names()
        .filter(move |known| known.id.rsplit_once(':').is_some_and(|(known, _)| known == name))
        .flat_map(|known| known.images())
}

/// Whether a stack has a grant for a name without a tag.
pub(super) fn is_image_granted(state: &State, stack: &str, name: &str) -> bool {
    is_granted(state, stack, GrantKind::Image, |pattern| matches(pattern, name))
}

fn is_of_nodes(state: &State, address: IpAddr) -> bool {
    is_node_only(address)
        || skep_domain::routing::floating::of(state)
            .is_some_and(|floating| floating.address.parse() == Ok(address.to_canonical()))
        || state.nodes().any(|node| skep_domain::nodes::addresses(node).contains(&address.to_canonical()))
}

fn has_registry_on_nodes(state: &State, image: &str) -> bool {
    registry_host(image)
        .is_some_and(|host| host == "localhost" || host.parse().is_ok_and(|address| is_of_nodes(state, address)))
}

/// What a node may assume about the image `NAME@DIGEST`. An image that the state does not have gets no trust.
pub fn image_trust(state: &State, pinned: &str) -> ImageTrust {
    let (name, digest) = (repository(pinned), pinned.split_once('@').map_or("", |(_, digest)| digest));
    let services = state.services().filter(|service| !service.of_token);
    let revisions = state.stack_revisions().filter(|part| !has_deploy_tokens(state, &part.stack));
    let is_of_administrator = services
        .flat_map(|service| service.spec.iter().chain(&service.previous_spec))
        .chain(revisions.flat_map(|part| &part.services).map(|service| service.spec()))
        .flat_map(images)
        .any(|used| image::digest(&used) == Some(digest) && repository(&used.image) == name);
    let is_built =
        images_named(state, &name).any(|named| !named.in_registry && (named.digest == digest || named.id == digest));
    let uses_grant = |spec: &ServiceSpec| {
        spec.annotations().stack().is_some_and(|stack| is_image_granted(state, stack, &name))
            && images(spec).iter().any(|used| repository(&used.image) == name)
    };
    let may_lead_to_nodes = is_of_administrator
        || has_registry_on_nodes(state, &name)
        || state.services().flat_map(|service| service.spec.iter().chain(&service.previous_spec)).any(uses_grant);
    let nodes = state.nodes().take_while(|_| !may_lead_to_nodes);
    let addresses: BTreeSet<_> = nodes.flat_map(|node| skep_domain::nodes::addresses(node)).collect();
    ImageTrust {
        digest_suffices: is_of_administrator || is_built,
        may_lead_to_nodes,
        node_addresses: addresses.iter().map(IpAddr::to_string).collect(),
    }
}

/// The port of an image's registry, if that is on the nodes. A service that publishes the port decides what the image
/// is.
pub(super) fn registry_port(state: &State, image: &str) -> Option<u32> {
    let port = image.split_once('/')?.0.rsplit_once(':')?.1.parse().ok();
    port.filter(|_| has_registry_on_nodes(state, image))
}

/// The name of an image without its tag and digest.
pub fn repository(image: &str) -> String {
    let tagged = tagged_name(image.trim());
    tagged.rsplit_once(':').map_or(tagged.as_str(), |(name, _)| name).to_owned()
}

pub(super) fn matches(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
}

/// The image of a service, and those that it mounts.
pub(super) fn images(spec: &ServiceSpec) -> Vec<ContainerSpec> {
    image::all(spec.task().container())
}
