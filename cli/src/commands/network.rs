//! `skep network`.

use std::io::IsTerminal;
use std::net::IpAddr;

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use ipnet::IpNet;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{self, List, ListArgs, error_text, line};
use crate::value::At;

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
    ipam: Ipam,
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
    #[arg(long = "label")]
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
struct Ipam {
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
    match command {
        Command::Create(args) => create(client, &args).await,
        Command::Ls(args) => ls(client, args).await,
        Command::Inspect { format, verbose, networks } => {
            let query: &[(&str, &str)] = if verbose { &[("verbose", "true")] } else { &[] };
            let (mut found, mut failed) = (Vec::new(), Vec::new());
            for network in networks {
                match client.get(&format!("/networks/{}", escape(&network)), query).await {
                    Ok(value) => found.push(value),
                    Err(error) => failed.push(error_text(&error)),
                }
            }
            output::inspect(&found, format.as_deref())?;
            output::join_errors(failed)
        }
        Command::Rm { force, networks } => remove(client, force, networks).await,
        Command::Prune { filters: filter_args, force } => {
            if !force && !confirmed("WARNING! This will remove all networks not used by at least one service.")? {
                return Ok(());
            }
            let filter_args = filters(&filter_args)?;
            let answer = client.post("/networks/prune", &[("filters", &filter_args)], None).await?;
            let deleted = answer.list("NetworksDeleted");
            if deleted.is_empty() {
                return Ok(());
            }
            line("Deleted Networks:")?;
            deleted.iter().try_for_each(|name| line(name.as_str().unwrap_or_default()))
        }
    }
}

async fn remove(client: &Client, force: bool, networks: Vec<String>) -> Result<()> {
    let mut failed = Vec::new();
    for network in networks {
        match remove_one(client, force, &network).await {
            Ok(true) => line(&network)?,
            Ok(false) => {}
            Err(error) if force && is_not_found(&error) => {}
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}

/// Removes a network. Returns `false` if the user did not confirm.
async fn remove_one(client: &Client, force: bool, network: &str) -> Result<bool> {
    let path = format!("/networks/{}", escape(network));
    if !force && client.get(&path, &[]).await?["Ingress"] == true {
        if !std::io::stdin().is_terminal() {
            bail!(
                "network {network} is the routing mesh of the swarm: without it, no service can publish a port on every node. \
                 To remove it anyway, use --force"
            );
        }
        let warning = "WARNING! Without this network, the routing mesh, no service can publish a port on every node.";
        if !confirmed(warning)? {
            return Ok(false);
        }
    }
    client.delete(&path, &[]).await?;
    Ok(true)
}

/// Asks the user for confirmation. Any answer but yes means no.
pub(crate) fn confirmed(warning: &str) -> Result<bool> {
    output::raw(format!("{warning}\nAre you sure you want to continue? [y/N] ").as_bytes())?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

async fn create(client: &Client, args: &Create) -> Result<()> {
    // Configuration-only networks are local to a node.
    let driver = if args.config_only { "bridge" } else { &args.driver };
    let mut body = json!({
        "ConfigOnly": args.config_only, "ConfigFrom": { "Network": args.config_from },
        "Name": args.name, "Driver": driver, "Attachable": args.access.attachable, "Internal": args.access.internal,
        "Ingress": args.access.ingress, "EnableIPv6": args.ipv6, "EnableIPv4": args.ipv4, "Options": parse::pairs(&args.options),
        "Labels": parse::pairs(&args.labels), "Scope": args.scope,
    });
    let configs = ipam(&args.ipam)?;
    if !configs.is_empty() {
        body.set("IPAM.Config", json!(configs));
    }
    let answer = client.post("/networks/create", &[], Some(&body)).await?;
    if !answer.text("Warning").is_empty() {
        output::note(format!("WARNING: {}", answer.text("Warning")));
    }
    line(answer.text("Id"))
}

/// One entry for each subnet, with the range, the gateway and the reserved addresses that it contains.
fn ipam(args: &Ipam) -> Result<Vec<Value>> {
    let position = |flag: &str, value: &str| {
        let address = value.split('/').next().and_then(|address| address.parse::<IpAddr>().ok());
        let contains =
            |subnet: &String| subnet.parse::<IpNet>().ok().zip(address).is_some_and(|(net, ip)| net.contains(&ip));
        // With one subnet, the node explains what is wrong.
        let found = args.subnets.iter().position(contains).or((args.subnets.len() == 1).then_some(0));
        found.with_context(|| format!("{flag} {value} needs a --subnet that contains it"))
    };
    let mut configs: Vec<Value> = args.subnets.iter().map(|subnet| json!({ "Subnet": subnet })).collect();
    for (flag, member, values) in [("--ip-range", "IPRange", &args.ranges), ("--gateway", "Gateway", &args.gateways)] {
        for value in values {
            let config = &mut configs[position(flag, value)?];
            if config.get(member).is_some() {
                bail!("subnet {} has more than one {flag}", config.text("Subnet"));
            }
            config[member] = json!(value);
        }
    }
    for (name, address) in parse::pairs(&args.aux_addresses) {
        let at = position("--aux-address", &address)?;
        configs[at]["AuxiliaryAddresses"][name] = address.into();
    }
    Ok(configs)
}

async fn ls(client: &Client, args: ListArgs) -> Result<()> {
    let filter_args = filters(&args.filters)?;
    let networks = client.get("/networks", &[("filters", &filter_args)]).await?;
    let mut networks: Vec<Value> = networks.as_array().cloned().unwrap_or_default();
    networks.sort_by(|a, b| a.text("Name").cmp(b.text("Name")));
    let row = |network: &Value| {
        let id = network.text("Id");
        json!({
            "ID": if args.no_trunc { id } else { human::short_id(id) }, "Name": network.text("Name"),
            "Driver": network.text("Driver"), "Scope": network.text("Scope"),
            "Internal": network["Internal"].as_bool().unwrap_or(false).to_string(),
            "IPv6": network["EnableIPv6"].as_bool().unwrap_or(false).to_string(),
            "CreatedAt": network.text("Created"),
        })
    };
    let list = List {
        headers: &[
            ("ID", "NETWORK ID"),
            ("Name", "NAME"),
            ("Driver", "DRIVER"),
            ("Scope", "SCOPE"),
            ("Internal", "INTERNAL"),
            ("IPv6", "IPV6"),
            ("CreatedAt", "CREATED AT"),
        ],
        table: &["ID", "Name", "Driver", "Scope"],
        rows: networks.iter().map(row).collect(),
    };
    list.print(&args, "ID")
}
