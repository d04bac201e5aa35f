//! `skep notify`: the targets of messages about conditions and failed deployments.

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand, ValueEnum};
use skep_client::Client;
use skep_model::conditions::Severity;
use skep_model::notifications::{NewNotificationTarget, NotificationType};

use crate::flags::input;
use crate::ui::output::{line, note};
use crate::ui::table::Table;
use crate::ui::{batch, human};

/// Manage notifications about problems and failed deployments
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add a notification target: a webhook, or a Slack, Discord or ntfy channel
    Add(TargetFlags),
    /// List notification targets and their delivery status
    #[command(visible_alias = "list")]
    Ls {
        /// Format the output: "json", or a Go template
        #[arg(long)]
        format: Option<String>,
    },
    /// Remove one or more notification targets
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of targets
        #[arg(required = true, value_name = "NAME")]
        targets: Vec<String>,
    },
    /// Send a test message, and fail if it can't be delivered
    Test {
        /// Name of the target
        name: String,
    },
}

#[derive(Args)]
pub(crate) struct TargetFlags {
    /// Name of the target
    name: String,
    /// URL of the target, or "-" to read it from STDIN. Skep never shows it again
    url: String,
    /// Format of the messages
    #[arg(long = "type", value_name = "TYPE", default_value = "webhook")]
    kind: TypeFlag,
    /// Minimum severity of the problems to send. Failed deployments are always sent
    #[arg(long, default_value = "warning")]
    severity: SeverityFlag,
}

impl std::fmt::Debug for TargetFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TargetFlags").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum TypeFlag {
    Webhook,
    Slack,
    Discord,
    Ntfy,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SeverityFlag {
    Warning,
    Critical,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Add(flags) => add(client, flags).await,
        Command::Ls { format } => ls(client, format.as_deref()).await,
        Command::Rm { targets } => batch::change(&targets, |name| client.notifications().remove(name)).await,
        Command::Test { name } => {
            client.notifications().test(&name).await?;
            line(format!("Target {name} has accepted the message."))
        }
    }
}

async fn add(client: &Client, TargetFlags { name, mut url, kind, severity }: TargetFlags) -> Result<()> {
    if url == "-" {
        let text = input::read_all(std::io::stdin()).context("the address can't be read from standard input")?;
        String::from_utf8_lossy(&text).trim().clone_into(&mut url);
    }
    let kind = match kind {
        TypeFlag::Webhook => NotificationType::Webhook,
        TypeFlag::Slack => NotificationType::Slack,
        TypeFlag::Discord => NotificationType::Discord,
        TypeFlag::Ntfy => NotificationType::Ntfy,
    };
    let severity = match severity {
        SeverityFlag::Warning => Severity::Warning,
        SeverityFlag::Critical => Severity::Critical,
    };
    client.notifications().add(&NewNotificationTarget { name: name.clone(), url, kind, severity }).await?;
    line(&name)?;
    note(format!("To check that messages arrive: skep notify test {name}"));
    Ok(())
}

async fn ls(client: &Client, format: Option<&str>) -> Result<()> {
    let targets = client.notifications().list().await?;
    let mut table = Table::new(&targets);
    table.column("Name", "NAME", |target| &target.name).essential();
    table.column("Type", "TYPE", |target| target.kind.to_string());
    table.column("Severity", "SEVERITY", |target| target.severity.to_string());
    table.column("Delivered", "DELIVERED", |target| target.delivered_at.as_deref().map_or("never".into(), human::ago));
    table.column("Waiting", "WAITING", |target| target.waiting.to_string()).essential();
    table.column("Dropped", "DROPPED", |target| target.dropped.to_string()).low_priority();
    table.column("Error", "ERROR", |target| &target.error).essential();
    table.print_as(format)
}
