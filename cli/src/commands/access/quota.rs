//! `skep quota`: how much of the swarm a stack may take.

use anyhow::{Context, Result};
use clap::{ArgGroup, Args, Subcommand};
use skep_client::Client;
use skep_model::access::{QuotaChange, QuotaSummary};

use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{line, note, warning};
use crate::ui::table::Table;

/// Limit the resources that a stack can use
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Set the quotas of a stack. Each option also accepts "unlimited" and "default"
    Set(Box<QuotaFlags>),
    /// List quotas and current usage
    #[command(visible_alias = "list")]
    Ls {
        /// Only show the quotas of this stack
        stack: Option<String>,
        /// Format the output: "json", or a Go template
        #[arg(long)]
        format: Option<String>,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("quotas").required(true).multiple(true))]
pub(crate) struct QuotaFlags {
    /// Name of the stack. It does not have to exist yet
    stack: String,
    /// Total memory of all tasks (e.g. 4G)
    #[arg(long, value_name = "SIZE", group = "quotas")]
    memory: Option<String>,
    /// Total CPUs of all tasks
    #[arg(long, value_name = "NUMBER", group = "quotas")]
    cpus: Option<String>,
    /// Maximum number of tasks
    #[arg(long, value_name = "NUMBER", group = "quotas")]
    tasks: Option<String>,
    /// Total size of the service definitions, secrets and configs that the managers store for the stack
    #[arg(long, value_name = "SIZE", group = "quotas")]
    bytes: Option<String>,
    /// Maximum number of networks
    #[arg(long, value_name = "NUMBER", group = "quotas")]
    networks: Option<String>,
    /// Maximum number of host names. A name counts once for each of its paths
    #[arg(long, value_name = "NUMBER", group = "quotas")]
    hosts: Option<String>,
    /// Maximum stop grace period of a task
    #[arg(long, value_name = "DURATION", group = "quotas")]
    grace: Option<String>,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Set(flags) => set(client, *flags).await,
        Command::Ls { stack, format } => ls(client, stack.as_deref(), format.as_deref()).await,
    }
}

async fn set(client: &Client, flags: QuotaFlags) -> Result<()> {
    let QuotaFlags { stack, memory, cpus, tasks, bytes, networks, hosts, grace } = flags;
    let [count, size, share, time]: [fn(&str) -> Result<i64>; 4] = [
        |text| text.parse().ok().context("use a whole number"),
        |text| Ok(parse::bytes(text)?),
        |text| Ok(parse::cpus(text)?),
        |text| Ok(parse::nanoseconds(text)?),
    ];
    let mut change = QuotaChange::default();
    for (kind, text, read) in [
        ("tasks", tasks, count),
        ("networks", networks, count),
        ("hosts", hosts, count),
        ("memory", memory, size),
        ("bytes", bytes, size),
        ("cpus", cpus, share),
        ("grace", grace, time),
    ] {
        match text.as_deref() {
            None => {}
            Some("default") => change.reset.push(kind.to_owned()),
            Some("unlimited") => _ = change.set.insert(kind.to_owned(), None),
            Some(text) => {
                let limit = read(text).and_then(|limit| u64::try_from(limit).ok().context("it is negative"));
                change.set.insert(kind.to_owned(), Some(limit.with_context(|| format!("invalid --{kind} {text}"))?));
            }
        }
    }
    client.access().change_quotas(&stack, &change).await?;
    for quota in client.access().quotas().await?.iter().filter(|quota| quota.stack == stack) {
        if quota.limit.is_some_and(|limit| quota.used > limit) {
            warning(&format!("stack {stack} exceeds its quota \"{}\" already, and can't grow", quota.kind));
        }
    }
    if ["memory", "cpus"].iter().any(|kind| matches!(change.set.get(*kind), Some(Some(_)))) {
        note("A task that is older than the stack's first quota is limited when it is replaced.");
    }
    line(stack)
}

async fn ls(client: &Client, stack: Option<&str>, format: Option<&str>) -> Result<()> {
    let mut rows = client.access().quotas().await?;
    rows.retain(|row| stack.is_none_or(|stack| row.stack == stack));
    let mut table = Table::new(&rows);
    table.column("Stack", "STACK", |quota| &quota.stack).essential();
    table.column("Kind", "KIND", |quota| &quota.kind).essential();
    table.column("Used", "USED", |quota| amount(quota, quota.used)).essential();
    table
        .column("Limit", "LIMIT", |quota| quota.limit.map_or("unlimited".to_owned(), |limit| amount(quota, limit)))
        .essential();
    table.column("Source", "SOURCE", |quota| if quota.default { "default" } else { "set" });
    table.print_as(format)
}

fn amount(quota: &QuotaSummary, value: u64) -> String {
    match quota.kind.as_str() {
        "memory" | "bytes" => human::binary_size(value as f64),
        "cpus" => (value as f64 / 1e9).to_string(),
        "grace" => human::duration(value.cast_signed()),
        _ => value.to_string(),
    }
}
