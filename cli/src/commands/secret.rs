//! `skep secret` and `skep config`, which have the same commands.

use std::io::Read;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::{Client, Untyped, escape, filters, is_not_found};
use crate::flags::parse;
use crate::ui::human;
use crate::ui::output::{self, List, ListArgs, error_text, line};
use crate::value::At;

/// Maximum bytes that are read. This is above the node's limits, so that the node reports the exact limit.
const MAX_BYTES: u64 = 2 << 20;

/// The commands of both groups. Their help texts must fit secrets and configs.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create one from a file or STDIN as content
    Create {
        /// Labels, name=value
        #[arg(short, long = "label")]
        labels: Vec<String>,
        /// Name
        name: String,
        /// File with the content; - is STDIN
        file: String,
    },
    /// Change the content to that of a file or STDIN. The services that use it are updated
    Update {
        /// Name
        name: String,
        /// File with the content; - is STDIN
        file: String,
    },
    /// List all
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Names or ids
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Remove one or more
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or ids
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Runs a command. `kind` is `secret` or `config`.
pub(crate) async fn run(client: &Client, kind: &str, command: Command) -> Result<()> {
    match command {
        Command::Create { labels, name, file } => {
            let body = body(&labels, &name, &file)?;
            line(client.post(&format!("/{kind}s/create"), &[], Some(&body)).await?.text("ID"))
        }
        Command::Update { name, file } => {
            let path = format!("/{kind}s/{}", escape(&name));
            let found = client.get(&path, &[]).await?;
            let mut spec = found["Spec"].clone();
            spec["Data"] = body(&[], &name, &file)?["Data"].take();
            let version = found.number("Version.Index").to_string();
            client.post(&format!("{path}/update"), &[("version", &version)], Some(&spec)).await?;
            line(name)
        }
        Command::Ls(args) => ls(client, kind, &args).await,
        Command::Inspect { format, names } => inspect(client, kind, &names, format.as_deref()).await,
        Command::Rm { names } => rm(client, kind, &names).await,
    }
}

/// The body of a create request.
fn body(labels: &[String], name: &str, file: &str) -> Result<Value> {
    let mut data = Vec::new();
    if file == "-" {
        std::io::stdin().lock().take(MAX_BYTES).read_to_end(&mut data).context("standard input can't be read")?;
    } else {
        let file_in = std::fs::File::open(file).with_context(|| format!("{file} can't be read"))?;
        file_in.take(MAX_BYTES).read_to_end(&mut data).with_context(|| format!("{file} can't be read"))?;
    }
    Ok(json!({ "Name": name, "Labels": parse::pairs(labels), "Data": STANDARD.encode(data) }))
}

async fn ls(client: &Client, kind: &str, args: &ListArgs) -> Result<()> {
    let filter_args = filters(&args.filters)?;
    let objects = client.get(&format!("/{kind}s"), &[("filters", &filter_args)]).await?;
    let mut objects: Vec<Value> = objects.as_array().cloned().unwrap_or_default();
    objects.sort_by(|a, b| a.text("Spec.Name").cmp(b.text("Spec.Name")));
    let labels = |object: &Value| {
        let labels = object.at("Spec.Labels").as_object().cloned().unwrap_or_default();
        let labels: Vec<String> =
            labels.iter().map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect();
        labels.join(",")
    };
    let row = |object: &Value| {
        json!({
            "ID": object.text("ID"), "Name": object.text("Spec.Name"), "Driver": "",
            "CreatedAt": human::ago(object.text("CreatedAt")), "UpdatedAt": human::ago(object.text("UpdatedAt")),
            "Labels": labels(object),
        })
    };
    let list = List {
        headers: &[
            ("ID", "ID"),
            ("Name", "NAME"),
            ("Driver", "DRIVER"),
            ("CreatedAt", "CREATED"),
            ("UpdatedAt", "UPDATED"),
            ("Labels", "LABELS"),
        ],
        table: if kind == "secret" {
            &["ID", "Name", "Driver", "CreatedAt", "UpdatedAt"]
        } else {
            &["ID", "Name", "CreatedAt", "UpdatedAt"]
        },
        rows: objects.iter().map(row).collect(),
    };
    list.print(args, "ID")
}

async fn inspect(client: &Client, kind: &str, names: &[String], format: Option<&str>) -> Result<()> {
    let (mut found, mut failed) = (Vec::new(), Vec::new());
    for name in names {
        match client.get(&format!("/{kind}s/{}", escape(name)), &[]).await {
            Ok(value) => found.push(value),
            Err(error) if is_not_found(&error) => failed.push(format!("no such {kind}: {name}")),
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::inspect(&found, format)?;
    output::join_errors(failed)
}

async fn rm(client: &Client, kind: &str, names: &[String]) -> Result<()> {
    let mut failed = Vec::new();
    for name in names {
        match client.delete(&format!("/{kind}s/{}", escape(name)), &[]).await {
            Ok(_) => line(name)?,
            Err(error) => failed.push(error_text(&error)),
        }
    }
    output::join_errors(failed)
}
