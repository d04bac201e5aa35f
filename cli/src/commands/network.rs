//! `skep network`.

use std::net::IpAddr;

use anyhow::{Context, Result, bail, ensure};
use clap::Subcommand;
use ipnet::IpNet;
use skep_client::networks::Networks;
use skep_client::{Client, Filters};
use skep_model::docker::{ConfigReference, Ipam, IpamConfig, NetworkCreateRequest};

use crate::flags::parse;
use crate::ui::batch::{self, Outcomes};
use crate::ui::output::{ListArgs, line, warning};
use crate::ui::table::Table;
use crate::ui::{human, prompt};

/// Manage networks
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a network
    Create(Box<Create>),
    /// List networks
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more networks
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Verbose output for diagnostics
        #[arg(short, long)]
        verbose: bool,
        /// Networks
        #[arg(required = true)]
        networks: Vec<String>,
    },
    /// Remove one or more networks
    #[command(visible_alias = "remove")]
    Rm {
        /// Do not error if the network does not exist, and do not ask before an ingress network is removed
        #[arg(short, long)]
        force: bool,
        /// Networks
        #[arg(required = true)]
        networks: Vec<String>,
    },
    /// Remove all unused networks
    Prune {
        /// Provide filter values, e.g. until=<timestamp>
        #[arg(long = "filter")]
        filters: Vec<String>,
        /// Do not prompt for confirmation
        #[arg(short, long)]
        force: bool,
    },
}

/// Flags of `create`.
#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    #[command(flatten)]
    ipam: IpamFlags,
    #[command(flatten)]
    access: AccessFlags,
    /// The network from which to copy the configuration
    #[arg(long, default_value = "")]
    config_from: String,
    /// Create a configuration only network
    #[arg(long)]
    config_only: bool,
    /// Driver to manage the network
    #[arg(short, long, default_value = "overlay")]
    driver: String,
    /// Enable IPv6 address assignment
    #[arg(long)]
    ipv6: bool,
    /// Enable IPv4 address assignment
    #[arg(long, num_args = 0..=1, default_value_t = true, default_missing_value = "true", require_equals = true)]
    ipv4: bool,
    /// Label of the network: name=value
    #[arg(long = "label", value_parser = parse::label)]
    labels: Vec<String>,
    /// Option of the driver: name=value
    #[arg(short, long = "opt")]
    options: Vec<String>,
    /// Control the network's scope
    #[arg(long, default_value = "")]
    scope: String,
    /// Name
    name: String,
}

/// Flags for who may use a network.
#[derive(Debug, clap::Args)]
struct AccessFlags {
    /// Enable manual container attachment
    #[arg(long)]
    attachable: bool,
    /// Create swarm routing-mesh network
    #[arg(long)]
    ingress: bool,
    /// Restrict external access to the network
    #[arg(long)]
    internal: bool,
}

/// Flags for the addresses of a network.
#[derive(Debug, clap::Args)]
struct IpamFlags {
    /// A reserved address, name=address: router=10.1.0.254
    #[arg(long = "aux-address")]
    aux_addresses: Vec<String>,
    /// Gateway of the subnet: 10.1.0.1
    #[arg(long = "gateway")]
    gateways: Vec<String>,
    /// Range of the subnet for containers: 10.1.0.128/25
    #[arg(long = "ip-range")]
    ranges: Vec<String>,
    /// Subnet of the network, which must not contain a node's own address: 10.1.0.0/24
    #[arg(long = "subnet")]
    subnets: Vec<String>,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let api = client.networks();
    match command {
        Command::Create(args) => create(api, *args).await,
        Command::Ls(args) => ls(api, &args).await,
        Command::Inspect { format, verbose, networks } => {
            Outcomes::read(&networks, async |network| api.inspect(network, verbose).await)
                .await
                .print(format.as_deref())
        }
        Command::Rm { force, networks } => {
            batch::report(&networks, async |network| Ok(remove(api, network, force).await?.then_some(network))).await
        }
        Command::Prune { filters, force } => {
            if !force && !prompt::confirmed("WARNING! This will remove all networks not used by at least one service.")?
            {
                return Ok(());
            }
            let deleted = api.prune(&Filters::parse(&filters)?).await?;
            if !deleted.is_empty() {
                line("Deleted Networks:")?;
            }
            deleted.iter().try_for_each(line)
        }
    }
}

/// Removes a network. Returns `false` if the user did not confirm, or if `force` has excused a missing network.
async fn remove(api: Networks<'_>, network: &str, force: bool) -> Result<bool> {
    if !force && api.get(network).await?.ingress == Some(true) {
        ensure!(
            prompt::is_interactive(),
            "network {network} is the routing mesh of the swarm: without it, no service can publish a port on every node. \
             To remove it anyway, use --force"
        );
        let warning = "WARNING! Without this network, the routing mesh, no service can publish a port on every node.";
        if !prompt::confirmed(warning)? {
            return Ok(false);
        }
    }
    match api.remove(network).await {
        Ok(()) => Ok(true),
        Err(error) if force && error.is_not_found() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

async fn create(api: Networks<'_>, args: Create) -> Result<()> {
    let configs = args.ipam.configs()?;
    let request = NetworkCreateRequest {
        name: args.name,
        // Configuration-only networks are local to a node.
        driver: Some(if args.config_only { "bridge".to_owned() } else { args.driver }),
        scope: Some(args.scope),
        internal: Some(args.access.internal),
        attachable: Some(args.access.attachable),
        ingress: Some(args.access.ingress),
        config_only: Some(args.config_only),
        config_from: Some(ConfigReference { network: Some(args.config_from) }),
        ipam: (!configs.is_empty()).then(|| Ipam { config: Some(configs), ..Ipam::default() }),
        enable_ipv4: Some(args.ipv4),
        enable_ipv6: Some(args.ipv6),
        options: Some(parse::pairs(&args.options)),
        labels: Some(parse::pairs(&args.labels)),
    };
    let created = api.create(&request).await?;
    if !created.warning.is_empty() {
        warning(&created.warning);
    }
    line(created.id)
}

impl IpamFlags {
    /// One entry for each subnet, with the range, the gateway and the reserved addresses that it contains.
    fn configs(&self) -> Result<Vec<IpamConfig>> {
        let config = |subnet: &String| IpamConfig { subnet: Some(subnet.clone()), ..IpamConfig::default() };
        let mut configs: Vec<IpamConfig> = self.subnets.iter().map(config).collect();
        let mut set = |flag: &str, value: &String, member: fn(&mut IpamConfig) -> &mut Option<String>| {
            let index = self.subnet_of(flag, value)?;
            if member(&mut configs[index]).replace(value.clone()).is_some() {
                bail!("subnet {} has more than one {flag}", self.subnets[index]);
            }
            Ok(())
        };
        self.ranges.iter().try_for_each(|range| set("--ip-range", range, |config| &mut config.ip_range))?;
        self.gateways.iter().try_for_each(|gateway| set("--gateway", gateway, |config| &mut config.gateway))?;
        for (name, address) in parse::pairs(&self.aux_addresses) {
            let config = &mut configs[self.subnet_of("--aux-address", &address)?];
            config.auxiliary_addresses.get_or_insert_default().insert(name, address);
        }
        Ok(configs)
    }

    /// The index of the subnet that contains an address or range.
    fn subnet_of(&self, flag: &str, value: &str) -> Result<usize> {
        let address = value.split('/').next().and_then(|address| address.parse::<IpAddr>().ok());
        let contains =
            |subnet: &String| subnet.parse::<IpNet>().ok().zip(address).is_some_and(|(net, ip)| net.contains(&ip));
        // With one subnet, the node explains what is wrong.
        let found = self.subnets.iter().position(contains).or((self.subnets.len() == 1).then_some(0));
        found.with_context(|| format!("{flag} {value} needs a --subnet that contains it"))
    }
}

async fn ls(api: Networks<'_>, args: &ListArgs) -> Result<()> {
    let mut networks = api.list(&Filters::parse(&args.filters)?).await?;
    networks.sort_by(|a, b| a.name.cmp(&b.name));
    let mut table = Table::new(&networks);
    table.column("ID", "NETWORK ID", |network| network.id.as_deref().map(|id| args.id(id))).low_priority();
    table.column("Name", "NAME", |network| &network.name).essential().shortens_to(24).keeps_end();
    table.column("Driver", "DRIVER", |network| &network.driver);
    table.column("Scope", "SCOPE", |network| &network.scope);
    // The flags are texts, as in Docker's JSON.
    table.column("Internal", "INTERNAL", |network| network.internal.unwrap_or(false).to_string()).hidden();
    table.column("IPv6", "IPV6", |network| network.enable_ipv6.unwrap_or(false).to_string()).hidden();
    table.column("CreatedAt", "CREATED AT", |network| network.created.as_deref().map(human::date)).hidden();
    table.labels(|network| network.labels.as_ref());
    table.print(args)
}
