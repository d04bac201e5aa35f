//! Gives the manager of this node access to registries, for the services that follow their tags.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use skep_api::{Images, Permit};
use skep_domain::tags::{PollFailure, TagQuery};

use crate::node::Node;

/// The pause after a manager has stopped. The node may still have it for a moment.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(node: Arc<Node>, images: Images) {
    let ask = move |query: TagQuery, permit: Option<Permit>| -> BoxFuture<'static, Result<String, PollFailure>> {
        let images = images.clone();
        Box::pin(async move { images.tag_digest(&query, permit.as_ref()).await })
    };
    loop {
        node.until_manager().await;
        if let Some(manager) = node.manager() {
            manager.follow_tags(&ask).await;
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
