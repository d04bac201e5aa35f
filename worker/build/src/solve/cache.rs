//! Finds the result of a step in the image that a build replaces, in the node's cache, or in `--cache-from`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use skep_image::{CacheEntry, Digest, Snapshot};

use super::{Context, blocking};
use crate::Error;
use crate::image::{CachedStep, Image};
use crate::step_error::StepError;

/// How long a build waits for the image that it replaces. The node that has it may be down.
const PREDECESSOR_TIMEOUT: Duration = Duration::from_secs(120);

/// The image that has the name of the new one in the swarm; see [`crate::CacheOptions::from_swarm`].
pub(super) struct Predecessor {
    pub(super) id: String,
    steps: HashMap<Digest, CacheEntry>,
}

impl Context {
    /// Whether a stage uses the build cache.
    fn uses_cache(&self, stage: usize) -> bool {
        let name = self.plan.file.stages[stage].name.as_ref();
        !self.options.cache.off && !name.is_some_and(|name| self.options.cache.off_for.contains(name))
    }

    /// Reads the cache metadata of the images in `--cache-from`. Images that can't be pulled are skipped.
    async fn import_cache(&self) -> HashMap<Digest, CacheEntry> {
        let mut imported = HashMap::new();
        for name in &self.options.cache.from {
            let (image, files) = match self.image(name, &self.options.platform).await {
                Ok(found) => found,
                Err(error) => {
                    tracing::info!(image = name, %error, "no cache metadata from this image");
                    continue;
                }
            };
            imported.extend(cache_entries(name, &image, &files));
        }
        imported
    }

    /// Gets the image that this build replaces. `None`: there is none, or it does not arrive; the steps then run again.
    async fn find_predecessor(&self) -> Option<Predecessor> {
        let name = self.options.names.first().filter(|_| self.options.cache.from_swarm)?.familiar();
        let id = match tokio::time::timeout(PREDECESSOR_TIMEOUT, self.swarm_image(&name)).await {
            Ok(Ok(id)) => id?,
            Ok(Err(_)) | Err(_) => {
                tracing::info!(
                    image = name,
                    "the swarm's image does not arrive, so the build does not reuse its steps"
                );
                return None;
            }
        };
        let (image, files) = self.local_image(&id, &self.options.platform).await.ok()??;
        Some(Predecessor { steps: cache_entries(&name, &image, &files), id })
    }

    /// Gets the result of a step from the cache, or executes the step.
    pub(crate) async fn cached(
        &self,
        stage: usize,
        key: Digest,
        description: String,
        work: impl Future<Output = Result<Snapshot, Error>>,
    ) -> Result<(CacheEntry, bool), Error> {
        if self.uses_cache(stage) {
            // Before the node's own cache, which may have another result of the same step.
            let predecessor = self.predecessor.get_or_init(|| self.find_predecessor()).await;
            if let Some(entry) = predecessor.as_ref().and_then(|image| image.steps.get(&key)) {
                return Ok((entry.clone(), true));
            }
            let (workspace, given, key) = (Arc::clone(&self.workspace), key.clone(), key.clone());
            let found = blocking(move || workspace.recall(&key).map_err(StepError::from)).await;
            if let Some(entry) = found? {
                return Ok((entry, true));
            }
            if let Some(entry) = self.imported.get_or_init(|| self.import_cache()).await.get(&given) {
                return Ok((entry.clone(), true));
            }
        }
        let snapshot = work.await?;
        let entry = CacheEntry { snapshot, note: String::new(), description, created: Timestamp::now() };
        self.results.lock().push((key, entry.clone()));
        Ok((entry, false))
    }
}

/// The results of the steps in the cache metadata of an image.
fn cache_entries(name: &str, image: &Image, files: &Snapshot) -> HashMap<Digest, CacheEntry> {
    let entry = |step: CachedStep| {
        skep_budget::checkpoint();
        let (snapshot, created) = (files.first(step.layers)?, step.created.parse().ok()?);
        Some((step.key, CacheEntry { snapshot, note: String::new(), description: format!("from {name}"), created }))
    };
    image.cached_steps().into_iter().filter_map(entry).collect()
}
