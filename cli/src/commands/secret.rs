//! `skep secret` and `skep config`, which have the same commands.

use std::io::Read;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Subcommand;
use skep_client::secrets::Secrets;
use skep_client::services::{ContainerSpecExt, ServiceSpecExt};
use skep_client::system::ObjectKind;
use skep_client::{Client, Filters};
use skep_common::Hinted;
use skep_common::labels::{HTTP_BASIC_AUTH, HTTP_CERTIFICATE, SCHEDULE};
use skep_model::docker::{Secret, SecretSpec};

use crate::flags::parse;
use crate::ui::output::{ListArgs, line, note, warning};
use crate::ui::progress::{self, Changed};
use crate::ui::table::Table;
use crate::ui::{batch, human};

/// Maximum bytes that are read. This is above the node's limits, so that the node reports the exact limit.
const MAX_BYTES: u64 = 2 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The commands of both groups. Their help texts must fit secrets and configs.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a secret or config from a file or STDIN
    Create {
        /// Labels, name=value
        #[arg(short, long = "label", value_parser = parse::label)]
        labels: Vec<String>,
        /// Name
        name: String,
        /// File with the content, or "-" to read from STDIN
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: String,
    },
    /// Replace the content of a secret or config, and update the services that use it
    Update {
        /// Exit immediately instead of waiting for the services
        #[arg(short, long, num_args = 0..=1, default_missing_value = "true", default_value_t = false,
              require_equals = true, action = clap::ArgAction::Set)]
        detach: bool,
        /// Name
        name: String,
        /// File with the content, or "-" to read from STDIN
        #[arg(value_hint = clap::ValueHint::FilePath)]
        file: String,
    },
    /// List secrets or configs
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more secrets or configs
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Names or IDs
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Remove one or more secrets or configs
    #[command(visible_alias = "remove")]
    Rm {
        /// Names or IDs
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
        Command::Update { detach, name, file } => {
            let current = api.get(&name).await?;
            let spec = SecretSpec { data: Some(data(&file)?), ..current.spec.clone().unwrap_or_default() };
            let users = if detach { Vec::new() } else { users_of(client, api.kind(), &current).await? };
            api.update(&current, &spec).await?;
            line(name)?;
            wait_for(client, api.kind(), &users).await?;
            if api.kind() == ObjectKind::Secret {
                Box::pin(wait_for_routers(client, spec.name.as_deref().unwrap_or_default(), detach)).await?;
            }
            Ok(())
        }
        Command::Ls(args) => ls(api, &args).await,
        Command::Inspect { format, names } => batch::inspect(client, api.kind(), &names, format.as_deref()).await,
        Command::Rm { names } => batch::change(&names, |name| api.remove(name)).await,
    }
}

/// A service that uses a secret or config, as it was before an update of that object.
struct UsingService {
    id: String,
    name: String,
    revision: u64,
    /// It has the newest content. After a rollback it may have an earlier one.
    is_current: bool,
    /// It is a job of a stack, and has no schedule.
    is_stack_job: bool,
}

async fn users_of(client: &Client, kind: ObjectKind, object: &Secret) -> Result<Vec<UsingService>> {
    let name = object.spec.as_ref().and_then(|spec| spec.name.as_ref());
    let mut users = Vec::new();
    for service in client.services().list(&Filters::default()).await? {
        let Some(container) = service.spec.container() else { continue };
        let used = if kind == ObjectKind::Secret {
            container
                .secrets
                .iter()
                .flatten()
                .find(|secret| secret.secret_name.as_ref() == name)
                .map(|secret| &secret.secret_id)
        } else {
            container
                .configs
                .iter()
                .flatten()
                .find(|config| config.config_name.as_ref() == name)
                .map(|config| &config.config_id)
        };
        let Some(version) = used else { continue };
        let is_job =
            service.spec.mode.as_ref().is_some_and(|mode| mode.replicated_job.is_some() || mode.global_job.is_some());
        let has_label = |name| service.spec.label(name).is_some();
        users.push(UsingService {
            id: service.id.clone(),
            name: service.spec.name().to_owned(),
            revision: revision_of(client, &service.id).await?,
            is_current: *version == object.id,
            is_stack_job: is_job && has_label(skep_compose::NAMESPACE_LABEL) && !has_label(SCHEDULE.name),
        });
    }
    Ok(users)
}

async fn revision_of(client: &Client, service: &str) -> Result<u64> {
    Ok(client.services().history(service).await?.first().map_or(0, |newest| newest.revision))
}

/// Waits until the services run with the new content. The same content changes no service, but an earlier attempt may
/// have failed, or may still be in progress.
async fn wait_for(client: &Client, kind: ObjectKind, users: &[UsingService]) -> Result<()> {
    let (mut changed, mut failed) = (Vec::new(), Vec::new());
    for UsingService { id, name, revision, is_current, is_stack_job } in users {
        if revision_of(client, id).await? > *revision {
            changed.push((name.as_str(), Changed { id: id.clone(), revision: Some(revision + 1) }));
        } else if *is_stack_job {
            note(format!(
                "job {name} is not started; the next deployment of its stack runs it if the {kind} has changed"
            ));
        } else if *is_current {
            let progress = client.services().progress(id).await?;
            if !progress.stopped.is_empty() {
                failed.push((name.as_str(), anyhow!(progress.stopped)));
            } else if !progress.converged {
                changed.push((name.as_str(), Changed { id: id.clone(), revision: Some(*revision) }));
            }
        } else {
            let message = format!("the service was rolled back, so it still uses an earlier version of the {kind}");
            let hint = format!("\"skep service update --{kind}-rm\" with \"--{kind}-add\" gives it the newest one");
            failed.push((name.as_str(), Hinted::new(message, hint).into()));
        }
    }
    failed.extend(progress::wait_for_all(client, &changed).await?);
    progress::join_errors(&failed)
}

/// Waits until the managers report that all routers have the new content of a secret that labels of services name.
/// `detach`: only warns of a router that they can't reach.
async fn wait_for_routers(client: &Client, secret: &str, detach: bool) -> Result<()> {
    let labels = [HTTP_BASIC_AUTH.name, HTTP_CERTIFICATE.name];
    let mut services = client.services().list(&Filters::default()).await?;
    services.retain(|service| labels.iter().any(|label| service.spec.label(label) == Some(secret)));
    let mut stale_router = String::new();
    for service in services {
        let mut progress = client.services().progress(&service.id).await?;
        while progress.routes_pending && !detach {
            tokio::time::sleep(POLL_INTERVAL).await;
            progress = client.services().progress(&service.id).await?;
        }
        if !detach && !progress.routes_problem.is_empty() {
            bail!("secret {secret} is stored, but may not be in effect: {}", progress.routes_problem);
        }
        stale_router = progress.routes_warning;
    }
    if !stale_router.is_empty() {
        warning(&format!("secret {secret} may not be in effect everywhere: {stale_router}"));
    }
    Ok(())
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
