//! Provides the images of this node's tasks. An image with a digest is copied from another node that has it, according
//! to a manager. If no node has the image, one node pulls it from the registry, and the others copy it from that node.
//! A node passes on what it has received so far.

mod answers;
mod arrivals;
pub(crate) mod damage;
mod error;
pub(crate) mod requests;
mod wanted;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use skep_engine::Engine;
use skep_image::reference::by_source;
use skep_image::{Digest, Limits, Platform, Reference};
use skep_proto::id::NodeId;
use skep_proto::image::SCRATCH;
use skep_proto::v1::dispatcher_client::DispatcherClient;
use skep_proto::v1::images_client::ImagesClient;
use skep_proto::v1::{
    AuthorizeImageRequest, ContainerSpec, FindImageRequest, FindImageResponse, GetBlobRequest, ImageHolder,
    ImageReferences, LocateImageRequest, ReportImageRequest,
};
use skep_registry::{Chunks, Credentials, Error, KeyedLocks, Origin, Progress, Registries, RemoteImage};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

pub use self::arrivals::ArrivingImage;
use self::arrivals::{Arrivals, Transfer};
pub use self::error::FetchError;
use self::wanted::WantedImage;
pub use self::wanted::store_key;
use crate::Connector;

/// The port at which every node provides images to others.
pub const PORT: u16 = skep_net_plan::NODE_PORT;
/// How long a manager or node may take to answer, when CPUs are busy.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long nodes may take to look up a name. The user who creates a service waits for them.
const FIND_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a manager is asked again.
const MANAGER_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The pause before a manager is asked again for an image that the registry doesn't provide.
const NODES_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long to wait for other nodes to provide such an image.
const NODES_TIMEOUT: Duration = Duration::from_secs(600);
/// While a node pulls an image, it tells the managers at this interval, because other nodes wait for it.
const FETCH_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// While a node copies an image, it asks the managers at this interval whether it should change its source.
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// After this many requests without an answer from a manager, the node uses the registry.
const MAX_UNANSWERED: u32 = 10;
/// The most digests and names in one question to a manager, which accepts twice as many.
const REFERENCES_PER_CALL: usize = 1000;

/// Provides the images of this node's tasks.
pub(crate) struct Images {
    engine: Engine,
    registries: Arc<Registries>,
    connector: Arc<dyn Connector>,
    connected: watch::Receiver<Option<String>>,
    /// Lets several tasks with the same image wait for one transfer.
    turns: KeyedLocks<String>,
    /// The reason why an image is still missing, by image.
    waits: Mutex<BTreeMap<String, String>>,
    arrivals: Arrivals,
}

impl Images {
    pub(crate) fn new(
        engine: Engine,
        registries: Arc<Registries>,
        connector: Arc<dyn Connector>,
        connected: watch::Receiver<Option<String>>,
    ) -> Self {
        let (turns, waits, arrivals) = Default::default();
        Self { engine, registries, connector, connected, turns, waits, arrivals }
    }

    /// The image with this [`store_key`], if this node is receiving it.
    pub(crate) async fn arriving(&self, key: &str) -> Option<ArrivingImage> {
        self.arrivals.find(key).await
    }

    /// Why an image is still missing that the registry doesn't provide.
    pub(crate) fn waits_for(&self, spec: &ContainerSpec) -> Option<String> {
        self.waits.lock().get(&skep_proto::image::pinned(spec)).cloned()
    }

    /// Copies or pulls the image of a container, unless this node has it. The error describes the last attempt.
    pub(crate) async fn ensure(&self, spec: &ContainerSpec) -> Result<(), FetchError> {
        let pinned = skep_proto::image::pinned(spec);
        let _turn = self.turns.wait(&pinned).await;
        if self.has(&pinned).await {
            return Ok(());
        }
        if pinned == SCRATCH {
            let (store, no_files) = (Arc::clone(self.registries.store()), [0; 1024]);
            let import =
                move || store.import(&no_files[..], Some(SCRATCH), (&[], None), &Platform::host(), &Limits::default());
            return Ok(tokio::task::spawn_blocking(import).await?.map(drop)?);
        }
        let name = Reference::parse(&pinned)?;
        let credentials = Credentials::from_header(&spec.registry_auth)?;
        let Some(digest) = name.digest().cloned() else {
            return fetch_from_registry(&self.registries, &name, &credentials, &Transfer::default()).await;
        };
        let trust = self.trust(&pinned).await;
        let (registries, has_digest) = (self.registries_for(&trust), self.has(digest.as_str()).await);
        if has_digest && trust.digest_suffices {
            return Ok(tokio::task::spawn_blocking(move || registries.store().pin(digest.as_str(), &pinned)).await??);
        }
        let repository = if trust.digest_suffices { String::new() } else { name.repository() };
        let wanted = WantedImage { name: name.clone(), digest: digest.clone(), repository };
        if has_digest {
            // The managers count this node as a holder. If it announced a transfer, two such nodes would wait for each
            // other.
            let Err(why) = fetch_from_registry(&registries, &name, &credentials, &Transfer::default()).await else {
                return Ok(());
            };
            return self.fetch_from_nodes(pinned, &wanted, why).await;
        }
        // For all attempts, so that the next nodes of the chain keep their source.
        let transfer = self.arrivals.begin(&wanted.key());
        let (mut failed, mut unanswered) = (Vec::new(), 0);
        while unanswered < MAX_UNANSWERED {
            let Some(answer) = self.locate(&digest, &failed, false).await else {
                unanswered += 1;
                tokio::time::sleep(MANAGER_RETRY_DELAY).await;
                continue;
            };
            if answer.fetch {
                let fetched = tokio::select! {
                    fetched = fetch_from_registry(&registries, &name, &credentials, &transfer) => fetched,
                    never = self.report_fetching(&digest, &failed) => match never {},
                };
                // Ends the waits of the next nodes after a failure.
                drop(transfer);
                self.report(&digest, fetched.is_ok()).await;
                let Err(why) = fetched else { return Ok(()) };
                return self.fetch_from_nodes(pinned, &wanted, why).await;
            }
            if answer.holders.is_empty() {
                tokio::time::sleep(MANAGER_RETRY_DELAY).await;
            }
            for holder in answer.holders {
                let error = match self.copy(&holder, &wanted, &failed, false).await? {
                    CopyOutcome::Complete => return Ok(()),
                    CopyOutcome::Reassigned => break,
                    CopyOutcome::Failed(error) => error,
                };
                tracing::info!(node.id = holder.node_id, %digest, %error, "the node didn't provide the image");
                failed.push(holder.node_id);
            }
        }
        let fetched = fetch_from_registry(&registries, &name, &credentials, &transfer).await;
        drop(transfer);
        match fetched {
            Ok(()) => Ok(()),
            Err(why) => self.fetch_from_nodes(pinned, &wanted, why).await,
        }
    }

    /// Copies an image that no registry has from another node, unless this node has it. `pinned`: `NAME@DIGEST`.
    pub(crate) async fn keep_copy(&self, pinned: &str) -> Result<(), FetchError> {
        let name = Reference::parse(pinned)?;
        match name.digest() {
            Some(digest) if !self.has_copy(digest).await => {
                let wanted = WantedImage { name: name.clone(), digest: digest.clone(), repository: String::new() };
                self.fetch_from_nodes(pinned.to_owned(), &wanted, FetchError::NotInRegistry).await
            }
            _ => Ok(()),
        }
    }

    /// Asks a manager which of these digests and names of images the swarm uses.
    pub(crate) async fn used(&self, references: &[String]) -> Result<BTreeSet<String>, Status> {
        let mut manager =
            self.manager().ok_or_else(|| Status::unavailable("this node is not connected to a manager"))?;
        let mut used = BTreeSet::new();
        for part in references.chunks(REFERENCES_PER_CALL) {
            let answer = manager.find_used_images(ImageReferences { references: part.to_vec() });
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await;
            used.extend(
                answer.map_err(|_| Status::unavailable("the manager is unreachable"))??.into_inner().references,
            );
        }
        Ok(used)
    }

    /// Copies an image from another node after the registry failed for the reason `why`. Waits as long as a node may
    /// have the image, because that node may be busy.
    async fn fetch_from_nodes(&self, pinned: String, wanted: &WantedImage, why: FetchError) -> Result<(), FetchError> {
        if why.full_disk().is_some() {
            return Err(why);
        }
        // The managers know holders by digest. If the repository counts, they may all lack the image for ever.
        let is_any_holder_right = wanted.repository.is_empty();
        let _transfer = is_any_holder_right.then(|| self.arrivals.begin(&wanted.key()));
        let mut until = Instant::now() + NODES_TIMEOUT;
        let shown = WaitGuard { images: self, pinned };
        let (mut failed, mut waits) = (Vec::new(), "the managers to report which node has the image".to_owned());
        'sources: while Instant::now() < until {
            self.waits.lock().insert(shown.pinned.clone(), format!("{waits} ({why})"));
            let answer = self.locate(&wanted.digest, &failed, true).await;
            for holder in answer.iter().flat_map(|answer| &answer.holders) {
                self.waits.lock().insert(shown.pinned.clone(), "copying the image from another node".to_owned());
                let error = match self.copy(holder, wanted, &failed, true).await? {
                    CopyOutcome::Complete => return Ok(()),
                    CopyOutcome::Reassigned => {
                        until = Instant::now() + NODES_TIMEOUT;
                        continue 'sources;
                    }
                    CopyOutcome::Failed(error) => error,
                };
                waits = format!("node {} to provide the image: {error}", holder.node_id);
                failed.push(holder.node_id.clone());
            }
            match answer {
                Some(answer) if !answer.awaited.is_empty() => {
                    waits = format!("{} to report whether they have the image", answer.awaited.join(", "));
                }
                Some(answer) if answer.holders.is_empty() => {
                    if failed.is_empty() || !is_any_holder_right {
                        return Err(FetchError::Nowhere(why.into()));
                    }
                    // All nodes with the image failed. They may succeed at the next attempt.
                    failed.clear();
                }
                _ => {}
            }
            tokio::time::sleep(NODES_RETRY_DELAY).await;
        }
        Err(FetchError::Timeout { registry: why.into(), awaited: waits })
    }

    /// Answers a manager's question about an image: if this node has it, or if `always` is set.
    pub(crate) async fn wanted(&self, digest: &str, always: bool) {
        let here = self.has(digest).await;
        if let Ok(digest) = Digest::parse(digest)
            && (here || always)
        {
            self.report(&digest, here).await;
        }
    }

    /// Looks up an image name on other nodes. The newest image counts.
    pub(crate) async fn find(&self, name: &str, nodes: Vec<ImageHolder>) -> Option<FindImageResponse> {
        let answers = nodes.into_iter().map(async |node| {
            let mut client = ImagesClient::new(self.channel(&node).ok()?);
            let answer = client.find_image(FindImageRequest { name: name.to_owned() });
            let answer = tokio::time::timeout(FIND_TIMEOUT, answer).await.ok()?.ok()?.into_inner();
            (!answer.digest.is_empty()).then_some(answer)
        });
        let found = futures::future::join_all(answers).await;
        // If two images have the same time, the digest decides, so that all nodes choose the same one.
        found.into_iter().flatten().max_by(|a, b| (a.created_ns, &a.digest).cmp(&(b.created_ns, &b.digest)))
    }

    /// A channel to the services that another node provides to its swarm.
    pub(crate) fn channel(&self, node: &ImageHolder) -> Result<Channel, FetchError> {
        self.connector.node(&address_of(node)?, node.node_id()).map_err(FetchError::Connect)
    }

    /// Copies an image from another node, and gives it a name.
    pub(crate) async fn fetch(&self, name: &str, digest: &str) -> Result<(), FetchError> {
        let wanted =
            ContainerSpec { image: name.to_owned(), image_digest: digest.to_owned(), ..ContainerSpec::default() };
        self.ensure(&wanted).await?;
        let (store, name, pinned) =
            (Arc::clone(self.registries.store()), name.to_owned(), skep_proto::image::pinned(&wanted));
        let tagged = tokio::task::spawn_blocking(move || store.tag(by_source(&pinned), &name)).await;
        Ok(tagged??)
    }

    /// Asks a manager whether another node may get an image.
    pub(crate) async fn authorize(&self, node_id: &NodeId, digest: &str) -> Result<(), Status> {
        let mut manager =
            self.manager().ok_or_else(|| Status::unavailable("this node is not connected to a manager"))?;
        let request = AuthorizeImageRequest { digest: digest.to_owned(), node_id: node_id.to_string() };
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, manager.authorize_image(request)).await;
        answer.map_err(|_| Status::unavailable("the manager is unreachable"))?.map(drop)
    }

    /// An image that has lost a layer counts as missing, so that a transfer repairs it before an update stops a task.
    pub(crate) async fn has(&self, name: &str) -> bool {
        let (store, name) = (Arc::clone(self.registries.store()), name.to_owned());
        let is_complete = move || store.resolve(by_source(&name)).and_then(|image| store.layers(&image.id)).is_ok();
        tokio::task::spawn_blocking(is_complete).await.unwrap_or_default()
    }

    /// Whether this node has an image, and also the blobs that other nodes need to copy it.
    async fn has_copy(&self, digest: &Digest) -> bool {
        let (store, name) = (Arc::clone(self.registries.store()), digest.to_string());
        let has_blobs = move || store.has_layer_blobs(&name).unwrap_or_default();
        self.has(digest.as_str()).await && tokio::task::spawn_blocking(has_blobs).await.unwrap_or_default()
    }

    fn manager(&self) -> Option<DispatcherClient<Channel>> {
        let address = self.connected.borrow().clone()?;
        self.connector.channel(&address).ok().map(DispatcherClient::new)
    }

    async fn locate(
        &self,
        digest: &Digest,
        failed: &[String],
        not_in_registry: bool,
    ) -> Option<skep_proto::v1::LocateImageResponse> {
        let mut manager = self.manager()?;
        let request = LocateImageRequest {
            digest: digest.to_string(),
            failed_node_ids: failed.to_vec(),
            not_in_registry,
            ..LocateImageRequest::default()
        };
        match tokio::time::timeout(ANSWER_TIMEOUT, manager.locate_image(request)).await {
            Ok(Ok(answer)) => Some(answer.into_inner()),
            Ok(Err(status)) => {
                tracing::debug!(%digest, error = status.message(), "the manager doesn't know which node has the image");
                None
            }
            Err(_) => None,
        }
    }

    async fn report_fetching(&self, digest: &Digest, failed: &[String]) -> std::convert::Infallible {
        loop {
            tokio::time::sleep(FETCH_REPORT_INTERVAL).await;
            self.locate(digest, failed, false).await;
        }
    }

    /// Tells the managers whether this node has an image. If the report is lost, a manager will ask.
    async fn report(&self, digest: &Digest, present: bool) {
        if let Some(mut manager) = self.manager() {
            let request = ReportImageRequest { digest: digest.to_string(), present, ..ReportImageRequest::default() };
            let _ = tokio::time::timeout(ANSWER_TIMEOUT, manager.report_image(request)).await;
        }
    }

    /// Copies an image from a node until the managers name another source. The only error is a full disk on this node.
    async fn copy(
        &self,
        holder: &ImageHolder,
        wanted: &WantedImage,
        failed: &[String],
        not_in_registry: bool,
    ) -> Result<CopyOutcome, FetchError> {
        let reassigned = async {
            loop {
                tokio::time::sleep(SOURCE_CHECK_INTERVAL).await;
                let answer = self.locate(&wanted.digest, failed, not_in_registry).await.unwrap_or_default();
                if answer.fetch || answer.holders.first().is_some_and(|source| source.node_id != holder.node_id) {
                    return;
                }
            }
        };
        tokio::select! {
            () = reassigned => Ok(CopyOutcome::Reassigned),
            copied = self.fetch_from_node(holder, wanted) => match copied {
                Ok(()) => Ok(CopyOutcome::Complete),
                Err(error) if error.full_disk().is_some() => Err(error),
                Err(error) => Ok(CopyOutcome::Failed(error)),
            },
        }
    }

    /// Copies an image from a node, and tells the managers that this node has it, too.
    async fn fetch_from_node(&self, holder: &ImageHolder, wanted: &WantedImage) -> Result<(), FetchError> {
        let WantedImage { digest, repository, .. } = wanted;
        tracing::info!(node.id = holder.node_id, %digest, "copying the image from another node");
        let (address, channel) = (address_of(holder)?, self.channel(holder)?);
        let answer = answers::documents(channel.clone(), wanted);
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, answer).await.map_err(|_| FetchError::Silent)?;
        let image = answer.map_err(|status| FetchError::Refused(answers::error_text(&status)))?;
        if !image.is_named_by(digest) {
            return Err(FetchError::OtherImage);
        }
        let origin = Holder {
            address,
            client: ImagesClient::new(channel),
            image: digest.to_string(),
            repository: repository.clone(),
        };
        let found = RemoteImage::elsewhere(Arc::new(origin), image, digest.clone());
        pull(&self.registries, found, &self.arrivals.begin(&wanted.key())).await?;
        self.report(digest, true).await;
        Ok(())
    }
}

async fn fetch_from_registry(
    registries: &Registries,
    name: &Reference,
    credentials: &Credentials,
    transfer: &Transfer,
) -> Result<(), FetchError> {
    tracing::info!(image = %name, "pulling the image from its registry");
    let pulled = async { pull(registries, registries.find(name, None, credentials).await?.for_task(), transfer).await };
    Box::pin(pulled).await.map_err(|error| match error {
        Error::NoCredentials(_) => FetchError::NoLogin(name.domain().to_owned()),
        other => other.into(),
    })
}

/// Gets the layers of an image, and offers them to other nodes meanwhile.
async fn pull(registries: &Registries, found: RemoteImage, transfer: &Transfer) -> Result<(), Error> {
    let announce = |documents| drop(transfer.send_replace(Some(documents)));
    registries.pull_announced(found, &Progress::default(), announce).await.map(drop)
}

/// Removes the entry in [`Images::waits`] when it is dropped.
struct WaitGuard<'a> {
    images: &'a Images,
    pinned: String,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.images.waits.lock().remove(&self.pinned);
    }
}

/// How the copy from one node has ended. The next source continues where it stopped.
enum CopyOutcome {
    Complete,
    /// The managers have named another source.
    Reassigned,
    Failed(FetchError),
}

fn address_of(node: &ImageHolder) -> Result<String, FetchError> {
    match node.address.parse() {
        Ok(ip) => Ok(std::net::SocketAddr::new(ip, PORT).to_string()),
        Err(_) => Err(FetchError::Address(node.address.clone())),
    }
}

/// A node that provides the layers of an image.
struct Holder {
    address: String,
    client: ImagesClient<Channel>,
    image: String,
    repository: String,
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Origin for Holder {
    fn name(&self) -> &str {
        &self.address
    }

    fn blob<'a>(&'a self, digest: &'a Digest, from: u64) -> BoxFuture<'a, Result<(u64, Chunks), Error>> {
        Box::pin(async move {
            let request = GetBlobRequest {
                image_digest: self.image.clone(),
                digest: digest.to_string(),
                offset: from,
                repository: self.repository.clone(),
            };
            let node = self.address.clone();
            let lost = move |status: Status| Error::Unreachable {
                registry: node.clone(),
                why: answers::error_text(&status),
                // Another attempt would be as slow.
                refused: status.code() == tonic::Code::DeadlineExceeded,
            };
            let mut client = self.client.clone();
            let answer = tokio::time::timeout(ANSWER_TIMEOUT, client.get_blob(request)).await;
            let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("it is unreachable")));
            let pieces = answer.map_err(&lost)?.into_inner();
            Ok((from, answers::blob(pieces).map(move |piece| piece.map_err(&lost)).boxed()))
        })
    }
}
