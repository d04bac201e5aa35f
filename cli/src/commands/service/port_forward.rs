//! `skep service port-forward`: forwards ports of this machine to a task, through the node that this program talks to.

use std::net::IpAddr;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use futures::future::try_join_all;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::client::{Client, Untyped, container_path, escape, filters, is_not_found};
use crate::ui::output::{self, error_text};
use crate::value::At;

/// Flags of `port-forward`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Address of this machine that accepts connections
    #[arg(long, default_value = "127.0.0.1")]
    address: IpAddr,
    /// Service, task or container
    target: String,
    /// Port in the container, with the port of this machine if it is another one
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
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let number = |port: &str| port.parse::<u16>().map_err(|_| format!("invalid port {port:?}: use 1 to 65535"));
        match (number(local)?, number(remote)?) {
            (_, 0) => Err("invalid port \"0\": use 1 to 65535".to_owned()),
            (local, remote) => Ok(Self { local, remote }),
        }
    }
}

/// Forwards connections until the user ends this program.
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
    let query = [("port", port.to_string())];
    let query = query.each_ref().map(|(name, value)| (*name, value.as_str()));
    let mut server = client.open_streams(&container_path(&container, "port-forward"), &query, None).await?;
    // Ignored: either end may close its connection at any time.
    let _ = tokio::io::copy_bidirectional(&mut connection, &mut server).await;
    Ok(())
}

/// The container of a service's first running task. A target that is no service names a task or container.
async fn find_container(client: &Client, target: &str) -> Result<String> {
    let service = match client.get(&format!("/services/{}", escape(target)), &[]).await {
        Ok(service) => service,
        Err(error) if is_not_found(&error) => {
            let container = client.get(&container_path(target, "json"), &[]).await?;
            return Ok(container.text("Id").to_owned());
        }
        Err(error) => return Err(error),
    };
    let chosen = [format!("service={}", service.text("ID")), "desired-state=running".to_owned()];
    let tasks = client.get("/tasks", &[("filters", &filters(&chosen)?)]).await?;
    let mut running: Vec<&Value> = tasks.as_array().into_iter().flatten().collect();
    running.retain(|task| task.text("Status.State") == "running");
    running.sort_by_key(|task| task.number("Slot"));
    match running.first() {
        Some(task) => Ok(task.text("Status.ContainerStatus.ContainerID").to_owned()),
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
