//! Which copies of an image count for a task. A token's registry can serve the manifest of any image, so a copy must
//! come from the same repository, unless a manager says that the digest suffices.

use std::collections::BTreeSet;
use std::net::IpAddr;

use skep_common::reach::is_node_only;
use skep_image::reference::by_source;
use skep_image::{Digest, Reference};
use skep_proto::v1::{GetImageTrustRequest, ImageTrust};
use skep_registry::Registries;

use super::{ANSWER_TIMEOUT, Images, MANAGER_RETRY_DELAY, MAX_UNANSWERED};

/// An image that this node looks for.
pub(super) struct WantedImage {
    pub(super) name: Reference,
    pub(super) digest: Digest,
    /// In which a node must have the image; empty: any.
    pub(super) repository: String,
}

impl WantedImage {
    pub(super) fn key(&self) -> String {
        store_key(&self.repository, &self.digest)
    }
}

impl Images {
    /// Asks a manager about `NAME@DIGEST`. Without an answer, the image gets no trust.
    pub(super) async fn trust(&self, pinned: &str) -> ImageTrust {
        if by_source(pinned) != pinned {
            return full_trust();
        }
        let ask = async {
            for _ in 0..MAX_UNANSWERED {
                if let Some(mut manager) = self.manager()
                    && let Ok(answer) = manager.get_image_trust(GetImageTrustRequest { name: pinned.to_owned() }).await
                {
                    return answer.into_inner();
                }
                tokio::time::sleep(MANAGER_RETRY_DELAY).await;
            }
            ImageTrust::default()
        };
        tokio::time::timeout(ANSWER_TIMEOUT, ask).await.unwrap_or_default()
    }

    pub(super) fn registries_for(&self, trust: &ImageTrust) -> Registries {
        let nodes: BTreeSet<IpAddr> = trust.node_addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let (engine, is_exempt) = (self.engine.clone(), trust.may_lead_to_nodes);
        self.registries.filtered(
            move |_| is_exempt,
            move |address| is_node_only(address) || nodes.contains(&address) || engine.network().is_on_bridge(address),
        )
    }
}

/// The name under which a node has or receives an image. An empty `repository` stands for any.
pub fn store_key(repository: &str, digest: &Digest) -> String {
    if repository.is_empty() { digest.to_string() } else { format!("{repository}@{digest}") }
}

fn full_trust() -> ImageTrust {
    ImageTrust { digest_suffices: true, may_lead_to_nodes: true, node_addresses: Vec::new() }
}
