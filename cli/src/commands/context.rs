//! `skep context`: names for nodes.

use anyhow::{Result, bail};
use clap::Subcommand;
use skep_client::Certificates;

use crate::contexts::{self, ContextFile, choose, current, read};
use crate::ui::output::{self, ListArgs, line};
use crate::ui::style::Tone;
use crate::ui::table::Table;

/// Manage contexts, which are saved connections to nodes
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a context
    Create {
        /// Name
        name: String,
        /// Description of the context
        #[arg(long, default_value = "")]
        description: String,
        /// Address of the node: host=tcp://…, and for TLS ca=FILE,cert=FILE,key=FILE
        #[arg(long, value_name = "OPTIONS")]
        docker: String,
    },
    /// List contexts
    #[command(visible_alias = "list")]
    Ls(ListArgs),
    /// Display detailed information on one or more contexts
    Inspect {
        /// Format output: 'json' or a template
        #[arg(short, long)]
        format: Option<String>,
        /// Names of the contexts (default: the current context)
        names: Vec<String>,
    },
    /// Print the name of the current context
    Show,
    /// Set the current context. This does not affect the docker command
    Use {
        /// Name
        name: String,
    },
    /// Remove one or more contexts
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove the context even if it is the current one
        #[arg(short, long)]
        force: bool,
        /// Contexts
        #[arg(required = true)]
        names: Vec<String>,
    },
}

/// Runs a command.
pub(crate) fn run(command: Command) -> Result<()> {
    match command {
        Command::Create { name, description, docker } => {
            let (host, tls) = parse_endpoint(&docker)?;
            contexts::create(&name, &description, host, tls).and_then(|()| line(name))
        }
        Command::Ls(args) => ls(&args),
        Command::Inspect { format, mut names } => {
            if names.is_empty() {
                names.push(current()?);
            }
            let found = names.iter().map(|name| read(name)).collect::<Result<Vec<_>>>()?;
            output::inspect(&found, format.as_deref())
        }
        Command::Show => line(current()?),
        Command::Use { name } => {
            read::<ContextFile>(&name)?;
            choose(&name)?;
            line(name)
        }
        Command::Rm { force, names } => {
            names.iter().try_for_each(|name| contexts::remove(name, force).and_then(|()| line(name)))
        }
    }
}

/// Parses `host=ADDRESS`, and for TLS `,ca=FILE,cert=FILE,key=FILE`.
fn parse_endpoint(options: &str) -> Result<(&str, Option<Certificates>)> {
    let (mut host, mut ca, mut cert, mut key) = ("", None, None, None);
    for option in options.split(',') {
        match option.split_once('=') {
            Some(("host", value)) => host = value,
            Some(("ca", file)) => ca = Some(file.into()),
            Some(("cert", file)) => cert = Some(file.into()),
            Some(("key", file)) => key = Some(file.into()),
            _ => bail!("unknown option {option:?}: use host=, ca=, cert= and key="),
        }
    }
    match (ca, cert, key) {
        (None, None, None) => Ok((host, None)),
        (Some(authority), Some(certificate), Some(key)) => {
            Ok((host, Some(Certificates { authority, certificate, key })))
        }
        _ => bail!("TLS needs all three options: ca=, cert= and key="),
    }
}

fn ls(args: &ListArgs) -> Result<()> {
    let contexts = contexts::all()?;
    let current = current()?;
    let mut table = Table::new(&contexts);
    table.column("Name", "NAME", |context| &context.name).essential();
    table
        .column("Current", "CURRENT", |context| (context.name == current).then_some("*"))
        .essential()
        .tone(|_| Tone::Good);
    table.column("Description", "DESCRIPTION", |context| context.description()).low_priority();
    table.column("DockerEndpoint", "DOCKER ENDPOINT", |context| context.host()).shortens_to(24);
    table.print(args)
}
