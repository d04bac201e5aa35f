//! Takes over the swarm of a manager of Docker.

use anyhow::Result;
use skep_api::backends::Refused;
use skep_client::Client;
use skep_migrate::swarm::{Import, ObjectCounts, Store};
use skep_model::import::ImportRequest;

use crate::binary::Binary;
use crate::ui::output::{line, note};

/// The swarm of a manager, and the request that creates it in Skep.
pub(super) struct DockerSwarm {
    pub(super) store: Store,
    pub(super) import: Import,
}

impl DockerSwarm {
    /// The objects that Skep would refuse. This needs no daemon.
    pub(super) fn refused(&self, binary: &dyn Binary) -> Result<Vec<Refused>> {
        binary.review_import(&self.import.body)
    }

    /// Creates the swarm, with this node as its first manager.
    pub(super) async fn create(self, client: &Client, advertise_addr: &str, skip_refused: bool) -> Result<()> {
        let request = ImportRequest { advertise_addr: advertise_addr.to_owned(), skip_refused, ..self.import.body };
        for refused in client.swarm().import(&request).await?.refused {
            note(format!("left out: {refused}"));
        }
        let ObjectCounts { services, networks, configs, secrets } = self.store.counts();
        line(format!(
            "Created the swarm with {services} services, {networks} networks, {configs} configs and {secrets} secrets."
        ))?;
        if request.nodes.len() > 1 {
            let address = client.swarm().membership().await?.node_addr.unwrap_or_default();
            line(format!("On the other nodes: skep migrate --join {address} (workers also need --token)"))?;
        }
        Ok(())
    }
}
