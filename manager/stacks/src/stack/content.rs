//! The content of revisions, and the objects of the state that belong to a stack.

use std::sync::Arc;

use prost::Message;
use prost::bytes::Bytes;
use skep_domain::services::canonical::canonical;
use skep_domain::services::stack_of;
use skep_proto::id::{Id, StackRevisionId};
use skep_proto::v1::StackObjectKind as Kind;
use skep_proto::v1::{
    Annotations, Config, ConfigSpec, Driver, Meta, Network, Secret, SecretSpec, Service, ServiceSpec, StackDeployment,
    StackDocument, StackFile, StackNetwork, StackObject, StackRevision, StackService, object,
};
use skep_state::State;

use super::batch::COMMAND_BYTES;

/// One version of a secret or config. Stacks treat both in the same way.
#[derive(Clone, PartialEq)]
pub(super) struct FileVersion {
    pub(super) kind: Kind,
    pub(super) id: String,
    pub(super) meta: Option<Meta>,
    pub(super) annotations: Annotations,
    pub(super) data: Bytes,
    pub(super) templating: Option<Driver>,
}

impl FileVersion {
    pub(super) fn of_secret(Secret { id, meta, spec }: Secret) -> Self {
        let SecretSpec { annotations, data, templating } = spec.unwrap_or_default();
        Self { kind: Kind::Secret, id, meta, annotations: annotations.unwrap_or_default(), data, templating }
    }

    pub(super) fn of_config(Config { id, meta, spec }: Config) -> Self {
        let ConfigSpec { annotations, data, templating } = spec.unwrap_or_default();
        Self { kind: Kind::Config, id, meta, annotations: annotations.unwrap_or_default(), data, templating }
    }

    pub(super) fn by_id(state: &State, kind: Kind, id: &str) -> Option<Self> {
        if kind == Kind::Secret {
            state.secret(Id::new(id)).map(|secret| Self::of_secret(Arc::unwrap_or_clone(secret)))
        } else {
            state.config(Id::new(id)).map(|config| Self::of_config(Arc::unwrap_or_clone(config)))
        }
    }

    /// The version that has the name.
    pub(super) fn current(state: &State, kind: Kind, name: &str) -> Option<Self> {
        let found = if kind == Kind::Secret {
            Self::of_secret(Arc::unwrap_or_clone(state.find_secret(name).ok()?))
        } else {
            Self::of_config(Arc::unwrap_or_clone(state.find_config(name).ok()?))
        };
        (found.annotations.name == name).then_some(found)
    }

    /// The version without its name, which it keeps in a label.
    pub(super) fn into_former(mut self) -> Self {
        self.annotations.mark_former(&self.id);
        self
    }

    pub(super) fn object(&self) -> StackObject {
        StackObject::new(self.kind, self.annotations.name_of_versions())
    }
}

impl From<FileVersion> for object::Kind {
    fn from(FileVersion { kind, id, meta, annotations, data, templating }: FileVersion) -> Self {
        let annotations = Some(annotations);
        if kind == Kind::Secret {
            Secret { id, meta, spec: Some(SecretSpec { annotations, data, templating }) }.into()
        } else {
            Config { id, meta, spec: Some(ConfigSpec { annotations, data, templating }) }.into()
        }
    }
}

/// The service with exactly this name, unless it is being removed.
pub(super) fn service(state: &State, name: &str) -> Option<Arc<Service>> {
    state.find_service(name).ok().filter(|service| !service.removing && service.name() == name)
}

/// The network with exactly this name, unless it is being removed.
pub(super) fn network(state: &State, name: &str) -> Option<Arc<Network>> {
    state.find_network(name).ok().filter(|network| network.name() == name)
}

/// The objects that have the label of a stack: services, secrets, configs and networks, each by name. That is an order
/// in which they can be removed.
pub(super) fn members(state: &State, stack: &str) -> Vec<StackObject> {
    let is_own = |annotations: &Annotations| annotations.stack() == Some(stack) && !annotations.is_former_version();
    let sorted = |kind: Kind, mut names: Vec<&str>| -> Vec<StackObject> {
        names.sort_unstable();
        names.into_iter().map(|name| StackObject::new(kind, name)).collect()
    };
    let services = state.services().filter(|service| !service.removing && stack_of(service) == Some(stack));
    let secrets = state.secrets().filter(|secret| is_own(secret.spec().annotations()));
    let configs = state.configs().filter(|config| is_own(config.spec().annotations()));
    let networks = state.networks().filter(|network| !network.removing && is_own(network.spec().annotations()));
    [
        sorted(Kind::Service, services.map(|service| service.name()).collect()),
        sorted(Kind::Secret, secrets.map(|secret| secret.name()).collect()),
        sorted(Kind::Config, configs.map(|config| config.name()).collect()),
        sorted(Kind::Network, networks.map(|network| network.name()).collect()),
    ]
    .concat()
}

/// The content of a revision, with all its parts in one message.
pub(super) fn of(state: &State, deployment: &StackDeployment) -> StackRevision {
    let mut content = StackRevision::default();
    for part in deployment.parts.iter().filter_map(|id| state.stack_revision(StackRevisionId::new(id))) {
        content.services.extend_from_slice(&part.services);
        content.networks.extend_from_slice(&part.networks);
        content.files.extend_from_slice(&part.files);
    }
    content
}

/// The content that the files of a revision had, which is without its leftovers.
pub(super) fn defined(state: &State, deployment: &StackDeployment) -> StackRevision {
    let mut content = of(state, deployment);
    content.services.retain(|service| !service.is_leftover);
    content.networks.retain(|network| !network.is_leftover);
    content.files.retain(|file| !file.is_leftover);
    content
}

/// The names of the services that the files of a revision have, and that do not exist.
pub fn missing_services(state: &State, deployment: &StackDeployment) -> Vec<String> {
    let mut missing = Vec::new();
    for part in deployment.parts.iter().filter_map(|id| state.stack_revision(StackRevisionId::new(id))) {
        let names = part.services.iter().filter(|wanted| !wanted.is_leftover).map(|wanted| wanted.name());
        missing.extend(names.filter(|name| service(state, name).is_none()).map(str::to_owned));
    }
    missing
}

/// Splits a content into parts that each fit into a command. They replace what an earlier request has left under their
/// ids.
pub(super) fn split(state: &State, stack: &str, number: u64, content: StackRevision) -> Vec<StackRevision> {
    let one = StackRevision::default;
    let services = content.services.into_iter().map(|service| StackRevision { services: vec![service], ..one() });
    let networks = content.networks.into_iter().map(|network| StackRevision { networks: vec![network], ..one() });
    let files = content.files.into_iter().map(|file| StackRevision { files: vec![file], ..one() });
    let (mut parts, mut part, mut bytes) = (Vec::new(), one(), 0);
    for item in services.chain(networks).chain(files) {
        let size = item.encoded_len();
        if bytes > 0 && bytes + size > COMMAND_BYTES {
            parts.push(std::mem::take(&mut part));
            bytes = 0;
        }
        bytes += size;
        part.services.extend(item.services);
        part.networks.extend(item.networks);
        part.files.extend(item.files);
    }
    parts.push(part);
    for (at, part) in parts.iter_mut().enumerate() {
        part.id = if at == 0 { format!("{stack}/{number}") } else { format!("{stack}/{number}/{at}") };
        part.meta = state.stack_revision(part.id()).and_then(|old| old.meta);
        (part.stack, part.number) = (stack.to_owned(), number);
    }
    parts
}

/// The objects of a content, each with whether it is a leftover.
pub(super) fn objects(content: &StackRevision) -> Vec<(StackObject, bool)> {
    let services = content.services.iter().map(|service| (service_object(service), service.is_leftover));
    let networks = content.networks.iter().map(|network| (network_object(network), network.is_leftover));
    services.chain(networks).chain(content.files.iter().map(|file| (file_object(file), file.is_leftover))).collect()
}

fn service_object(service: &StackService) -> StackObject {
    StackObject::new(Kind::Service, service.name())
}

pub(super) fn network_object(network: &StackNetwork) -> StackObject {
    StackObject::new(Kind::Network, &network.spec().annotations().name)
}

pub(super) fn file_object(file: &StackFile) -> StackObject {
    StackObject::new(file.kind(), &file.annotations().name)
}

/// A content without some of its objects.
pub(super) fn without(mut content: StackRevision, skipped: &[StackObject]) -> StackRevision {
    content.services.retain(|service| !skipped.contains(&service_object(service)));
    content.networks.retain(|network| !skipped.contains(&network_object(network)));
    content.files.retain(|file| !skipped.contains(&file_object(file)));
    content
}

/// Whether two contents mean the same. A deployment leaves a service alone if only the form of its specification
/// differs, and that form depends on the order in which the steps become possible.
pub(super) fn is_same(one: StackRevision, other: &StackRevision) -> bool {
    let meaning = |mut content: StackRevision| {
        content.services.iter_mut().for_each(|service| service.spec = Some(canonical(service.spec())));
        content
    };
    meaning(one) == meaning(other.clone())
}

/// Gives the secrets and configs of a content the versions with these ids. Returns the objects that it has changed.
pub(super) fn use_versions(state: &State, content: &mut StackRevision, ids: &[String]) -> Vec<StackObject> {
    let mut changed = Vec::new();
    for version in versions(state, ids) {
        let object = version.object();
        if let Some(file) = content.files.iter_mut().find(|file| file_object(file) == object) {
            file.version_id = version.id;
            changed.push(object);
        }
    }
    changed
}

/// The versions of secrets and configs with these ids.
pub(super) fn versions(state: &State, ids: &[String]) -> Vec<FileVersion> {
    let find =
        |id: &String| [Kind::Secret, Kind::Config].into_iter().find_map(|kind| FileVersion::by_id(state, kind, id));
    ids.iter().filter_map(find).collect()
}

/// Adds objects to a content as they are in the state.
pub(super) fn capture(state: &State, content: &mut StackRevision, objects: &[StackObject], is_leftover: bool) {
    for object in objects {
        let name = &object.name;
        match object.kind() {
            Kind::Service => content.services.extend(service(state, name).map(|service| StackService {
                has_no_update_order: false,
                spec: Some(portable(state, service.spec())),
                depends_on: Vec::new(),
                is_leftover,
            })),
            Kind::Network => content
                .networks
                .extend(network(state, name).map(|network| StackNetwork { spec: network.spec.clone(), is_leftover })),
            kind @ (Kind::Secret | Kind::Config) => {
                content.files.extend(FileVersion::current(state, kind, name).map(|version| StackFile {
                    kind: kind.into(),
                    annotations: Some(version.annotations),
                    version_id: version.id,
                    is_leftover,
                }));
            }
        }
    }
}

/// The objects of a content as they are now. Another stack may have taken the name of one that was removed.
pub(super) fn present(state: &State, stack: &str, defined: &StackRevision) -> StackRevision {
    let own = members(state, stack);
    let mut wanted: Vec<StackObject> = objects(defined).into_iter().map(|(object, _)| object).collect();
    wanted.retain(|object| own.contains(object));
    let mut present = StackRevision::default();
    capture(state, &mut present, &wanted, false);
    for service in &mut present.services {
        let stored = defined.services.iter().find(|stored| stored.name() == service.name());
        service.depends_on = stored.map(|stored| stored.depends_on.clone()).unwrap_or_default();
    }
    present
}

/// The document that describes a content.
pub(super) fn document(state: &State, StackRevision { services, networks, files, .. }: StackRevision) -> StackDocument {
    let networks = networks.into_iter().filter_map(|network| network.spec).collect();
    let mut document = StackDocument { services, networks, ..StackDocument::default() };
    for version in files.iter().filter_map(|file| FileVersion::by_id(state, file.kind(), &file.version_id)) {
        let FileVersion { kind, annotations, data, templating, .. } = version;
        let annotations = Some(annotations);
        if kind == Kind::Secret {
            document.secrets.push(SecretSpec { annotations, data, templating });
        } else {
            document.configs.push(ConfigSpec { annotations, data, templating });
        }
    }
    document
}

/// A specification as a revision has it. It has names instead of ids, because an object that is pruned and restored
/// gets another id.
pub(super) fn portable(state: &State, spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    // Equal files give equal revisions under any load.
    if let Some(scaling) = spec.autoscaling() {
        spec.set_replicas(scaling.range.min());
    }
    let task = spec.task.get_or_insert_default();
    task.force_update = 0;
    for attachment in &mut task.networks {
        if let Some(network) = state.network(attachment.target()) {
            attachment.target = network.name().to_owned();
        }
    }
    let container = task.container.get_or_insert_default();
    container.secrets.iter_mut().for_each(|secret| secret.secret_id.clear());
    container.configs.iter_mut().for_each(|config| config.config_id.clear());
    spec
}

/// The secrets and configs that a specification uses, each with the id of its version.
pub(super) fn files_of(spec: &ServiceSpec) -> Vec<(StackObject, &str)> {
    let container = spec.task().container();
    let secrets = container
        .secrets
        .iter()
        .map(|secret| (StackObject::new(Kind::Secret, &secret.secret_name), &*secret.secret_id));
    let configs = container
        .configs
        .iter()
        .map(|config| (StackObject::new(Kind::Config, &config.config_name), &*config.config_id));
    secrets.chain(configs).collect()
}

/// Whether a specification has the name of a network, secret or config.
pub(super) fn names(spec: &ServiceSpec, object: &StackObject) -> bool {
    let is_routed = || spec.http().is_some_and(|http| http.secrets().any(|name| name == object.name));
    match object.kind() {
        Kind::Service => false,
        Kind::Network => spec.task().networks.iter().any(|used| used.target == object.name),
        kind @ (Kind::Secret | Kind::Config) => {
            files_of(spec).iter().any(|(used, _)| used == object) || kind == Kind::Secret && is_routed()
        }
    }
}
