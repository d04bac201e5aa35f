//! `skep service port-forward`: forwards ports of this machine to a task, through the node that the CLI talks to.

use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use skep_client::{Client, Filters, OrNone};
use skep_model::docker::TaskState;
use tokio::net::{TcpListener, TcpStream};

use crate::ui::output::{self, error_text};

/// Flags of `port-forward`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Local address to listen on
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
    /// Service, task or container
    target: String,
    /// Container port to forward to, optionally with a different local port (e.g. 15432:5432)
    #[arg(required = true, value_name = "[LOCAL:]PORT")]
    ports: Vec<Ports>,
}

/// A port of this machine and one in a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    /// 0: a free port.
    local: u16,
    remote: u16,
}

impl FromStr for Ports {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let number = |text: &str, min: u16| {
            text.parse()
                .ok()
                .filter(|port| *port >= min)
                .with_context(|| format!("invalid port {text:?}: use 1 to 65535"))
        };
        Ok(Self { local: number(local, 0)?, remote: number(remote, 1)? })
    }
}

/// Forwards connections until the user ends the CLI.
pub(crate) async fn run(client: &Client, args: &Args) -> Result<()> {
    // Check the target now, so that an error appears before the first connection.
    find_container(client, &args.target).await?;
    let listeners = args.ports.iter().map(async |ports| {
        let listener = TcpListener::bind((args.address, ports.local)).await;
        let listener = listener.with_context(|| format!("can't listen on {}:{}", args.address, ports.local))?;
        output::line(format!("Forwarding {} to port {} of {}", listener.local_addr()?, ports.remote, args.target))?;
        Ok::<_, anyhow::Error>((listener, ports.remote))
    });
    let accepting = try_join_all(listeners).await?.into_iter().map(async |(listener, port)| {
        loop {
            let (connection, _) = listener.accept().await.context("can't accept connections")?;
            let (client, target) = (client.clone(), args.target.clone());
            tokio::spawn(async move {
                if let Err(error) = forward(&client, &target, port, connection).await {
                    output::note(error_text(&error));
                }
            });
        }
    });
    try_join_all(accepting).await.map(|_: Vec<()>| ())
}

async fn forward(client: &Client, target: &str, port: u16, mut connection: TcpStream) -> Result<()> {
    let container = find_container(client, target).await?;
    let mut server = client.containers().port_forward(&container, port).await?;
    // Ignored: either end may close its connection at any time.
    let _ = tokio::io::copy_bidirectional(&mut connection, &mut server).await;
    Ok(())
}

/// The container of a service's first running task. A target that is no service names a task or container.
async fn find_container(client: &Client, target: &str) -> Result<String> {
    let Some(service) = client.services().get(target).await.or_none()? else {
        return Ok(client.containers().get(target).await?.id.unwrap_or_default());
    };
    let tasks = client.tasks().list(&Filters::by("service", service.id).with("desired-state", "running")).await?;
    let running = tasks.into_iter().filter(|task| task.status.state == TaskState::RUNNING);
    match running.min_by_key(|task| task.slot).and_then(|task| task.status.container_status?.container_id) {
        Some(container) => Ok(container),
        None => bail!("service {target} has no running task; see: skep service ps {target}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_port_is_optional() {
        for (text, expected) in [("80", Some((80, 80))), ("8080:80", Some((8080, 80))), ("0:80", Some((0, 80)))] {
            assert_eq!(text.parse::<Ports>().ok().map(|ports| (ports.local, ports.remote)), expected, "{text}");
        }
        for text in ["", "0", "80:", "80:0", "65536", "a:b"] {
            assert!(text.parse::<Ports>().is_err(), "{text}");
        }
    }
}
