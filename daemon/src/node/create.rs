//! `swarm init` and `swarm import`: this node becomes the first manager of a new swarm.

use std::sync::Arc;
use std::time::SystemTime;

use futures::future::BoxFuture;
use skep_api::ApiError;
use skep_api::backends::{Import, Init, Refused};
use skep_common::tunnel::NO_ENCRYPTION;
use skep_manager::ca::{self, RootCa};
use skep_manager::peer::Peer;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::DataPath;
use skep_proto::v1::{Action, Annotations, ClusterSpec, Role};
use tokio::net::TcpListener;

use super::{Node, internal};
use crate::addresses::Addresses;
use crate::data_dir::seal;
use crate::data_dir::swarm_record::{self, SwarmRecord};
use crate::identity::{Clock, Identity};
use crate::import::{self, Imported};
use crate::member::{self, ManagerStart};
use crate::new_cluster::{self, NewCluster};

impl Node {
    /// Creates a swarm. Validates the request and binds the port before it writes to the disk.
    pub(crate) async fn init(self: Arc<Self>, request: Init) -> Result<OwnedNodeId, ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        // A node without a swarm has no state to keep, so `--force-new-cluster` has no effect there.
        if request.force_new_cluster && self.require_no_swarm().is_err() {
            // Boxed with a type: otherwise the compiler exceeds its recursion limit.
            let forced: BoxFuture<'_, _> = Box::pin(self.force_new_cluster(&request));
            return forced.await;
        }
        self.require_no_swarm()?;
        let addresses = self.addresses(&request.addresses, None)?;
        let listener = member::listen(addresses.listen).await.map_err(internal)?;
        let auto_lock = request.spec.auto_lock;
        let data_path = request.data_path.unwrap_or(self.config.swarm.data_path_mode);
        if data_path == DataPath::Encrypted && self.host_info.tunnel_key.is_none() {
            return Err(ApiError::bad_request(format!("{NO_ENCRYPTION}, or use --data-path plain")));
        }
        let cluster = NewCluster {
            cluster_id: skep_proto::id::new(),
            node_id: skep_proto::id::new().into(),
            raft_id: swarm_record::new_raft_id(),
            address: addresses.advertise.to_string(),
            description: self.host_info.description(&self.config, addresses.data_path),
            data_path_port: self.data_path_port(request.data_path_port),
            pools: request.default_address_pools,
            subnet_size: request.subnet_size,
            availability: request.availability,
            unlock_key: if auto_lock { rand::random::<seal::Key>().to_vec() } else { Vec::new() },
            tokens: None,
            node_annotations: Annotations::default(),
            spec: ClusterSpec { data_path: data_path.into(), ..request.spec },
        };
        let root = RootCa::create(SystemTime::now()).map_err(internal)?;
        for line in skep_admission::validate::cluster_warnings(
            &cluster.spec,
            Some(&new_cluster::with_defaults(ClusterSpec::default())),
        ) {
            tracing::warn!("{line}");
        }
        let objects = new_cluster::first_objects(&cluster, &root, &mut skep_proto::id::new)?;
        self.create_swarm(&cluster, &root, objects, addresses, listener).await?;
        Ok(cluster.node_id)
    }

    /// Creates a swarm with the objects of another one. Returns those that were left out.
    pub(crate) async fn import(self: Arc<Self>, request: Import) -> Result<Vec<Refused>, ApiError> {
        let _guard = self.changes.exclusive.lock().await;
        self.require_no_swarm()?;
        let addresses = self.addresses(&request.init.addresses, None)?;
        let listener = member::listen(addresses.listen).await.map_err(internal)?;
        let description = self.host_info.description(&self.config, addresses.data_path);
        let skip_refused = request.skip_refused;
        let imported = import::plan(request, description, &addresses.advertise.to_string(), &mut skep_proto::id::new)?;
        if !imported.refused.is_empty() && !skip_refused {
            let refused: Vec<String> = imported.refused.iter().map(ToString::to_string).collect();
            return Err(ApiError::bad_request(format!("Skep does not support these objects:\n{}", refused.join("\n"))));
        }
        let Imported { cluster, root, objects, refused } = imported;
        self.create_swarm(&cluster, &root, objects, addresses, listener).await?;
        Ok(refused)
    }

    fn data_path_port(&self, wanted: u32) -> u32 {
        if wanted == 0 { u32::from(self.config.swarm.data_path_port) } else { wanted }
    }

    /// Starts this node as the first manager of a cluster with these objects.
    async fn create_swarm(
        &self,
        cluster: &NewCluster,
        root: &RootCa,
        objects: Vec<Action>,
        addresses: Addresses,
        listener: TcpListener,
    ) -> Result<(), ApiError> {
        let subject =
            Peer { node_id: cluster.node_id.clone(), role: Role::Manager, cluster_id: cluster.cluster_id.clone() };
        let lifetime = match cluster.spec.certificate_expiry_ns {
            0 => ca::DEFAULT_LIFETIME,
            ns => skep_proto::time::duration(ns),
        };
        let identity =
            Identity::issue(&root.clone().into(), &subject, lifetime, &Clock::default()).map_err(internal)?;
        let membership = SwarmRecord { founding: true, ..self.new_membership(addresses, cluster.raft_id, Vec::new()) };
        let start = ManagerStart::Bootstrap(objects);
        self.start_new_member(identity, membership, Some(listener), start).await.map_err(internal)?;
        if let Some(member) = self.member() {
            member.record_init().map_err(internal)?;
        }
        Ok(())
    }
}
