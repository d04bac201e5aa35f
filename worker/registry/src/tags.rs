//! Polls tags: which digest a tag has, and whether two digests mean the same images.
//!
//! No request is repeated after a failure, so the caller decides what follows a 429, also one of a mirror.

use std::collections::VecDeque;
use std::sync::Arc;

use http::{Method, header};
use parking_lot::Mutex;
use reqwest::{RequestBuilder, Response};
use skep_image::{Descriptor, Digest, Index, Platform, Reference};

use crate::Registries;
use crate::credentials::Credentials;
use crate::error::{Error, Result};
use crate::pull::{ACCEPT, DIGEST};
use crate::session::Session;

/// The most digests whose content is remembered: a few for each followed tag.
const MAX_REMEMBERED: usize = 500;
/// The size in bytes of the largest index that is compared, which limits the memory. One for ten platforms has 10 kB.
const MAX_INDEX_BYTES: usize = 64 << 10;

/// What a digest stands for.
#[derive(Debug)]
enum DigestContent {
    /// One image, or an index that is too large to compare.
    Opaque,
    /// An image for each platform, and attestations.
    Index(Vec<Descriptor>),
    /// The registry does not send it. Some delete what no tag refers to.
    Unknown,
}

impl DigestContent {
    /// The digest of the image that a pull of `own`, the digest of this content, gets on a platform.
    fn image_for<'a>(&'a self, own: &'a Digest, platform: &Platform) -> Option<&'a Digest> {
        match self {
            Self::Opaque => Some(own),
            Self::Index(images) => skep_image::choose(images, platform).map(|image| &image.digest),
            Self::Unknown => None,
        }
    }
}

/// The contents that polls have fetched, by name with digest. Docker Hub counts each fetch as a pull, and a tag may
/// differ from what runs for months.
#[derive(Debug, Default)]
pub(crate) struct KnownContents(Mutex<VecDeque<(Reference, Arc<DigestContent>)>>);

impl KnownContents {
    fn get(&self, pinned: &Reference) -> Option<Arc<DigestContent>> {
        self.0.lock().iter().find(|(known, _)| known == pinned).map(|(_, content)| Arc::clone(content))
    }

    fn add(&self, pinned: Reference, content: Arc<DigestContent>) {
        let mut all = self.0.lock();
        all.push_front((pinned, content));
        all.truncate(MAX_REMEMBERED);
    }
}

impl Registries {
    /// The digest that a tag has now.
    pub async fn tag_digest(&self, name: &Reference, credentials: &Credentials) -> Result<Digest> {
        self.first_answer(name, credentials, is_pause, |session| session.tag_digest(name)).await
    }

    /// Whether two digests in the repository of `name` have the same image for each of the platforms. They do not if
    /// the registry has deleted the old one, which new nodes then can't pull, or if there are no platforms.
    pub async fn have_same_images(
        &self,
        name: &Reference,
        [new, old]: [&Digest; 2],
        platforms: &[Platform],
        credentials: &Credentials,
    ) -> Result<bool> {
        let of_new = self.content(name, new, credentials).await?;
        let of_old = self.content(name, old, credentials).await?;
        let is_same = |platform: &Platform| {
            let image = of_new.image_for(new, platform);
            image.is_some() && image == of_old.image_for(old, platform)
        };
        if platforms.is_empty() || !platforms.iter().all(is_same) {
            return Ok(false);
        }
        // Its content may be remembered from an earlier poll.
        self.first_answer(name, credentials, is_pause, |session| session.still_has(name, old)).await
    }

    async fn content(
        &self,
        name: &Reference,
        digest: &Digest,
        credentials: &Credentials,
    ) -> Result<Arc<DigestContent>> {
        let pinned = name.pinned(digest.clone());
        if let Some(known) = self.contents.get(&pinned) {
            return Ok(known);
        }
        let fetched = self.first_answer(name, credentials, is_pause, |session| session.content(name, digest)).await;
        let content = match fetched {
            Err(error) if is_pause(&error) || is_outage(&error) => return Err(error),
            // Registries refuse a deleted digest in many ways, and that must not keep a service on its image.
            Err(_) => return Ok(Arc::new(DigestContent::Unknown)),
            Ok(content) => Arc::new(content),
        };
        self.contents.add(pinned, Arc::clone(&content));
        Ok(content)
    }
}

fn is_pause(error: &Error) -> bool {
    matches!(error, Error::Status { status: 429, .. })
}

fn is_outage(error: &Error) -> bool {
    matches!(error, Error::Unreachable { .. } | Error::Status { status: 500.., .. })
}

impl Session {
    /// Asks with `HEAD`, which Docker Hub does not count as a pull. A pull needs only `GET`, so some registries and
    /// proxies refuse `HEAD`, or answer without the digest. These have to send the manifest.
    async fn tag_digest(self: Arc<Self>, name: &Reference) -> Result<Digest> {
        let tag = name.tag().unwrap_or("latest");
        let stated = match self.request_manifest(&Method::HEAD, name, tag).await {
            Ok(response) => response.headers().get(DIGEST).and_then(|value| Digest::parse(value.to_str().ok()?).ok()),
            Err(error) if is_pause(&error) => return Err(error),
            Err(_) => None,
        };
        if let Some(digest) = stated {
            return Ok(digest);
        }
        let response = self.request_manifest(&Method::GET, name, tag).await?;
        Ok(Digest::of(&self.document(response).await?))
    }

    async fn content(self: Arc<Self>, name: &Reference, digest: &Digest) -> Result<DigestContent> {
        let response = self.request_manifest(&Method::GET, name, digest.as_str()).await?;
        let document = self.document(response).await?;
        if Digest::of(&document) != *digest {
            return Err(self.invalid(format!("the manifest does not match its digest {digest}")));
        }
        let images = serde_json::from_slice::<Index>(&document).map(|index| index.manifests).unwrap_or_default();
        Ok(if images.is_empty() || document.len() > MAX_INDEX_BYTES {
            DigestContent::Opaque
        } else {
            DigestContent::Index(images)
        })
    }

    async fn still_has(self: Arc<Self>, name: &Reference, digest: &Digest) -> Result<bool> {
        match self.request_manifest(&Method::HEAD, name, digest.as_str()).await {
            // A mirror may lack what the registry has.
            Err(error) if is_pause(&error) || self.endpoint.mirror => Err(error),
            Err(Error::NoManifest(_)) => Ok(false),
            // Other errors come from registries without `HEAD`.
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// `wanted`: a tag or a digest.
    async fn request_manifest(&self, method: &Method, name: &Reference, wanted: &str) -> Result<Response> {
        let url = self.of_repository(&format!("manifests/{wanted}"))?;
        let accept = |request: RequestBuilder| request.header(header::ACCEPT, ACCEPT);
        match self.authorized(method, &url, &accept).await {
            Err(Error::Status { status: 404, .. }) => Err(Error::NoManifest(name.familiar())),
            other => other,
        }
    }
}
