//! `skep task`.

use anyhow::Result;
use clap::Subcommand;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};

use crate::ui::batch;
use crate::ui::logs::{self, LogSource};
use crate::ui::tasks::{self, PsArgs};

/// Show the tasks of the swarm
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the tasks of all services
    #[command(visible_alias = "list")]
    Ls(PsArgs),
    /// Display detailed information on one or more tasks
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Tasks
        #[arg(required = true)]
        tasks: Vec<String>,
    },
    /// Fetch the logs of a task
    Logs {
        #[command(flatten)]
        flags: logs::Flags,
        /// Task
        task: String,
    },
}

/// Runs a command.
pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls(args) => tasks::print(client, &args, &Filters::parse(&args.list.filters)?).await,
        Command::Inspect { format, tasks } => batch::inspect(client, ObjectKind::Task, &tasks, format.as_deref()).await,
        Command::Logs { flags, task } => {
            let task = batch::require(ObjectKind::Task, &task, client.tasks().get(&task).await)?;
            logs::print(client, &[LogSource::Task(&task)], &flags).await
        }
    }
}
