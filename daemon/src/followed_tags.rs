//! Gives the manager of this node access to registries, for the services that follow their tags.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use skep_api::{Images, Permit};
use skep_domain::tags::{KnownImages, PollFailure, PolledTag, TagQuery};

use crate::node::Node;

/// The pause after a manager has stopped. The node may still have it for a moment.
const RESTART_DELAY: Duration = Duration::from_secs(1);

type Poll = BoxFuture<'static, Result<PolledTag, PollFailure>>;

/// Runs until it is dropped.
pub(crate) async fn run(node: Arc<Node>, images: Images) {
    let ask = move |query: TagQuery, known: KnownImages, permit: Option<Permit>| -> Poll {
        let images = images.clone();
        Box::pin(async move { images.poll_tag(&query, &known, permit.as_ref()).await })
    };
    loop {
        node.until_manager().await;
        if let Some(manager) = node.manager() {
            manager.follow_tags(&ask).await;
        }
        tokio::time::sleep(RESTART_DELAY).await;
    }
}
