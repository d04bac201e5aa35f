//! `skep route`: shows the host names of services with their certificates, and changes their common settings.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand, ValueEnum};
use skep_client::Client;
use skep_common::Hinted;
use skep_common::labels::{HostName, Value as _};
use skep_model::routes::{CertificateSource, ExternalAccount, HttpRoute, RouteCertificate, RouteSettings};

use crate::ui::output::{self, line};
use crate::ui::style::Tone;
use crate::ui::table::{self, Table};

/// How long `renew` waits: longer than a CA may take for both challenges.
const ORDER_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Show the host names of services, and manage their certificates
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List host names with their services and certificates
    #[command(visible_alias = "list")]
    Ls {
        /// Format the output: "json", or a Go template
        #[arg(long)]
        format: Option<String>,
    },
    /// Print the certificate of the local CA, which issues certificates for names such as shop.test
    Ca,
    /// Request a new certificate for a host name now, and wait for the result
    Renew {
        /// Host name
        #[arg(value_name = "NAME", value_parser = HostName::parse)]
        host_name: HostName,
    },
    /// Show or change the router settings of the cluster
    Settings(SettingsFlags),
}

#[derive(Debug, Args)]
pub(crate) struct SettingsFlags {
    /// Directory URL of the ACME server ("" for Let's Encrypt)
    #[arg(long, value_name = "URL")]
    acme_directory: Option<String>,
    /// Contact email address for the ACME account
    #[arg(long, value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// CA certificates to trust when connecting to the ACME server ("" for the system's certificates)
    #[arg(long, value_name = "FILE")]
    acme_roots: Option<String>,
    /// File with KEY_ID:KEY, for a CA that requires External Account Binding ("" for none)
    #[arg(long, value_name = "FILE")]
    acme_account: Option<String>,
    /// Accept X-Forwarded-For and the PROXY protocol from these subnets ("" for none)
    #[arg(long, value_name = "SUBNETS", value_delimiter = ',')]
    trusted_proxies: Option<Vec<String>>,
    /// Write an access log on each node
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    access_log: Option<bool>,
    /// Which nodes run a router: all except those labelled skep.router=false, or only those labelled skep.router=true
    #[arg(long = "nodes", value_name = "WHICH")]
    routers: Option<RouterNodes>,
    /// Floating IPv4 address, which is assigned to one node with a healthy router at a time ("" for none)
    #[arg(long, alias = "floating-address", value_name = "ADDRESS")]
    floating_ip: Option<String>,
    /// Format the output: "json", or a Go template
    #[arg(long)]
    format: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum RouterNodes {
    All,
    Labelled,
}

pub(crate) async fn run(client: &Client, command: Command) -> Result<()> {
    match command {
        Command::Ls { format } => ls(client, format.as_deref()).await,
        Command::Ca => output::text(&client.routes().local_ca().await?.certificate),
        Command::Renew { host_name } => renew(client, &host_name).await,
        Command::Settings(flags) => settings(client, flags).await,
    }
}

async fn ls(client: &Client, format: Option<&str>) -> Result<()> {
    let routes = client.routes().list().await?;
    let mut table = Table::new(&routes);
    table.column("URL", "URL", |route| &route.url).essential();
    table.column("Service", "SERVICE", |route| &route.service);
    table.column("Tasks", "TASKS", |route| route.ready_tasks);
    table.column("Certificate", "CERTIFICATE", |route| {
        route.certificate.as_ref().map_or_else(|| "none".to_owned(), issuer)
    });
    table.column("Expires", "EXPIRES", |route| route.certificate.as_ref().and_then(last_day));
    table.column("State", "STATE", state).tone(|state| match state.trim() {
        "problem" | "no task" => Tone::Bad,
        "ordering" => Tone::Warning,
        _ => Tone::Good,
    });
    table
        .column("RedirectsTo", "REDIRECTS TO", |route| &route.redirects_to)
        .shown_if(routes.iter().any(|route| route.redirects_to.is_some()));
    table.column("NextOrder", "NEXT ORDER", |route| route.certificate.as_ref()?.renews_at.as_ref()).hidden();
    table.print_as(format)?;
    warn(&routes);
    Ok(())
}

fn warn(routes: &[HttpRoute]) {
    let problems: BTreeSet<&String> = routes.iter().flat_map(|route| &route.problems).collect();
    problems.into_iter().for_each(|problem| output::warning(problem));
}

fn issuer(RouteCertificate { source, issuer, .. }: &RouteCertificate) -> String {
    match source {
        CertificateSource::Local => "local CA".to_owned(),
        CertificateSource::Secret => format!("secret {issuer}"),
        CertificateSource::Acme => issuer.split('/').nth(2).unwrap_or("none yet").to_owned(),
    }
}

fn last_day(certificate: &RouteCertificate) -> Option<&str> {
    certificate.expires_at.as_ref()?.split('T').next()
}

fn state(route: &HttpRoute) -> &'static str {
    match &route.certificate {
        _ if !route.problems.is_empty() => "problem",
        _ if route.ready_tasks == 0 && route.redirects_to.is_none() => "no task",
        Some(certificate) if certificate.ordering => "ordering",
        _ => "ready",
    }
}

async fn renew(client: &Client, host: &HostName) -> Result<()> {
    client.routes().renew(host.as_str()).await?;
    let started = Instant::now();
    while started.elapsed() < ORDER_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        let routes = match client.routes().list().await {
            Err(error) if error.is_temporary() => continue,
            routes => routes?,
        };
        let mut own = routes.iter().filter(|route| route.host == host.as_str());
        let found = own.find_map(|route| Some((route.certificate.as_ref()?, &route.problems)));
        let (certificate, problems) =
            found.with_context(|| format!("host {host} is no longer routed to any service"))?;
        if !certificate.ordering {
            ensure!(problems.is_empty(), problems.join("\n"));
            return line(format!(
                "{host} has a new certificate, valid until {}",
                last_day(certificate).unwrap_or_default()
            ));
        }
    }
    bail!(Hinted::new(
        format!("the certificate request for {host} is still in progress"),
        "\"skep route ls\" shows its result"
    ))
}

async fn settings(client: &Client, flags: SettingsFlags) -> Result<()> {
    let account = |text: String| {
        let (key_id, key) = text.trim().rsplit_once(':').unwrap_or(("", text.trim()));
        ExternalAccount { key_id: key_id.to_owned(), key: key.to_owned() }
    };
    let subnets = |all: Vec<String>| all.iter().flat_map(|text| text.split_whitespace()).map(str::to_owned).collect();
    let change = RouteSettings {
        acme_directory: flags.acme_directory,
        acme_email: flags.acme_email,
        acme_roots: flags.acme_roots.as_deref().map(read).transpose()?,
        external_account: flags.acme_account.as_deref().map(read).transpose()?.map(account),
        trusted_proxies: flags.trusted_proxies.map(subnets),
        access_log: flags.access_log,
        labelled_nodes_only: flags.routers.map(|nodes| nodes == RouterNodes::Labelled),
        floating_ip: flags.floating_ip,
        floating_node: None,
    };
    if change != RouteSettings::default() {
        client.routes().update_settings(&change).await?;
        warn(&client.routes().list().await?);
    }
    let stored = client.routes().settings().await?;
    match &flags.format {
        Some(format) => table::items(&[stored], format),
        None => show(stored),
    }
}

/// The content of a file. Without a path it is empty, which resets a setting.
fn read(path: &str) -> Result<String> {
    if path.is_empty() {
        return Ok(String::new());
    }
    std::fs::read_to_string(path).with_context(|| format!("{path} can't be read"))
}

fn show(settings: RouteSettings) -> Result<()> {
    let word =
        |is_set: Option<bool>, set: &str, unset: &str| Some(if is_set == Some(true) { set } else { unset }.to_owned());
    let node = settings.floating_node.as_deref().filter(|node| !node.is_empty()).unwrap_or("no node yet");
    let floating =
        settings.floating_ip.filter(|address| !address.is_empty()).map(|address| format!("{address}, on {node}"));
    let lines = [
        ("ACME directory:", settings.acme_directory),
        ("ACME email:", settings.acme_email),
        ("ACME roots:", word(settings.acme_roots.map(|pem| pem.is_empty()), "the system's", "own")),
        ("External account:", settings.external_account.map(|account| account.key_id)),
        ("Trusted proxies:", settings.trusted_proxies.map(|subnets| subnets.join(","))),
        ("Access log:", word(settings.access_log, "on", "off")),
        ("Nodes:", word(settings.labelled_nodes_only, "labelled", "all")),
        ("Floating IP:", floating),
    ];
    lines.iter().try_for_each(|(name, value)| {
        line(format!("{name:18} {}", value.as_deref().filter(|value| !value.is_empty()).unwrap_or("none")))
    })
}
