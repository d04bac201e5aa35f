//! The names of images in the swarm, and the images that it uses. Only managers give names: a name that a worker gives
//! to an image would decide what the whole swarm runs.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_api::ApiError;
use skep_api::backends::SwarmState;
use skep_image::{Descriptor, Digest, Platform};
use skep_proto::id::ImageNameId;
use skep_proto::image::tagged_name;
use skep_proto::v1::control_server::Control as _;
use skep_proto::v1::{
    ChangeImageNamesRequest, GetRequest, ImageHolder, ImageNameChange, ImageNaming, NamedImage, NodeState,
};
use skep_registry::Distribution;

use crate::member::in_process;
use crate::node::Node;

/// How long a pull or a removal waits for the leader, if it can succeed without it. A prune waits once for each name.
const OPTIONAL_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The image that last got a name on a manager. `None` on workers, too.
pub(crate) async fn named(node: &Node, name: &str) -> Result<Option<NamedImage>, ApiError> {
    let Some(manager) = node.manager() else { return Ok(None) };
    let request = in_process(GetRequest { reference: name.to_owned() });
    Ok(manager.control().get_image_name(request).await?.into_inner().newest)
}

/// Stores what has happened to names on this node, if it is a manager.
pub(crate) async fn change_names(node: &Node, mut changes: Vec<ImageNameChange>) -> Result<(), ApiError> {
    let (Some(member), Some(manager)) = (node.member(), node.manager()) else {
        let is_made = changes.iter().any(|change| change.naming() == ImageNaming::Made);
        let is_lost = is_made && node.swarm_facts().state == SwarmState::Locked;
        return if is_lost { Err(ApiError::unavailable("this manager is locked")) } else { Ok(()) };
    };
    if let Some(image) =
        changes.first().filter(|change| change.naming() == ImageNaming::Made).and_then(|change| change.image.as_ref())
    {
        member.worker().announce_image(image.digest.clone());
    }
    let state = manager.store().view().state;
    let newest = |change: &ImageNameChange| {
        state.image_name(ImageNameId::new(&tagged_name(&change.name))).and_then(|name| name.newest.clone())
    };
    changes.retain(|change| change.naming() != ImageNaming::Removed || newest(change).is_some());
    if changes.is_empty() {
        return Ok(());
    }
    // Without these changes, the next deployment would use another image.
    let is_essential = changes.iter().any(|change| match change.naming() {
        ImageNaming::Made => true,
        ImageNaming::Registry => newest(change).is_some_and(|image| !image.in_registry),
        ImageNaming::Found | ImageNaming::Removed => false,
    });
    // Users must be able to pull and to free a disk without a leader.
    let has_leader = manager.raft().leadership().borrow().leader.is_some();
    if !is_essential && !has_leader {
        return Ok(());
    }
    for image in changes.iter_mut().filter_map(|change| change.image.as_mut()) {
        image.node_id = member.node_id().to_string();
    }
    let stored = manager.control().change_image_names(in_process(ChangeImageNamesRequest { changes }));
    if is_essential {
        stored.await?;
    } else if !matches!(tokio::time::timeout(OPTIONAL_CHANGE_TIMEOUT, stored).await, Ok(Ok(_))) {
        tracing::warn!("the managers did not record a change to the tags of an image");
    }
    Ok(())
}

/// Selects the digests and names of images that the swarm uses.
pub(crate) async fn used(node: &Node, references: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
    let Some(member) = node.member() else {
        return match node.swarm_facts().state {
            SwarmState::Inactive => Ok(BTreeSet::new()),
            SwarmState::Locked => Err(ApiError::unavailable("this manager is locked")),
            SwarmState::Pending | SwarmState::Active | SwarmState::Error => {
                Err(ApiError::unavailable("this node is not connected to its swarm"))
            }
        };
    };
    match (member.worker().used_images(&references).await, member.manager()) {
        (Ok(used), _) => Ok(used),
        // A full disk may be the reason why the managers have no quorum, so a manager must be able to prune without
        // one.
        (Err(_), Some(manager)) => Ok(skep_plan::images::used(&manager.store().view().state)),
        (Err(status), None) => Err(status.into()),
    }
}

/// The newest image of this name that another manager built or loaded, and that no registry has. `None` on workers,
/// too.
pub(crate) async fn find(node: &Node, name: &str) -> Option<Distribution> {
    let (member, manager) = (node.member()?, node.manager()?);
    if let Ok(Some(image)) = named(node, name).await
        && !name.contains('@')
    {
        return skep_api::image_distribution(image.clone()).ok().filter(|_| !image.in_registry);
    }
    // The name is older than the swarm's list of names.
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
