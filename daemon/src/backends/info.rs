//! Information about this node, for the Engine API.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use crate::addresses;
use crate::host::docker_paths;
use crate::node::Node;
use crate::node_ports::{self, DataPorts};
use skep_api::ApiError;
use skep_api::backends::{Counts, NodeFacts, NodeInfo, Software};
use skep_model::paths::MeasuredPath;
use skep_worker::netdrv::PathMetrics;

/// Provides the node's information in the API's form.
pub(crate) struct InfoBackend(pub(crate) Arc<Node>);

impl NodeInfo for InfoBackend {
    fn facts(&self) -> BoxFuture<'_, NodeFacts> {
        Box::pin(async move {
            let node = &self.0;
            let machine = node.host_info();
            NodeFacts {
                engine_id: node.engine_id().to_owned(),
                hostname: machine.hostname.clone(),
                software: Software {
                    version: crate::VERSION.to_owned(),
                    commit: crate::version().commit,
                    kernel: machine.kernel.clone(),
                    operating_system: machine.operating_system.clone(),
                },
                architecture: machine.architecture.clone(),
                resources: machine.resources,
                labels: node.config().labels.clone(),
                confinement: node.runtime().confinement(),
                data_dir: node.config().data_dir.display().to_string(),
                docker_paths: docker_paths::existing(
                    node.config().docker_paths.as_deref(),
                    node.config().api.sockets.first().map(PathBuf::as_path),
                    node.engine().volumes().directory(),
                ),
                cgroup_version: machine.cgroup_version,
                started_ns: node.started_ns(),
                gateway: node.gateway(),
                swarm: node.swarm_facts(),
            }
        })
    }

    fn hostname(&self) -> &str {
        &self.0.host_info().hostname
    }

    fn counts(&self) -> BoxFuture<'_, Result<Counts, ApiError>> {
        Box::pin(async move {
            let containers = self.0.engine().containers().list();
            let started = containers.iter().filter(|container| container.run_state.phase.is_running());
            let running = started.filter(|container| !self.0.runtime().is_paused(&container.record.id)).count();
            let store = Arc::clone(self.0.images());
            let images = tokio::task::spawn_blocking(move || store.list()).await??.len();
            Ok(Counts { containers: containers.len(), running, images })
        })
    }

    fn warnings(&self) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let of_worker = match self.0.member() {
                Some(member) => {
                    member.worker().warnings().await.into_iter().chain(member.clock_warning().await).collect()
                }
                None => Vec::new(),
            };
            let successor = self.0.manager().and_then(|manager| manager.control().successor());
            let conflict = successor.map(|successor| successor.conflict().to_string());
            let obstacle = self.0.engine().network().driver().obstacle();
            let obstacle = obstacle.map(|obstacle| format!("WARNING: {}; {}", obstacle.message, obstacle.advice));
            of_worker.into_iter().chain(obstacle).chain(self.address_warning()).chain(conflict).collect()
        })
    }

    fn port_warnings(&self, remote: Option<String>) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            match self.0.member() {
                Some(member) => {
                    crate::member::port_warnings::warnings(&member, self.0.engine().network().driver(), remote).await
                }
                None => Vec::new(),
            }
        })
    }

    fn switch_warning(&self, is_encrypted: bool) -> BoxFuture<'_, Option<String>> {
        Box::pin(async move {
            let member = self.0.member()?;
            crate::member::port_warnings::after_switch(
                member.worker(),
                self.0.engine().network().driver(),
                is_encrypted,
            )
            .await
        })
    }

    fn measure_paths(&self) -> BoxFuture<'_, Result<Vec<MeasuredPath>, ApiError>> {
        Box::pin(async move {
            let measured = self.0.engine().network().driver().path_test().measure().await;
            let measured = measured.map_err(|error| {
                ApiError::unavailable(format!("the overlay networks of this node are not ready: {error}"))
            })?;
            let path = |(node_id, PathMetrics { round_trip, mtu })| MeasuredPath {
                node_id,
                round_trip_ns: round_trip.map(|time| skep_proto::time::duration_ns(time).cast_unsigned()),
                mtu: mtu.unwrap_or_default().into(),
            };
            Ok(measured.into_iter().map(path).collect())
        })
    }

    fn address_warning(&self) -> Option<String> {
        let (member, interfaces) = (self.0.member()?, addresses::interfaces().ok()?);
        let (record, assignments) = (member.membership(), member.worker().assignments());
        let lost = record.origins.warning(&record.addresses, &interfaces);
        if assignments.node().is_some_and(node_ports::is_behind_nat) {
            return lost;
        }
        let udp_port = assignments.node().map(DataPorts::assigned).unwrap_or_default().main();
        lost.or_else(|| addresses::foreign(&record.addresses, udp_port, &interfaces))
    }
}
