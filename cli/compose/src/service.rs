//! Converts a service of a Compose file to a specification of the Engine API.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};
use skep_common::labels::{self, DEVICES, IPC, PID, PRIVILEGED};

use crate::env_file::{self, Syntax};
use crate::error::{Error, Result};
use crate::fields::{Fields, text};
use crate::objects::Context;
use crate::ports::{NewPort, replace_ports};
use crate::security;
use crate::stack::{NAMESPACE_LABEL, Names};
use crate::variables::Variables;

/// Label with the image as the Compose file names it.
const IMAGE_LABEL: &str = "com.docker.stack.image";
/// Where the memory that processes share is mounted.
const SHARED_MEMORY: &str = "/dev/shm";
/// The network of a service that names none.
const DEFAULT_NETWORK: &str = "default";

/// The condition of a `depends_on` entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// A container of the other service has started.
    Started,
    /// All tasks of the other service run, and their health checks succeed.
    Healthy,
    /// All tasks of the other service have ended successfully.
    Completed,
}

/// How the image of a service is built.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Build {
    /// The directory or address with the files.
    pub context: String,
    /// The Dockerfile, relative to the context.
    pub dockerfile: Option<String>,
    /// The stage to build.
    pub target: Option<String>,
    /// Build arguments, `NAME=value` or `NAME`.
    pub args: Vec<String>,
    /// Labels of the image, `name=value`.
    pub labels: Vec<String>,
}

/// A service of a stack.
#[derive(Clone, Debug, PartialEq)]
pub struct Service {
    /// Its name in the cluster, `STACK_SERVICE`.
    pub name: String,
    /// The specification. Instead of the ids of networks, secrets and configs it has their names.
    pub spec: Value,
    /// The services that it waits for, by their names in the cluster.
    pub needs: Vec<(String, Condition)>,
    /// Present: the image is built first.
    pub build: Option<Build>,
}

impl Service {
    /// The names of its networks in the cluster.
    pub fn networks(&self) -> impl Iterator<Item = &str> {
        let networks = self.spec["TaskTemplate"]["Networks"].as_array().into_iter().flatten();
        networks.filter_map(|network| network["Target"].as_str())
    }
}

impl Context<'_> {
    /// Converts one service. `names`: the objects that the service can refer to.
    pub(crate) fn service(&self, key: &str, mut fields: Fields<'_>, names: &Names) -> Result<Service> {
        let name = format!("{}_{key}", self.stack);
        let build = fields.take("build").map(|build| Fields::new(fields.place("build"), build, fields.ignored()));
        let build = build.transpose()?.map(build_of).transpose()?;
        let image = match (fields.text("image")?, &build) {
            (Some(image), _) => image,
            (None, Some(_)) => format!("{}-{key}:latest", self.stack),
            (None, None) => return Err(fields.error("image", "a service needs an image, or a build")),
        };
        let needs = fields.each("depends_on")?.into_iter().map(|(other, mut how)| {
            let condition = match how.text("condition")?.as_deref() {
                None | Some("service_started") => Condition::Started,
                Some("service_healthy") => Condition::Healthy,
                Some("service_completed_successfully") => Condition::Completed,
                Some(_) => {
                    let conditions = "use service_started, service_healthy or service_completed_successfully";
                    return Err(how.error("condition", conditions));
                }
            };
            how.take("required");
            let restarts = how.flag("restart")? == Some(true);
            how.ignore("restart", restarts);
            how.finish();
            Ok((format!("{}_{other}", self.stack), condition))
        });
        let needs = needs.collect::<Result<_>>()?;
        let mut deploy = fields.fields("deploy")?;
        let mut labels = self.labels(&mut deploy)?;
        labels[IMAGE_LABEL] = json!(image);
        let mut spec = json!({
            "Name": name, "Labels": labels,
            "TaskTemplate": {
                "ContainerSpec": self.container(&image, &mut fields, names)?,
                "Networks": networks(key, &mut fields, names)?,
                "Resources": resources(&mut fields, &mut deploy)?,
                "RestartPolicy": restart_policy(&mut fields, &mut deploy)?,
                "Placement": placement(&mut deploy)?,
                "LogDriver": log_driver(&mut fields)?,
            },
            "Mode": mode(&mut fields, &mut deploy)?,
            "UpdateConfig": update_config(deploy.fields("update_config")?)?,
            "RollbackConfig": update_config(deploy.fields("rollback_config")?)?,
        });
        replace_ports(&mut spec, |_| false, ports(&mut fields)?);
        if let Some(mode) = deploy.text("endpoint_mode")? {
            spec["EndpointSpec"]["Mode"] = json!(mode);
        }
        self.budget.spend_value(&format!("services.{key}"), &spec)?;
        deploy.finish();
        fields.finish();
        Ok(Service { name, spec: without_empty(spec), needs, build })
    }

    fn container(&self, image: &str, fields: &mut Fields<'_>, names: &Names) -> Result<Value> {
        let mut container = json!({
            "Image": image,
            "Labels": self.container_labels(fields)?,
            "Command": words(fields, "entrypoint")?,
            "Args": words(fields, "command")?,
            "Env": self.environment(fields)?,
            "Mounts": self.mounts(fields, names)?,
            "Secrets": files(fields, "secrets", &names.secrets)?,
            "Configs": files(fields, "configs", &names.configs)?,
            "Healthcheck": health_check(fields.fields("healthcheck")?)?,
            "Hosts": hosts(fields)?,
            "Ulimits": ulimits(fields)?,
            "Sysctls": fields.pairs("sysctls")?,
            "DNSConfig": {
                "Nameservers": fields.texts("dns")?, "Search": fields.texts("dns_search")?, "Options": fields.texts("dns_opt")?,
            },
        });
        for (key, member) in [
            ("hostname", "Hostname"),
            ("user", "User"),
            ("working_dir", "Dir"),
            ("stop_signal", "StopSignal"),
            ("isolation", "Isolation"),
        ] {
            container[member] = json!(fields.text(key)?);
        }
        for (key, member) in [("tty", "TTY"), ("stdin_open", "OpenStdin"), ("read_only", "ReadOnly"), ("init", "Init")]
        {
            container[member] = json!(fields.flag(key)?);
        }
        for (key, member) in [("cap_add", "CapabilityAdd"), ("cap_drop", "CapabilityDrop"), ("group_add", "Groups")] {
            container[member] = json!(fields.texts(key)?);
        }
        container["StopGracePeriod"] = json!(fields.duration("stop_grace_period")?);
        container["OomScoreAdj"] = json!(fields.number("oom_score_adj")?);
        container["Privileges"] = security::privileges(fields, self.read)?;
        Ok(container)
    }

    /// Labels of the containers. Nodes grant additional privileges to containers with certain labels.
    fn container_labels(&self, fields: &mut Fields<'_>) -> Result<Value> {
        let mut labels = self.labels(fields)?;
        if fields.flag("privileged")? == Some(true) {
            labels[PRIVILEGED.name] = json!("true");
        }
        let devices = fields.texts("devices")?;
        if !devices.is_empty() {
            labels[DEVICES.name] = json!(devices.join(","));
        }
        for (key, label) in [("pid", PID.name), ("ipc", IPC.name)] {
            if let Some(mode) = fields.text(key)? {
                labels[label] = json!(mode);
            }
        }
        Ok(labels)
    }

    /// `NAME=value`, sorted. Variables in the document have precedence over those in files.
    fn environment(&self, fields: &mut Fields<'_>) -> Result<Vec<String>> {
        let mut all = BTreeMap::new();
        for mut file in fields.items("env_file")? {
            let path = file.text("path")?.unwrap_or_default();
            let (is_required, is_raw) =
                (file.flag("required")? != Some(false), file.text("format")?.as_deref() == Some("raw"));
            let content = match (self.read)(path.as_ref()) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound && !is_required => continue,
                content => content.and_then(|bytes| String::from_utf8(bytes).map_err(std::io::Error::other)),
            };
            let content = content.map_err(|error| Error::new(&path, format!("can't be read: {error}")))?;
            self.budget.spend_file(&path, content.as_bytes())?;
            let known =
                Variables { values: self.variables.clone(), budget: self.budget.clone(), ..Variables::default() };
            let parsed = env_file::parse(&content, if is_raw { Syntax::Literal } else { Syntax::Compose }, &known);
            all.extend(parsed.map_err(|reason| Error::new(&path, reason))?);
            file.finish();
        }
        all.extend(fields.pairs("environment")?);
        // A name without a value takes it from the environment of the user; without one there, it is left out.
        let given = |(name, value): (String, Option<String>)| {
            let value = value.or_else(|| self.variables.get(&name).cloned())?;
            Some(format!("{name}={value}"))
        };
        Ok(all.into_iter().filter_map(given).collect())
    }

    /// A volume of the stack: its name in the cluster, and the options of its mounts.
    pub(crate) fn volume(&self, key: &str, mut fields: Fields<'_>) -> Result<(String, Value)> {
        let (name, is_external) = self.name(key, &mut fields)?;
        if is_external {
            fields.finish();
            return Ok((name, json!({})));
        }
        let mut options = json!({ "Labels": self.labels(&mut fields)? });
        let (driver, driver_options) = (fields.text("driver")?, fields.pairs("driver_opts")?);
        if driver.is_some() || !driver_options.is_empty() {
            options["DriverConfig"] =
                json!({ "Name": driver.unwrap_or_else(|| "local".to_owned()), "Options": driver_options });
        }
        fields.finish();
        Ok((name, options))
    }

    fn mounts(&self, fields: &mut Fields<'_>, names: &Names) -> Result<Vec<Value>> {
        let mut mounts = Vec::new();
        for mut volume in fields.items("volumes")? {
            let kind = volume.text("type")?.unwrap_or_else(|| "volume".to_owned());
            let (source, target) = (volume.text("source")?, volume.text("target")?);
            let target = target.ok_or_else(|| volume.error("target", "a mount needs a target"))?;
            let mut mount = json!({ "Type": kind, "Target": target, "ReadOnly": volume.flag("read_only")? });
            let (mut bind, mut own) = (volume.fields("bind")?, volume.fields("volume")?);
            if kind == "bind" {
                mount["Source"] = json!(source);
                mount["BindOptions"]["Propagation"] = json!(bind.text("propagation")?);
                mount["BindOptions"]["CreateMountpoint"] = json!(bind.flag("create_host_path")?);
            } else if let Some(key) = source {
                let (name, options) = names.volumes.get(&key).ok_or_else(|| {
                    volume.error("source", format!("there is no volume {key:?}: define it below the key \"volumes\""))
                })?;
                self.budget.spend_value(&volume.place("source"), options)?;
                (mount["Source"], mount["VolumeOptions"]) = (json!(name), options.clone());
            } else if kind == "volume" {
                mount["VolumeOptions"]["Labels"] = json!({ NAMESPACE_LABEL: self.stack });
            }
            if let Some(no_copy) = own.flag("nocopy")? {
                mount["VolumeOptions"]["NoCopy"] = json!(no_copy);
            }
            if let Some(subpath) = own.text("subpath")? {
                mount["VolumeOptions"]["Subpath"] = json!(subpath);
            }
            let mut memory = volume.fields("tmpfs")?;
            if let Some(size) = memory.bytes("size")? {
                mount["TmpfsOptions"]["SizeBytes"] = json!(size);
            }
            if let Some(mode) = memory.number("mode")? {
                mount["TmpfsOptions"]["Mode"] = json!(mode);
            }
            volume.take("consistency");
            [bind, own, memory, volume].into_iter().for_each(Fields::finish);
            mounts.push(mount);
        }
        for entry in fields.texts("tmpfs")? {
            mounts.push(tmpfs(&entry, fields));
        }
        if let Some(size) = fields.bytes("shm_size")? {
            mounts.push(json!({ "Type": "tmpfs", "Target": SHARED_MEMORY, "TmpfsOptions": { "SizeBytes": size } }));
        }
        Ok(mounts)
    }
}

/// A mount for the short form `/run:size=1m,mode=700`.
fn tmpfs(entry: &str, fields: &Fields<'_>) -> Value {
    let (target, options) = entry.split_once(':').unwrap_or((entry, ""));
    let mut mount = json!({ "Type": "tmpfs", "Target": target });
    for option in options.split_terminator(',') {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match (name, skep_common::units::size(value), u32::from_str_radix(value, 8)) {
            ("size", Some(bytes), _) => mount["TmpfsOptions"]["SizeBytes"] = json!(bytes),
            ("mode", _, Ok(mode)) => mount["TmpfsOptions"]["Mode"] = json!(mode),
            ("exec", ..) => mount["TmpfsOptions"]["Options"] = json!([["exec"]]),
            ("ro", ..) => mount["ReadOnly"] = json!(true),
            ("rw" | "noexec" | "nosuid" | "nodev", ..) => {}
            _ => fields.ignore(&format!("tmpfs.{name}"), true),
        }
    }
    mount
}

fn build_of(mut fields: Fields<'_>) -> Result<Build> {
    let pairs = |pairs: BTreeMap<String, Option<String>>| {
        let pair =
            |(name, value): (String, Option<String>)| value.map_or(name.clone(), |value| format!("{name}={value}"));
        pairs.into_iter().map(pair).collect()
    };
    let build = Build {
        context: fields.text("context")?.unwrap_or_default(),
        dockerfile: fields.text("dockerfile")?,
        target: fields.text("target")?,
        args: pairs(fields.pairs("args")?),
        labels: pairs(fields.pairs("labels")?),
    };
    fields.finish();
    Ok(build)
}

/// A command line: a list, or a text that is split as a shell does it.
fn words(fields: &mut Fields<'_>, key: &str) -> Result<Vec<String>> {
    match fields.take(key) {
        None => Ok(Vec::new()),
        Some(Value::String(line)) => {
            shlex::split(&line).ok_or_else(|| fields.error(key, "the quotation mark at the end is missing"))
        }
        Some(Value::Array(words)) => Ok(words.iter().filter_map(text).collect()),
        Some(_) => Err(fields.error(key, "write a text or a list of texts")),
    }
}

/// Lines of a hosts file: `address name`.
fn hosts(fields: &mut Fields<'_>) -> Result<Vec<String>> {
    let hosts = fields.fields("extra_hosts")?.into_values();
    let lines = hosts.into_iter().flat_map(|(name, addresses)| {
        let addresses = if let Value::Array(addresses) = addresses { addresses } else { vec![addresses] };
        let lines =
            addresses.iter().filter_map(text).map(|address| format!("{} {name}", address.trim_matches(['[', ']'])));
        lines.collect::<Vec<_>>()
    });
    Ok(lines.collect())
}

fn ulimits(fields: &mut Fields<'_>) -> Result<Vec<Value>> {
    let limits = fields.fields("ulimits")?.into_values();
    let limit = |(name, value): (String, Value)| {
        let number = |value: &Value| text(value).and_then(|text| text.parse::<i64>().ok());
        let (soft, hard) = if value.is_object() {
            (number(&value["soft"]), number(&value["hard"]))
        } else {
            (number(&value), number(&value))
        };
        match (soft, hard) {
            (Some(soft), Some(hard)) => Ok(json!({ "Name": name, "Soft": soft, "Hard": hard })),
            _ => Err(fields.error("ulimits", format!("{name} needs a number, or soft and hard"))),
        }
    };
    limits.into_iter().map(limit).collect()
}

fn health_check(mut fields: Fields<'_>) -> Result<Value> {
    let test = match fields.take("test") {
        Some(Value::String(command)) => json!(["CMD-SHELL", command]),
        Some(Value::Array(words)) => words.iter().filter_map(text).collect(),
        Some(_) => return Err(fields.error("test", "write a text or a list of texts")),
        None => Value::Null,
    };
    let is_disabled = fields.flag("disable")? == Some(true);
    let check = json!({
        "Test": if is_disabled { json!(["NONE"]) } else { test },
        "Interval": fields.duration("interval")?, "Timeout": fields.duration("timeout")?,
        "Retries": fields.number("retries")?, "StartPeriod": fields.duration("start_period")?,
        "StartInterval": fields.duration("start_interval")?,
    });
    fields.finish();
    Ok(check)
}

/// Secrets or configs of a service. `names`: those of the stack, by their keys.
fn files(fields: &mut Fields<'_>, kind: &str, names: &BTreeMap<String, String>) -> Result<Vec<Value>> {
    let member = if kind == "secrets" { "SecretName" } else { "ConfigName" };
    let file = |mut file: Fields<'_>| {
        let source = file.text("source")?.unwrap_or_default();
        let name = names
            .get(&source)
            .ok_or_else(|| file.error("source", format!("there is no {source:?}: define it below the key {kind:?}")))?;
        let entry = json!({
            member: name,
            "File": {
                "Name": file.text("target")?.unwrap_or(source),
                "UID": file.text("uid")?.unwrap_or_else(|| "0".to_owned()),
                "GID": file.text("gid")?.unwrap_or_else(|| "0".to_owned()),
                "Mode": file.number("mode")?.unwrap_or(0o444),
            },
        });
        file.finish();
        Ok(entry)
    };
    fields.items(kind)?.into_iter().map(file).collect()
}

fn networks(service: &str, fields: &mut Fields<'_>, names: &Names) -> Result<Vec<Value>> {
    if let Some(mode) = fields.text("network_mode")? {
        return Ok(vec![json!({ "Target": mode })]);
    }
    let mut chosen = fields.each("networks")?;
    if chosen.is_empty() {
        let default = Fields::new(fields.place("networks"), Value::Null, fields.ignored())?;
        chosen.push((DEFAULT_NETWORK.to_owned(), default));
    }
    let attachment = |(key, mut network): (String, Fields<'_>)| {
        let name = match names.networks.get(&key) {
            Some(name) => name.clone(),
            None if key == DEFAULT_NETWORK => names.default_network.clone(),
            None => {
                return Err(
                    network.error("", format!("there is no network {key:?}: define it below the key \"networks\""))
                );
            }
        };
        let mut aliases = network.texts("aliases")?;
        aliases.push(service.to_owned());
        let entry = json!({ "Target": name, "Aliases": aliases, "DriverOpts": network.pairs("driver_opts")? });
        network.finish();
        Ok(entry)
    };
    chosen.into_iter().map(attachment).collect()
}

fn resources(fields: &mut Fields<'_>, deploy: &mut Fields<'_>) -> Result<Value> {
    let mut all = deploy.fields("resources")?;
    let (mut limits, mut reservations) = (all.fields("limits")?, all.fields("reservations")?);
    let or = |first: Option<i64>, second: Option<i64>| first.or(second);
    let mut generic = Vec::new();
    for mut resource in reservations.items("generic_resources")? {
        let mut counted = resource.fields("discrete_resource_spec")?;
        let (kind, value) = (counted.text("kind")?, counted.number("value")?);
        generic.push(json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": value } }));
        counted.finish();
        resource.finish();
    }
    let resources = json!({
        "Limits": {
            "NanoCPUs": or(limits.cpus("cpus")?, fields.cpus("cpus")?),
            "MemoryBytes": or(limits.bytes("memory")?, fields.bytes("mem_limit")?),
            "Pids": or(limits.number("pids")?, fields.number("pids_limit")?),
        },
        "Reservations": {
            "NanoCPUs": reservations.cpus("cpus")?,
            "MemoryBytes": or(reservations.bytes("memory")?, fields.bytes("mem_reservation")?),
            "GenericResources": generic,
        },
    });
    [limits, reservations, all].into_iter().for_each(Fields::finish);
    Ok(resources)
}

/// `deploy.restart_policy`, or else what `restart` means for containers.
fn restart_policy(fields: &mut Fields<'_>, deploy: &mut Fields<'_>) -> Result<Value> {
    let mut policy = deploy.fields("restart_policy")?;
    let restart = fields.text("restart")?.unwrap_or_default();
    let (word, attempts) = restart.split_once(':').unwrap_or((&restart, ""));
    let condition = match word {
        "" => None,
        "always" | "unless-stopped" => Some("any"),
        "on-failure" => Some("on-failure"),
        "no" | "false" => Some("none"),
        _ => return Err(fields.error("restart", "use no, always, unless-stopped or on-failure")),
    };
    let given = json!({
        "Condition": policy.text("condition")?.or(condition.map(str::to_owned)),
        "Delay": policy.duration("delay")?,
        "MaxAttempts": policy.number("max_attempts")?.or(attempts.parse().ok()),
        "Window": policy.duration("window")?,
    });
    policy.finish();
    Ok(given)
}

fn placement(deploy: &mut Fields<'_>) -> Result<Value> {
    let mut placement = deploy.fields("placement")?;
    let mut preferences = Vec::new();
    for mut preference in placement.items("preferences")? {
        preferences.push(json!({ "Spread": { "SpreadDescriptor": preference.text("spread")? } }));
        preference.finish();
    }
    let given = json!({
        "Constraints": placement.texts("constraints")?, "Preferences": preferences,
        "MaxReplicas": placement.number("max_replicas_per_node")?,
    });
    placement.finish();
    Ok(given)
}

fn log_driver(fields: &mut Fields<'_>) -> Result<Value> {
    let mut logging = fields.fields("logging")?;
    let driver = json!({ "Name": logging.text("driver")?, "Options": logging.pairs("options")? });
    logging.finish();
    Ok(driver)
}

fn mode(fields: &mut Fields<'_>, deploy: &mut Fields<'_>) -> Result<Value> {
    let replicas = deploy.number("replicas")?.or(fields.number("scale")?);
    let tasks = replicas.unwrap_or(1);
    match deploy.text("mode")?.as_deref() {
        None | Some("replicated") => Ok(json!({ "Replicated": { "Replicas": tasks } })),
        Some("replicated-job") => Ok(json!({ "ReplicatedJob": { "MaxConcurrent": tasks, "TotalCompletions": tasks } })),
        Some("global" | "global-job") if replicas.is_some() => {
            Err(deploy.error("replicas", "a global service has one task on each node"))
        }
        Some("global") => Ok(json!({ "Global": {} })),
        Some("global-job") => Ok(json!({ "GlobalJob": {} })),
        Some(_) => Err(deploy.error("mode", "use replicated, global, replicated-job or global-job")),
    }
}

/// Null if the document says nothing, so that the defaults of the cluster apply.
fn update_config(mut fields: Fields<'_>) -> Result<Value> {
    if fields.is_empty() {
        return Ok(Value::Null);
    }
    let config = json!({
        // Without this member, all tasks would be updated at the same time.
        "Parallelism": fields.number("parallelism")?.unwrap_or(1),
        "Delay": fields.duration("delay")?, "FailureAction": fields.text("failure_action")?,
        "Monitor": fields.duration("monitor")?, "Order": fields.text("order")?,
        "MaxFailureRatio": fields.text("max_failure_ratio")?.and_then(|ratio| ratio.parse::<f64>().ok()),
    });
    fields.finish();
    Ok(config)
}

fn ports(fields: &mut Fields<'_>) -> Result<Vec<NewPort>> {
    let port = |mut port: Fields<'_>| {
        let published = port.text("published")?.unwrap_or_else(|| "0".to_owned());
        let published: u16 =
            published.parse().map_err(|_| port.error("published", format!("{published:?} is no port")))?;
        let entry = json!({
            "TargetPort": port.number("target")?, "PublishedPort": published,
            "Protocol": port.text("protocol")?.unwrap_or_else(|| "tcp".to_owned()),
            "PublishMode": port.text("mode")?.unwrap_or_else(|| "ingress".to_owned()),
        });
        let address = port.text("host_ip")?.filter(|text| !text.is_empty()).map(|text| labels::ports::address(&text));
        let address = address.transpose().map_err(|error| port.error("host_ip", error.to_string()))?;
        // These keys only document the port.
        for key in ["name", "app_protocol"] {
            port.take(key);
        }
        port.finish();
        Ok(NewPort { entry, address })
    };
    fields.items("ports")?.into_iter().map(port).collect()
}

/// A specification without null and empty values: the cluster's defaults apply there. `{}` stays as a mode.
fn without_empty(value: Value) -> Value {
    match value {
        Value::Object(members) => {
            let members = members.into_iter().map(|(key, value)| {
                let value = if key == "Mode" { value } else { without_empty(value) };
                (key, value)
            });
            let is_given = |(key, value): &(String, Value)| key == "Mode" || !is_empty(value);
            Value::Object(members.filter(is_given).collect::<Map<_, _>>())
        }
        Value::Array(items) => items.into_iter().map(without_empty).collect(),
        other => other,
    }
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.is_empty(),
        _ => false,
    }
}
