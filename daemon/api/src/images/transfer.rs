//! Transfers images from and to registries, and resolves their names. Dropping a stream of updates cancels the
//! transfer. An error before the first update fails the whole request.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use skep_admission::access::Permit;
use skep_common::Hinted;
use skep_image::reference::by_content;
use skep_image::{Digest, ImageConfig, Platform, Reference};
use skep_proto::v1::{ContainerSpec, ImageNaming};
use skep_registry::{Credentials, Distribution, Progress, RemoteImage, Update};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::{Images, swarm};
use crate::ApiError;
use crate::backends::{BoxStream, ImageResolver, ResolvedImage};

/// Deadline for a registry to resolve the name of an image that this node has.
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(5);

type Updates = BoxStream<Result<Update, ApiError>>;

impl Images {
    /// The images for a caller. If its rights are limited, only the registries of granted images may lead to a node.
    pub(crate) fn limited_by(&self, permit: Option<&Permit>) -> Self {
        let Some(permit) = permit else { return self.clone() };
        let (grants, nodes, engine) = (permit.clone(), permit.clone(), self.engine.clone());
        let registries = self.registries.filtered(
            move |name| grants.has_image_grant(name),
            move |address| nodes.is_of_nodes(address) || engine.network().is_on_bridge(address),
        );
        Self { registries: Arc::new(registries), ..self.clone() }
    }

    /// Pulls an image, from a registry or else from another manager that has it. A name without a tag or digest pulls
    /// all tags. `platform`: e.g. `linux/arm64`; empty: this node's.
    pub(crate) async fn pull(
        &self,
        given: &str,
        platform: &str,
        credentials: Credentials,
    ) -> Result<Updates, ApiError> {
        let name = parse(given)?;
        let platform = (!platform.is_empty()).then(|| Platform::parse(platform)).transpose()?;
        let names = if name.tag().is_some() || name.digest().is_some() {
            vec![name]
        } else {
            let tags = self.registries.tags(&name, &credentials).await?;
            tags.iter().map(|tag| parse(&format!("{name}:{tag}"))).collect::<Result<_, _>>()?
        };
        let Some(first) = names.first() else {
            return Err(ApiError::not_found(format!("repository {} has no tags", given)));
        };
        let found = self.registries.find(first, platform.as_ref(), &credentials).await;
        let (progress, updates) = Progress::new();
        let this = self.clone();
        let found = match found {
            Ok(found) => found,
            Err(error) => {
                let elsewhere = async { self.nodes.find_image(&first.familiar()).await };
                let found = if platform.is_none() { elsewhere.await } else { None };
                let Some(found) = found else { return Err(error.into()) };
                let name = first.clone();
                return Ok(streamed(
                    updates,
                    async move { this.fetch(&name, &found.descriptor.digest, &progress).await },
                ));
            }
        };
        Ok(streamed(updates, async move {
            let mut found = Some(found);
            for name in &names {
                let found = match found.take() {
                    Some(found) => found,
                    None => this.registries.find(name, platform.as_ref(), &credentials).await?,
                };
                this.pull_one(name, found, &progress).await?;
            }
            Ok(())
        }))
    }

    /// Pushes an image. A name without a tag pushes all tags of the repository.
    pub(crate) async fn push(&self, name: String, credentials: Credentials) -> Result<Updates, ApiError> {
        let name = parse(&name)?;
        if name.digest().is_some() {
            return Err(ApiError::bad_request(format!(
                "cannot push a digest reference: give {} a tag",
                name.familiar()
            )));
        }
        let names = if name.tag().is_some() { vec![name.clone()] } else { self.tagged(&name).await? };
        if names.is_empty() {
            let text = format!("An image does not exist locally with the tag: {}", name.familiar_repository());
            return Err(ApiError::not_found(text));
        }
        let (progress, updates) = Progress::new();
        let this = self.clone();
        Ok(streamed(updates, async move {
            progress.line(format!("The push refers to repository [{}]", name.repository())).await;
            for name in &names {
                this.follow_swarm(&name.familiar()).await?;
                let source = this.stored(&name.familiar()).await?;
                this.registries.push(&source, name, &credentials, &progress).await?;
                this.publish_names(&source, &[name.familiar()], ImageNaming::Registry).await?;
                this.emit("push", &name.familiar(), &name.familiar_repository()).await;
            }
            Ok(())
        }))
    }

    /// The digest of an image that this node has.
    pub(crate) async fn digest_here(&self, name: &str) -> Option<String> {
        self.local(by_content(name).to_owned()).await.map(|(found, _)| found.descriptor.digest.to_string())
    }

    /// Returns the manifest descriptor of an image name. On a manager, the image that last got the name on any manager
    /// counts. If that one came from a registry, or if there is none, the registry is asked for a newer one. Also
    /// returns why the registry has not confirmed an image that came from it.
    pub(crate) async fn distribution(
        &self,
        name: &str,
        credentials: &Credentials,
    ) -> Result<(Distribution, Option<String>), ApiError> {
        let reference = parse(name)?;
        let pulled = match self.known(name).await? {
            Some((built, false)) => return Ok((built, None)),
            Some((pulled, true)) => pulled,
            None => return Ok((self.registries.distribution(&reference, credentials).await?, None)),
        };
        match tokio::time::timeout(REGISTRY_TIMEOUT, self.registries.distribution(&reference, credentials)).await {
            Ok(Ok(found)) => {
                if found.descriptor.digest != pulled.descriptor.digest {
                    self.record_registry_answer(name, &found).await;
                }
                Ok((found, None))
            }
            Ok(Err(error)) => Ok((pulled, Some(error.to_string()))),
            Err(_) => Ok((pulled, Some("it is unreachable".to_owned()))),
        }
    }

    /// What a name means without a registry, and whether that image came from one.
    async fn known(&self, name: &str) -> Result<Option<(Distribution, bool)>, ApiError> {
        if name.contains('@') {
            return Ok(self.local(name.to_owned()).await);
        }
        if let Some(named) = self.nodes.named_image(name).await? {
            if let Some(node) = self.nodes.absent_holder(&named)
                && self.digest_here(&named.id).await.is_none()
            {
                let message = format!("image {name} was last built or loaded on node {node}, which is not available");
                return Err(ApiError::unavailable(Hinted::new(
                    message,
                    "build or load the image on this node, or start that one unless it was removed",
                )));
            }
            let in_registry = named.in_registry;
            return Ok(Some((swarm::distribution(named)?, in_registry)));
        }
        let Some((local, in_registry)) = self.local(name.to_owned()).await else {
            return Ok(self.nodes.find_image(name).await.map(|found| (found, false)));
        };
        if !in_registry {
            self.adopt(name, &local).await;
        }
        Ok(Some((local, in_registry)))
    }

    /// Stores a name that this node has had since before it became a manager, so that the image gets a second copy. If
    /// another manager has another image with the name, it is not known which one got it last.
    async fn adopt(&self, name: &str, local: &Distribution) {
        // Only the names that are stored count: `name` may also be the id of an image.
        let tagged = skep_proto::image::tagged_name(name);
        let is_unique =
            self.nodes.find_image(name).await.is_none_or(|other| other.descriptor.digest == local.descriptor.digest);
        if is_unique
            && let Err(error) = self.publish_names(&tagged, std::slice::from_ref(&tagged), ImageNaming::Found).await
        {
            tracing::debug!(image = name, %error, "the name of an image is not stored in the swarm");
        }
    }

    async fn pull_one(&self, name: &Reference, found: RemoteImage, progress: &Progress) -> Result<(), ApiError> {
        let tag = name.digest().map(skep_image::Digest::as_str).or(name.tag()).unwrap_or_default();
        progress.status(tag, format!("Pulling from {}", name.path())).await;
        let digest = found.digest.clone();
        let pulled = self.registries.pull(found, progress).await?;
        let (familiar, newer) = (name.familiar(), pulled.newer);
        self.publish_names(&pulled.id, std::slice::from_ref(&familiar), ImageNaming::Registry).await?;
        progress.line(format!("Digest: {digest}")).await;
        let status = if newer { "Downloaded newer image for" } else { "Image is up to date for" };
        progress.line(format!("Status: {status} {familiar}")).await;
        self.emit("pull", &familiar, &name.familiar_repository()).await;
        Ok(())
    }

    /// Copies an image from a manager that built or loaded it.
    async fn fetch(&self, name: &Reference, digest: &Digest, progress: &Progress) -> Result<(), ApiError> {
        let familiar = name.familiar();
        progress.line(format!("Pulling {familiar} from another node of the swarm")).await;
        self.nodes.fetch_image(&familiar, digest).await?;
        progress.line(format!("Digest: {digest}")).await;
        progress.line(format!("Status: Downloaded newer image for {familiar}")).await;
        self.emit("pull", &familiar, &name.familiar_repository()).await;
        Ok(())
    }

    /// Resolves a name on this node. Also returns whether the image is in a registry. An image that was built or loaded
    /// here takes precedence over a registry's image with the same name.
    async fn local(&self, name: String) -> Option<(Distribution, bool)> {
        let store = self.store();
        let look = move || {
            let (descriptor, in_registry) = store.descriptor_of(&name).ok()?;
            let image = store.resolve(&name).ok()?;
            let platform = Platform { architecture: image.architecture, os: image.os, variant: String::new() };
            Some((Distribution { descriptor, platforms: vec![platform] }, in_registry))
        };
        tokio::task::spawn_blocking(look).await.ok().flatten()
    }

    /// All names of a repository that this node has an image for.
    async fn tagged(&self, repository: &Reference) -> Result<Vec<Reference>, ApiError> {
        let images = self.list().await?;
        let names = images.iter().flat_map(|image| &image.references).filter_map(|name| Reference::parse(name).ok());
        Ok(names.filter(|name| name.repository() == repository.repository()).collect())
    }
}

impl ImageResolver for Images {
    fn for_caller(self: Arc<Self>, permit: Option<&Permit>) -> Arc<dyn ImageResolver> {
        Arc::new(self.limited_by(permit))
    }

    fn is_registry_closed<'a>(&'a self, name: &'a str) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Ok(url) = reqwest::Url::parse(&format!("https://{}", name.trim())) else { return true };
            self.registries.checked_addresses(&url).await.is_err()
        })
    }

    fn confirm<'a>(&'a self, name: &'a str, auth: &'a str) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let credentials = Credentials::from_header(auth).map_err(ApiError::bad_request)?;
            Ok(self.registries.distribution(&parse(name)?, &credentials).await.map(drop)?)
        })
    }

    fn digest<'a>(&'a self, name: &'a str, auth: &'a str) -> BoxFuture<'a, Result<ResolvedImage, ApiError>> {
        Box::pin(async move {
            let credentials = Credentials::from_header(auth).map_err(ApiError::bad_request)?;
            // An earlier build of the image has lost its name, but a service can go back to it.
            if name.contains('@')
                && let Some(digest) = self.digest_here(name).await
            {
                return Ok(ResolvedImage { digest, registry_failure: None });
            }
            let (found, registry_failure) = self.distribution(name, &credentials).await?;
            Ok(ResolvedImage { digest: found.descriptor.digest.to_string(), registry_failure })
        })
    }

    fn known_digest<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<String>, ApiError>> {
        Box::pin(async move { Ok(self.known(name).await?.map(|(found, _)| found.descriptor.digest.to_string())) })
    }

    fn config<'a>(&'a self, container: &'a ContainerSpec) -> BoxFuture<'a, Option<ImageConfig>> {
        Box::pin(async move {
            if let Ok(image) = self.inspect(skep_proto::image::digest(container)?).await {
                return Some(image.config);
            }
            if self.nodes.named_image(&container.image).await.ok()?.is_some_and(|named| !named.in_registry) {
                return None;
            }
            let (pinned, credentials) = in_registry(container)?;
            let found = tokio::time::timeout(REGISTRY_TIMEOUT, self.registries.find(&pinned, None, &credentials));
            found.await.ok()?.ok()?.config()
        })
    }

    fn architectures<'a>(&'a self, container: &'a ContainerSpec) -> BoxFuture<'a, Option<Vec<String>>> {
        Box::pin(async move {
            let digest = skep_proto::image::digest(container)?;
            let named = self.nodes.named_image(&container.image).await.ok()?;
            let platforms = match (self.local(digest.to_owned()).await, named) {
                // A node stores only its own part of an index.
                (Some((local, _)), _) if !local.descriptor.is_index() => local.platforms,
                (_, Some(named)) if !named.in_registry => {
                    swarm::distribution(Some(named).filter(|named| named.digest == digest)?).ok()?.platforms
                }
                _ => {
                    let (pinned, credentials) = in_registry(container)?;
                    let found = self.registries.distribution(&pinned, &credentials);
                    tokio::time::timeout(REGISTRY_TIMEOUT, found).await.ok()?.ok()?.platforms
                }
            };
            // Attestations have the architecture `unknown`, and an image without one runs everywhere.
            let names = platforms.into_iter().map(|platform| platform.architecture).filter(|name| name != "unknown");
            names.map(|name| Some(name).filter(|name| !name.is_empty())).collect()
        })
    }
}

/// What a registry needs to return the image of a container.
fn in_registry(container: &ContainerSpec) -> Option<(Reference, Credentials)> {
    let digest = Digest::parse(skep_proto::image::digest(container)?).ok()?;
    Some((parse(&container.image).ok()?.pinned(digest), Credentials::from_header(&container.registry_auth).ok()?))
}

fn parse(name: &str) -> Result<Reference, ApiError> {
    Reference::parse(name).map_err(|error| ApiError::bad_request(format!("invalid reference format: {error}")))
}

/// The progress of a transfer, and its error at the end. Dropping the stream ends the transfer.
fn streamed(
    updates: mpsc::Receiver<Update>,
    transfer: impl Future<Output = Result<(), ApiError>> + Send + 'static,
) -> Updates {
    let transfer = AbortOnDropHandle::new(tokio::spawn(transfer));
    let end = stream::once(async move {
        match transfer.await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(Err(error)),
            Err(error) => Some(Err(ApiError::internal(format!("the image transfer was aborted: {error}")))),
        }
    });
    Box::pin(ReceiverStream::new(updates).map(Ok).chain(end.filter_map(std::future::ready)))
}
