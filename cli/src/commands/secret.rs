//! `skep secret` and `skep config`, which have the same commands.

use std::io::Read;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use serde::Serialize;
use skep_client::secrets::{SecretExt as _, SecretKind, Secrets};
use skep_client::{Filters, OrNone as _};
use skep_model::docker::{Secret, SecretSpec};

use crate::flags::parse;
use crate::ui::batch::{self, Outcomes};
use crate::ui::human;
use crate::ui::output::{ListArgs, line};
use crate::ui::table::{Column, Labels, Priority, Table};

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
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: String,
    },
    /// Change the content to that of a file or STDIN. The services that use it are updated
    Update {
        /// Name
        name: String,
        /// File with the content; - is STDIN
        #[arg(value_hint = clap::ValueHint::FilePath)]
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

/// Runs a command for secrets or for configs.
pub(crate) async fn run(api: Secrets<'_>, command: Command) -> Result<()> {
    match command {
        Command::Create { labels, name, file } => {
            let (labels, data) = (Some(parse::pairs(&labels)), Some(data(&file)?));
            line(api.create(&SecretSpec { name: Some(name), labels, data, ..SecretSpec::default() }).await?)
        }
        Command::Update { name, file } => {
            let current = api.get(&name).await?;
            let spec = SecretSpec { data: Some(data(&file)?), ..current.spec.clone().unwrap_or_default() };
            api.update(&current, &spec).await?;
            line(name)
        }
        Command::Ls(args) => ls(api, &args).await,
        Command::Inspect { format, names } => {
            let inspect = async |name: &str| {
                api.inspect(name).await.or_none()?.with_context(|| format!("no such {}: {name}", api.kind()))
            };
            Outcomes::read(&names, inspect).await.print(format.as_deref())
        }
        Command::Rm { names } => batch::remove(&names, async |name| Ok(api.remove(name).await.map(|()| true)?)).await,
    }
}

/// The content of a file or of standard input, in Base64.
fn data(file: &str) -> Result<String> {
    let mut data = Vec::new();
    if file == "-" {
        std::io::stdin().lock().take(MAX_BYTES).read_to_end(&mut data).context("standard input can't be read")?;
    } else {
        let read = std::fs::File::open(file).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut data));
        read.with_context(|| format!("{file} can't be read"))?;
    }
    Ok(STANDARD.encode(data))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct SecretRow<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    name: &'a str,
    /// Always empty: Skep has no drivers for secrets, but scripts expect Docker's columns.
    driver: &'a str,
    created_at: String,
    updated_at: String,
    labels: Labels,
}

impl<'a> SecretRow<'a> {
    fn new(secret: &'a Secret) -> Self {
        Self {
            id: secret.id(),
            name: secret.name(),
            driver: "",
            created_at: human::ago(secret.created_at.as_deref().unwrap_or_default()),
            updated_at: human::ago(secret.updated_at.as_deref().unwrap_or_default()),
            labels: secret.spec.iter().flat_map(|spec| &spec.labels).flatten().collect(),
        }
    }
}

async fn ls(api: Secrets<'_>, args: &ListArgs) -> Result<()> {
    let secrets = api.list(&Filters::parse(&args.filters)?).await?;
    let mut rows: Vec<SecretRow<'_>> = secrets.iter().map(SecretRow::new).collect();
    rows.sort_by_key(|row| row.name);
    let columns = [
        Column::new("ID", "ID").priority(Priority::Low),
        Column::new("Name", "NAME").priority(Priority::Essential),
        Column::new("Driver", "DRIVER").priority(Priority::Low).shown_if(api.kind() == SecretKind::Secret),
        Column::new("CreatedAt", "CREATED"),
        Column::new("UpdatedAt", "UPDATED"),
        Column::new("Labels", "LABELS").hidden(),
    ];
    Table::new(&columns, &rows).labels(|row| &row.labels).print(args)
}
