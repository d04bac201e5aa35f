//! `skep secret` and `skep config`, which have the same commands.

use std::io::Read;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use skep_client::secrets::Secrets;
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_model::docker::{Secret, SecretSpec};

use crate::flags::parse;
use crate::ui::output::{ListArgs, line};
use crate::ui::table::Table;
use crate::ui::{batch, human};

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
    /// Change the content to that of a file or STDIN. The services that use it are updated; the command does not wait for them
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
pub(crate) async fn run(client: &Client, api: Secrets<'_>, command: Command) -> Result<()> {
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
        Command::Inspect { format, names } => batch::inspect(client, api.kind(), &names, format.as_deref()).await,
        Command::Rm { names } => batch::change(&names, |name| api.remove(name)).await,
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

async fn ls(api: Secrets<'_>, args: &ListArgs) -> Result<()> {
    let mut secrets = api.list(&Filters::parse(&args.filters)?).await?;
    let name = |secret: &Secret| secret.spec.as_ref()?.name.clone();
    secrets.sort_by_cached_key(name);
    let mut table = Table::new(&secrets);
    table.column("ID", "ID", |secret| &secret.id).low_priority();
    table.column("Name", "NAME", name).essential().shortens_to(24).keeps_end();
    // Skep has no drivers for secrets, but scripts expect Docker's columns.
    table.column("Driver", "DRIVER", |_| "").low_priority().shown_if(api.kind() == ObjectKind::Secret);
    table.column("CreatedAt", "CREATED", |secret| secret.created_at.as_deref().map(human::ago));
    table.column("UpdatedAt", "UPDATED", |secret| secret.updated_at.as_deref().map(human::ago));
    table.labels(|secret| secret.spec.as_ref()?.labels.as_ref());
    table.print(args)
}
