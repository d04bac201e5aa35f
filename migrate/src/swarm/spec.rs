//! Converts the specifications of services to the format of the Engine API.
//!
//! Every field of a specification is converted. The API of Skep refuses those that it does not support by name.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use crate::docker::generic_resource::Resource;
use crate::docker::service_spec::Mode;
use crate::docker::task_spec::Runtime;
use crate::docker::{
    Amounts, Annotations, Attachment, ContainerSpec, Driver, Duration, EndpointSpec, FileTarget, GenericResource,
    HealthConfig, Mount, Placement, Port, Privileges, Resources, RestartPolicy, ServiceSpec, TaskSpec, UpdateConfig,
};

/// The name of an enumeration's value, or its number, which the API refuses.
fn word(names: &[&str], value: i32) -> Value {
    let name = usize::try_from(value).ok().and_then(|value| names.get(value));
    name.map_or_else(|| json!(format!("unknown value {value}")), |name| json!(name))
}

/// A duration in nanoseconds.
pub(super) fn nanoseconds(duration: Option<&Duration>) -> Option<i64> {
    let duration = duration?;
    duration.seconds.checked_mul(1_000_000_000)?.checked_add(i64::from(duration.nanos))
}

pub(super) fn driver(driver: Option<&Driver>) -> Value {
    driver.map_or(Value::Null, |driver| json!({ "Name": driver.name, "Options": driver.options }))
}

/// The specification of a service.
pub(super) fn service(spec: &ServiceSpec) -> Value {
    let Annotations { name, labels } = spec.annotations.clone().unwrap_or_default();
    let task = spec.task.clone().unwrap_or_default();
    let networks = if task.networks.is_empty() { &spec.networks } else { &task.networks };
    json!({
        "Name": name,
        "Labels": labels,
        "TaskTemplate": task_template(&task, networks),
        "Mode": mode(spec.mode.as_ref()),
        "UpdateConfig": update(spec.update.as_ref()),
        "RollbackConfig": update(spec.rollback.as_ref()),
        "EndpointSpec": spec.endpoint.as_ref().map(endpoint),
    })
}

fn mode(mode: Option<&Mode>) -> Value {
    match mode {
        None => Value::Null,
        Some(Mode::Replicated(replicated)) => json!({ "Replicated": { "Replicas": replicated.replicas } }),
        Some(Mode::Global(_)) => json!({ "Global": {} }),
        Some(Mode::ReplicatedJob(job)) => json!({
            "ReplicatedJob": { "MaxConcurrent": job.max_concurrent, "TotalCompletions": job.total_completions },
        }),
        Some(Mode::GlobalJob(_)) => json!({ "GlobalJob": {} }),
    }
}

fn update(config: Option<&UpdateConfig>) -> Value {
    let Some(config) = config else { return Value::Null };
    // The shortest text with this value: 0.1 and not 0.10000000149.
    let ratio: f64 = config.max_failure_ratio.to_string().parse().unwrap_or_default();
    json!({
        "Parallelism": config.parallelism,
        "Delay": nanoseconds(config.delay.as_ref()),
        "FailureAction": word(&["pause", "continue", "rollback"], config.failure_action),
        "Monitor": nanoseconds(config.monitor.as_ref()),
        "MaxFailureRatio": ratio,
        "Order": word(&["stop-first", "start-first"], config.order),
    })
}

fn endpoint(spec: &EndpointSpec) -> Value {
    json!({ "Mode": word(&["vip", "dnsrr"], spec.mode), "Ports": spec.ports.iter().map(port).collect::<Vec<_>>() })
}

pub(super) fn port(port: &Port) -> Value {
    json!({
        "Name": port.name,
        "Protocol": word(&["tcp", "udp", "sctp"], port.protocol),
        "TargetPort": port.target,
        "PublishedPort": port.published,
        "PublishMode": word(&["ingress", "host"], port.mode),
    })
}

fn task_template(task: &TaskSpec, networks: &[Attachment]) -> Value {
    let attachment = |attachment: &Attachment| {
        json!({
            "Target": attachment.target, "Aliases": attachment.aliases, "DriverOpts": attachment.driver_options,
        })
    };
    let (container, runtime) = match &task.runtime {
        Some(Runtime::Container(spec)) => (Some(spec), "container"),
        Some(Runtime::Generic(_)) => (None, "plugin"),
        Some(Runtime::Attachment(_)) => (None, "attachment"),
        None => (None, "container"),
    };
    json!({
        "ContainerSpec": container.map(container_spec),
        "Resources": resources(task.resources.as_ref(), container.map_or(0, |container| container.pids_limit)),
        "RestartPolicy": restart(task.restart.as_ref()),
        "Placement": placement(task.placement.as_ref()),
        "Networks": networks.iter().map(attachment).collect::<Vec<_>>(),
        "LogDriver": driver(task.log_driver.as_ref()),
        "ForceUpdate": task.force_update,
        "Runtime": runtime,
    })
}

fn resources(resources: Option<&Resources>, pids: i64) -> Value {
    let resources = resources.cloned().unwrap_or_default();
    let generic = |resource: &GenericResource| match &resource.resource {
        Some(Resource::Named(named)) => {
            json!({ "NamedResourceSpec": { "Kind": named.kind, "Value": named.value } })
        }
        Some(Resource::Counted(counted)) => {
            json!({ "DiscreteResourceSpec": { "Kind": counted.kind, "Value": counted.value } })
        }
        None => Value::Null,
    };
    let amounts = |amounts: Option<&Amounts>| {
        let Some(amounts) = amounts else { return json!({}) };
        let mut value = json!({ "NanoCPUs": amounts.nano_cpus, "MemoryBytes": amounts.memory_bytes });
        if !amounts.generic.is_empty() {
            value["GenericResources"] = amounts.generic.iter().map(generic).collect();
        }
        value
    };
    let mut limits = amounts(resources.limits.as_ref());
    limits["Pids"] = json!(pids);
    json!({
        "Limits": limits,
        "Reservations": amounts(resources.reservations.as_ref()),
        "SwapBytes": resources.swap_bytes.map(|bytes| bytes.value),
        "MemorySwappiness": resources.swappiness.map(|swappiness| swappiness.value),
    })
}

fn restart(policy: Option<&RestartPolicy>) -> Value {
    let Some(policy) = policy else { return Value::Null };
    json!({
        "Condition": word(&["none", "on-failure", "any"], policy.condition),
        "Delay": nanoseconds(policy.delay.as_ref()),
        "MaxAttempts": policy.max_attempts,
        "Window": nanoseconds(policy.window.as_ref()),
    })
}

fn placement(placement: Option<&Placement>) -> Value {
    let Some(placement) = placement else { return Value::Null };
    let spread = placement.preferences.iter().filter_map(|preference| preference.spread.as_ref());
    let spread = spread.map(|spread| json!({ "Spread": { "SpreadDescriptor": spread.descriptor } }));
    let platforms = placement.platforms.iter();
    let platforms = platforms.map(|platform| json!({ "Architecture": platform.architecture, "OS": platform.os }));
    json!({
        "Constraints": placement.constraints,
        "Preferences": spread.collect::<Vec<_>>(),
        "Platforms": platforms.collect::<Vec<_>>(),
        "MaxReplicas": placement.max_replicas,
    })
}

fn container_spec(spec: &ContainerSpec) -> Value {
    let file = |file: Option<&FileTarget>| {
        file.map(|file| json!({ "Name": file.name, "UID": file.uid, "GID": file.gid, "Mode": file.mode }))
    };
    let secrets = spec.secrets.iter();
    let secrets = secrets
        .map(|secret| json!({ "SecretID": secret.id, "SecretName": secret.name, "File": file(secret.file.as_ref()) }));
    let configs = spec.configs.iter().map(|config| {
        json!({
            "ConfigID": config.id, "ConfigName": config.name, "File": file(config.file.as_ref()),
            "Runtime": config.runtime.as_ref().map(|_| json!({})),
        })
    });
    let dns = spec.dns.as_ref();
    let dns = dns.map(|dns| json!({ "Nameservers": dns.nameservers, "Search": dns.search, "Options": dns.options }));
    let ulimits =
        spec.ulimits.iter().map(|limit| json!({ "Name": limit.name, "Soft": limit.soft, "Hard": limit.hard }));
    let mut value = json!({
        "Image": spec.image,
        "Labels": spec.labels,
        "Command": spec.command,
        "Args": spec.args,
        "Hostname": spec.hostname,
        "Env": spec.env,
        "Dir": spec.dir,
        "User": spec.user,
        "Groups": spec.groups,
        "TTY": spec.tty,
        "OpenStdin": spec.open_stdin,
        "ReadOnly": spec.read_only,
        "StopSignal": spec.stop_signal,
        "StopGracePeriod": nanoseconds(spec.stop_grace_period.as_ref()),
        "Hosts": spec.hosts,
        "DNSConfig": dns,
        "Init": spec.init.as_ref().map(|init| init.value),
        "Sysctls": spec.sysctls,
        "CapabilityAdd": spec.capability_add,
        "CapabilityDrop": spec.capability_drop,
        "OomScoreAdj": spec.oom_score_adj,
    });
    value["Mounts"] = spec.mounts.iter().map(mount).collect();
    value["Secrets"] = secrets.collect();
    value["Configs"] = configs.collect();
    value["Ulimits"] = ulimits.collect();
    value["HealthCheck"] = json!(spec.healthcheck.as_ref().map(health_check));
    value["Privileges"] = json!(spec.privileges.as_ref().map(privileges));
    value
}

fn health_check(check: &HealthConfig) -> Value {
    json!({
        "Test": check.test,
        "Interval": nanoseconds(check.interval.as_ref()),
        "Timeout": nanoseconds(check.timeout.as_ref()),
        "Retries": check.retries,
        "StartPeriod": nanoseconds(check.start_period.as_ref()),
        "StartInterval": nanoseconds(check.start_interval.as_ref()),
    })
}

fn mount(mount: &Mount) -> Value {
    let mut value = json!({
        "Type": word(&["bind", "volume", "tmpfs", "npipe", "cluster"], mount.r#type),
        "Source": mount.source, "Target": mount.target, "ReadOnly": mount.read_only,
    });
    if let Some(bind) = &mount.bind {
        let propagations = ["rprivate", "private", "rshared", "shared", "rslave", "slave"];
        value["BindOptions"] = json!({
            "Propagation": word(&propagations, bind.propagation),
            "NonRecursive": bind.non_recursive,
            "CreateMountpoint": bind.create_mountpoint,
            "ReadOnlyNonRecursive": bind.read_only_non_recursive,
            "ReadOnlyForceRecursive": bind.read_only_force_recursive,
        });
    }
    if let Some(volume) = &mount.volume {
        value["VolumeOptions"] = json!({
            "NoCopy": volume.no_copy, "Labels": volume.labels, "DriverConfig": driver(volume.driver.as_ref()),
            "Subpath": volume.subpath,
        });
    }
    if let Some(tmpfs) = &mount.tmpfs {
        let options: Value = serde_json::from_str(&tmpfs.options).unwrap_or(Value::Null);
        value["TmpfsOptions"] = json!({ "SizeBytes": tmpfs.size_bytes, "Mode": tmpfs.mode, "Options": options });
    }
    value
}

fn privileges(privileges: &Privileges) -> Value {
    let mut value = Map::from_iter([("NoNewPrivileges".to_owned(), json!(privileges.no_new_privileges))]);
    let mut set = |name: &str, member: Value| value.insert(name.to_owned(), member);
    if let Some(spec) = &privileges.credential_spec {
        set("CredentialSpec", json!({ "File": spec.file, "Registry": spec.registry, "Config": spec.config }));
    }
    if let Some(context) = &privileges.selinux {
        set(
            "SELinuxContext",
            json!({
                "Disable": context.disable, "User": context.user, "Role": context.role, "Type": context.r#type,
                "Level": context.level,
            }),
        );
    }
    if let Some(seccomp) = &privileges.seccomp {
        let mode = word(&["default", "unconfined", "custom"], seccomp.mode);
        let profile = (!seccomp.profile.is_empty()).then(|| STANDARD.encode(&seccomp.profile));
        set("Seccomp", json!({ "Mode": mode, "Profile": profile }));
    }
    // Mode 0 is the default.
    if let Some(apparmor) = privileges.apparmor.as_ref().filter(|apparmor| apparmor.mode != 0) {
        set("AppArmor", json!({ "Mode": word(&["default", "disabled"], apparmor.mode) }));
    }
    Value::Object(value)
}
