//! The request that creates a swarm of Skep with the objects of a Docker Swarm: the body of `POST /swarm/import`.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use skep_common::labels::{MIGRATE_COMPLETED, MIGRATE_REPLICAS};
use skep_model::docker::ServiceSpec;
use skep_model::import::{ImportRequest, ImportedObject, ImportedSwarm, JoinTokens, RootCa};

use super::key::unlock_key_text;
use super::objects::Store;
use super::objects::predefined;
use super::spec::{self, nanoseconds};
use crate::docker::service_spec::Mode;
use crate::docker::task_spec::Runtime;
use crate::docker::{Annotations, Cluster, ContainerSpec, Ipam, Network, Node, Service, TaskSpec};

/// Constraint that keeps global services from running until it is removed.
const START_CONSTRAINT: &str = "node.labels.skep.start==yes";

/// Task states of Docker.
const RUNNING: i32 = 512;
const COMPLETE: i32 = 576;
/// Docker's default heartbeat period in nanoseconds. It is not taken over, so that Skep's shorter one applies.
const DOCKER_HEARTBEAT: i64 = 5_000_000_000;
/// `EncryptionKey.subsystem` of the unlock key.
const UNLOCK_SUBSYSTEM: &str = "swarm-manager";
/// `NodeSpec.desired_role` of a manager.
const MANAGER: i32 = 1;

/// Which services don't start in the new swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Only jobs that Docker has completed.
    CompletedJobs,
    /// All services, because Docker still runs them on other machines.
    All,
}

/// The category of a note.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoteKind {
    /// Something behaves differently.
    Differs,
    /// Something has no counterpart in Skep.
    Missing,
}

/// A difference between the old and the new swarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The category.
    pub kind: NoteKind,
    /// The object, such as `service web`.
    pub object: String,
    /// The difference, and what to do.
    pub text: String,
}

/// The request for a new swarm, and what will be different in it. The body contains secrets.
pub struct Import {
    /// The body of `POST /swarm/import`, without addresses.
    pub body: ImportRequest,
    /// What will be different in the new swarm.
    pub notes: Vec<Note>,
}

impl std::fmt::Debug for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Import").field("notes", &self.notes).finish_non_exhaustive()
    }
}

/// Collects the differences.
#[derive(Default)]
struct Notes(Vec<Note>);

impl Notes {
    fn differs(&mut self, object: impl Into<String>, text: impl Into<String>) {
        self.0.push(Note { kind: NoteKind::Differs, object: object.into(), text: text.into() });
    }

    fn missing(&mut self, object: impl Into<String>, text: impl Into<String>) {
        self.0.push(Note { kind: NoteKind::Missing, object: object.into(), text: text.into() });
    }
}

/// Creates the request. `hostname`: of the machine that becomes the first manager. Without it, this is the manager
/// whose files `store` was read from.
#[must_use]
pub fn request(store: &Store, hostname: Option<&str>, hold: Hold) -> Import {
    let mut notes = Notes::default();
    let spec = store.cluster.spec.clone().unwrap_or_default();
    let log_driver = spec.task_defaults.and_then(|defaults| defaults.log_driver);
    let mut services = Vec::new();
    for service in store.services.values().filter(|service| !service.pending_delete) {
        services.extend(service_in(store, service, log_driver.as_ref(), hold, &mut notes));
    }
    let secrets = store.secrets.values().filter(|secret| !secret.internal).map(|secret| {
        let spec = secret.spec.clone().unwrap_or_default();
        let Annotations { name, labels } = spec.annotations.unwrap_or_default();
        object(
            &secret.id,
            json!({
                "Name": name, "Labels": labels, "Data": STANDARD.encode(&spec.data),
                "Templating": spec::driver(spec.templating.as_ref()), "Driver": spec::driver(spec.driver.as_ref()),
            }),
        )
    });
    let configs = store.configs.values().map(|config| {
        let spec = config.spec.clone().unwrap_or_default();
        let Annotations { name, labels } = spec.annotations.unwrap_or_default();
        object(
            &config.id,
            json!({
                "Name": name, "Labels": labels, "Data": STANDARD.encode(&spec.data),
                "Templating": spec::driver(spec.templating.as_ref()),
            }),
        )
    });
    let networks = store.networks.values().filter(|network| predefined(network).is_none());
    let body = ImportRequest {
        node_id: first_manager(store, hostname),
        swarm: cluster(&store.cluster, &mut notes),
        nodes: store.nodes.values().map(|node| node_in(node, &mut notes)).collect(),
        networks: networks.map(network_in).collect(),
        secrets: secrets.collect(),
        configs: configs.collect(),
        services,
        ..ImportRequest::default()
    };
    Import { body, notes: notes.0 }
}

fn object(id: &str, spec: Value) -> ImportedObject {
    ImportedObject { id: id.to_owned(), spec, ..ImportedObject::default() }
}

/// The node of the Docker Swarm that this machine is.
fn first_manager(store: &Store, hostname: Option<&str>) -> String {
    let Some(hostname) = hostname else { return store.manager.clone() };
    let is_named = |node: &&Node| node.description.as_ref().is_some_and(|found| found.hostname == hostname);
    let mut found = store.nodes.values().filter(is_named);
    match (found.next(), found.next()) {
        (Some(node), None) => node.id.clone(),
        _ => String::new(),
    }
}

fn cluster(cluster: &Cluster, notes: &mut Notes) -> ImportedSwarm {
    let spec = cluster.spec.clone().unwrap_or_default();
    let labels = spec.annotations.map(|annotations| annotations.labels);
    let ca = spec.ca.unwrap_or_default();
    for external in &ca.external_cas {
        let text = format!("{} signs no certificates for Skep: the swarm's own CA does", external.url);
        notes.missing("external CA", text);
    }
    let root = cluster.root_ca.clone().unwrap_or_default();
    if root.rotation.is_some() {
        notes.differs("root CA", "its rotation is not complete; the new swarm keeps the old certificate");
    }
    let key = Some(String::from_utf8_lossy(&root.key))
        .filter(|key| key.contains("PRIVATE KEY") && !key.contains("ENCRYPTED"));
    if key.is_none() {
        let text = "its key is not in the state, or encrypted; the new swarm has its own CA and new join tokens";
        notes.differs("root CA", text);
    }
    let heartbeat = spec.dispatcher.and_then(|dispatcher| nanoseconds(dispatcher.heartbeat.as_ref()));
    let tokens = root.join_tokens.unwrap_or_default();
    let unlock_key =
        cluster.unlock_keys.iter().find(|key| key.subsystem == UNLOCK_SUBSYSTEM).map(|key| key.key.as_slice());
    let auto_lock = spec.encryption.is_some_and(|encryption| encryption.auto_lock);
    let history = spec.orchestration.map(|orchestration| orchestration.task_history_limit);
    ImportedSwarm {
        id: cluster.id.clone(),
        spec: json!({
            "Labels": labels,
            // A negative limit means "keep all".
            "Orchestration": { "TaskHistoryRetentionLimit": history.filter(|limit| *limit >= 0) },
            "Dispatcher": { "HeartbeatPeriod": heartbeat.filter(|period| *period != DOCKER_HEARTBEAT) },
            "CAConfig": { "NodeCertExpiry": nanoseconds(ca.node_certificate_expiry.as_ref()) },
            "EncryptionConfig": { "AutoLockManagers": auto_lock },
        }),
        data_path_port: cluster.data_path_port,
        default_addr_pool: cluster.address_pools.clone(),
        subnet_size: cluster.subnet_size,
        unlock_key: if auto_lock { unlock_key_text(unlock_key.unwrap_or_default()) } else { String::new() },
        root_ca: RootCa {
            certificate: String::from_utf8_lossy(&root.certificate).into_owned(),
            key: key.unwrap_or_default().into_owned(),
        },
        join_tokens: JoinTokens { worker: tokens.worker, manager: tokens.manager },
    }
}

fn node_in(node: &Node, notes: &mut Notes) -> ImportedObject {
    let spec = node.spec.clone().unwrap_or_default();
    let Annotations { name, labels } = spec.annotations.unwrap_or_default();
    let description = node.description.clone().unwrap_or_default();
    let engine = description.engine.unwrap_or_default();
    // Each engine lists its own drivers as plugins; those of plugins have a tag.
    for plugin in engine.plugins.iter().filter(|plugin| plugin.name.contains(':')) {
        let text = format!("{} ({}) has no counterpart", plugin.name, plugin.r#type.to_lowercase());
        notes.missing(format!("plugin on {}", description.hostname), text);
    }
    let availability = match spec.availability {
        1 => "pause",
        2 => "drain",
        _ => "active",
    };
    let role = if spec.desired_role == MANAGER { "manager" } else { "worker" };
    ImportedObject {
        hostname: description.hostname,
        address: node.status.clone().unwrap_or_default().address,
        ..object(&node.id, json!({ "Name": name, "Labels": labels, "Availability": availability, "Role": role }))
    }
}

fn network_in(network: &Network) -> ImportedObject {
    let spec = network.spec.clone().unwrap_or_default();
    let Annotations { name, labels } = spec.annotations.unwrap_or_default();
    let driver = spec.driver.unwrap_or_default();
    // Keep the allocated subnets, because the settings of applications may contain them.
    let Ipam { driver: ipam_driver, configs } = network.ipam.clone().or(spec.ipam).unwrap_or_default();
    let configs = configs.iter().filter(|config| !config.subnet.is_empty()).map(|config| {
        // No packet of an overlay network uses its IPv6 gateway, so the default is enough.
        let gateway = (!config.subnet.contains(':')).then_some(&config.gateway);
        json!({
            "Subnet": config.subnet, "IPRange": config.range, "Gateway": gateway, "AuxiliaryAddresses": config.reserved,
        })
    });
    let ipam_driver = ipam_driver.map(|driver| driver.name).filter(|name| !name.is_empty());
    object(
        &network.id,
        json!({
            "Name": name,
            "Labels": labels,
            "Scope": "swarm",
            "Driver": if driver.name.is_empty() { "overlay".to_owned() } else { driver.name },
            "Options": driver.options,
            "Internal": spec.internal,
            "Attachable": spec.attachable,
            "Ingress": spec.ingress,
            "EnableIPv6": spec.ipv6,
            "ConfigFrom": { "Network": spec.config_from },
            "IPAM": { "Driver": ipam_driver, "Config": configs.collect::<Vec<_>>() },
        }),
    )
}

fn service_in(
    store: &Store,
    service: &Service,
    log_driver: Option<&crate::docker::Driver>,
    hold: Hold,
    notes: &mut Notes,
) -> Option<ImportedObject> {
    let mut spec = service.spec.clone().unwrap_or_default();
    let annotations = spec.annotations.get_or_insert_default();
    let subject = format!("service {}", annotations.name);
    let task = spec.task.get_or_insert_default();
    if matches!(task.runtime, Some(Runtime::Attachment(_))) {
        // A container of `docker run` on an attachable network. The network's driver creates the service again.
        return None;
    }
    if task.log_driver.is_none() {
        task.log_driver = log_driver.cloned();
    }
    for network in spec.networks.iter_mut().chain(&mut task.networks) {
        if let Some(name) = store.networks.get(&network.target).and_then(predefined) {
            name.clone_into(&mut network.target);
        }
    }
    let is_completed = is_completed(store, service);
    if is_completed || hold == Hold::All {
        match &mut spec.mode {
            Some(Mode::Replicated(replicated)) => {
                MIGRATE_REPLICAS.set(&mut annotations.labels, replicated.replicas);
                replicated.replicas = 0;
            }
            Some(Mode::ReplicatedJob(job)) => {
                MIGRATE_REPLICAS.set(&mut annotations.labels, job.max_concurrent);
                job.max_concurrent = 0;
            }
            Some(Mode::Global(_) | Mode::GlobalJob(_)) => {
                task.placement.get_or_insert_default().constraints.push(START_CONSTRAINT.to_owned());
            }
            None => {}
        }
    }
    if is_completed {
        MIGRATE_COMPLETED.set(&mut annotations.labels, true);
        let text = "Docker has completed this job, so it does not run again; `skep migrate --start NAME` runs it";
        notes.differs(&subject, text);
    }
    let container = match &task.runtime {
        Some(Runtime::Container(container)) => container.clone(),
        _ => ContainerSpec::default(),
    };
    let auth = container.pull_options.map(|options| options.registry_auth).unwrap_or_default();
    let volume_nodes = volume_nodes(store, service, task);
    let ports = service.endpoint.iter().flat_map(|endpoint| &endpoint.ports);
    Some(ImportedObject {
        ports: ports.map(spec::port).collect(),
        registry_auth: auth,
        volume_nodes,
        ..object(&service.id, spec::service(&spec))
    })
}

/// The node of each volume of the service, by `SLOT/NAME`: that of the task which uses it.
fn volume_nodes(store: &Store, service: &Service, spec: &TaskSpec) -> BTreeMap<String, String> {
    let Some(Runtime::Container(container)) = &spec.runtime else { return BTreeMap::new() };
    let volumes: Vec<_> =
        container.mounts.iter().filter(|mount| mount.r#type == 1 && !mount.source.is_empty()).collect();
    let mut tasks: Vec<_> =
        store.tasks.values().filter(|task| task.service_id == service.id && task.slot != 0).collect();
    // A running task has precedence over one that should run.
    tasks.retain(|task| task.desired_state <= RUNNING && !task.node_id.is_empty());
    tasks.sort_by_key(|task| task.status.as_ref().is_some_and(|status| status.state == RUNNING));
    let nodes = tasks.iter().flat_map(|task| {
        volumes.iter().map(|volume| (format!("{}/{}", task.slot, volume.source), task.node_id.clone()))
    });
    nodes.collect()
}

/// Whether the service is a job whose tasks have all succeeded.
fn is_completed(store: &Store, service: &Service) -> bool {
    let iteration = service.job_status.as_ref().and_then(|status| status.iteration).map_or(0, |version| version.index);
    let tasks = || {
        let tasks = store.tasks.values().filter(|task| task.service_id == service.id);
        tasks.filter(|task| task.job_iteration.map_or(0, |version| version.index) == iteration)
    };
    let has_succeeded = |state: Option<i32>| state == Some(COMPLETE);
    let state = |task: &crate::docker::Task| task.status.as_ref().map(|status| status.state);
    let succeeded = tasks().filter(|task| has_succeeded(state(task))).count() as u64;
    match service.spec.as_ref().and_then(|spec| spec.mode.as_ref()) {
        Some(Mode::ReplicatedJob(job)) => succeeded >= job.total_completions,
        Some(Mode::GlobalJob(_)) => succeeded > 0 && tasks().all(|task| has_succeeded(state(task))),
        _ => false,
    }
}

/// Starts a service that was created with [`Hold::All`] or after its job was completed: removes the label and the
/// constraint from its specification. `None`: the service was not held, or it is a completed job that the user has not
/// named.
#[must_use]
pub fn started(spec: &ServiceSpec, is_named: bool) -> Option<ServiceSpec> {
    let mut started = spec.clone();
    let mut take_label = |name: &str| started.labels.as_mut()?.remove(name);
    if take_label(MIGRATE_COMPLETED.name).is_some() && !is_named {
        return None;
    }
    if let Some(replicas) = take_label(MIGRATE_REPLICAS.name).and_then(|text| text.parse().ok())
        && let Some(mode) = &mut started.mode
    {
        mode.replicated.iter_mut().for_each(|replicated| replicated.replicas = Some(replicas));
        mode.replicated_job.iter_mut().for_each(|job| job.max_concurrent = Some(replicas));
    }
    if let Some(constraints) =
        started.task_template.as_mut().and_then(|task| task.placement.as_mut()?.constraints.as_mut())
    {
        constraints.retain(|constraint| constraint != START_CONSTRAINT);
    }
    (started != *spec).then_some(started)
}
