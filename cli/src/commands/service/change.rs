//! Flags that add to lists of a service's spec, and functions that change these lists.

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_common::Hinted;

use super::flags::CONTAINER;
use crate::client::{Client, Untyped, escape, is_not_found};
use crate::flags::parse::{self, FileReference};
use crate::value::At;

/// Flags for lists. They set the whole list of a new service, and add to the list of an existing one.
#[derive(Debug, Default, clap::Args)]
pub(super) struct Lists {
    #[command(flatten)]
    pub(super) process: ProcessLists,
    #[command(flatten)]
    pub(super) names: NameLists,
    #[command(flatten)]
    pub(super) files: FileLists,
    #[command(flatten)]
    pub(super) reach: ReachLists,
}

/// Flags for the processes of a service.
#[derive(Debug, Default, clap::Args)]
pub(super) struct ProcessLists {
    /// Add Linux capabilities
    #[arg(long)]
    pub(super) cap_add: Vec<String>,
    /// Drop Linux capabilities
    #[arg(long)]
    pub(super) cap_drop: Vec<String>,
    /// Label of the containers: name=value
    #[arg(long = "container-label")]
    pub(super) container_labels: Vec<String>,
    /// Set an environment variable: NAME=value; NAME alone takes the value from the current environment
    #[arg(short, long)]
    pub(super) env: Vec<String>,
    /// Supplementary user group of the containers
    #[arg(long = "group")]
    pub(super) groups: Vec<String>,
    /// Set a kernel parameter of the containers: net.core.somaxconn=1024
    #[arg(long = "sysctl")]
    pub(super) sysctls: Vec<String>,
    /// Set a limit, soft:hard: nofile=1024:2048
    #[arg(long = "ulimit")]
    pub(super) ulimits: Vec<String>,
}

/// Flags for name resolution.
#[derive(Debug, Default, clap::Args)]
pub(super) struct NameLists {
    /// Custom DNS server
    #[arg(long)]
    pub(super) dns: Vec<String>,
    /// DNS option
    #[arg(long = "dns-option")]
    pub(super) dns_options: Vec<String>,
    /// Custom DNS search domain
    #[arg(long)]
    pub(super) dns_search: Vec<String>,
    /// Add an entry to the hosts file of the containers, host:ip: db:192.0.2.7
    #[arg(long = "host")]
    pub(super) hosts: Vec<String>,
}

/// Flags for files in the containers.
#[derive(Debug, Default, clap::Args)]
pub(super) struct FileLists {
    /// Mount a config as a file: a name, or source=name,target=/etc/app.conf,uid=0,gid=0,mode=0444
    #[arg(long = "config")]
    pub(super) configs: Vec<String>,
    /// Mount into the containers: type=bind,source=/srv,target=/data,readonly or type=tmpfs,target=/tmp,tmpfs-size=64m
    #[arg(long = "mount")]
    pub(super) mounts: Vec<String>,
    /// Mount a secret as a file below /run/secrets: a name, or source=name,target=file,uid=0,gid=0,mode=0400
    #[arg(long = "secret")]
    pub(super) secrets: Vec<String>,
}

/// Flags for placement, labels, networks and published ports.
#[derive(Debug, Default, clap::Args)]
pub(super) struct ReachLists {
    /// Run only on matching nodes: node.role==worker, node.hostname!=n1, node.labels.zone==a, node.platform.os==linux or engine.labels.disk==ssd
    #[arg(long = "constraint")]
    pub(super) constraints: Vec<String>,
    /// Label of the service: name=value
    #[arg(short, long = "label")]
    pub(super) labels: Vec<String>,
    /// Join a network: its name, or name=net,alias=db
    #[arg(long = "network")]
    pub(super) networks: Vec<String>,
    /// Spread over the values of a label: spread=node.labels.zone
    #[arg(long = "placement-pref")]
    pub(super) preferences: Vec<String>,
    /// Publish a port on every node: 8080:80, 127.0.0.1:8000-8002:80-82/udp, or published=8080,target=80,protocol=tcp,mode=host,host_ip=127.0.0.1
    #[arg(short, long = "publish")]
    pub(super) ports: Vec<String>,
}

/// The same flags for an update, with the suffix `-add`: `--env-add` instead of `--env`.
#[derive(Debug)]
pub(super) struct Additions(pub(super) Lists);

impl clap::Args for Additions {
    fn augment_args(command: clap::Command) -> clap::Command {
        let flags = Lists::augment_args(clap::Command::new("lists"));
        let added = flags.get_arguments().map(|flag| {
            let name = flag.get_long().unwrap_or_default();
            let name = if name.starts_with("cap-") { name.to_owned() } else { format!("{name}-add") };
            flag.clone().long(name).short(None)
        });
        command.args(added.collect::<Vec<_>>())
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Additions {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        Lists::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

fn in_container(name: &str) -> String {
    format!("{CONTAINER}.{name}")
}

/// Appends items that are not yet in the list.
pub(super) fn append(spec: &mut Value, path: &str, items: impl IntoIterator<Item = Value>) {
    let items: Vec<Value> = items.into_iter().collect();
    if items.is_empty() {
        return;
    }
    spec.with_list(path, |list| {
        for item in items {
            if !list.contains(&item) {
                list.push(item);
            }
        }
    });
}

/// Removes the items that match. A missing list stays missing.
pub(super) fn remove_matching(spec: &mut Value, path: &str, found: impl Fn(&Value) -> bool) {
    if spec.at(path).is_array() {
        spec.with_list(path, |list| list.retain(|item| !found(item)));
    }
}

fn extend(spec: &mut Value, path: &str, flags: &[String]) {
    if !flags.is_empty() {
        spec.with_map(path, |map| {
            map.extend(parse::pairs(flags).into_iter().map(|(name, value)| (name, value.into())))
        });
    }
}

impl Lists {
    /// Adds all given values to a spec. Requests the ids of networks, secrets and configs from the node.
    pub(super) async fn add(&self, client: &Client, spec: &mut Value) -> Result<()> {
        extend(spec, "Labels", &self.reach.labels);
        extend(spec, &in_container("Labels"), &self.process.container_labels);
        extend(spec, &in_container("Sysctls"), &self.process.sysctls);
        self.add_env(spec);
        for (path, texts) in [
            ("TaskTemplate.Placement.Constraints".to_owned(), &self.reach.constraints),
            (in_container("Groups"), &self.process.groups),
            (in_container("DNSConfig.Nameservers"), &self.names.dns),
            (in_container("DNSConfig.Options"), &self.names.dns_options),
            (in_container("DNSConfig.Search"), &self.names.dns_search),
        ] {
            append(spec, &path, texts.iter().map(|t| json!(t)));
        }
        append(spec, &in_container("CapabilityAdd"), self.process.cap_add.iter().map(|c| json!(capability(c))));
        append(spec, &in_container("CapabilityDrop"), self.process.cap_drop.iter().map(|c| json!(capability(c))));
        append(spec, &in_container("Hosts"), self.names.hosts.iter().map(|h| host(h)).collect::<Result<Vec<_>>>()?);
        for ulimit in &self.process.ulimits {
            let ulimit = json!(parse::ulimit(ulimit)?);
            remove_matching(spec, &in_container("Ulimits"), |old| old["Name"] == ulimit["Name"]);
            append(spec, &in_container("Ulimits"), [ulimit]);
        }
        for mount in &self.files.mounts {
            let mount = json!(parse::mount(mount)?);
            remove_matching(spec, &in_container("Mounts"), |old| old["Target"] == mount["Target"]);
            append(spec, &in_container("Mounts"), [mount]);
        }
        let preferences =
            self.reach.preferences.iter().map(|p| Ok(json!(parse::preference(p)?))).collect::<Result<Vec<_>>>()?;
        append(spec, "TaskTemplate.Placement.Preferences", preferences);
        let ports = self.reach.ports.iter().map(|p| parse::publish(p)).collect::<Result<Vec<_>, _>>()?.concat();
        let ports: Vec<_> = ports
            .into_iter()
            .map(|port| skep_compose::NewPort { entry: json!(port.config), address: port.address })
            .collect();
        let is_replaced = |old: &Value| {
            ports
                .iter()
                .any(|new| ["TargetPort", "Protocol", "PublishMode"].iter().all(|key| old[key] == new.entry[key]))
        };
        skep_compose::replace_ports(spec, is_replaced, ports.clone());
        self.add_resolved(client, spec).await
    }

    fn add_env(&self, spec: &mut Value) {
        for variable in &self.process.env {
            // A name without a value takes it from this program's environment. Without a value there, it is skipped.
            let variable = match variable.split_once('=') {
                Some(_) => variable.clone(),
                None => match std::env::var(variable) {
                    Ok(value) => format!("{variable}={value}"),
                    Err(_) => continue,
                },
            };
            remove_env(spec, variable.split('=').next().unwrap_or_default());
            append(spec, &in_container("Env"), [json!(variable)]);
        }
    }

    async fn add_resolved(&self, client: &Client, spec: &mut Value) -> Result<()> {
        for network in &self.reach.networks {
            let mut attachment = json!(parse::network(network)?);
            let name = attachment.text("Target");
            let create = || format!("skep network create --driver overlay {name}");
            let id = network_id(client, name).await.map_err(|error| or_create(error, &create()))?;
            attachment.set("Target", json!(id));
            remove_matching(spec, "TaskTemplate.Networks", |old| old["Target"] == attachment["Target"]);
            append(spec, "TaskTemplate.Networks", [attachment]);
        }
        for (kind, texts, path, id, name) in [
            ("secrets", &self.files.secrets, in_container("Secrets"), "SecretID", "SecretName"),
            ("configs", &self.files.configs, in_container("Configs"), "ConfigID", "ConfigName"),
        ] {
            for text in texts {
                let FileReference { source, file } = parse::file_reference(text)?;
                let found = client.get(&format!("/{kind}/{}", escape(&source)), &[]).await;
                let kind = kind.trim_end_matches('s');
                let found = found.map_err(|error| or_create(error, &format!("skep {kind} create {source} FILE")))?;
                let reference = json!({ "File": file, id: found.text("ID"), name: found.text("Spec.Name") });
                remove_matching(spec, &path, |old| {
                    old[name] == reference[name] && old["File"]["Name"] == reference["File"]["Name"]
                });
                append(spec, &path, [reference]);
            }
        }
        Ok(())
    }
}

/// Suggests the command that creates an object which does not exist.
fn or_create(error: anyhow::Error, command: &str) -> anyhow::Error {
    let text = error.to_string();
    if !is_not_found(&error) || text.contains('\n') {
        return error;
    }
    Hinted::new(text, format!("create it first: {command}")).into()
}

/// The id of a swarm network.
pub(super) async fn network_id(client: &Client, name: &str) -> Result<String> {
    let network = client.get(&format!("/networks/{}", escape(name)), &[("scope", "swarm")]).await?;
    Ok(network.text("Id").to_owned())
}

/// Removes an environment variable.
pub(super) fn remove_env(spec: &mut Value, name: &str) {
    remove_matching(spec, &in_container("Env"), |old| old.as_str().and_then(|o| o.split('=').next()) == Some(name));
}

/// Normalizes the name of a capability: `NET_ADMIN` and `cap_net_admin` become `CAP_NET_ADMIN`.
fn capability(name: &str) -> String {
    let upper = name.to_uppercase();
    if upper == "ALL" || upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") }
}

/// Converts `name:address` to the API's form, which is a line of a hosts file.
fn host(text: &str) -> Result<Value> {
    let (name, address) =
        text.split_once(':').with_context(|| format!("invalid host {text:?}: write it like name:address"))?;
    Ok(json!(format!("{address} {name}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn list_entries_are_added_or_replaced_by_key() {
        let client = Client::new(skep_client::NodeAddress::parse("unix:///nowhere", None).unwrap());
        let mut spec = json!({});
        let strings = |items: &[&str]| items.iter().map(|i| (*i).to_owned()).collect::<Vec<_>>();
        let first = Lists {
            process: ProcessLists {
                env: strings(&["A=1", "B=2"]),
                cap_add: strings(&["net_admin"]),
                ..ProcessLists::default()
            },
            names: NameLists { hosts: strings(&["a:1.2.3.4"]), ..NameLists::default() },
            files: FileLists { mounts: strings(&["type=tmpfs,target=/t"]), ..FileLists::default() },
            reach: ReachLists { ports: strings(&["8080:80"]), labels: strings(&["x=1"]), ..ReachLists::default() },
        };
        first.add(&client, &mut spec).await.unwrap();
        let second = Lists {
            process: ProcessLists { env: strings(&["A=9"]), ..ProcessLists::default() },
            reach: ReachLists { ports: strings(&["9090:80"]), ..ReachLists::default() },
            ..Lists::default()
        };
        second.add(&client, &mut spec).await.unwrap();
        let container = spec.at(CONTAINER);
        assert_eq!(container["Env"], json!(["B=2", "A=9"]));
        assert_eq!(spec.list("EndpointSpec.Ports").len(), 1);
        assert_eq!(spec.at("EndpointSpec.Ports")[0]["PublishedPort"], json!(9090));
        assert_eq!(container["CapabilityAdd"], json!(["CAP_NET_ADMIN"]));
        assert_eq!(container["Hosts"], json!(["1.2.3.4 a"]));
        remove_env(&mut spec, "A");
        assert_eq!(spec.at(CONTAINER)["Env"], json!(["B=2"]));
    }
}
