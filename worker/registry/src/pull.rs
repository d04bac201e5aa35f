//! Pulls an image: selects the manifest for the platform, then fetches several layers at the same time. The first
//! layers are unpacked while others are still transferred.

use std::collections::HashMap;
use std::sync::Arc;

use http::{Method, header};
use serde::Deserialize;
use skep_image::{Descriptor, Digest, Fetched, ImageConfig, Index, Limits, Platform, Proven, Reference, Source};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;

use crate::Registries;
use crate::credentials::Credentials;
use crate::endpoint;
use crate::error::{Error, Result};
use crate::progress::Progress;
use crate::session::{Access, Session};
use crate::transfer::{Origin, short};

/// Number of layers that are fetched at the same time.
const PARALLEL: usize = 3;
/// Maximum nesting of indexes.
const MAX_NESTING: usize = 4;
/// Maximum number of pages of a tag list.
const MAX_PAGES: usize = 100;
/// Supported manifest formats, the newest first.
pub(crate) const ACCEPT: &str = "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
                      application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json";
pub(crate) const DIGEST: &str = "docker-content-digest";

/// The descriptor and platforms that a registry returns for an image name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution {
    /// Descriptor of the manifest or index.
    pub descriptor: Descriptor,
    /// Platforms for which there are images.
    pub platforms: Vec<Platform>,
}

/// An image in a registry or on another node. Its documents are fetched, its layers are not.
#[derive(Debug)]
pub struct RemoteImage {
    origin: Arc<dyn Origin>,
    image: Fetched,
    /// Digest of the manifest or index.
    pub digest: Digest,
}

impl RemoteImage {
    /// An image whose documents did not come from a registry. `origin` provides its layers.
    #[must_use]
    pub fn elsewhere(origin: Arc<dyn Origin>, image: Fetched, digest: Digest) -> Self {
        Self { origin, image, digest }
    }

    /// The default configuration of its containers. `None`: the document is invalid.
    #[must_use]
    pub fn config(&self) -> Option<ImageConfig> {
        #[derive(Deserialize)]
        struct ConfigDocument {
            config: Option<ImageConfig>,
        }
        Some(serde_json::from_slice::<ConfigDocument>(&self.image.config).ok()?.config.unwrap_or_default())
    }

    /// The same image, for a task and not for a user: see [`Fetched::for_task`].
    #[must_use]
    pub fn for_task(mut self) -> Self {
        self.image.for_task = true;
        self
    }
}

/// Result of a pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pulled {
    /// The image's id.
    pub id: String,
    /// Whether the name refers to another image than before.
    pub newer: bool,
}

#[derive(Deserialize)]
struct Tags {
    tags: Option<Vec<String>>,
}

/// A manifest or index with its descriptor.
struct Document {
    bytes: Vec<u8>,
    descriptor: Descriptor,
}

impl Registries {
    /// Looks up an image in its registry. `platform`: the default is that of this machine.
    pub async fn find(
        &self,
        name: &Reference,
        platform: Option<&Platform>,
        credentials: &Credentials,
    ) -> Result<RemoteImage> {
        let name = name.clone().or_latest();
        let (session, top) = self.top(&name, credentials).await?;
        let wanted = platform.cloned().unwrap_or_else(Platform::host);
        let digest = top.descriptor.digest.clone();
        let mut pinned = vec![name.pinned(digest.clone())];
        let (mut document, mut indexes) = (top, Vec::new());
        for _ in 0..MAX_NESTING {
            if !document.descriptor.is_index() {
                break;
            }
            let index = index(&session, &document)?;
            let chosen = skep_image::choose(&index.manifests, &wanted).ok_or_else(|| Error::NoPlatform {
                name: name.familiar(),
                platform: wanted.to_string(),
                offered: skep_image::platforms(&index.manifests),
            })?;
            let next = session.manifest(&name, chosen.digest.as_str()).await?;
            let Document { bytes, descriptor } = std::mem::replace(&mut document, next);
            indexes.push((bytes, descriptor.media_type));
            pinned.push(name.pinned(document.descriptor.digest.clone()));
        }
        let config = session.config(&document).await?;
        if platform.is_some() {
            check_platform(&name, &wanted, &config)?;
        }
        // A name with a digest must not change a tag.
        let tagged = name.digest().is_none().then(|| name.clone());
        let image = Fetched {
            indexes,
            manifest: document.bytes,
            manifest_type: document.descriptor.media_type,
            config,
            references: tagged.into_iter().collect(),
            pinned,
            in_registry: true,
            for_task: false,
            proven: Proven::default(),
        };
        Ok(RemoteImage { origin: session, image, digest })
    }

    /// Looks up a name without pulling the image.
    pub async fn distribution(&self, name: &Reference, credentials: &Credentials) -> Result<Distribution> {
        let (session, top) = self.top(&name.clone().or_latest(), credentials).await?;
        let platforms = if top.descriptor.is_index() {
            let manifests = index(&session, &top)?.manifests;
            manifests.into_iter().filter_map(|manifest| manifest.platform).collect()
        } else {
            let config = session.config(&top).await?;
            serde_json::from_slice(&config).map(|platform| vec![platform]).unwrap_or_default()
        };
        Ok(Distribution { descriptor: top.descriptor, platforms })
    }

    /// The tags of a repository.
    pub async fn tags(&self, name: &Reference, credentials: &Credentials) -> Result<Vec<String>> {
        let session = self.connect(name.domain(), name.path(), Access::Pull, credentials).await?;
        session.tags().await
    }

    /// Fetches the manifest or index of a name.
    async fn top(&self, name: &Reference, credentials: &Credentials) -> Result<(Arc<Session>, Document)> {
        self.first_answer(name, credentials, |_| false, |session| session.top(name)).await
    }

    /// Tries the addresses of a name's registry one after the other. `is_final`: for the errors of mirrors.
    pub(crate) async fn first_answer<T, F: Future<Output = Result<T>>>(
        &self,
        name: &Reference,
        credentials: &Credentials,
        is_final: fn(&Error) -> bool,
        ask: impl Fn(Arc<Session>) -> F,
    ) -> Result<T> {
        let mut failure = None;
        for endpoint in endpoint::endpoints(name.domain(), &self.settings, true) {
            let mirror = endpoint.mirror;
            let answer = async {
                let session = Arc::new(Session::open(endpoint, name.path(), Access::Pull, credentials, self).await?);
                ask(session).await
            };
            match answer.await {
                Ok(found) => return Ok(found),
                // Try the next address if there is no connection, or if this one is a mirror.
                Err(error @ Error::Unreachable { .. }) => failure = Some(error),
                Err(error) if mirror && !is_final(&error) => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(failure.unwrap_or_else(|| Error::NoManifest(name.familiar())))
    }

    /// Fetches the layers of an image and adds it to the store.
    pub async fn pull(&self, found: RemoteImage, progress: &Progress) -> Result<Pulled> {
        self.pull_announced(found, progress, drop).await
    }

    /// Like [`Self::pull`]. `announce` gets the documents when it is known which layers of the store count for them.
    pub async fn pull_announced(
        &self,
        found: RemoteImage,
        progress: &Progress,
        announce: impl FnOnce(Arc<Fetched>),
    ) -> Result<Pulled> {
        let RemoteImage { origin, mut image, .. } = found;
        image.proven = self.proven(origin.as_ref(), &image).await?;
        let (source, image) = (image.source(), Arc::new(image));
        announce(Arc::clone(&image));
        let error = match self.pull_once(origin.as_ref(), image.clone(), progress).await {
            // The digest of a download is that of the bytes that arrived. The disk may have others.
            Err(error @ Error::Image(_)) => error,
            done => return done,
        };
        let (store, layers) = (Arc::clone(&self.store), image.layers(&Limits::default())?);
        let remove = move || {
            layers
                .iter()
                .filter(|layer| store.remove_damaged_download(&source, &layer.digest).unwrap_or_default())
                .count()
        };
        match spawn_blocking(remove).await? {
            0 => Err(error),
            _ => self.pull_once(origin.as_ref(), image, progress).await,
        }
    }

    /// The layers that the image's repository has sent before. Those that its registry has sent for another repository
    /// count if it offers them in this one: it has proven to possess them, so it decides who reads them.
    async fn proven(&self, origin: &dyn Origin, image: &Fetched) -> Result<Proven> {
        let (Proven::Layers(_), Some(name)) = (&image.proven, image.pinned.first()) else {
            return Ok(image.proven.clone());
        };
        let (store, sources) = (Arc::clone(&self.store), [name.repository(), name.domain().to_owned()]);
        let [own, of_registry] = spawn_blocking(move || sources.map(|source| store.layers_from(&source))).await?;
        let (mut proven, of_registry) = (own?, of_registry?);
        for layer in image.layer_digests(&Limits::default())? {
            if !proven.contains(&layer) && of_registry.contains(&layer) && origin.offers(&layer.0).await {
                proven.insert(layer);
            }
        }
        Ok(Proven::Layers(proven))
    }

    async fn pull_once(&self, origin: &dyn Origin, image: Arc<Fetched>, progress: &Progress) -> Result<Pulled> {
        let caller = Arc::new(());
        let limits = Limits { caller: Some(Arc::downgrade(&caller)), ..Limits::default() };
        let store = Arc::clone(&self.store);
        let (present, before, image) = spawn_blocking(move || {
            store.sweep_downloads()?;
            let names = image.references.first().or(image.pinned.first()).map(ToString::to_string);
            let before = names.and_then(|name| store.resolve(&name).ok()).map(|image| image.id);
            Ok::<_, Error>((store.present(&image, &Limits::default())?, before, image))
        })
        .await??;
        let mut expected = HashMap::new();
        let mut missing = Vec::new();
        for (layer, present) in image.layers(&limits)?.into_iter().zip(present) {
            let id = short(&layer.digest);
            if present {
                progress.status(id, "Already exists").await;
            } else if !expected.contains_key(&layer.digest) {
                progress.status(id, "Pulling fs layer").await;
                let (sender, receiver) = oneshot::channel();
                expected.insert(layer.digest.clone(), receiver);
                missing.push((layer, sender));
            }
        }
        let (store, documents) = (Arc::clone(&self.store), Arc::clone(&image));
        let mut source = ExpectedLayers { layers: expected, unpacking: None, progress: progress.clone() };
        let install = spawn_blocking(move || store.install_fetched(&documents, &mut source, &limits));
        let fetched = self.fetch_all(origin, &image, missing, progress).await;
        // If a layer failed, its sender was dropped, so the installation ends with an error.
        let loaded = install.await;
        fetched?;
        let id = loaded??.id;
        Ok(Pulled { newer: before.as_ref() != Some(&id), id })
    }

    async fn fetch_all(
        &self,
        origin: &dyn Origin,
        image: &Arc<Fetched>,
        missing: Vec<(Descriptor, oneshot::Sender<()>)>,
        progress: &Progress,
    ) -> Result<()> {
        let permits = Semaphore::new(PARALLEL);
        let fetches = missing.into_iter().map(async |(layer, arrived)| {
            let _permit = permits.acquire().await;
            self.fetch(origin, image, &layer, progress).await?;
            // Fails if the installation ended with an error, which the caller gets.
            let _ = arrived.send(());
            Ok(())
        });
        futures::future::try_join_all(fetches).await.map(drop)
    }

    /// Checks credentials.
    pub async fn login(&self, credentials: &Credentials) -> Result<()> {
        self.connect(credentials.registry(), "", Access::Login, credentials).await?.login().await
    }
}

/// Checks the platform of a manifest without an index. Such a manifest is returned for every platform.
fn check_platform(name: &Reference, wanted: &Platform, config: &[u8]) -> Result<()> {
    let offered: Platform = serde_json::from_slice(config).unwrap_or_default();
    if offered.architecture.is_empty() || offered.architecture == wanted.architecture {
        return Ok(());
    }
    Err(Error::NoPlatform { name: name.familiar(), platform: wanted.to_string(), offered: offered.to_string() })
}

fn index(session: &Session, document: &Document) -> Result<Index> {
    serde_json::from_slice(&document.bytes)
        .map_err(|error| session.invalid(format!("the index {} is malformed: {error}", document.descriptor.digest)))
}

impl Session {
    /// The manifest or index of a name, and the session for further requests.
    async fn top(self: Arc<Self>, name: &Reference) -> Result<(Arc<Self>, Document)> {
        let wanted = name.digest().map(Digest::as_str).or(name.tag()).unwrap_or("latest");
        let document = self.manifest(name, wanted).await?;
        Ok((self, document))
    }

    /// A manifest or index by tag or digest.
    async fn manifest(&self, name: &Reference, wanted: &str) -> Result<Document> {
        let url = self.of_repository(&format!("manifests/{wanted}"))?;
        let response = match self.request(&Method::GET, url, |request| request.header(header::ACCEPT, ACCEPT)).await {
            Err(Error::Status { status: 404, .. }) => return Err(Error::NoManifest(name.familiar())),
            other => other?,
        };
        let text = |name: &str| {
            let value = response.headers().get(name).and_then(|value| value.to_str().ok());
            value.unwrap_or_default().split(';').next().unwrap_or_default().trim().to_owned()
        };
        let (media_type, stated) = (text(header::CONTENT_TYPE.as_str()), text(DIGEST));
        let bytes = self.document(response).await?;
        let digest = Digest::of(&bytes);
        let expected = if wanted.starts_with("sha256:") { wanted } else { &stated };
        if !expected.is_empty() && expected != digest.as_str() {
            return Err(self.invalid(format!("the manifest {expected} has the digest {digest}")));
        }
        let size = bytes.len() as u64;
        Ok(Document { bytes, descriptor: Descriptor { media_type, digest, size, platform: None, annotations: None } })
    }

    /// Fetches the configuration of a manifest.
    async fn config(&self, manifest: &Document) -> Result<Vec<u8>> {
        #[derive(Deserialize)]
        struct Manifest {
            config: Option<Descriptor>,
        }
        let read: Manifest = serde_json::from_slice(&manifest.bytes)
            .map_err(|error| self.invalid(format!("the manifest is malformed: {error}")))?;
        let Some(config) = read.config else {
            return Err(
                self.invalid("its manifest has an old format without a config; push the image again".to_owned())
            );
        };
        let url = self.of_repository(&format!("blobs/{}", config.digest))?;
        let response = self.request(&Method::GET, url, |request| request).await?;
        let bytes = self.document(response).await?;
        let actual = Digest::of(&bytes);
        if actual == config.digest {
            return Ok(bytes);
        }
        let registry = self.endpoint.host.clone();
        Err(Error::Corrupt { registry, expected: config.digest, actual, resumed: false })
    }

    async fn tags(&self) -> Result<Vec<String>> {
        let (mut found, mut next) = (Vec::new(), Some(self.of_repository("tags/list")?));
        for _ in 0..MAX_PAGES {
            let Some(url) = next.take() else { return Ok(found) };
            let response = self.request(&Method::GET, url.clone(), |request| request).await?;
            let link = response.headers().get(header::LINK).and_then(|link| link.to_str().ok()).map(str::to_owned);
            let page: Tags = serde_json::from_slice(&self.document(response).await?)
                .map_err(|error| self.invalid(format!("its list of tags is malformed: {error}")))?;
            found.extend(page.tags.unwrap_or_default());
            let target = link.as_deref().and_then(|link| link.strip_prefix('<')?.split_once('>'));
            next = target.and_then(|(target, _)| url.join(target).ok()).filter(|next| next.host() == url.host());
        }
        Err(self.invalid(format!("its list of tags has more than {MAX_PAGES} pages")))
    }
}

/// Layers that are still transferred, for the thread that unpacks them.
struct ExpectedLayers {
    layers: HashMap<Digest, oneshot::Receiver<()>>,
    unpacking: Option<Digest>,
    progress: Progress,
}

impl Source for ExpectedLayers {
    fn wait(&mut self, digest: &Digest) -> skep_image::Result<()> {
        if let Some(layer) = self.layers.remove(digest) {
            let lost = |_| skep_image::Error::Archive { why: format!("layer {digest} did not arrive"), source: None };
            layer.blocking_recv().map_err(lost)?;
            self.progress.status_blocking(short(digest), "Extracting");
            self.unpacking = Some(digest.clone());
        }
        Ok(())
    }

    fn unpacked(&mut self, digest: &Digest) {
        if self.unpacking.take().as_ref() == Some(digest) {
            self.progress.status_blocking(short(digest), "Pull complete");
        }
    }
}
