//! Checks that what a service refers to or claims is its stack's own, is free, or was granted.
//!
//! A refusal is the same for an object of another stack and for one that does not exist.

use skep_common::Hinted;
use skep_common::labels::{ALLOW_CALLERS, BackupPlan, GROUPS, HostName, Value as _};
use skep_proto::STACK_LABEL;
use skep_proto::v1::{
    Annotations, GrantKind, Mount, MountType, Network, PortConfig, PublishMode, Service, ServiceSpec, TaskSpec,
};
use skep_state::State;

use super::denial::Denial;
use super::fields;
use super::owners::{Owners, is_granted};
use super::permit::socket_rights;
use super::records::missing;

impl Owners<'_> {
    /// Checks the objects whose content a task can read.
    pub(super) fn check_contents(&self, task: &TaskSpec) -> Result<(), Denial> {
        let container = task.container();
        for used in &container.secrets {
            self.check_secret(if used.secret_id.is_empty() { &used.secret_name } else { &used.secret_id })?;
        }
        for used in &container.configs {
            let reference = if used.config_id.is_empty() { &used.config_name } else { &used.config_id };
            self.check_own(
                "config",
                reference,
                self.state.find_config(reference).ok().as_ref().map(|config| config.spec().annotations()),
            )?;
        }
        task.networks.iter().try_for_each(|attachment| self.check_network(&attachment.target))?;
        container.mounts.iter().try_for_each(|mount| self.check_backup_labels(mount))?;
        volume_names(task).try_for_each(|name| self.check_volume(name))
    }

    /// The labels of a mount replace the volume's plan for backups. That of a granted volume belongs to its owner.
    fn check_backup_labels(&self, mount: &Mount) -> Result<(), Denial> {
        let has_plan = mount.volume.as_ref().is_some_and(|options| !BackupPlan::labels(&options.labels).is_empty());
        if has_plan && self.is_granted(GrantKind::Volume, |granted| granted == mount.source) {
            let what = format!("a label about the backups of the granted volume {}", mount.source);
            return Err(Denial::reserved(what, "leave it out"));
        }
        Ok(())
    }

    /// Whether a service has something of a node or of another stack, which a token for this stack alone could not give
    /// it.
    pub(super) fn exceeds_token_rights(&self, spec: &ServiceSpec) -> bool {
        let mut sockets =
            [&spec.annotations().labels, &spec.task().container().labels].into_iter().filter_map(socket_rights);
        fields::service(spec, self.stack).and_then(|()| self.check_contents(spec.task())).is_err()
            || sockets.any(|rights| rights.all_stacks || rights.stacks.iter().any(|stack| stack != self.stack))
    }

    /// Checks the names and ports at which a service gets traffic.
    pub(super) fn check_addresses(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        self.check_aliases(spec)?;
        self.check_caller_names(spec)?;
        spec.endpoint().ports.iter().try_for_each(|port| self.check_port(port))?;
        let Some(http) = spec.http() else { return Ok(()) };
        http.secrets().try_for_each(|name| self.check_secret(name))?;
        if let Some(name) = http.forward_auth.as_ref().map(|verifier| &verifier.service) {
            self.check_own(
                "service",
                name,
                self.state.find_service(name).ok().as_ref().map(|config| config.spec().annotations()),
            )?;
        }
        http.addresses().try_for_each(|address| self.check_host(&address.host))
    }

    /// Checks that an object is of the stack. If it is not `found`, the stack must be the one that may create it.
    pub(super) fn check_own(&self, kind: &str, reference: &str, found: Option<&Annotations>) -> Result<(), Denial> {
        skep_domain::interrupt::checkpoint();
        let stack = self.stack;
        if found.map_or_else(|| self.is_own_name(reference), |found| found.stack() == Some(stack)) {
            return Ok(());
        }
        Err(Denial::Forbidden(Hinted::new(
            format!("{kind} {reference} does not belong to stack {stack}: this needs the role admin for all stacks"),
            format!(
                "use a name that begins with {stack}_, and that no other stack has; an administrator gives an object \
                 to the stack with the label {STACK_LABEL}={stack}"
            ),
        )))
    }

    fn check_secret(&self, reference: &str) -> Result<(), Denial> {
        self.check_own(
            "secret",
            reference,
            self.state.find_secret(reference).ok().as_ref().map(|config| config.spec().annotations()),
        )
    }

    pub(super) fn check_network(&self, reference: &str) -> Result<(), Denial> {
        let found = self.state.find_network(reference).ok();
        let name = found.as_ref().map_or(reference, |network| network.name());
        if self.is_granted(GrantKind::Network, |granted| granted == name) {
            return Ok(());
        }
        // The caller may know the name of a network that it uses.
        let is_used = || self.own_specs().flat_map(|spec| &spec.task().networks).any(|used| used.target == reference);
        self.check_own("network", reference, found.as_ref().map(|config| config.spec().annotations()))
            .map_err(|_| missing(self.stack, GrantKind::Network, if is_used() { name } else { reference }))
    }

    /// On a network with other stacks, a name could draw their requests, or pass their lists of callers.
    fn check_aliases(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        let networks =
            spec.task().networks.iter().filter_map(|attachment| self.state.find_network(&attachment.target).ok());
        let mut shared = networks.filter(|network| {
            network.spec().annotations().stack() != Some(self.stack) || self.is_used_by_other_stacks(network)
        });
        shared.try_for_each(|network| {
            let Some(name) = self.misleading_name(spec, &network) else { return Ok(()) };
            let what = format!("the alias, host name or group {name} on the shared network {}", network.name());
            Err(Denial::reserved(what, format!("use a name without dots that begins with {}_", self.stack)))
        })
    }

    /// A name of a service on a network that the services of other stacks could take for one of theirs, or of the
    /// internet.
    pub(super) fn misleading_name(&self, spec: &ServiceSpec, network: &Network) -> Option<String> {
        let is_own = network.spec().annotations().stack() == Some(self.stack);
        // The services of a stack call each other by short names, also if an administrator has attached a proxy.
        let is_allowed = |name: &str| {
            !name.contains(['.', '{'])
                && !self.foreign_specs().any(|other| other.annotations().name.eq_ignore_ascii_case(name))
                && if is_own { !self.is_foreign_name(name, "_") } else { self.is_own_name(name) }
        };
        let groups = GROUPS.read(&spec.annotations().labels).unwrap_or_default().0;
        let hostname = Some(&spec.task().container().hostname).filter(|name| !name.is_empty());
        let is_meant = |target: &str| self.state.find_network(target).is_ok_and(|found| found.id == network.id);
        let attachments = spec.task().networks.iter().filter(|attachment| is_meant(&attachment.target));
        attachments
            .flat_map(|attachment| attachment.aliases.iter().chain(hostname).chain(&groups))
            .find(|name| !is_allowed(name))
            .cloned()
    }

    /// A list of callers admits an alias on any network. So a service can't have a name from the list of one that it
    /// reaches.
    fn check_caller_names(&self, spec: &ServiceSpec) -> Result<(), Denial> {
        let networks = |spec: &ServiceSpec| -> Vec<String> {
            let is_on_ingress = spec.task_http_port().is_some()
                || spec.endpoint().ports.iter().any(|port| port.mode() == PublishMode::Ingress);
            let attached = spec
                .task()
                .networks
                .iter()
                .filter_map(|attachment| Some(self.state.find_network(&attachment.target).ok()?.id.clone()));
            attached.chain(is_on_ingress.then(String::new)).collect()
        };
        let (own, mut names) = (networks(spec), GROUPS.read(&spec.annotations().labels).unwrap_or_default().0);
        names.extend(spec.task().networks.iter().flat_map(|attachment| attachment.aliases.clone()));
        let reached = self.foreign_specs().filter(|other| networks(other).iter().any(|id| own.contains(id)));
        let mut admitted =
            reached.filter_map(|other| ALLOW_CALLERS.read(&other.annotations().labels)).flat_map(|list| list.0);
        admitted.find(|name| names.contains(name) && !self.is_own_name(name)).map_or(Ok(()), |name| {
            Err(Denial::reserved(
                format_args!("the alias or group {name}, which another stack admits as a caller,"),
                format!("choose another name, or let that stack use full names in {ALLOW_CALLERS}"),
            ))
        })
    }

    fn is_used_by_other_stacks(&self, network: &Network) -> bool {
        self.is_granted_to_other(GrantKind::Network, |name| name == network.name())
            || self.foreign_specs().flat_map(|spec| &spec.task().networks).any(|used| used.target == network.id)
    }

    /// A published port gets the requests for any program of a node that has its number, now or later. Only an
    /// administrator knows which numbers are free.
    fn check_port(&self, port: &PortConfig) -> Result<(), Denial> {
        let (stack, number) = (self.stack, port.published_port.to_string());
        if port.published_port == 0 {
            return Err(Denial::reserved(
                format_args!("a published port without a number, for port {} of the container,", port.target_port),
                format!("choose a number, and ask an administrator for: skep grant add {stack} --port NUMBER"),
            ));
        }
        if self.is_granted(GrantKind::Port, |granted| granted == number) {
            Ok(())
        } else {
            Err(missing(stack, GrantKind::Port, &number))
        }
    }

    /// Any path counts: a page can read the cookies of its whole host.
    pub(super) fn check_host(&self, host: &HostName) -> Result<(), Denial> {
        skep_domain::interrupt::checkpoint();
        let overlaps = |other: &HostName| other == host || other.covers(host) || host.covers(other);
        let is_used = self
            .foreign_specs()
            .filter_map(ServiceSpec::http)
            .any(|http| http.addresses().any(|address| overlaps(&address.host)));
        let is_reserved = self
            .is_granted_to_other(GrantKind::Host, |text| HostName::parse(text).is_ok_and(|granted| overlaps(&granted)));
        // A granted wildcard does not include the names below it that other stacks have.
        let is_free = !is_used && !is_reserved && !host.is_wildcard();
        let is_exact = |other: &str| other == host.as_str();
        let is_below_grant = || {
            self.is_granted(GrantKind::Host, |text| HostName::parse(text).is_ok_and(|granted| granted.covers(host)))
                && !is_used
                && !self.is_granted_to_other(GrantKind::Host, is_exact)
        };
        if is_free || self.is_granted(GrantKind::Host, is_exact) || is_below_grant() {
            Ok(())
        } else {
            Err(missing(self.stack, GrantKind::Host, host.as_str()))
        }
    }

    pub(super) fn check_volume(&self, source: &str) -> Result<(), Denial> {
        skep_domain::interrupt::checkpoint();
        if self.is_granted(GrantKind::Volume, |granted| granted == source) {
            return Ok(());
        }
        // Other placeholders can stand for any text.
        let (start, placeholder) = split_placeholder(source);
        let has_own_name =
            self.is_own_name(start) && ["", "{{.Task.Slot}}"].contains(&placeholder.replace(' ', "").as_str());
        let is_meant = |other: &str| may_be_equal(source, other);
        let records: Vec<_> = self.state.volumes().filter(|volume| is_meant(volume.name())).collect();
        let is_known = |name: &str| {
            records.iter().any(|record| record.name() == name)
                || self.own_specs().flat_map(|spec| volume_names(spec.task())).any(|own| own == source)
        };
        // A volume outlives its stack, and one with options may be a directory of the node.
        let reports = self.state.all_node_facts().filter_map(|facts| facts.volumes.as_ref());
        let mut copies = reports.flat_map(|report| &report.present).filter(|(name, _)| is_meant(name));
        let is_own = (has_own_name || placeholder.is_empty() && !records.is_empty())
            && records.iter().all(|volume| volume.stack == self.stack)
            && copies.all(|(name, copy)| {
                copy.is_plain && (copy.stack == self.stack || copy.stack.is_empty() && is_known(name))
            })
            && !self.foreign_specs().flat_map(|spec| volume_names(spec.task())).any(is_meant);
        if is_own { Ok(()) } else { Err(missing(self.stack, GrantKind::Volume, source)) }
    }
}

/// Tells a node which volumes of a token's task must be plain ones of its stack. `Owners::check_volume` knows only
/// the volumes that nodes have reported until the request, and each task mounts what has the name at its start.
pub fn restrict_volumes(state: &State, service: &Service, task: &mut TaskSpec) {
    let Some(stack) = service.spec().annotations().stack().filter(|_| service.of_token) else { return };
    let mounts = task.container.iter_mut().flat_map(|container| &mut container.mounts);
    for mount in mounts.filter(|mount| mount.r#type() == MountType::Volume) {
        let options = mount.volume.get_or_insert_default();
        // Only an administrator can state options.
        let is_stated = options.driver.as_ref().is_some_and(|driver| !driver.options.is_empty());
        if !is_stated && !is_granted(state, stack, GrantKind::Volume, |granted| granted == mount.source) {
            stack.clone_into(&mut options.only_of_stack);
        }
    }
}

pub(super) fn volume_names(task: &TaskSpec) -> impl Iterator<Item = &str> {
    let volumes = task.container().mounts.iter().filter(|mount| mount.r#type() == MountType::Volume);
    volumes.map(|mount| mount.source.as_str()).filter(|name| !name.is_empty())
}

/// Splits the name of a volume before its first placeholder.
fn split_placeholder(name: &str) -> (&str, &str) {
    name.split_at(name.find("{{").unwrap_or(name.len()))
}

/// Whether two names can mean the same volume. One that begins with a placeholder is known by the volumes that it has
/// created.
pub(super) fn may_be_equal(one: &str, other: &str) -> bool {
    let covers = |pattern: &str, name: &str| {
        let (start, placeholder) = split_placeholder(pattern);
        !placeholder.is_empty() && !start.is_empty() && name.starts_with(start)
    };
    one == other || covers(one, other) || covers(other, one)
}
