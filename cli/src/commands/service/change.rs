//! Flags that add to lists of a service's spec.

use anyhow::{Context, Result};
use skep_client::Client;
use skep_client::secrets::Secrets;
use skep_common::Hinted;
use skep_model::docker::{
    EndpointPortConfig, Secret, ServiceSpec, TaskSpecContainerSpec, TaskSpecContainerSpecConfigs,
    TaskSpecContainerSpecFile, TaskSpecContainerSpecFile1, TaskSpecContainerSpecSecrets,
};

use super::spec::{append, container_mut, edit, replace, replace_ports, text, variable_name};
use crate::flags::parse::{self, FileReference};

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
    #[arg(long = "container-label", value_parser = parse::label)]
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
    /// Run only on matching nodes: node.role==worker, node.hostname!=n1, node.labels.zone==a, node.platform.os==linux
    /// or engine.labels.disk==ssd
    #[arg(long = "constraint")]
    pub(super) constraints: Vec<String>,
    /// Label of the service: name=value
    #[arg(short, long = "label", value_parser = parse::label)]
    pub(super) labels: Vec<String>,
    /// Join a network: its name, or name=net,alias=db
    #[arg(long = "network")]
    pub(super) networks: Vec<String>,
    /// Spread over the values of a label: spread=node.labels.zone
    #[arg(long = "placement-pref")]
    pub(super) preferences: Vec<String>,
    /// Publish a port on every node: 8080:80, 127.0.0.1:8000-8002:80-82/udp, or
    /// published=8080,target=80,protocol=tcp,mode=host,host_ip=127.0.0.1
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

impl Lists {
    /// Adds all given values to a spec. Requests the ids of networks, secrets and configs from the node.
    pub(super) async fn add(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        self.process.add(container_mut(spec))?;
        self.names.add(container_mut(spec))?;
        self.reach.add(client, spec).await?;
        self.files.add(client, container_mut(spec)).await
    }
}

impl ProcessLists {
    fn add(&self, container: &mut TaskSpecContainerSpec) -> Result<()> {
        edit(&mut container.labels, |labels| labels.extend(parse::pairs(&self.container_labels)));
        edit(&mut container.sysctls, |sysctls| sysctls.extend(parse::pairs(&self.sysctls)));
        for variable in self.env.iter().cloned().map(parse::with_value).filter(|variable| variable.contains('=')) {
            replace(&mut container.env, variable, |variable| variable_name(variable).to_owned());
        }
        append(&mut container.groups, self.groups.clone());
        append(&mut container.capability_add, self.cap_add.iter().map(|name| capability(name)));
        append(&mut container.capability_drop, self.cap_drop.iter().map(|name| capability(name)));
        for ulimit in &self.ulimits {
            replace(&mut container.ulimits, parse::ulimit(ulimit)?, |ulimit| ulimit.name.clone());
        }
        Ok(())
    }
}

impl NameLists {
    fn add(&self, container: &mut TaskSpecContainerSpec) -> Result<()> {
        edit(&mut container.dns_config, |dns| {
            append(&mut dns.nameservers, self.dns.clone());
            append(&mut dns.options, self.dns_options.clone());
            append(&mut dns.search, self.dns_search.clone());
        });
        append(&mut container.hosts, parse::each(&self.hosts, host)?);
        Ok(())
    }
}

impl FileLists {
    async fn add(&self, client: &Client, container: &mut TaskSpecContainerSpec) -> Result<()> {
        for mount in &self.mounts {
            replace(&mut container.mounts, parse::mount(mount)?, |mount| mount.target.clone());
        }
        for secret in &self.secrets {
            let FileReference { source, file } = parse::file_reference(secret)?;
            let Secret { id: secret_id, spec, .. } = find_file(client.secrets(), &source).await?;
            let secret = TaskSpecContainerSpecSecrets {
                file: Some(file),
                secret_id,
                secret_name: spec.and_then(|spec| spec.name),
            };
            replace(&mut container.secrets, secret, |secret| {
                (secret.secret_name.clone(), secret.file.clone().and_then(|file| file.name))
            });
        }
        for config in &self.configs {
            let FileReference { source, file: TaskSpecContainerSpecFile { name, uid, gid, mode } } =
                parse::file_reference(config)?;
            let Secret { id: config_id, spec, .. } = find_file(client.configs(), &source).await?;
            let (file, config_name) =
                (Some(TaskSpecContainerSpecFile1 { name, uid, gid, mode }), spec.and_then(|spec| spec.name));
            let config = TaskSpecContainerSpecConfigs { file, runtime: None, config_id, config_name };
            replace(&mut container.configs, config, |config| {
                (config.config_name.clone(), config.file.clone().and_then(|file| file.name))
            });
        }
        Ok(())
    }
}

impl ReachLists {
    async fn add(&self, client: &Client, spec: &mut ServiceSpec) -> Result<()> {
        edit(&mut spec.labels, |labels| labels.extend(parse::pairs(&self.labels)));
        let preferences = parse::each(&self.preferences, parse::preference)?;
        let ports = parse::each(&self.ports, parse::publish)?.concat();
        let key = |port: &EndpointPortConfig| (port.target_port, port.protocol, port.publish_mode);
        replace_ports(spec, |old| ports.iter().any(|new| key(old) == key(&new.config)), &ports);
        let task = spec.task_template.get_or_insert_default();
        edit(&mut task.placement, |placement| {
            append(&mut placement.constraints, self.constraints.clone());
            append(&mut placement.preferences, preferences);
        });
        for network in &self.networks {
            let mut attachment = parse::network(network)?;
            let name = text(&attachment.target);
            let found = client.networks().get_in_swarm(name).await;
            attachment.target = or_create(found, &format!("skep network create --driver overlay {name}"))?.id;
            replace(&mut task.networks, attachment, |attachment| attachment.target.clone());
        }
        Ok(())
    }
}

async fn find_file(files: Secrets<'_>, name: &str) -> Result<Secret> {
    or_create(files.get(name).await, &format!("skep {} create {name} FILE", files.kind()))
}

/// Suggests the command that creates an object which does not exist, unless the node has a suggestion.
fn or_create<T>(found: skep_client::Result<T>, command: &str) -> Result<T> {
    match found {
        Err(error) if error.is_not_found() && !error.to_string().contains('\n') => {
            Err(Hinted::new(error.to_string(), format!("create it first: {command}")).into())
        }
        found => Ok(found?),
    }
}

/// Normalizes the name of a capability: `NET_ADMIN` and `cap_net_admin` become `CAP_NET_ADMIN`.
fn capability(name: &str) -> String {
    let upper = name.to_uppercase();
    if upper == "ALL" || upper.starts_with("CAP_") { upper } else { format!("CAP_{upper}") }
}

/// Converts `name:address` to the API's form, which is a line of a hosts file.
fn host(text: &str) -> Result<String> {
    let (name, address) =
        text.split_once(':').with_context(|| format!("invalid host {text:?}: write it like name:address"))?;
    Ok(format!("{address} {name}"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn list_entries_are_added_or_replaced_by_key() {
        let client = Client::new(skep_client::NodeAddress::parse("unix:///nowhere", None).unwrap());
        let mut spec = ServiceSpec::default();
        let strings = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>();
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
        let container = container_mut(&mut spec);
        assert_eq!(container.env, Some(strings(&["B=2", "A=9"])));
        assert_eq!(container.capability_add, Some(strings(&["CAP_NET_ADMIN"])));
        assert_eq!(container.hosts, Some(strings(&["1.2.3.4 a"])));
        let ports = spec.endpoint_spec.unwrap().ports.unwrap();
        assert_eq!(ports.iter().map(|port| port.published_port).collect::<Vec<_>>(), [Some(9090)]);
    }
}
