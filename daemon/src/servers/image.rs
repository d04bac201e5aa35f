//! Serves the images of this node to other nodes of the swarm. A manager confirms that the other node has a task with
//! the image.

use std::collections::HashMap;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use skep_image::{Digest, Store};
use skep_manager::peer::require_node;
use skep_proto::id::OwnedNodeId;
use skep_proto::v1::images_server::{Images, ImagesServer};
use skep_proto::v1::introductions_server::IntroductionsServer;
use skep_proto::v1::manager_address_server::ManagerAddressServer;
use skep_proto::v1::node_api_server::NodeApiServer;
use skep_proto::v1::ports_server::PortsServer;
use skep_proto::v1::{
    BlobPiece, FindImageRequest, FindImageResponse, GetBlobRequest, GetImageRequest, GetImageResponse, ImageDocument,
};
use skep_worker::Worker;
use skep_worker::images::{ArrivingImage, PORT, store_key};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::identity::{self, Holder, PeerCheck, Serving};
use crate::servers::announcement::{Announced, AnnouncementServer};
use crate::servers::engine::{EngineServer, EngineService};
use crate::servers::introduction::IntroductionServer;
use crate::servers::manager_check::ManagerCheck;
use crate::servers::port::PortServer;

/// How long a manager's confirmation is valid. A node downloads the layers of an image one after the other.
const AUTHORIZATION_TTL: Duration = Duration::from_secs(600);
/// The most confirmations that are cached.
const MAX_AUTHORIZATIONS: usize = 10_000;
/// The bytes of a chunk, and the chunks that wait for the network.
const CHUNK_SIZE: usize = 256 << 10;
const QUEUED_CHUNKS: usize = 4;
/// The most layers that are sent to one node at a time. Each takes a thread, also while the node does not read.
const MAX_TRANSFERS: usize = 32;
/// Size limit of a request in bytes. It has two digests or a name.
const MAX_REQUEST: usize = 4 << 10;

/// The gRPC services for other nodes.
pub(crate) struct NodeServices {
    pub(crate) images: Arc<Store>,
    pub(crate) worker: Worker,
    pub(crate) engine: EngineServer,
    pub(crate) announced: Announced,
}

/// Serves until `stop` is cancelled. If the port is in use, the other nodes get their images from other nodes or the
/// registry.
pub(crate) async fn run(address: IpAddr, services: NodeServices, holder: Holder, stop: CancellationToken) {
    let NodeServices { images: store, worker, engine, announced } = services;
    let address = SocketAddr::from((address, PORT));
    let listener = match super::bind(address).await {
        // Behind NAT, the machine does not have the address at which the others reach it.
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
            let any = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            super::bind(SocketAddr::new(any, PORT)).await
        }
        bound => bound,
    };
    let listener = match listener {
        Ok(listener) => listener,
        Err(error) => return tracing::warn!(%address, %error, "this node can't serve images to other nodes"),
    };
    let managers = ManagerCheck::new(worker.clone());
    let ports = PortsServer::new(PortServer(worker.clone(), managers.clone()));
    let introductions = IntroductionsServer::new(IntroductionServer(worker.clone()));
    let volumes = crate::servers::volume::service(worker.clone());
    let floating = crate::servers::floating::service(worker.clone());
    let check_worker = worker.clone();
    let peer_check: PeerCheck = Arc::new(move |peer| match check_worker.was_removed(&peer.node_id) {
        true => Err(skep_manager::peer::removed(peer)),
        false => Ok(()),
    });
    let announcements = AnnouncementServer { worker: worker.clone(), holder: holder.clone(), announced };
    let announcements = ManagerAddressServer::new(announcements);
    let engine = EngineService { engine, holder: holder.clone(), worker: worker.clone(), managers: managers.clone() };
    let images =
        ImageServer { store, worker, managers, authorized: Mutex::default(), transfers: parking_lot::Mutex::default() };
    let images = ImagesServer::new(images).max_decoding_message_size(MAX_REQUEST);
    let routes =
        Routes::new(images).add_service(ports).add_service(NodeApiServer::new(engine)).add_service(announcements);
    let routes = routes.add_service(crate::servers::clock::service()).add_service(floating);
    let routes = routes.add_service(introductions).add_service(volumes);
    if let Err(error) = identity::serve(Serving { listener, routes, holder, peer_check: Some(peer_check) }, stop).await
    {
        tracing::error!(%error, "the image server failed");
    }
}

struct ImageServer {
    store: Arc<Store>,
    worker: Worker,
    managers: ManagerCheck,
    /// When a manager confirmed that a node may get an image. The key is the node id and the image digest.
    authorized: Mutex<HashMap<(OwnedNodeId, String), Instant>>,
    /// Each transfer to a node has a clone.
    transfers: parking_lot::Mutex<HashMap<OwnedNodeId, Arc<()>>>,
}

impl ImageServer {
    /// Counts a transfer to a node until the result is dropped.
    fn begin_transfer(&self, node_id: OwnedNodeId) -> Result<Arc<()>, Status> {
        let mut transfers = self.transfers.lock();
        transfers.retain(|_, running| Arc::strong_count(running) > 1);
        let running = transfers.entry(node_id).or_default();
        if Arc::strong_count(running) > MAX_TRANSFERS {
            return Err(Status::resource_exhausted(format!(
                "too many layer downloads from one node: the limit is {MAX_TRANSFERS}"
            )));
        }
        Ok(Arc::clone(running))
    }

    async fn authorize<T>(&self, request: &Request<T>, digest: &str) -> Result<(), Status> {
        let key = (require_node(request)?.node_id, digest.to_owned());
        let known = |authorized: &HashMap<_, Instant>| {
            authorized.get(&key).is_some_and(|since| since.elapsed() < AUTHORIZATION_TTL)
        };
        if known(&self.authorized.lock()) {
            return Ok(());
        }
        self.worker.authorize_image(&key.0, digest).await?;
        let mut authorized = self.authorized.lock();
        authorized.retain(|_, since| since.elapsed() < AUTHORIZATION_TTL);
        if authorized.len() < MAX_AUTHORIZATIONS {
            authorized.insert(key, Instant::now());
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Images for ImageServer {
    type GetBlobStream = Pin<Box<dyn futures::Stream<Item = Result<BlobPiece, Status>> + Send>>;

    async fn get_image(&self, request: Request<GetImageRequest>) -> Result<Response<GetImageResponse>, Status> {
        let digest = request.get_ref().digest.clone();
        self.authorize(&request, &digest).await?;
        let key = store_key(&request.get_ref().repository, &parse(&digest)?);
        let image = match self.worker.arriving_image(&key).await {
            Some(arriving) => Arc::unwrap_or_clone(arriving.documents),
            None => self.blocking(move |store| store.documents(&key)).await?,
        };
        let document = |(content, media_type): (Vec<u8>, String)| ImageDocument { content: content.into(), media_type };
        Ok(Response::new(GetImageResponse {
            indexes: image.indexes.into_iter().map(document).collect(),
            manifest: Some(document((image.manifest, image.manifest_type))),
            config: image.config.into(),
            in_registry: image.in_registry,
        }))
    }

    async fn find_image(&self, request: Request<FindImageRequest>) -> Result<Response<FindImageResponse>, Status> {
        self.managers.require(&request).await?;
        let name = request.into_inner().name;
        let found = self.blocking(move |store| store.built_here(&name)).await?;
        let answer = found.map(|(descriptor, image)| FindImageResponse {
            digest: descriptor.digest.to_string(),
            created_ns: image.created.map_or(0, |at| i64::try_from(at.as_nanosecond()).unwrap_or(i64::MAX)),
            media_type: descriptor.media_type,
            size: descriptor.size,
            architecture: image.architecture,
            os: image.os,
        });
        Ok(Response::new(answer.unwrap_or_default()))
    }

    async fn get_blob(&self, request: Request<GetBlobRequest>) -> Result<Response<Self::GetBlobStream>, Status> {
        let GetBlobRequest { image_digest, digest, offset, repository } = request.get_ref().clone();
        self.authorize(&request, &image_digest).await?;
        let (image, blob) = (store_key(&repository, &parse(&image_digest)?), parse(&digest)?);
        let transfer = self.begin_transfer(require_node(&request)?.node_id)?;
        let arriving = self.worker.arriving_image(&image).await;
        let (reader, transfer) =
            self.blocking(move |store| Ok((open_layer(store, &image, arriving, &blob)?, transfer))).await?;
        let (pieces, stream) = mpsc::channel(QUEUED_CHUNKS);
        // Ends after the last chunk, or when the client closes the stream.
        tokio::task::spawn_blocking(move || {
            send_chunks(reader, offset, &pieces);
            drop(transfer);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl ImageServer {
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> skep_image::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let store = Arc::clone(&self.store);
        let done = tokio::task::spawn_blocking(move || work(&store)).await;
        done.map_err(|error| Status::internal(error.to_string()))?.map_err(|error| match error {
            skep_image::Error::NotFound(_) => Status::not_found(error.to_string()),
            _ => Status::internal(error.to_string()),
        })
    }
}

/// Reads a blob if it is a layer of the image, which is all that the other node may get.
fn open_layer(
    store: &Store,
    image: &str,
    arriving: Option<ArrivingImage>,
    blob: &Digest,
) -> skep_image::Result<Box<dyn Read + Send>> {
    let limits = skep_image::Limits::default();
    let layers = match &arriving {
        Some(arriving) => arriving.documents.layers(&limits)?,
        None => store.documents(image)?.layers(&limits)?,
    };
    match (layers.iter().find(|layer| layer.digest == *blob), arriving) {
        (None, _) => Err(skep_image::Error::NotFound(blob.to_string())),
        (Some(layer), Some(arriving)) => {
            store.open_arriving(&Arc::clone(&arriving.documents), blob, layer.size, move || arriving.is_expected())
        }
        (Some(_), None) => store.open_blob(blob),
    }
}

fn parse(digest: &str) -> Result<Digest, Status> {
    Digest::parse(digest).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn send_chunks(mut reader: Box<dyn Read + Send>, offset: u64, pieces: &mpsc::Sender<Result<BlobPiece, Status>>) {
    let mut read = || -> std::io::Result<Vec<u8>> {
        let mut piece = Vec::with_capacity(CHUNK_SIZE);
        reader.by_ref().take(CHUNK_SIZE as u64).read_to_end(&mut piece)?;
        Ok(piece)
    };
    let mut skipped = 0;
    loop {
        let piece = match read() {
            Ok(piece) if piece.is_empty() => return,
            Ok(piece) => Bytes::from(piece),
            Err(error) => return drop(pieces.blocking_send(Err(Status::internal(error.to_string())))),
        };
        let skip = usize::try_from(offset - skipped).unwrap_or(usize::MAX).min(piece.len());
        skipped += skip as u64;
        let data = piece.slice(skip..);
        if !data.is_empty() && pieces.blocking_send(Ok(BlobPiece { data })).is_err() {
            return;
        }
    }
}
