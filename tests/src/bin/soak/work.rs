//! Creates, uses and removes one object of each kind.

use anyhow::{Result, ensure};
use skep_lab::layout::OUTSIDE;
use skep_tests::{Cluster, REQUEST_TIMEOUT, eventually};

const NODE: &str = "n1";

/// Creates, uses and removes one object of each kind.
pub(crate) fn round(cluster: &Cluster, number: u64) -> Result<()> {
    container(cluster, number)?;
    service(cluster, number)
}

/// A container with a published port, a volume and a network.
fn container(cluster: &Cluster, number: u64) -> Result<()> {
    let name = |kind: &str| format!("{kind}-{number}");
    let (container, network, volume) = (name("run"), name("bridge"), name("volume"));
    cluster.skep(NODE, &["network", "create", "--driver", "bridge", &network])?;
    let mount = format!("{volume}:/data");
    let run = ["run", "--detach", "--name", &container, "--network", &network, "--volume", &mount];
    cluster.skep(NODE, &[&run[..], &["--publish", "8081:80", "whoami"]].concat())?;
    answers(cluster, 8081)?;
    cluster.skep(NODE, &["rm", "--force", &container])?;
    cluster.skep(NODE, &["volume", "rm", &volume])?;
    cluster.skep(NODE, &["network", "rm", &network]).map(drop)
}

/// A service with a config, a secret and a network. It is scaled and removed.
fn service(cluster: &Cluster, number: u64) -> Result<()> {
    let name = |kind: &str| format!("{kind}-{number}");
    let (service, network, config, secret) = (name("service"), name("overlay"), name("config"), name("secret"));
    cluster.skep(NODE, &["network", "create", "--driver", "overlay", &network])?;
    for (kind, object) in [("config", &config), ("secret", &secret)] {
        cluster.skep(NODE, &[kind, "create", object, "/etc/hostname"])?;
    }
    let create = ["service", "create", "--detach", "--name", &service, "--network", &network, "--publish", "8080:80"];
    let rest = ["--config", &config, "--secret", &secret, "whoami"];
    cluster.skep(NODE, &[&create[..], &rest].concat())?;
    cluster.wait_for_tasks(NODE, &service, 1)?;
    answers(cluster, 8080)?;
    cluster.skep(NODE, &["service", "scale", "--detach", &format!("{service}=2")])?;
    cluster.wait_for_tasks(NODE, &service, 2)?;
    cluster.skep(NODE, &["service", "rm", &service])?;
    // The network is in use until the last task has ended.
    eventually("the network's removal", || cluster.skep(NODE, &["network", "rm", &network]))?;
    cluster.skep(NODE, &["config", "rm", &config])?;
    cluster.skep(NODE, &["secret", "rm", &secret]).map(drop)
}

fn answers(cluster: &Cluster, port: u16) -> Result<()> {
    let address = format!("{}:{port}", cluster.lab.address(NODE)?).parse()?;
    eventually(&format!("an answer on port {port}"), || cluster.lab.get(OUTSIDE, address, REQUEST_TIMEOUT)).map(drop)
}

/// Waits until the node has no containers.
pub(crate) fn settled(cluster: &Cluster) -> Result<()> {
    eventually("the end of all containers", || {
        let left = cluster.skep(NODE, &["ps", "--all", "--quiet"])?;
        ensure!(left.trim().is_empty(), "there is {left}");
        let running = cluster.lab.container_processes(NODE);
        ensure!(running.is_empty(), "there is {running:?}");
        Ok(())
    })
}
