//! Images that another manager of the swarm built or loaded, by their names. Workers are not asked: a name that one of them
//! gives to an image would decide what the whole swarm runs.

use skep_api::ApiError;
use skep_image::{Descriptor, Digest, Platform};
use skep_proto::v1::{ImageHolder, NodeState};
use skep_registry::Distribution;

use crate::node::Node;

/// The newest image of this name on the other managers that no registry has. `None` on workers, too.
pub(crate) async fn find(node: &Node, name: &str) -> Option<Distribution> {
    let (member, manager) = (node.member()?, node.manager()?);
    let state = manager.store().view().state;
    let own = member.node_id();
    let ready = state.managers().filter(|other| {
        own != other.id() && other.status.as_ref().is_some_and(|status| status.state() == NodeState::Ready)
    });
    let holders = ready.filter_map(|other| {
        let address = other.description.as_ref()?.data_path_address.clone();
        Some(ImageHolder { node_id: other.id.clone(), address })
    });
    let found = member.worker().find_image(name, holders.collect()).await?;
    let platform = Platform { architecture: found.architecture, os: found.os, variant: String::new() };
    let digest = Digest::parse(&found.digest).ok()?;
    let (media_type, size) = (found.media_type, found.size);
    let descriptor = Descriptor { media_type, digest, size, platform: None, annotations: None };
    Some(Distribution { descriptor, platforms: vec![platform] })
}

/// Brings the image to this node.
pub(crate) async fn fetch(node: &Node, name: &str, digest: &Digest) -> Result<(), ApiError> {
    let member = node.member().ok_or_else(|| ApiError::internal("this node is in no swarm"))?;
    member.worker().fetch_image(name, digest.as_str()).await.map_err(ApiError::internal)
}
