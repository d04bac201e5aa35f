//! The names under which users know the images that this node has fetched for tasks. A node gets such an image by its
//! digest, and the store has no tag for it: a stored tag would hide newer images of the swarm.

use skep_image::{Image, Reference};

use crate::container::Containers;
use crate::error::{Error, Result};

impl Containers {
    /// The image names that the services of this node's tasks use, with the ids of their images. The newest task comes
    /// first.
    pub fn image_names_of_tasks(&self) -> Vec<(String, String)> {
        let mut records: Vec<_> =
            self.all().iter().filter(|entry| entry.owner.is_task()).map(|entry| entry.record()).collect();
        records.sort_by_key(|record| std::cmp::Reverse(record.created_ns));
        let named = records.iter().filter_map(|record| {
            let name = Reference::parse(&record.spec.as_ref()?.image).ok()?;
            Some((name.without_digest().or_latest().familiar(), record.image_id.clone()))
        });
        named.collect()
    }

    /// Finds an image by a name in the store, or else by one of [`Containers::image_names_of_tasks`].
    pub(crate) async fn listed_image(&self, name: &str) -> Result<Image> {
        match self.image(name).await {
            Err(missing @ Error::NotFound { .. }) => self.image_of_task(name).await.ok_or(missing),
            found => found,
        }
    }

    /// Finds an image by one of [`Containers::image_names_of_tasks`], or by the repository of such a name with the
    /// image's digest.
    pub async fn image_of_task(&self, name: &str) -> Option<Image> {
        let (wanted, names) = (Reference::parse(name).ok()?.or_latest(), self.image_names_of_tasks());
        let Some(digest) = wanted.digest() else {
            let (_, id) = names.iter().find(|(name, _)| *name == wanted.familiar())?;
            return self.image(id).await.ok();
        };
        let image = self.image(digest.as_str()).await.ok()?;
        names.iter().any(|(name, id)| *id == image.id && wanted.has_repository_of(name)).then_some(image)
    }
}
