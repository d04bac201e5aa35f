//! Gets the images that managers ask for without a task: those of services that take over data, and second copies of
//! images that no registry has.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use skep_proto::v1::{ImageAnswer, ImageRequest};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use super::Images;
use crate::assignments::Assignments;
use crate::facts::Facts;

/// The first pause after a copy has failed. It doubles up to [`COPY_CHECK_INTERVAL`].
const COPY_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The copies are checked at this interval, because a user may have removed one.
const COPY_CHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The number of images that are copied at the same time. A node that does not answer then delays only one of them.
const PARALLEL_COPIES: usize = 3;

/// Gets the images of each request, and reports the results in the node's facts. A request that is withdrawn is
/// cancelled.
pub(crate) async fn answer(images: Arc<Images>, mut assigned: watch::Receiver<Arc<Assignments>>, facts: Facts) {
    let (mut fetches, mut reported) = (JoinSet::new(), Vec::<ImageAnswer>::new());
    let mut accepted: BTreeMap<String, (AbortHandle, Option<ImageAnswer>)> = BTreeMap::new();
    loop {
        let requests = assigned.borrow_and_update().node().map(|node| node.image_requests.clone()).unwrap_or_default();
        let mut before = std::mem::take(&mut accepted);
        for request in requests {
            let id = request.id.clone();
            let entry =
                before.remove(&id).unwrap_or_else(|| (fetches.spawn(fetch(Arc::clone(&images), request)), None));
            accepted.insert(id, entry);
        }
        before.values().for_each(|(fetch, _)| fetch.abort());
        let answers: Vec<ImageAnswer> = accepted.values().filter_map(|(_, answer)| answer.clone()).collect();
        if answers != reported {
            facts.update(|facts| facts.images.clone_from(&answers));
            reported = answers;
        }
        tokio::select! {
            changed = assigned.changed() => if changed.is_err() { return },
            Some(done) = fetches.join_next() => {
                // A fetch that was cancelled has no answer.
                if let Ok(answer) = done && let Some((_, slot)) = accepted.get_mut(&answer.request_id) {
                    *slot = Some(answer);
                }
            }
        }
    }
}

async fn fetch(images: Arc<Images>, request: ImageRequest) -> ImageAnswer {
    for image in &request.images {
        if let Err(error) = Box::pin(images.ensure(image)).await {
            tracing::warn!(image = image.image, %error, "failed to fetch an image that a deployment needs");
            return ImageAnswer { request_id: request.id.clone(), error: error.explain(&image.image) };
        }
    }
    ImageAnswer { request_id: request.id, ..ImageAnswer::default() }
}

/// Keeps the copies of images that the managers have assigned to this node.
pub(crate) async fn keep_copies(images: Arc<Images>, mut assigned: watch::Receiver<Arc<Assignments>>) {
    let mut retry_delay = COPY_RETRY_DELAY;
    loop {
        let wanted = copies(&assigned.borrow_and_update()).to_vec();
        let round = async {
            if wanted.is_empty() {
                std::future::pending::<()>().await;
            }
            let attempts = futures::stream::iter(wanted.clone()).map(|name| copy(Arc::clone(&images), name));
            let copied: Vec<bool> = attempts.buffer_unordered(PARALLEL_COPIES).collect().await;
            let pause = if copied.contains(&false) { retry_delay } else { COPY_CHECK_INTERVAL };
            retry_delay = if copied.contains(&false) { (pause * 2).min(COPY_CHECK_INTERVAL) } else { COPY_RETRY_DELAY };
            tokio::time::sleep(pause).await;
        };
        // A transfer that is interrupted continues where it stopped.
        let changed = async { assigned.wait_for(|held| copies(held) != wanted.as_slice()).await.is_ok() };
        tokio::select! {
            () = round => {}
            is_open = changed => if !is_open { return },
        }
    }
}

fn copies(assignments: &Assignments) -> &[String] {
    let node = assignments.node().filter(|_| assignments.is_confirmed());
    node.map(|node| node.image_copies.as_slice()).unwrap_or_default()
}

/// Returns whether the node has the image now.
async fn copy(images: Arc<Images>, name: String) -> bool {
    let copied = Box::pin(images.keep_copy(&name)).await;
    copied
        .inspect_err(|error| {
            tracing::warn!(
                image = name, %error,
                "failed to store a copy of the image on this node"
            )
        })
        .is_ok()
}
