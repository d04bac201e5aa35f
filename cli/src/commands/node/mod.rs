//! `skep node`.

mod add;
mod drain;
mod list;
mod pretty;
mod ssh;
mod update;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use skep_client::nodes::NodeExt as _;
use skep_client::{Client, Filters, OrNone as _};
use skep_model::docker::NodeSpecRoleEnum as Role;

use crate::ui::batch::{self, Outcomes};
use crate::ui::output::ListArgs;
use crate::ui::tasks;

/// Manage swarm nodes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Install Skep on other machines over ssh, and let them join the swarm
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
    /// Update a node
    Update(update::Args),
    /// Move the tasks of one or more nodes to others
    Drain {
        /// Stop each task after its successor runs, and wait until no task runs there
        #[arg(long)]
        wait: bool,
        /// Nodes
        #[arg(required = true)]
        nodes: Vec<String>,
    },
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
    /// Nodes; "self" is the node that executes the command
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
        Command::Update(args) => update::run(client, &args).await,
        Command::Drain { wait, nodes } => drain::run(client, &nodes, wait).await,
        Command::Promote { nodes } => update::set_role(client, &nodes, Role::MANAGER).await,
        Command::Demote { nodes } => update::set_role(client, &nodes, Role::WORKER).await,
        Command::Rm { force, nodes } => {
            batch::remove(&nodes, async |node| Ok(client.nodes().remove(node, force).await.map(|()| true)?)).await
        }
    }
}

async fn inspect(client: &Client, args: &Inspect) -> Result<()> {
    let nodes = client.nodes();
    if args.pretty {
        let batch = Outcomes::read(&args.nodes, async |node| require(node, nodes.get(node).await)).await;
        batch.found.iter().try_for_each(pretty::print)?;
        return batch.finish();
    }
    Outcomes::read(&args.nodes, async |node| require(node, nodes.inspect(node).await))
        .await
        .print(args.format.as_deref())
}

/// Replaces the manager's text for a missing node by that of `docker node inspect`.
fn require<T>(node: &str, found: skep_client::Result<T>) -> Result<T> {
    found.or_none()?.with_context(|| format!("No such node: {node}"))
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
