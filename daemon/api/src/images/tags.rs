//! Asks registries about the tags that services follow. The leader's daemon calls it.

use std::collections::BTreeSet;
use std::time::Duration;

use skep_admission::access::Permit;
use skep_domain::tags::{KnownImages, PollFailure, PolledTag, TagQuery};
use skep_image::{Digest, Platform, Reference};
use skep_registry::{Credentials, Error};

use super::Images;
use crate::admission;

/// The pause after a 429 that does not say how long it should be.
const DEFAULT_PAUSE: Duration = Duration::from_mins(15);

impl Images {
    /// The digest of a tag in its registry. With a `permit`, the poll reaches only what a request of that token would.
    ///
    /// # Errors
    /// The token may not use the image, or the registry names no digest.
    pub async fn poll_tag(
        &self,
        query: &TagQuery,
        known: &KnownImages,
        permit: Option<&Permit>,
    ) -> Result<PolledTag, PollFailure> {
        let images = self.limited_by(permit);
        if let Some(permit) = permit {
            // The poll itself is the confirmation by the registry.
            let (stack, confirm) = (query.restricted_stack.as_deref().unwrap_or_default(), std::future::ready(Ok(())));
            admission::image(permit, &images, stack, &query.image, confirm).await.map_err(PollFailure::because)?;
        }
        let name = Reference::parse(&query.image).map_err(PollFailure::because)?;
        let credentials = Credentials::from_header(&query.auth).map_err(PollFailure::because)?;
        let digest = images.registries.tag_digest(&name, &credentials).await.map_err(failure)?;

        let platforms = Vec::from_iter(known.architectures.iter().filter_map(|name| Platform::parse(name).ok()));
        let others = known.digests.iter().filter_map(|text| Digest::parse(text).ok());
        let mut equivalent = BTreeSet::new();
        for other in others.filter(|other| *other != digest) {
            let compared = images.registries.have_same_images(&name, [&digest, &other], &platforms, &credentials);
            if compared.await.map_err(failure)? {
                equivalent.insert(other.to_string());
            }
        }
        Ok(PolledTag { digest: digest.to_string(), equivalent })
    }
}

fn failure(error: Error) -> PollFailure {
    let text = error.to_string();
    let pause = match error {
        Error::Status { status: 429, after, .. } => Some(after.unwrap_or(DEFAULT_PAUSE)),
        Error::Status { after, .. } => after,
        _ => None,
    };
    PollFailure { error: text, pause }
}
