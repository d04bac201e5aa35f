//! `skep node`.

mod add;
mod drain;
mod list;
mod paths;
mod pretty;
mod update;

use anyhow::Result;
use clap::Subcommand;
use skep_client::nodes::NodeExt as _;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_model::docker::NodeSpecRoleEnum as Role;

use crate::ui::batch::{self, Outcomes};
use crate::ui::output::ListArgs;
use crate::ui::tasks;

/// Manage swarm nodes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Install Skep on other machines over SSH, and add them to the swarm
    Add(add::Args),
    /// List nodes in the swarm
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more nodes
    Inspect(Inspect),
    /// List tasks running on one or more nodes, defaults to current node
    Ps {
        #[command(flatten)]
        args: tasks::PsArgs,
        /// Nodes
        nodes: Vec<String>,
    },
    /// Test the network connections between nodes, and show what blocks them
    Paths(paths::Args),
    /// Update a node
    Update(update::Args),
    /// Move all tasks off one or more nodes
    Drain(drain::Args),
    /// Promote one or more nodes to manager in the swarm
    Promote {
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Demote one or more nodes from manager in the swarm
    Demote {
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Remove one or more nodes from the swarm
    #[command(visible_alias = "remove")]
    Rm {
        /// Force remove a node from the swarm
        #[arg(short, long)]
        force: bool,
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
}

/// Flags of `inspect`.
#[derive(Debug, clap::Args)]
pub(crate) struct Inspect {
    /// Format output: 'json' or a template
    #[arg(short, long)]
    format: Option<String>,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
    /// Names or IDs of the nodes, or "self" for the node that you are connected to
    #[arg(required = true)]
    nodes: Vec<String>,
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Add(args) => add::run(client, args).await,
        Command::Ls(args) => list::run(client, &args).await,
        Command::Inspect(args) => inspect(client, &args).await,
        Command::Ps { args, nodes } => ps(client, &args, nodes).await,
        Command::Paths(args) => paths::run(client, &args).await,
        Command::Update(args) => update::run(client, &args).await,
        Command::Drain(args) => drain::run(client, &args).await,
        Command::Promote { nodes } => update::set_role(client, &nodes, Role::MANAGER).await,
        Command::Demote { nodes } => update::set_role(client, &nodes, Role::WORKER).await,
        Command::Rm { force, nodes } => batch::change(&nodes, |node| client.nodes().remove(node, force)).await,
    }
}

async fn inspect(client: &Client, args: &Inspect) -> Result<()> {
    if !args.pretty {
        return batch::inspect(client, ObjectKind::Node, &args.nodes, args.format.as_deref()).await;
    }
    let read = async |node: &str| batch::require(ObjectKind::Node, node, client.nodes().details(node).await);
    let batch = Outcomes::read(&args.nodes, read).await;
    batch.found.iter().try_for_each(pretty::print)?;
    batch.finish()
}

async fn ps(client: &Client, args: &tasks::PsArgs, mut nodes: Vec<String>) -> Result<()> {
    if nodes.is_empty() {
        nodes.push("self".to_owned());
    }
    let batch = Outcomes::read(&nodes, async |node| client.nodes().get(node).await).await;
    if !batch.found.is_empty() {
        let filters = Filters::parse(&args.list.filters)?;
        let filters = batch.found.iter().fold(filters, |filters, node| filters.with("node", node.id()));
        tasks::print(client, args, &filters).await?;
    }
    batch.finish()
}
