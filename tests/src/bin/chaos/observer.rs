//! Observes the processes of all containers from the host: two running containers must never have the same volume or
//! the same address.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use skep_lab::{ContainerProcess, Lab, machine};
use skep_tests::{Cluster, status};

/// The pause between two observations.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The prefix of the cluster's subnets, whose addresses must be unique on all nodes. Other subnets belong to one node.
const CLUSTER_SUBNETS: &str = "10.";

/// The interval between two replacements of a task with a volume.
const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(5);
/// The command of these tasks. It ignores the stop signal.
const WRITE_COMMAND: &str = "trap '' TERM; while :; do date > /data/last; sleep 1; done";

/// The results of the observer.
#[derive(Debug, Default)]
pub(crate) struct ObserverResults {
    /// The number of observations.
    pub(crate) observations: usize,
    /// The most containers in one observation.
    pub(crate) containers: usize,
    /// Violations with the time of their first observation.
    pub(crate) violations: BTreeMap<String, Duration>,
}

/// Something that only one running container may have.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ExclusiveResource {
    /// A volume: device and path on it.
    Volume(String, String),
    /// An address: the node's name, or "cluster" if the network spans the cluster; then the address.
    Address(String, String),
}

/// A running container with its volumes and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ObservedContainer {
    process: ContainerProcess,
    node: String,
    /// Start time of the process, because process ids are reused.
    started: u64,
    owned: Vec<ExclusiveResource>,
}

/// Creates a service with a volume on each of two nodes. Its container takes some time to stop.
pub(crate) fn prepare(cluster: &Cluster) -> Result<()> {
    for (node, name) in services_with_volumes(&cluster.lab) {
        cluster.load_shell(&node)?;
        let (constraint, mount) = (format!("node.hostname=={node}"), format!("type=volume,source={name},target=/data"));
        let create = ["service", "create", "--detach", "--name", &name, "--constraint", &constraint, "--mount", &mount];
        let rest = ["--stop-grace-period", "3s", "--restart-delay", "100ms", "busybox", "sh", "-c", WRITE_COMMAND];
        // An update that a fault has paused would wait for a user, and the status would say so.
        let unattended = ["--update-failure-action", "continue"];
        cluster.skep("n1", &[&create[..], &unattended, &rest].concat())?;
        cluster.wait_for_tasks("n1", &name, 1)?;
    }
    Ok(())
}

/// The first and the last node, with the names of their services.
fn services_with_volumes(lab: &Lab) -> Vec<(String, String)> {
    let nodes = lab.nodes();
    let ends = [nodes.first(), nodes.last()].into_iter().flatten();
    ends.map(|node| (node.clone(), format!("data-{node}"))).collect()
}

/// Does what a user has to do for a node that was removed and has joined again: its volume belongs to the former node
/// until then.
pub(crate) fn adopt_volumes(lab: &Lab, managers: &[(String, PathBuf)]) {
    let answer = managers.iter().find_map(|(manager, _)| Some((manager, status::findings(lab, manager).ok()?)));
    let Some((manager, found)) = answer else { return };
    for (node, name) in services_with_volumes(lab) {
        if found.iter().any(|finding| {
            finding.kind == "missing" && finding.object == name && finding.message.contains("was removed")
        }) {
            // Fails until the node has joined. The next call tries again.
            drop(lab.skep_ok(manager, &["volume", "move", "--adopt", &name, &node]));
        }
    }
}

/// Replaces the tasks of these services until `stop` is set. Returns the number of accepted updates.
pub(crate) fn renew(lab: &Lab, managers: &[(String, PathBuf)], stop: &AtomicBool) -> Result<usize> {
    let (services, mut count) = (services_with_volumes(lab), 0);
    for (_, name) in services.iter().cycle() {
        let until = Instant::now() + REPLACEMENT_INTERVAL;
        while Instant::now() < until && !stop.load(Ordering::Relaxed) {
            std::thread::sleep(POLL_INTERVAL);
        }
        if stop.load(Ordering::Relaxed) {
            break;
        }
        adopt_volumes(lab, managers);
        let update = ["service", "update", "--detach", "--force", name];
        count += usize::from(managers.iter().any(|(node, _)| lab.skep_ok(node, &update).is_ok()));
    }
    Ok(count)
}

/// Observes all nodes until `stop` is set.
pub(crate) fn observe(lab: &Lab, begun: Instant, stop: &AtomicBool) -> Result<ObserverResults> {
    let mut observed = ObserverResults::default();
    while !stop.load(Ordering::Relaxed) {
        let seen: Vec<ObservedContainer> = lab.nodes().iter().flat_map(|node| look(lab, node)).collect();
        observed.observations += 1;
        observed.containers = observed.containers.max(seen.len());
        for (owned, [first, second]) in shared(&seen) {
            // The first container may have ended before the second one was observed, so it is checked again.
            if inspect(&first.node, first.process.clone()).is_some_and(|now| now == *first) {
                let what = format!("{owned:?} belongs to {} and to {}", name(first), name(second));
                observed.violations.entry(what).or_insert_with(|| begun.elapsed());
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(observed)
}

fn name(seen: &ObservedContainer) -> String {
    format!("container {:.12} on {}", seen.process.container, seen.node)
}

fn look(lab: &Lab, node: &str) -> Vec<ObservedContainer> {
    lab.container_processes(node).into_iter().filter_map(|process| inspect(node, process)).collect()
}

/// The volumes and addresses of a container's process; `None` if the process has ended or is still the shim.
fn inspect(node: &str, process: ContainerProcess) -> Option<ObservedContainer> {
    let started = machine::started(process.pid)?;
    let proc = Path::new("/proc").join(process.pid.to_string());
    if fs::read_link(proc.join("exe")).ok()?.ends_with("skep") {
        return None;
    }
    let mounts = fs::read_to_string(proc.join("mountinfo")).ok()?;
    let addresses = fs::read_to_string(proc.join("net/fib_trie")).ok()?;
    let mut owned: Vec<ExclusiveResource> =
        volumes(&mounts).map(|(device, path)| ExclusiveResource::Volume(device, path)).collect();
    owned.extend(local_addresses(&addresses).into_iter().map(|address| {
        let network = if address.starts_with(CLUSTER_SUBNETS) { "cluster" } else { node };
        ExclusiveResource::Address(network.to_owned(), address)
    }));
    Some(ObservedContainer { process, node: node.to_owned(), started, owned })
}

/// Parses the named volumes in `mountinfo`: device, and path on it.
fn volumes(mountinfo: &str) -> impl Iterator<Item = (String, String)> {
    mountinfo.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(2);
        let (device, path) = (fields.next()?, fields.next()?);
        path.ends_with("/_data").then(|| (device.to_owned(), path.to_owned()))
    })
}

/// Parses the local addresses in `fib_trie`, without loopback addresses: each is followed by the line `/32 host LOCAL`.
fn local_addresses(fib_trie: &str) -> Vec<String> {
    let mut last = "";
    let mut found: Vec<String> = Vec::new();
    for line in fib_trie.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address;
        } else if line == "/32 host LOCAL" && !last.starts_with("127.") && !found.iter().any(|known| known == last) {
            found.push(last.to_owned());
        }
    }
    found
}

/// Volumes and addresses that two containers have at the same time.
fn shared(seen: &[ObservedContainer]) -> Vec<(&ExclusiveResource, [&ObservedContainer; 2])> {
    let mut owners: BTreeMap<&ExclusiveResource, &ObservedContainer> = BTreeMap::new();
    let mut shared = Vec::new();
    for (owned, container) in seen.iter().flat_map(|seen| seen.owned.iter().map(move |owned| (owned, seen))) {
        if let Some(other) = owners.insert(owned, container)
            && other.process.container != container.process.container
        {
            shared.push((owned, [other, container]));
        }
    }
    shared
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_volumes_and_addresses_are_found() {
        let mounts =
            "40 30 7:3 /volumes/data/_data /data rw - ext4 /dev/loop3 rw\n41 30 0:5 / /proc rw - proc proc rw\n";
        assert_eq!(volumes(mounts).collect::<Vec<_>>(), [("7:3".to_owned(), "/volumes/data/_data".to_owned())]);
        let trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.0.1.0\n        /24 link UNICAST\n     |-- 10.0.1.5\n        \
                    /32 host LOCAL\n     |-- 127.0.0.1\n        /32 host LOCAL\nLocal:\n     |-- 10.0.1.5\n        /32 host LOCAL\n";
        assert_eq!(local_addresses(trie), ["10.0.1.5"]);

        let container = |id: &str, address: &str| ObservedContainer {
            process: ContainerProcess { container: id.to_owned(), pid: 1 },
            node: "n1".to_owned(),
            started: 1,
            owned: vec![ExclusiveResource::Address("cluster".to_owned(), address.to_owned())],
        };
        assert!(shared(&[container("a", "10.0.1.5"), container("b", "10.0.1.6")]).is_empty());
        assert_eq!(shared(&[container("a", "10.0.1.5"), container("b", "10.0.1.5")]).len(), 1);
    }
}
