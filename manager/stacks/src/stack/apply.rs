//! The steps of a deployment. The dry run and the leader both take them with these functions, so they can't disagree.

use std::sync::Arc;

use prost::Message;
use skep_admission::access::{Denial, Permit};
use skep_admission::validate;
use skep_domain::allocate::is_mesh;
use skep_domain::rollout::Rollout;
use skep_domain::services::canonical::{replaces_tasks, same_meaning};
use skep_domain::services::jobs::runs_once;
use skep_domain::{services, volumes};
use skep_plan::progress;
use skep_plan::secret_versions::runs_with_deployments;
use skep_proto::id::{NetworkId, ServiceId};
use skep_proto::network::is_encrypted;
use skep_proto::v1::{
    Annotations, MountType, Network, NetworkSpec, PortConfig, Rights, Service, ServiceSpec, StackFile, StackObject,
    StackObjectKind as Kind, StackRevision,
};
use skep_proto::{HOST_NETWORK, image};
use skep_state::State;

use super::batch::{COMMAND_BYTES, StepBatch, Stop};
use super::content::{self, FileVersion};
use super::error::Error;
use super::routes;
use super::takeover::{self, FormerWriter, writes};

/// What a deployment is to achieve.
#[derive(Clone, Copy)]
pub(super) struct Goal<'a> {
    /// The name of the stack.
    pub(super) stack: &'a str,
    /// The number of its revision.
    pub(super) revision: u64,
    /// The objects that it creates or updates.
    pub(super) content: &'a StackRevision,
    /// The objects that it removes.
    pub(super) removals: &'a [StackObject],
    pub(super) author: &'a str,
    /// The limits of the author. They are checked at each step, because a name may mean another object by then.
    pub(super) rights: Option<&'a Rights>,
    pub(super) is_rollback: bool,
    /// Only the digests of the content count. No user waits for it, so it must not undo or start anything else.
    pub(super) is_automatic_revision: bool,
}

impl Goal<'_> {
    /// Creates the missing networks, and gives each secret and config the version of the revision.
    pub(super) fn put_objects(&self, batch: &mut StepBatch, ids: &mut dyn FnMut() -> String) -> Result<(), Stop> {
        for wanted in &self.content.networks {
            let object = content::network_object(wanted);
            self.authorise(&batch.state, |permit| permit.check_network(wanted.spec()))?;
            if let Some(existing) = content::network(&batch.state, &object.name) {
                self.check_owner(&object, existing.spec().annotations())?;
                check_protection(&object, existing.spec(), wanted.spec())?;
                continue;
            }
            let network = validate::network(&batch.state, wanted.spec().clone(), NetworkId::new(&ids()));
            batch.put(&object, None, network.map_err(|why| invalid(&object, why))?)?;
        }
        self.content
            .files
            .iter()
            .filter(|_| !self.is_automatic_revision)
            .try_for_each(|file| self.put_file(batch, file))
    }

    fn put_file(&self, batch: &mut StepBatch, file: &StackFile) -> Result<(), Stop> {
        let object = content::file_object(file);
        let Some(wanted) = FileVersion::by_id(&batch.state, file.kind(), &file.version_id) else {
            let message = format!("the version of {object} that this revision uses no longer exists");
            return Err(Error::refused(message, "deploy the files of that revision again").into());
        };
        if let Some(current) = FileVersion::current(&batch.state, file.kind(), &object.name) {
            self.check_owner(&object, &current.annotations)?;
            if current.id != wanted.id {
                batch.put(&object, current.meta, current.into_former())?;
            }
        }
        if wanted.annotations != *file.annotations() {
            batch.put(&object, wanted.meta, FileVersion { annotations: file.annotations().clone(), ..wanted })?;
        }
        self.update_other_users(batch, &object, &file.version_id)
    }

    /// Gives a version to the services outside of the revision that use the secret or config, as `secret update` does.
    fn update_other_users(&self, batch: &mut StepBatch, file: &StackObject, id: &str) -> Result<(), Stop> {
        let is_outdated = |service: &&Arc<Service>| {
            !service.removing
                && !service.is_hidden()
                && content::files_of(service.spec()).iter().any(|(used, version)| used == file && *version != id)
                && self.spec_of(service.name()).is_none()
                && !runs_with_deployments(&batch.state, service)
                && !self.removals.contains(&service_object(service))
        };
        let users: Vec<Arc<Service>> = batch.state.services().filter(is_outdated).cloned().collect();
        for user in users {
            self.authorise(&batch.state, |permit| {
                permit.check_owner(user.spec().annotations())?;
                permit.check_service(user.spec())
            })?;
            let mut spec = user.spec().clone();
            for (_, version) in versions_mut(&mut spec).into_iter().filter(|(used, _)| used == file) {
                id.clone_into(version);
            }
            let spec = validate::service(&batch.state, spec, Some(&*user));
            self.put_changed(
                batch,
                spec.map_err(|why| invalid(&service_object(&user), why))?.update(&user, self.author),
            )?;
        }
        Ok(())
    }

    /// Creates or updates a service, unless it has this specification already. Returns the service.
    pub(super) fn put_service(
        &self,
        batch: &mut StepBatch,
        wanted: &ServiceSpec,
        ids: &mut dyn FnMut() -> String,
    ) -> Result<Arc<Service>, Stop> {
        let object = StackObject::new(Kind::Service, &wanted.annotations().name);
        let old = content::service(&batch.state, &object.name);
        let (mut spec, untouched) = self.spec_for_step(old.as_ref(), wanted);
        // A rollback may return to the revision of an administrator.
        if let Some(rights) = self.rights {
            Permit::new(&batch.state, rights).complete(&mut spec);
        }
        // Before the look-up too, so that its errors tell nothing about other stacks.
        self.authorise(&batch.state, |permit| permit.check_service(&spec))?;
        if let Some(untouched) = untouched {
            return Ok(untouched);
        }
        self.resolve(&batch.state, &mut spec).map_err(|why| invalid(&object, why))?;
        if let Some(old) = &old {
            self.check_owner(&object, old.spec().annotations())?;
            check_mode(&object, old.spec(), &spec)?;
            inherit(old.spec(), &mut spec);
            if self.is_rollback {
                volumes::stay_with_data(&batch.state, old.spec(), &mut spec);
            }
        }
        self.free_ports(batch, wanted)?;
        let spec = validate::service(&self.after_handovers(&batch.state, wanted), spec, old.as_deref())
            .map_err(|why| invalid(&object, why))?;
        self.authorise(&batch.state, |permit| permit.check_service(&spec))?;
        let next = match &old {
            None => {
                let has_run = self.is_rollback && runs_once(&spec);
                Some(Service { has_run, ..spec.into_service(ServiceId::new(&ids()), self.author) })
            }
            Some(old) => self.updated(batch, old, spec).map_err(|why| invalid(&object, why))?,
        };
        let resumed = || old.as_deref().filter(|old| old.is_yielding()).cloned();
        if let Some(next) = next.or_else(resumed) {
            self.put_changed(batch, Service { yields_to: String::new(), ..next })?;
        }
        Ok(content::service(&batch.state, &object.name).unwrap_or_default())
    }

    /// The specification for a step. In an automatic revision, that is the present one with the digest of `wanted`.
    /// Also returns the service if an automatic revision leaves it alone, because it has that digest.
    fn spec_for_step(&self, old: Option<&Arc<Service>>, wanted: &ServiceSpec) -> (ServiceSpec, Option<Arc<Service>>) {
        let Some(old) = old.filter(|_| self.is_automatic_revision) else { return (wanted.clone(), None) };
        let (mut spec, digest) = (old.spec().clone(), image::digest(wanted.task().container()));
        let has_digest = image::digest(spec.task().container()) == digest;
        if let Some(digest) = digest {
            image::set_digest(spec.task.get_or_insert_default().container.get_or_insert_default(), digest);
        }
        (spec, has_digest.then(|| Arc::clone(old)))
    }

    /// Stores a service that the author has changed.
    fn put_changed(&self, batch: &mut StepBatch, mut service: Service) -> Result<(), Stop> {
        service.of_token |= self.rights.is_some();
        let has_new_spec = batch.state.service(service.id()).is_none_or(|old| old.revision != service.revision);
        // A user of the stack's secrets may belong to another stack, and may change once for each of them.
        let is_first_change =
            services::stack_of(&service) == Some(self.stack) && service.stack_revision != self.revision;
        if has_new_spec && is_first_change {
            (service.stack_revision, service.deployed_revision) = (self.revision, service.revision);
        }
        put(batch, service)
    }

    /// A service with its new specification. `None`: it stays as it is.
    fn updated(
        &self,
        batch: &StepBatch,
        old: &Service,
        mut spec: validate::Valid<ServiceSpec>,
    ) -> Result<Option<Service>, validate::Error> {
        let has_stopped = has_stopped(&batch.state, old);
        let is_paused = matches!(Rollout::of(old), Rollout::Paused | Rollout::Blocked);
        if has_stopped && !is_paused && !self.is_rollback && !replaces_tasks(old.spec(), &spec) {
            // The user has deployed again, for example after the repair of what a job has failed on.
            let mut forced = spec.into_inner();
            let task = forced.task.get_or_insert_default();
            task.force_update = task.force_update.wrapping_add(1);
            spec = validate::service(&self.after_handovers(&batch.state, &forced), forced, Some(old))?;
        }
        if same_meaning(old.spec(), &spec) {
            return Ok((has_stopped && is_paused).then(|| Service { update_status: None, ..old.clone() }));
        }
        let returns = self.is_rollback && replaces_tasks(old.spec(), &spec);
        Ok(Some(if returns && runs_once(&spec) {
            // An old migration could damage what the new one has made.
            Service { has_run: true, ..spec.update(old, self.author) }
        } else if returns && spec.rollback.is_some() {
            spec.roll_back(old, self.author, batch.now)
        } else {
            // The default for rollbacks would stop the tasks first, also those that their updates start first.
            let mut next = spec.update(old, self.author);
            // Each deployment resumes a paused rollout, also one that only scales.
            next.update_status.take_if(|_| is_paused);
            next
        }))
    }

    /// The state against which a specification is validated. See [`routes::after_handovers`].
    fn after_handovers(&self, state: &State, wanted: &ServiceSpec) -> State {
        if wanted.task_http_port().is_none() {
            return state.clone();
        }
        routes::after_handovers(state, self.stack, |service| {
            (!self.is_leaving(service)).then(|| self.spec_of(service.name()).unwrap_or(service.spec()))
        })
    }

    /// Replaces names by ids. Validation would also take a missing name for the prefix of an id.
    fn resolve(&self, state: &State, spec: &mut ServiceSpec) -> Result<(), validate::Error> {
        let missing = |field: &str, object: &StackObject| validate::Error::NotFound {
            field: field.to_owned(),
            what: object.to_string(),
        };
        for (object, id) in versions_mut(spec) {
            let own = self.content.files.iter().find(|file| content::file_object(file) == object);
            let external = || FileVersion::current(state, object.kind(), &object.name).map(|version| version.id);
            let found = own.map(|file| file.version_id.clone()).or_else(external);
            *id = found.ok_or_else(|| missing("TaskTemplate.ContainerSpec", &object))?;
        }
        for attachment in &spec.task().networks {
            let name = attachment.target.as_str();
            let is_prefix = state.find_network(name).is_ok_and(|found| found.name() != name && found.id != name);
            if is_prefix && name != "host" && name != HOST_NETWORK {
                return Err(missing("TaskTemplate.Networks", &StackObject::new(Kind::Network, name)));
            }
        }
        Ok(())
    }

    /// Takes the ports of a specification from the services that would give them up later in this deployment.
    fn free_ports(&self, batch: &mut StepBatch, wanted: &ServiceSpec) -> Result<(), Stop> {
        let is_wanted = |port: &PortConfig| wanted.endpoint().ports.iter().any(|own| conflicts(own, port));
        for holder in self.port_holders(&batch.state, wanted) {
            let mut next = holder.as_ref().clone();
            if self.is_leaving(&holder) {
                next.removing = true;
            } else if let Some(later) = self.spec_of(holder.name()) {
                let stays_in_mesh = later.endpoint().ports.iter().any(is_mesh);
                next.endpoint.iter_mut().for_each(|endpoint| endpoint.ports.retain(|port| !is_wanted(port)));
                let ports = &mut next.spec.get_or_insert_default().endpoint.get_or_insert_default().ports;
                // Until its own step it gets any free port instead: without one, its tasks would be replaced.
                ports.retain(|port| !is_wanted(port) || stays_in_mesh && is_mesh(port));
                ports.iter_mut().filter(|port| is_wanted(port)).for_each(|port| port.published_port = 0);
            }
            put(batch, next)?;
        }
        Ok(())
    }

    /// The services whose ports a specification takes over.
    fn port_holders(&self, state: &State, wanted: &ServiceSpec) -> Vec<Arc<Service>> {
        let is_wanted = |port: &PortConfig| wanted.endpoint().ports.iter().any(|own| conflicts(own, port));
        let has_port = |spec: &ServiceSpec| spec.endpoint().ports.iter().any(is_wanted);
        let is_holder = |service: &&Arc<Service>| {
            !service.removing
                && has_port(service.spec())
                && service.name() != wanted.annotations().name
                && services::stack_of(service) == Some(self.stack)
                && (self.is_leaving(service) || self.spec_of(service.name()).is_some_and(|later| !has_port(later)))
        };
        state.services().filter(is_holder).cloned().collect()
    }

    /// The services that lose their data or a port in the step of a specification.
    pub(super) fn displaced(&self, state: &State, wanted: &ServiceSpec) -> Vec<Arc<Service>> {
        let writers = self.former_writers(state, wanted).into_iter().map(|writer| writer.service);
        writers.chain(self.port_holders(state, wanted)).collect()
    }

    /// Stops the services whose data a specification takes over. Returns one whose tasks have not stopped yet.
    pub(super) fn free_data(&self, batch: &mut StepBatch, wanted: &ServiceSpec) -> Result<Option<FormerWriter>, Stop> {
        let writers = self.former_writers(&batch.state, wanted);
        for FormerWriter { service, data } in writers.iter().filter(|writer| !writer.service.removing) {
            let mut next = service.as_ref().clone();
            // A migration must not be interrupted.
            if self.is_leaving(service) && (self.is_rollback || !runs_once(service.spec())) {
                next.removing = true;
            } else if takeover::is_writer(service, data) && takeover::has_to_yield(&batch.state, self.content, service)
            {
                next.yields_to.clone_from(&wanted.annotations().name);
            } else {
                continue;
            }
            put(batch, next)?;
        }
        Ok(writers.into_iter().next())
    }

    /// The services whose data a specification takes over.
    pub(super) fn former_writers(&self, state: &State, wanted: &ServiceSpec) -> Vec<FormerWriter> {
        takeover::former_writers(state, self.stack, wanted, |service, data| {
            self.is_leaving(service) || self.spec_of(service.name()).is_some_and(|later| !writes(later, data))
        })
    }

    fn is_leaving(&self, service: &Service) -> bool {
        service.removing || self.removals.contains(&service_object(service))
    }

    pub(super) fn spec_of(&self, service: &str) -> Option<&ServiceSpec> {
        self.content.services.iter().find(|other| other.name() == service).map(|found| found.spec())
    }

    fn authorise(&self, state: &State, check: impl FnOnce(&Permit) -> Result<(), Denial>) -> Result<(), Error> {
        Ok(self.rights.map_or(Ok(()), |rights| check(&Permit::new(state, rights)))?)
    }

    /// Refuses to change an object of another stack, or of none.
    fn check_owner(&self, object: &StackObject, existing: &Annotations) -> Result<(), Error> {
        let owner = match existing.stack() {
            Some(stack) if stack == self.stack => return Ok(()),
            Some(stack) => format!("stack {stack}"),
            None => "no stack".to_owned(),
        };
        let hint = match object.kind() {
            Kind::Service => "remove that service, or choose another name",
            Kind::Network | Kind::Secret | Kind::Config => "declare it as external, or choose another name",
        };
        Err(Error::refused(format!("{object} already exists and belongs to {owner}"), hint))
    }
}

/// Removes an object of a stack. If a service or container uses it, it stays, and the result says so.
pub(super) fn remove(batch: &mut StepBatch, stack: &str, object: &StackObject) -> Result<Option<String>, Stop> {
    let is_own = |annotations: &Annotations| annotations.stack() == Some(stack);
    let stays = |state: &State, uses: &dyn Fn(&ServiceSpec) -> bool| {
        let mut users = state.services().filter(|service| !service.removing && uses(service.spec()));
        let user = users.find(|service| !skep_domain::one_off::is_orphan(state, service))?;
        Some(match user.attached_container() {
            Some(container) => format!("{object} was not removed: container {container:.12} uses it"),
            None => format!("{object} was not removed: service {} uses it", user.name()),
        })
    };
    match object.kind() {
        Kind::Service => {
            let found = content::service(&batch.state, &object.name);
            if let Some(service) = found.filter(|service| is_own(service.spec().annotations())) {
                put(batch, Service { removing: true, ..service.as_ref().clone() })?;
            }
        }
        Kind::Network => {
            let found = content::network(&batch.state, &object.name);
            let Some(network) = found.filter(|network| is_own(network.spec().annotations())) else { return Ok(None) };
            let uses = |spec: &ServiceSpec| spec.task().networks.iter().any(|used| used.target == network.id);
            if let Some(text) = stays(&batch.state, &uses) {
                return Ok(Some(text));
            }
            batch.put(object, network.meta, Network { removing: true, ..network.as_ref().clone() })?;
        }
        kind @ (Kind::Secret | Kind::Config) => {
            let found = FileVersion::current(&batch.state, kind, &object.name);
            let Some(version) = found.filter(|version| is_own(&version.annotations)) else { return Ok(None) };
            let uses = |spec: &ServiceSpec| content::names(spec, object);
            if let Some(text) = stays(&batch.state, &uses) {
                return Ok(Some(text));
            }
            // The version is removed when no task and no kept revision needs it.
            batch.put(object, version.meta, version.into_former())?;
        }
    }
    Ok(None)
}

/// Whether a service does not converge further without a user.
pub(super) fn has_stopped(state: &State, service: &Service) -> bool {
    !service.is_yielding()
        && state.settings(service).schedule.is_none()
        && !progress::of(state, service).stopped.is_empty()
}

pub(super) fn put(batch: &mut StepBatch, mut service: Service) -> Result<(), Stop> {
    // The allocator would release the ports one round later, and another service may need them in this command.
    let wanted = service.spec().endpoint().ports.clone();
    let is_wanted = |existing: &PortConfig| {
        let is_same = |port: &PortConfig| match port.published_port {
            0 => port.target_port == existing.target_port,
            number => number == existing.published_port,
        };
        wanted.iter().any(|port| port.protocol == existing.protocol && is_same(port))
    };
    if let Some(endpoint) = &mut service.endpoint {
        endpoint.ports.retain(is_wanted);
    }
    // A large specification leaves no room for all earlier ones. The margin is for the action around the service.
    while service.encoded_len() + 64 > COMMAND_BYTES && service.history.pop().is_some() {}
    batch.put(&service_object(&service), service.meta, service)
}

/// Copies what is not a part of the user's files from the present specification, so that it is no difference.
fn inherit(old: &ServiceSpec, spec: &mut ServiceSpec) {
    let task = spec.task.get_or_insert_default();
    task.force_update = old.task().force_update;
    let mounts = task.container.iter_mut().flat_map(|container| &mut container.mounts);
    for mount in mounts.filter(|mount| mount.r#type() == MountType::Bind) {
        // Clients set it for a directory that is missing, and so for the first deployment only.
        let mut before = old.task().container().mounts.iter();
        if let Some(before) = before.find(|former| former.source == mount.source && former.target == mount.target) {
            mount.create_source |= before.create_source;
        }
    }
}

/// The secrets and configs that a specification uses, each with the place for the id of its version.
fn versions_mut(spec: &mut ServiceSpec) -> Vec<(StackObject, &mut String)> {
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return Vec::new() };
    let secrets = container.secrets.iter_mut();
    let secrets = secrets.map(|secret| (StackObject::new(Kind::Secret, &secret.secret_name), &mut secret.secret_id));
    let configs = container.configs.iter_mut();
    secrets
        .chain(configs.map(|config| (StackObject::new(Kind::Config, &config.config_name), &mut config.config_id)))
        .collect()
}

/// Refuses another mode. Validation would too, with a hint that does not fit a stack.
fn check_mode(object: &StackObject, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), Error> {
    if (old.is_job(), old.is_global()) == (new.is_job(), new.is_global()) {
        return Ok(());
    }
    let hint = format!("remove it with \"skep service rm {}\" first, or give it another name in the file", object.name);
    Err(Error::refused(format!("can't change the mode (replicated, global or job) of the existing {object}"), hint))
}

/// Refuses a network that lacks a protection which the revision asks for.
fn check_protection(object: &StackObject, existing: &NetworkSpec, wanted: &NetworkSpec) -> Result<(), Error> {
    let encrypts = |spec: &NetworkSpec| is_encrypted(&spec.driver().options);
    let missing = if wanted.internal && !existing.internal {
        "internal"
    } else if encrypts(wanted) && !encrypts(existing) {
        "encrypted"
    } else {
        return Ok(());
    };
    let message = format!("{object} exists and is not {missing}; an existing network can't be changed");
    Err(Error::refused(message, "give the network another name in the file"))
}

fn conflicts(a: &PortConfig, b: &PortConfig) -> bool {
    a.published_port != 0
        && (a.published_port, a.protocol) == (b.published_port, b.protocol)
        && (is_mesh(a) || is_mesh(b))
}

fn service_object(service: &Service) -> StackObject {
    StackObject::new(Kind::Service, service.name())
}

pub(super) fn invalid(object: &StackObject, why: validate::Error) -> Error {
    Error::Object { object: object.clone(), why }
}
