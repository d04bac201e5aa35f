//! The metrics under the names that dashboards know: those of cAdvisor, node-exporter and Docker. Skep's own begin with
//! `skep_`.
//!
//! `docs/reference/metrics.md` lists them.

mod containers;
mod families;
mod hardware;
mod machine;
mod manager;
mod network;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use manager::ManagerMetrics;
pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use skep_proto::time::UnixTime;
use skep_resolver::QueryCounts;
use skep_router::ServiceTraffic;

use crate::reading::ContainerReading;
use families::Families;

/// Who a node is.
#[derive(Debug, Clone, Default)]
pub struct NodeIdentity {
    /// Its id in the swarm. Empty outside of one.
    pub node_id: String,
    /// When its certificate for the swarm expires.
    pub certificate_expiry: Option<UnixTime>,
    /// The id of the installation.
    pub engine_id: String,
    /// Its host name.
    pub hostname: String,
    /// The version of Skep.
    pub version: String,
    /// The commit of the binary. Empty: not known.
    pub commit: String,
    /// `PRETTY_NAME` of os-release.
    pub operating_system: String,
}

/// What every node reports.
pub(crate) struct NodeMetrics {
    pub(crate) node: NodeIdentity,
    pub(crate) now: UnixTime,
    pub(crate) data_dir: PathBuf,
    pub(crate) containers: Vec<ContainerReading>,
    pub(crate) stopped_containers: usize,
    pub(crate) network: Arc<skep_netdrv::Status>,
    /// `None`: no resolver has answered.
    pub(crate) queries: Option<QueryCounts>,
    pub(crate) traffic: BTreeMap<String, ServiceTraffic>,
}

/// Reads the metrics of the machine, so it blocks while a disk hangs.
pub(crate) fn text(metrics: &NodeMetrics, manager: Option<&ManagerMetrics>) -> Result<String, fmt::Error> {
    let mut families = Families::default();
    identity(&mut families, metrics);
    containers::add(&mut families, &metrics.containers, metrics.now);
    machine::add(&mut families, &metrics.data_dir, metrics.now);
    hardware::add(&mut families, Path::new("/sys"));
    network::add(&mut families, metrics);
    if let Some(manager) = manager {
        manager::add(&mut families, manager, metrics.now);
    }
    families.text()
}

fn identity(families: &mut Families, metrics: &NodeMetrics) {
    let NodeIdentity { node_id, certificate_expiry, engine_id, hostname, version, commit, operating_system } =
        &metrics.node;
    let uname = rustix::system::uname();
    let [kernel, machine] = [uname.release(), uname.machine()].map(|text| text.to_string_lossy().into_owned());
    let engine = [
        ("architecture", machine.as_str()),
        ("commit", commit),
        ("daemon_id", engine_id),
        ("graphdriver", "overlay2"),
        ("kernel", &kernel),
        ("os", operating_system),
        ("os_type", "linux"),
        ("version", version),
    ];
    families.gauge("engine_daemon_engine_info", "The versions of the daemon and its system").add(&engine, 1.0);
    let states = families.gauge("engine_daemon_container_states_containers", "Containers by state");
    states.add(&[("state", "running")], metrics.containers.len() as f64);
    states.add(&[("state", "stopped")], metrics.stopped_containers as f64);
    if let Some(expiry) = certificate_expiry {
        let help = "When the node's certificate for the swarm expires";
        families.gauge("skep_node_certificate_expiry_timestamp_seconds", help).add(&[], expiry.as_secs() as f64);
    }
    if !node_id.is_empty() {
        let meta = [
            ("container_label_com_docker_swarm_node_id", node_id.as_str()),
            ("node_id", node_id),
            ("node_name", hostname),
        ];
        families.gauge("node_meta", "The id and the name of the node").add(&meta, 1.0);
        families.gauge("swarm_node_info", "The id of the node").add(&[("node_id", node_id)], 1.0);
    }
}
