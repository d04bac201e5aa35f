//! Reads the node's id, tunnel key and swarm record from the data directory.

use std::path::Path;

use anyhow::{Context, Result};
use skep_proto::id::OwnedNodeId;
use skep_worker::netdrv;

use crate::config::Config;
use crate::data_dir::{ENGINE_ID, swarm_record};
use crate::identity::{Clock, Identity};
use skep_api::backends::{SwarmFacts, SwarmState};

/// The settings of the tunnel; `None` if this node has neither TUN devices nor the kernel's WireGuard.
pub(super) fn encryption(config: &Config) -> Result<Option<netdrv::Encryption>> {
    let has_tun = std::fs::File::options().read(true).write(true).open("/dev/net/tun").is_ok();
    if !has_tun && !Path::new("/sys/module/wireguard").exists() {
        return Ok(None);
    }
    let path = config.data_dir.join("tunnel.key");
    let key = netdrv::Key::open(&path).with_context(|| format!("the key in {} can't be used", path.display()))?;
    Ok(Some(netdrv::Encryption { key }))
}

/// The swarm state of a node whose member is not started yet: `Pending` if the disk has a swarm record, else inactive.
pub(super) fn pending_swarm(data_dir: &Path) -> SwarmFacts {
    let Ok(Some(membership)) = swarm_record::load(data_dir) else { return SwarmFacts::default() };
    SwarmFacts {
        state: SwarmState::Pending,
        node_id: Identity::load(&data_dir.join("identity"), &Clock::default())
            .ok()
            .flatten()
            .map(|identity| identity.subject.node_id)
            .unwrap_or_default(),
        node_address: membership.addresses.advertise.ip().to_string(),
        managers: membership.managers.into_iter().map(|address| (OwnedNodeId::default(), address)).collect(),
        ..SwarmFacts::default()
    }
}

/// The id of this installation. Created at the first start.
pub(super) fn engine_id(data_dir: &Path) -> Result<String> {
    let path = data_dir.join(ENGINE_ID);
    match std::fs::read_to_string(&path) {
        Ok(id) if !id.trim().is_empty() => Ok(id.trim().to_owned()),
        _ => {
            let id = skep_proto::id::new();
            skep_common::file::replace_durably(&path, id.as_bytes())
                .with_context(|| format!("failed to write {}", path.display()))?;
            Ok(id)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::addresses::{Addresses, Origins};
    use crate::data_dir::swarm_record::SwarmRecord;

    #[test]
    fn a_node_with_a_swarm_record_is_pending_until_its_member_has_started() -> Result<()> {
        let dir = tempfile::tempdir()?;
        assert_eq!(pending_swarm(dir.path()).state, SwarmState::Inactive);
        let addresses = Addresses {
            listen: "0.0.0.0:2377".parse()?,
            advertise: "10.0.0.1:2377".parse()?,
            data_path: "10.0.0.1".parse()?,
        };
        let managers = vec!["10.0.0.2:2377".to_owned()];
        let membership = SwarmRecord {
            origins: Origins::default(),
            addresses,
            raft_id: 7,
            former_raft_ids: Vec::new(),
            founding: false,
            forcing: false,
            tunnel_address: None,
            managers,
        };
        swarm_record::save(dir.path(), &membership)?;
        let facts = pending_swarm(dir.path());
        assert_eq!((facts.state, facts.node_address.as_str()), (SwarmState::Pending, "10.0.0.1"));
        assert_eq!(facts.managers, [(OwnedNodeId::default(), "10.0.0.2:2377".to_owned())]);
        swarm_record::forget(dir.path())?;
        assert_eq!(pending_swarm(dir.path()).state, SwarmState::Inactive);
        Ok(())
    }
}
