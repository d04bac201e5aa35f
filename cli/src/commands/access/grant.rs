//! `skep grant`: what the tokens of a stack may use, although it is not the stack's own.

use anyhow::Result;
use clap::{ArgGroup, Args, Subcommand};
use skep_client::Client;
use skep_model::access::{GrantChange, GrantSet};

use crate::ui::output::line;
use crate::ui::table::Table;

/// Let the tokens of a stack use shared networks, ports and names
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Grant something to a stack
    Add(GrantFlags),
    /// Take back grants that no service uses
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
    /// Stack, which need not exist yet
    stack: String,
    /// Network of another stack, or of none
    #[arg(long = "network", value_name = "NETWORK", group = "grants")]
    networks: Vec<String>,
    /// Port to publish; it gets the requests for any program of a node with that port
    #[arg(long = "port", value_name = "PORT", group = "grants")]
    ports: Vec<u16>,
    /// Host name, or *.DOMAIN; the tokens of other stacks then can't take it
    #[arg(long = "host", value_name = "NAME", group = "grants")]
    hosts: Vec<String>,
    /// Image name without a tag, to run and to build; it may end in *
    #[arg(long = "image", value_name = "NAME", group = "grants")]
    images: Vec<String>,
    /// Volume of another stack, of none, or with driver options
    #[arg(long = "volume", value_name = "VOLUME", group = "grants")]
    volumes: Vec<String>,
    /// What its containers and builds may connect to: "metadata" of the cloud, or "nodes:PORT"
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
