//! Asks registries about the tags that services follow. The leader's daemon calls it.

use std::time::Duration;

use skep_admission::access::Permit;
use skep_domain::tags::{PollFailure, TagQuery};
use skep_image::Reference;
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
    pub async fn tag_digest(&self, query: &TagQuery, permit: Option<&Permit>) -> Result<String, PollFailure> {
        let images = self.limited_by(permit);
        if let Some(permit) = permit {
            // The poll itself is the confirmation by the registry.
            let (stack, confirm) = (query.restricted_stack.as_deref().unwrap_or_default(), std::future::ready(Ok(())));
            admission::image(permit, &images, stack, &query.image, confirm).await.map_err(PollFailure::because)?;
        }
        let name = Reference::parse(&query.image).map_err(PollFailure::because)?;
        let credentials = Credentials::from_header(&query.auth).map_err(PollFailure::because)?;
        let found = images.registries.tag_digest(&name, &credentials).await;
        found.map(|digest| digest.to_string()).map_err(|error| {
            let pause = match &error {
                Error::Status { status: 429, after, .. } => Some(after.unwrap_or(DEFAULT_PAUSE)),
                Error::Status { after, .. } => *after,
                _ => None,
            };
            PollFailure { error: error.to_string(), pause }
        })
    }
}
