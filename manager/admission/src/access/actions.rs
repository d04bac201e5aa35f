//! Checks changes: the specifications in a request, and the objects that its command would store.

use skep_common::labels::{Labels, SOCKET_STACKS};
use skep_proto::STACK_LABEL;
use skep_proto::id::Id;
use skep_proto::v1::{
    Action, Annotations, FailureAction, GrantKind, MountType, NetworkSpec, Object, ObjectKind, Service, ServiceSpec,
    StackDocument, TaskSpec, action, object,
};

use super::claims::{may_be_equal, volume_names};
use super::denial::{Denial, Right};
use super::owners::{Owners, has_prefix, possible_specs, possible_tasks};
use super::permit::{Permit, socket_rights};
use super::records::missing;
use super::{fields, images};

impl Permit {
    /// Whether the caller's stacks still have all grants that they had in an earlier state.
    pub fn keeps_grants_of(&self, earlier: &Self) -> bool {
        earlier.state.all_stack_grants().filter(|old| self.sees(Some(&old.id))).all(|old| {
            let new = self.state.all_stack_grants().find(|new| new.id == old.id);
            old.grants.iter().all(|grant| new.is_some_and(|new| new.grants.contains(grant)))
        })
    }

    /// Gives an object without a stack to the caller's stack with which its name begins.
    pub fn assign_stack(&self, annotations: &mut Annotations) {
        let stacks = self.rights.stacks.iter().filter(|stack| has_prefix(&annotations.name, stack, "_"));
        if let Some(stack) = stacks.max_by_key(|stack| stack.len()).filter(|_| annotations.stack().is_none()) {
            annotations.set_stack(stack);
        }
    }

    /// Adapts what clients put into a specification by themselves. A service loses its short name on the networks of
    /// others, where `db` must keep its meaning. Its volumes get the stack's label, by which they are recognised after
    /// the service is gone.
    pub fn complete(&self, spec: &mut ServiceSpec) {
        let annotations = spec.annotations().clone();
        let (Some(stack), Some(task)) = (annotations.stack(), &mut spec.task) else { return };
        for attachment in &mut task.networks {
            if self
                .state
                .find_network(&attachment.target)
                .is_ok_and(|network| network.spec().annotations().stack() != Some(stack))
            {
                attachment.aliases.retain(|alias| format!("{stack}_{alias}") != annotations.name);
            }
        }
        let mounts = task.container.iter_mut().flat_map(|container| &mut container.mounts);
        for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume && has_prefix(&mount.source, stack, "_"))
        {
            mount
                .volume
                .get_or_insert_default()
                .labels
                .entry(STACK_LABEL.to_owned())
                .or_insert_with(|| stack.to_owned());
        }
    }

    /// The allow-list for a service. Its references may be names or ids.
    pub fn check_service(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        let existing = self.state.find_service(&spec.annotations().name).ok();
        let owners = self.check_name(
            ObjectKind::Service,
            spec.annotations(),
            existing.as_ref().map(|service| service.spec().annotations()),
        )?;
        fields::lengths(spec)?;
        fields::service(spec, owners.stack)?;
        self.check_socket(&spec.annotations().labels, owners.stack)?;
        self.check_socket(&spec.task().container().labels, owners.stack)?;
        owners.check_contents(spec.task())?;
        self.check_fed_services(&owners, spec.task(), &spec.annotations().name)?;
        if spec.update.is_some_and(|update| update.failure_action() == FailureAction::Rollback)
            && existing
                .iter()
                .flat_map(|service| possible_specs(service))
                .any(|former| self.has_node_rights(former.task(), owners.stack))
        {
            return Err(Denial::reserved(
                "an automatic rollback to a specification with more rights than yours",
                "use the failure action pause for this update",
            ));
        }
        owners.check_addresses(spec)?;
        owners.check_mounted_images(spec)?;
        images::images(spec).iter().try_for_each(|image| owners.check_image(image).map(drop))
    }

    /// Refuses to enter a container that has more than the caller could have given it.
    pub(super) fn check_entry(&self, spec: &TaskSpec, stack: &str) -> Result<(), Denial> {
        fields::task(spec, stack)?;
        self.check_socket(&spec.container().labels, stack)?;
        let owners = Owners::new(&self.state, stack);
        owners.check_contents(spec)?;
        self.check_fed_services(&owners, spec, "")
    }

    /// Whether a task has something of its node that the caller could not have given it.
    fn has_node_rights(&self, task: &TaskSpec, stack: &str) -> bool {
        fields::task(task, stack).and_then(|()| self.check_socket(&task.container().labels, stack)).is_err()
    }

    /// Refuses to write to a volume of a task with more rights, which may run what it finds there. `own`: the name of
    /// the service that gets this task. It may still have an object whose grant was taken back.
    fn check_fed_services(&self, owners: &Owners<'_>, task: &TaskSpec, own: &str) -> Result<(), Denial> {
        let written =
            task.container().mounts.iter().filter(|mount| mount.r#type() == MountType::Volume && !mount.read_only);
        let is_granted = |name: &str| owners.is_granted(GrantKind::Volume, |granted| granted == name);
        let names: Vec<_> = written.map(|mount| mount.source.as_str()).filter(|name| !is_granted(name)).collect();
        if names.is_empty() {
            return Ok(());
        }
        for service in
            self.state.services().filter(|service| service.spec().annotations().stack() == Some(owners.stack))
        {
            for other in &possible_tasks(&self.state, service) {
                if let Some(name) = names.iter().find(|name| volume_names(other).any(|used| may_be_equal(name, used)))
                    && (self.has_node_rights(other, owners.stack)
                        || service.name() != own && owners.check_contents(other).is_err())
                {
                    return Err(missing(owners.stack, GrantKind::Volume, name));
                }
            }
        }
        Ok(())
    }

    /// The allow-list for a network. One that exists is not changed by a deployment.
    pub fn check_network(&self, spec: &NetworkSpec) -> Result<(), Denial> {
        let existing = self.state.find_network(&spec.annotations().name).ok();
        let owners = self.check_name(
            ObjectKind::Network,
            spec.annotations(),
            existing.as_ref().map(|service| service.spec().annotations()),
        )?;
        if existing.is_some_and(|service| service.name() == spec.annotations().name) {
            Ok(())
        } else {
            fields::network(spec, owners.stack)
        }
    }

    /// Checks the name and the stack of a secret or config.
    pub fn check_file(&self, kind: ObjectKind, annotations: &Annotations) -> Result<(), Denial> {
        let name = annotations.name_of_versions();
        let existing = if kind == ObjectKind::Secret {
            self.state.find_secret(name).map(|secret| secret.spec().annotations().clone())
        } else {
            self.state.find_config(name).map(|config| config.spec().annotations().clone())
        };
        self.check_name(kind, annotations, existing.ok().as_ref()).map(drop)
    }

    /// Checks what the steps of a deployment don't. It precedes the dry run, whose answer tells whether a secret has
    /// some content.
    pub fn check_document(&self, stack: &str, document: &StackDocument) -> Result<(), Denial> {
        let StackDocument { services: _, networks: _, secrets, configs, external_volumes, kept_secrets: _, project: _ } =
            document;
        let secrets = secrets.iter().map(|secret| (ObjectKind::Secret, secret.annotations().clone()));
        for (kind, mut annotations) in
            secrets.chain(configs.iter().map(|config| (ObjectKind::Config, config.annotations().clone())))
        {
            annotations.labels.clear();
            annotations.set_stack(stack);
            self.check_file(kind, &annotations)?;
        }
        let owners = Owners::new(&self.state, stack);
        external_volumes.iter().try_for_each(|name| owners.check_volume(name))
    }

    /// Refuses to renew the certificate of a host name that none of the caller's stacks has.
    pub fn check_renewal(&self, host: &str) -> Result<(), Denial> {
        let own = self
            .state
            .services()
            .map(|service| service.spec())
            .filter(|spec| self.sees_values(spec.annotations().stack()));
        let is_own =
            own.filter_map(ServiceSpec::http).any(|http| http.addresses().any(|address| address.host.as_str() == host));
        if is_own { Ok(()) } else { Err(Denial::Hidden(format!("no service of your stacks has the name {host:.253}"))) }
    }

    /// Checks a command just before it is proposed.
    pub fn check_actions(&self, actions: &[Action]) -> Result<(), Denial> {
        // An action may refer to the objects of those before it.
        let mut permit = self.clone();
        for action in actions {
            match &action.kind {
                Some(action::Kind::Put(Object { kind: Some(object) })) => permit.check_put(object, self)?,
                Some(action::Kind::Remove(removed)) => permit.check_removal(removed.kind(), &removed.id)?,
                _ => return Err(Denial::administration()),
            }
            // The log reports a refusal.
            drop(permit.state.apply_action(u64::MAX, skep_proto::time::UnixTime::default(), action));
        }
        Ok(())
    }

    /// `before`: the state before the command, in which a secret that gets a new version still has its name.
    fn check_put(&self, object: &object::Kind, before: &Self) -> Result<(), Denial> {
        match object {
            object::Kind::Service(service) => self.check_stored_service(service),
            object::Kind::Network(network) if network.removing => self.check_removal(ObjectKind::Network, &network.id),
            object::Kind::Network(network) => self.check_network(network.spec()),
            object::Kind::Secret(secret) => {
                before.check_version(ObjectKind::Secret, &secret.id, secret.spec().annotations())
            }
            object::Kind::Config(config) => {
                before.check_version(ObjectKind::Config, &config.id, config.spec().annotations())
            }
            // The leader checks each step of the deployment.
            object::Kind::Stack(stack) => self.require(Right::Deploy, &stack.id),
            object::Kind::StackRevision(part) => self.require(Right::Deploy, &part.stack),
            // Only a deployment or rollback changes it.
            object::Kind::StackSource(source) => self.require(Right::Deploy, &source.id),
            // A request for a renewal.
            object::Kind::HostCertificate(certificate) => self.check_renewal(&certificate.id),
            object::Kind::AccessToken(token) => self.check_delegation(token.rights()),
            _ => Err(Denial::administration()),
        }
    }

    fn check_version(&self, kind: ObjectKind, id: &str, annotations: &Annotations) -> Result<(), Denial> {
        self.stored(kind, id).iter().try_for_each(|old| self.check_owner(old))?;
        self.check_file(kind, annotations)
    }

    fn check_stored_service(&self, service: &Service) -> Result<(), Denial> {
        let Some(old) = self.state.service(service.id()) else {
            let spec = service.spec();
            return if spec.one_off().is_some() { self.check_one_off(spec) } else { self.check_service(spec) };
        };
        self.check_owner(old.spec().annotations())?;
        if service.removing {
            return Ok(());
        }
        // The managers may return to it without a request.
        if service.previous_spec != old.previous_spec && service.previous_spec != old.spec {
            service.previous_spec.iter().try_for_each(|spec| self.check_service(spec))?;
        }
        self.check_service(service.spec())
    }

    /// A one-off task gives what `exec` in a task of its service gives. Only managers make such a specification.
    fn check_one_off(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        let stack = spec.annotations().stack().ok_or_else(Denial::administration)?;
        self.require(Right::Exec, stack)?;
        self.check_entry(spec.task(), stack)
    }

    fn check_removal(&self, kind: ObjectKind, id: &str) -> Result<(), Denial> {
        match (kind, self.stored(kind, id), self.state.access_token(Id::new(id))) {
            (ObjectKind::AccessToken, _, Some(token)) => self.check_delegation(token.rights()),
            (_, Some(annotations), _) => self.check_owner(&annotations),
            _ => Err(Denial::administration()),
        }
    }

    fn stored(&self, kind: ObjectKind, id: &str) -> Option<Annotations> {
        match kind {
            ObjectKind::Network => self.state.network(Id::new(id))?.spec().annotations.clone(),
            ObjectKind::Secret => self.state.secret(Id::new(id))?.spec().annotations.clone(),
            ObjectKind::Config => self.state.config(Id::new(id))?.spec().annotations.clone(),
            _ => None,
        }
    }

    /// Refuses to change an object outside of the caller's stacks, such as another user of its secret. The refusal does
    /// not name it.
    pub fn check_owner(&self, annotations: &Annotations) -> Result<(), Denial> {
        if self.sees_values(annotations.stack()) {
            return Ok(());
        }
        Err(Denial::reserved("a change of an object outside of your stacks", "ask an administrator"))
    }

    /// Checks that the caller may have an object with this name in the stack of its labels. `existing`: what the name
    /// finds now.
    fn check_name<'a>(
        &'a self,
        kind: ObjectKind,
        annotations: &'a Annotations,
        existing: Option<&Annotations>,
    ) -> Result<Owners<'a>, Denial> {
        let has_versions = matches!(kind, ObjectKind::Secret | ObjectKind::Config);
        let (kind, name) = (kind.word(), if has_versions { annotations.name_of_versions() } else { &annotations.name });
        let Some(stack) = annotations.stack().filter(|stack| !stack.is_empty()) else {
            return Err(Denial::reserved(
                format_args!("a {kind} outside of your stacks"),
                format!("name it STACK_NAME, with the label {STACK_LABEL}=STACK"),
            ));
        };
        self.require(Right::Deploy, stack)?;
        let owners = Owners::new(&self.state, stack);
        owners.check_own(kind, name, existing.filter(|found| found.name == name))?;
        Ok(owners)
    }

    fn check_socket(&self, labels: &Labels, stack: &str) -> Result<(), Denial> {
        if socket_rights(labels).is_none_or(|rights| self.includes(&rights)) {
            return Ok(());
        }
        Err(Denial::reserved(
            "a socket with more rights than yours",
            format!("ask for less in skep.socket, and add the label {SOCKET_STACKS}={stack}"),
        ))
    }
}
