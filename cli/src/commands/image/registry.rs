//! `skep pull`, `push`, `search`, `login` and `logout`: the commands that reach registries.

use std::io::Read;

use anyhow::{Result, bail, ensure};
use skep_client::images::PullOptions;
use skep_client::{Client, Filters};
use skep_common::image_name::Parts;
use skep_model::docker::{AuthConfig, ImageSearchResponseItem as Hit};

use crate::credentials::{self, CredentialStore, DOCKER_HUB, Login, server_of};
use crate::flags::parse;
use crate::ui::layers::{self, Report};
use crate::ui::output::{self, line};
use crate::ui::prompt;
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// Flags of `pull`.
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Download all tagged images in the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Choose the platform of a multi-platform image, for example linux/arm64
    #[arg(long, default_value = "")]
    platform: String,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image name, optionally with a tag or digest (default tag: latest)
    image: String,
}

/// Flags of `push`.
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Push all tags of an image to the repository
    #[arg(short, long)]
    all_tags: bool,
    /// Suppress verbose output
    #[arg(short, long)]
    quiet: bool,
    /// Image name, including the registry (e.g. registry.example.org/shop:1.2)
    image: String,
}

/// Flags of `login`.
#[derive(Debug, clap::Args)]
pub(crate) struct LoginArgs {
    /// User name
    #[arg(short, long, default_value = "")]
    username: String,
    /// Password. Other users of this machine can see it while the command runs, so prefer --password-stdin
    #[arg(short, long, conflicts_with = "password_stdin")]
    password: Option<String>,
    /// Take the password from STDIN
    #[arg(long)]
    password_stdin: bool,
    /// Registry server. Omit it for Docker Hub
    #[arg(default_value = DOCKER_HUB)]
    server: String,
}

/// Flags of `search`.
#[derive(Debug, clap::Args)]
pub(crate) struct SearchArgs {
    /// Provide filter values: is-official=true, stars=3
    #[arg(short, long = "filter")]
    filters: Vec<String>,
    /// Max number of search results
    #[arg(long, default_value_t = 25)]
    limit: u8,
    /// Format output: 'json' or a template
    #[arg(long)]
    format: Option<String>,
    /// Search term
    term: String,
}

/// Pulls an image.
pub(crate) async fn pull(client: &Client, args: PullArgs) -> Result<()> {
    let (image, tag) = selection(&args.image, args.all_tags);
    let client = client.with_credentials(credentials::for_image(&args.image)?);
    let transfer = client.images().pull(PullOptions { image, tag, platform: &args.platform }).await?;
    layers::follow(transfer, if args.quiet { Report::Quiet } else { Report::Full }).await?;
    line(if args.all_tags { image.to_owned() } else { parse::image(&args.image) })
}

/// Pushes an image.
pub(crate) async fn push(client: &Client, args: PushArgs) -> Result<()> {
    let (image, tag) = selection(&args.image, args.all_tags);
    let client = client.with_credentials(credentials::for_image(&args.image)?);
    let transfer = client.images().push(image, tag).await?;
    layers::follow(transfer, if args.quiet { Report::Quiet } else { Report::Full }).await
}

/// The name and tag for a transfer.
fn selection(image: &str, all_tags: bool) -> (&str, Option<&str>) {
    let parts = Parts::of(image);
    if all_tags { (parts.repository, None) } else { (image, parts.needs_tag().then_some("latest")) }
}

/// Checks credentials with the registry and stores them.
pub(crate) async fn login(client: &Client, args: LoginArgs) -> Result<()> {
    let logins = CredentialStore::read()?;
    let username = if args.username.is_empty() {
        ensure!(prompt::is_interactive(), "the user name is missing: give --username");
        prompt::ask("Username: ")?
    } else {
        args.username
    };
    let secret = match args.password {
        Some(password) => password,
        None if args.password_stdin => {
            let mut password = String::new();
            std::io::stdin().take(1 << 16).read_to_string(&mut password)?;
            password.trim_end_matches(['\r', '\n']).to_owned()
        }
        None if prompt::is_interactive() => prompt::password("Password: ")?,
        None => bail!("the password is missing: pass it on standard input with --password-stdin"),
    };
    let login = Login { server: server_of(&args.server).to_owned(), username, secret };
    let [username, password, serveraddress] =
        [&login.username, &login.secret, &login.server].map(|text| Some(text.clone()));
    client.images().login(&AuthConfig { username, password, serveraddress }).await?;
    logins.store(&login)?;
    line("Login Succeeded")
}

/// Deletes the credentials for a registry.
pub(crate) fn logout(server: &str) -> Result<()> {
    let server = server_of(server);
    CredentialStore::read()?.erase(server)?;
    line(format!("Removing login credentials for {server}"))
}

/// Searches Docker Hub, or the registry that the term starts with.
pub(crate) async fn search(client: &Client, args: SearchArgs) -> Result<()> {
    let found = client.images().search(&args.term, args.limit, &Filters::parse(&args.filters)?).await?;
    let stars = |hit: &Hit| hit.star_count.unwrap_or(0);
    let official = |hit: &Hit| if hit.is_official == Some(true) { "[OK]" } else { "" };
    let description = |hit: &Hit| hit.description.as_deref().unwrap_or_default().replace(char::is_control, "");
    if args.format.is_some() || output::terminal_width().is_some() {
        let mut table = Table::new(&found);
        table.column("Name", "NAME", |hit| &hit.name).essential();
        table.column("StarCount", "STARS", stars);
        table.column("IsOfficial", "OFFICIAL", official).tone(|_| Tone::Good);
        table.column("Description", "DESCRIPTION", description).shortens_to(15);
        return table.print_as(args.format.as_deref());
    }
    // Scripts rely on these fixed columns.
    line(format!("{:<40} {:>6}  {:<9} DESCRIPTION", "NAME", "STARS", "OFFICIAL"))?;
    found.iter().try_for_each(|hit| {
        let name = hit.name.as_deref().unwrap_or_default();
        line(format!("{name:<40} {:>6}  {:<9} {:.60}", stars(hit), official(hit), description(hit)))
    })
}
