//! `skep grant`: what the tokens of a stack may use, although it is not the stack's own.

use anyhow::Result;
use clap::{ArgGroup, Args, Subcommand};
use skep_client::Client;
use skep_model::access::{GrantChange, GrantSet};

use crate::ui::output::line;
use crate::ui::table::Table;

/// Allow the tokens of a stack to use shared networks, ports and host names
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Allow the tokens of a stack to use a resource outside of the stack
    Add(GrantFlags),
    /// Remove grants from a stack. A grant that a service still uses can't be removed
    #[command(visible_alias = "remove")]
    Rm(GrantFlags),
    /// List grants
    #[command(visible_alias = "list")]
    Ls {
        /// Format the output: "json", or a Go template
        #[arg(long)]
        format: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("grants").required(true).multiple(true))]
pub(crate) struct GrantFlags {
    /// Name of the stack. It does not have to exist yet
    stack: String,
    /// Network outside of the stack that its services may join
    #[arg(long = "network", value_name = "NETWORK", group = "grants")]
    networks: Vec<String>,
    /// Port that the stack may publish. Warning: it takes over the traffic of any program that uses this port on a node
    #[arg(long = "port", value_name = "PORT", group = "grants")]
    ports: Vec<u16>,
    /// Host name or *.DOMAIN that the stack may use. Tokens of other stacks can then no longer claim it
    #[arg(long = "host", value_name = "NAME", group = "grants")]
    hosts: Vec<String>,
    /// Image that the stack may run and build, without a tag. The name may end in *
    #[arg(long = "image", value_name = "NAME", group = "grants")]
    images: Vec<String>,
    /// Volume that the stack may mount, although it is outside of the stack or has driver options
    #[arg(long = "volume", value_name = "VOLUME", group = "grants")]
    volumes: Vec<String>,
    /// Destination that the stack's containers and builds may connect to: "metadata" for the cloud's metadata service,
    /// or "nodes:PORT" for a port on the nodes
    #[arg(long, value_name = "DESTINATION", group = "grants")]
    reach: Vec<String>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    let split = |GrantFlags { stack, networks, ports, hosts, images, volumes, reach }| {
        (stack, GrantSet { networks, ports, hosts, images, volumes, reach })
    };
    let stack;
    let mut change = GrantChange::default();
    match command {
        Command::Add(flags) => (stack, change.add) = split(flags),
        Command::Rm(flags) => (stack, change.remove) = split(flags),
        Command::Ls { format } => return ls(client, format.as_deref()).await,
    }
    client.access().change_grants(&stack, &change).await?;
    line(stack)
}

async fn ls(client: &Client, format: Option<&str>) -> Result<()> {
    let mut rows = Vec::new();
    for (stack, GrantSet { networks, ports, hosts, images, volumes, reach }) in client.access().grants().await? {
        let ports = ports.iter().map(u16::to_string).collect();
        for (kind, values) in [
            ("network", networks),
            ("port", ports),
            ("host", hosts),
            ("image", images),
            ("volume", volumes),
            ("reach", reach),
        ] {
            rows.extend(values.into_iter().map(|value| (stack.clone(), kind, value)));
        }
    }
    let mut table = Table::new(&rows);
    table.column("Stack", "STACK", |(stack, _, _)| stack).essential();
    table.column("Kind", "KIND", |(_, kind, _)| *kind).essential();
    table.column("Value", "VALUE", |(_, _, value)| value).essential();
    table.print_as(format)
}
