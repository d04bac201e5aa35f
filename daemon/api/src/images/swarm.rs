//! What the images of this node mean to its swarm: the names that a manager gives, and the images that services still
//! need.

use std::collections::HashSet;
use std::time::Duration;

use skep_common::Hinted;
use skep_image::{Descriptor, Digest, Image, ImageUse, Platform, Store};
use skep_proto::v1::{ImageNameChange, ImageNaming, NamedImage};
use skep_registry::Distribution;

use super::Images;
use crate::ApiError;

/// How long a report of the disk usage waits for a manager. Users ask for it when a full disk has stopped the swarm.
const USAGE_TIMEOUT: Duration = Duration::from_secs(5);

impl Images {
    /// Tells the swarm that these names now mean this image of this node. A command reports success only afterwards, so
    /// that the next deployment on any manager uses the image.
    pub(crate) async fn publish_names(
        &self,
        image: &str,
        names: &[String],
        naming: ImageNaming,
    ) -> Result<(), ApiError> {
        self.publish_names_for("", "", image, names, naming).await
    }

    /// Like [`Self::publish_names`], for an image that was built for a stack. `restricted_stack`: that of the token
    /// whose code it has.
    pub(crate) async fn publish_names_for(
        &self,
        stack: &str,
        restricted_stack: &str,
        image: &str,
        names: &[String],
        naming: ImageNaming,
    ) -> Result<(), ApiError> {
        let Some(first) = names.first() else { return Ok(()) };
        let (stack, restricted_stack) = (stack.to_owned(), restricted_stack.to_owned());
        // The digest depends on the repository. Another build may have taken the name meanwhile.
        let by_id = self.describe(image).await?;
        let described = self.describe(first).await.ok().filter(|named| named.id == by_id.id).unwrap_or(by_id);
        let changes = changes(&NamedImage { stack, restricted_stack, ..described }, names, naming);
        self.nodes.change_image_names(changes).await.map_err(|error| {
            let message = format!(
                "image {first} is stored on this node, but the swarm may still use an older image with this name: {}",
                error.message
            );
            ApiError::new(error.status, Hinted::new(message, "repeat the command when the managers have a leader"))
        })
    }

    /// Tells the swarm that an image has lost these names. That may fail: a user must be able to free a disk without a
    /// leader, and a deployment of an image that is gone fails before it stops a task.
    pub(super) async fn withdraw_names(&self, image: &NamedImage, names: &[String]) {
        if let Err(error) = self.nodes.change_image_names(changes(image, names, ImageNaming::Removed)).await {
            tracing::warn!(image.id = image.id, %error, "failed to tell the managers that an image was removed; they still list its tags");
        }
    }

    /// Tells the swarm that a name means a newer image in its registry than the one that was pulled.
    pub(super) async fn record_registry_answer(
        &self,
        name: &str,
        Distribution { descriptor, platforms }: &Distribution,
    ) {
        let own = platforms.iter().find(|platform| platform.architecture == skep_image::host_architecture());
        let Some(platform) = own.or(platforms.first()) else { return };
        let image = NamedImage {
            digest: descriptor.digest.to_string(),
            media_type: descriptor.media_type.clone(),
            size: descriptor.size,
            architecture: platform.architecture.clone(),
            os: platform.os.clone(),
            in_registry: true,
            ..NamedImage::default()
        };
        if let Err(error) = self.nodes.change_image_names(changes(&image, &[name.to_owned()], ImageNaming::Found)).await
        {
            tracing::warn!(image = name, %error, "failed to tell the managers that the registry has a newer image");
        }
    }

    /// The id of the image that was last built or loaded under this name on any manager, after copying it to this node.
    /// `None`: there is none for this architecture. Without a leader there is none either: a build then can't give its
    /// result a name.
    pub(crate) async fn fetch_newest(&self, name: &str) -> Result<Option<String>, ApiError> {
        if name.contains('@') {
            return Ok(None);
        }
        let Ok(Some(named)) = self.nodes.named_image(name).await else { return Ok(None) };
        if named.in_registry || named.architecture != skep_image::host_architecture() {
            return Ok(None);
        }
        if self.inspect(&named.id).await.is_err() {
            let digest = Digest::parse(&named.digest).map_err(ApiError::internal)?;
            self.nodes.fetch_image(name, &digest).await.map_err(|error| {
                let message = format!("failed to copy the swarm's newest image {name} to this node: {}", error.message);
                ApiError::new(error.status, Hinted::new(message, "build, load or pull it again on this node"))
            })?;
        }
        Ok(Some(named.id))
    }

    /// The stack whose token has built the newest image with this name.
    pub(crate) async fn restricted_stack(&self, name: &str) -> Option<String> {
        Some(self.nodes.named_image(name).await.ok()??.restricted_stack).filter(|stack| !stack.is_empty())
    }

    /// Gives a name of this node to the swarm's newest build with that name. Otherwise `tag` and `push` would make an
    /// older image of this node the newest one.
    pub(super) async fn follow_swarm(&self, name: &str) -> Result<(), ApiError> {
        let Some(id) = self.fetch_newest(name).await? else { return Ok(()) };
        let name = name.to_owned();
        let update = move |store: &Store| {
            if store.resolve(&name).is_ok_and(|own| own.id == id) { Ok(()) } else { store.tag(&id, &name) }
        };
        self.blocking(update).await
    }

    /// An image of this node, as the swarm stores it.
    pub(super) async fn describe(&self, name: &str) -> Result<NamedImage, ApiError> {
        let name = name.to_owned();
        let read = move |store: &Store| -> skep_image::Result<(Descriptor, Image)> {
            Ok((store.descriptor_of(&name)?.0, store.resolve(&name)?))
        };
        let (descriptor, image) = self.blocking(read).await?;
        Ok(NamedImage {
            digest: descriptor.digest.to_string(),
            id: image.id,
            media_type: descriptor.media_type,
            size: descriptor.size,
            architecture: image.architecture,
            os: image.os,
            ..NamedImage::default()
        })
    }

    /// The ids of those of the images that a service uses or a rollback needs.
    ///
    /// # Errors
    /// The node is in a swarm, and no manager answers.
    pub async fn used_by_swarm(&self, images: &[ImageUse]) -> Result<HashSet<String>, ApiError> {
        if images.is_empty() {
            return Ok(HashSet::new());
        }
        let references = images.iter().flat_map(|image| image.references.clone()).collect();
        let used = self.nodes.used_images(references).await.map_err(|error| {
            let message =
                format!("no images were removed: failed to find out which images the swarm needs: {}", error.message);
            ApiError::unavailable(Hinted::new(message, "try again, or remove single images: skep image rm IMAGE"))
        })?;
        let is_used = |image: &&ImageUse| image.references.iter().any(|reference| used.contains(reference));
        Ok(images.iter().filter(is_used).map(|image| image.id.clone()).collect())
    }

    /// The ids of the images that a prune keeps for the swarm. If no manager answers, it keeps all.
    pub(crate) async fn kept_for_swarm(&self) -> Result<HashSet<String>, ApiError> {
        let images = self.blocking(Store::last_used).await?;
        let used = tokio::time::timeout(USAGE_TIMEOUT, self.used_by_swarm(&images)).await;
        Ok(used.ok().and_then(Result::ok).unwrap_or_else(|| images.into_iter().map(|image| image.id).collect()))
    }
}

fn changes(image: &NamedImage, names: &[String], naming: ImageNaming) -> Vec<ImageNameChange> {
    let change =
        |name: &String| ImageNameChange { name: name.clone(), image: Some(image.clone()), naming: naming.into() };
    // A name with a digest always means the same image.
    names.iter().filter(|name| !name.contains('@')).map(change).collect()
}

/// What a registry would say about an image of the swarm.
///
/// # Errors
/// The digest is malformed.
pub fn distribution(image: NamedImage) -> Result<Distribution, ApiError> {
    let NamedImage { digest, media_type, size, architecture, os, .. } = image;
    let digest = Digest::parse(&digest).map_err(ApiError::internal)?;
    let descriptor = Descriptor { media_type, digest, size, platform: None, annotations: None };
    Ok(Distribution { descriptor, platforms: vec![Platform { architecture, os, variant: String::new() }] })
}
