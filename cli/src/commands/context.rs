//! `skep context`: names for nodes. The files are shared with the `docker` command.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Subcommand;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use skep_common::Hinted;

use crate::client::DEFAULT_HOST;
use crate::ui::output::{self, List, ListArgs, line};
use crate::user_config::{self, UserConfig};
use crate::value::At;
use skep_client::{Certificates, NodeAddress};

/// The context that is used if the user has selected none.
const DEFAULT: &str = "default";

/// Manage contexts: names for nodes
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
        /// Contexts; without any: the current one
        names: Vec<String>,
    },
    /// Print the name of the current context
    Show,
    /// Set the current context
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

/// Directories of a context: metadata and TLS certificates.
fn directories(name: &str) -> Result<[PathBuf; 2]> {
    let id = format!("{:x}", Sha256::digest(name));
    let contexts = user_config::directory()?.join("contexts");
    Ok(["meta", "tls"].map(|kind| contexts.join(kind).join(&id)))
}

fn read(name: &str) -> Result<Value> {
    if name == DEFAULT {
        let host = host_of_environment().unwrap_or_else(|| DEFAULT_HOST.to_owned());
        return Ok(json!({ "Name": DEFAULT, "Metadata": {}, "Endpoints": { "docker": { "Host": host } } }));
    }
    let [meta, _] = directories(name)?;
    user_config::read_json(&meta.join("meta.json"))?.with_context(|| {
        Hinted::new(format!("context {name:?} does not exist"), "`skep context ls` lists the contexts")
    })
}

/// The node's address from the environment, which has precedence over the current context.
pub(crate) fn host_of_environment() -> Option<String> {
    let mut hosts = ["SKEP_HOST", "DOCKER_HOST"].into_iter().filter_map(|name| std::env::var(name).ok());
    hosts.find(|host| !host.is_empty())
}

/// The current context, from the environment or the user's settings.
fn current() -> Result<String> {
    if host_of_environment().is_some() {
        return Ok(DEFAULT.to_owned());
    }
    let chosen = match std::env::var("DOCKER_CONTEXT") {
        Ok(name) => name,
        Err(_) => UserConfig::read()?.config.text("currentContext").to_owned(),
    };
    Ok(if chosen.is_empty() { DEFAULT.to_owned() } else { chosen })
}

/// The address of a context; `None`: of the current one.
pub(crate) fn address(name: Option<&str>) -> Result<NodeAddress> {
    let name = name.map_or_else(current, |name| Ok(name.to_owned()))?;
    let context = read(&name)?;
    let certificates = Certificates::in_directory(&directories(&name)?[1].join("docker"));
    let certificates = certificates.authority.exists().then_some(certificates);
    NodeAddress::parse(context.text("Endpoints.docker.Host"), certificates).with_context(|| format!("context {name}"))
}

/// Runs a command.
pub(crate) fn run(command: Command) -> Result<()> {
    match command {
        Command::Create { name, description, docker } => create(&name, &description, &docker),
        Command::Ls(args) => {
            let list = List {
                headers: &[
                    ("Name", "NAME"),
                    ("Current", "CURRENT"),
                    ("Description", "DESCRIPTION"),
                    ("DockerEndpoint", "DOCKER ENDPOINT"),
                ],
                table: &["Name", "Current", "Description", "DockerEndpoint"],
                rows: all()?,
            };
            list.print(&args, "Name")
        }
        Command::Inspect { format, mut names } => {
            if names.is_empty() {
                names.push(current()?);
            }
            let found = names.iter().map(|name| read(name)).collect::<Result<Vec<_>>>()?;
            output::inspect(&found, format.as_deref())
        }
        Command::Show => line(current()?),
        Command::Use { name } => {
            read(&name)?;
            choose(&name)?;
            line(name)
        }
        Command::Rm { force, names } => names.iter().try_for_each(|name| remove(name, force)),
    }
}

fn choose(name: &str) -> Result<()> {
    let mut settings = UserConfig::read()?;
    settings.config["currentContext"] = json!(if name == DEFAULT { "" } else { name });
    settings.write()
}

fn all() -> Result<Vec<Value>> {
    let directory = user_config::directory()?.join("contexts/meta");
    let mut found = vec![read(DEFAULT)?];
    for entry in std::fs::read_dir(directory).into_iter().flatten() {
        found.extend(user_config::read_json(&entry?.path().join("meta.json"))?);
    }
    found.sort_by(|a, b| a.text("Name").cmp(b.text("Name")));
    let current = current()?;
    Ok(found
        .iter()
        .map(|context| {
            json!({
                "Name": context.text("Name"), "Current": if context.text("Name") == current { "*" } else { "" },
                "Description": context.text("Metadata.Description"),
                "DockerEndpoint": context.text("Endpoints.docker.Host"),
            })
        })
        .collect())
}

fn create(name: &str, description: &str, docker: &str) -> Result<()> {
    let valid = |b: u8| b.is_ascii_alphanumeric() || b"_.+-".contains(&b);
    ensure!(
        name.len() > 1 && name.bytes().all(valid) && name.as_bytes()[0].is_ascii_alphanumeric() && name != DEFAULT,
        "invalid name {name:?}: use letters, digits, and after the first one also _ . + -"
    );
    let [meta, tls] = directories(name)?;
    ensure!(!meta.exists(), "context {name:?} already exists\nHint: remove it first");
    let (mut host, mut files) = ("", [None; 3]);
    for option in docker.split(',') {
        match option.split_once('=') {
            Some(("host", value)) => host = value,
            Some(("ca", file)) => files[0] = Some(file),
            Some(("cert", file)) => files[1] = Some(file),
            Some(("key", file)) => files[2] = Some(file),
            _ => bail!("unknown option {option:?}: use host=, ca=, cert= and key="),
        }
    }
    NodeAddress::parse(host, None)?;
    let files = match files {
        [None, None, None] => None,
        [Some(ca), Some(cert), Some(key)] => {
            let read = |path: &str| crate::flags::input::read(path).with_context(|| format!("{path} can't be read"));
            Some([("ca.pem", read(ca)?), ("cert.pem", read(cert)?), ("key.pem", read(key)?)])
        }
        _ => bail!("TLS needs all three options: ca=, cert= and key="),
    };
    if let Some(files) = files {
        for (name, content) in files {
            user_config::write(&tls.join("docker").join(name), &content)?;
        }
    }
    let context = json!({
        "Name": name, "Metadata": { "Description": description },
        "Endpoints": { "docker": { "Host": host, "SkipTLSVerify": false } },
    });
    user_config::write_json(&meta.join("meta.json"), &context)?;
    line(name)
}

fn remove(name: &str, force: bool) -> Result<()> {
    ensure!(name != DEFAULT, "context \"default\" cannot be removed");
    read(name)?;
    if current()? == name {
        ensure!(force, "context {name:?} is in use: select another one with skep context use, or give --force");
        choose(DEFAULT)?;
    }
    for directory in directories(name)? {
        match std::fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("{} can't be removed", directory.display()));
            }
            _ => {}
        }
    }
    line(name)
}
