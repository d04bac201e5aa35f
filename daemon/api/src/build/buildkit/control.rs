//! BuildKit's `Control` service: starts builds, reports their progress and exports their results.

use std::collections::HashMap;
use std::sync::Arc;

use bollard_buildkit_proto::moby::buildkit::v1::control_server::Control;
use bollard_buildkit_proto::moby::buildkit::v1::types::WorkerRecord;
use bollard_buildkit_proto::moby::buildkit::v1::{
    BuildHistoryEvent, BuildHistoryRequest, BytesMessage, DiskUsageRequest, DiskUsageResponse, Exporter, InfoRequest,
    InfoResponse, ListWorkersRequest, ListWorkersResponse, PruneRequest, SolveRequest, SolveResponse, StatusRequest,
    StatusResponse, UpdateBuildHistoryRequest, UpdateBuildHistoryResponse, UsageRecord,
};
use bollard_buildkit_proto::pb::Platform;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use tokio_util::io::{ReaderStream, StreamReader};
use tonic::{Request, Response, Status, Streaming};

use super::active::{BuildRegistration, HistoryEntry};
use super::export;
use super::progress::timestamp;
use super::session::SESSION_HEADER;
use super::state::Build;
use crate::backends::BoxStream;
use crate::build::builder::Builder;
use crate::build::options::allows_host_network;

/// Bytes that wait to be sent in a session: the default window of HTTP/2.
const SESSION_BUFFER: usize = 64 << 10;

/// Implements BuildKit's gRPC services for one connection.
#[derive(Clone)]
pub(super) struct ControlService {
    pub(super) builder: Builder,
}

fn unsupported<T>(what: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!("Skep has no support for {what}")))
}

/// Describes this node as a BuildKit worker.
pub(super) fn worker() -> WorkerRecord {
    let platform = Platform {
        architecture: skep_image::host_architecture().to_owned(),
        os: "linux".to_owned(),
        ..Platform::default()
    };
    WorkerRecord { id: "skep".to_owned(), platforms: vec![platform], ..WorkerRecord::default() }
}

fn record(item: &skep_image::CacheItem) -> UsageRecord {
    UsageRecord {
        id: item.key.hex()[..25].to_owned(),
        size: i64::try_from(item.size).unwrap_or(i64::MAX),
        created_at: Some(timestamp(item.created)),
        last_used_at: Some(timestamp(item.last_used)),
        usage_count: 1,
        description: item.description.clone(),
        record_type: "regular".to_owned(),
        shared: item.shared,
        ..UsageRecord::default()
    }
}

#[tonic::async_trait]
impl Control for ControlService {
    type PruneStream = BoxStream<Result<UsageRecord, Status>>;
    type StatusStream = BoxStream<Result<StatusResponse, Status>>;
    type SessionStream = BoxStream<Result<BytesMessage, Status>>;
    type ListenBuildHistoryStream = BoxStream<Result<BuildHistoryEvent, Status>>;

    async fn solve(&self, request: Request<SolveRequest>) -> Result<Response<SolveResponse>, Status> {
        let request = request.into_inner();
        if request.definition.as_ref().is_some_and(|definition| !definition.def.is_empty()) {
            return unsupported("builds without a Dockerfile");
        }
        let mut exporters = request.exporters;
        if exporters.is_empty() && !request.exporter_deprecated.is_empty() {
            exporters.push(Exporter { r#type: request.exporter_deprecated, attrs: request.exporter_attrs_deprecated });
        }
        let outputs = export::exports(exporters)?;
        let exports = request.cache.into_iter().flat_map(|cache| cache.exports);
        let allow_host_network = allows_host_network(request.entitlements.iter().map(String::as_str));
        let mut build = Build::new(&request.r#ref, request.session, outputs);
        build.allow_host_network = allow_host_network?;
        build.inline_cache = exports.into_iter().any(|export| export.r#type == "inline");
        let build = Arc::new(build);
        let registration = BuildRegistration::new(&self.builder.active, &request.r#ref, &build)?;
        let (frontend, attributes) = (&request.frontend, &request.frontend_attrs);
        // Clients mark requests that are not builds of their users.
        let record = (!request.internal)
            .then(|| HistoryEntry::new(&self.builder.active, &request.r#ref, frontend, attributes, &build.progress));
        let built = async {
            let id = match request.frontend.as_str() {
                // The client sends the build request to the gateway, and later tells it which result to use.
                "" => build.result().await?,
                "dockerfile.v0" | "gateway.v0" => build.run(&self.builder, &request.frontend_attrs).await?.id,
                other => return unsupported(&format!("the frontend {other}")),
            };
            // A subrequest, such as `--check`, produces no image.
            if id.is_empty() { Ok(HashMap::new()) } else { export::image(&self.builder, &build, &id).await }
        };
        let built = built.await;
        if let Some(record) = record {
            record.end(&built);
        }
        drop(registration);
        Ok(Response::new(SolveResponse { exporter_response: built? }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<Self::StatusStream>, Status> {
        let id = request.into_inner().r#ref;
        let ended = {
            let maps = self.builder.active.maps();
            maps.history.messages(&id).filter(|_| !maps.builds.contains_key(&id))
        };
        if let Some(messages) = ended {
            let messages = (0..messages.len()).map(move |at| Ok(messages[at].clone()));
            return Ok(Response::new(Box::pin(futures::stream::iter(messages))));
        }
        let build = self.builder.active.build(&id).await?;
        let messages = build.progress.read();
        let messages = messages
            .ok_or_else(|| Status::already_exists("another client is already reading the progress of this build"))?;
        Ok(Response::new(Box::pin(messages.map(Ok))))
    }

    async fn list_workers(&self, _: Request<ListWorkersRequest>) -> Result<Response<ListWorkersResponse>, Status> {
        Ok(Response::new(ListWorkersResponse { record: vec![worker()] }))
    }

    async fn disk_usage(&self, _: Request<DiskUsageRequest>) -> Result<Response<DiskUsageResponse>, Status> {
        let cache = self.builder.images.blocking(skep_image::Store::cache).await?;
        Ok(Response::new(DiskUsageResponse { record: cache.iter().map(record).collect() }))
    }

    async fn prune(&self, request: Request<PruneRequest>) -> Result<Response<Self::PruneStream>, Status> {
        let request = request.into_inner();
        let cache = self.builder.images.blocking(skep_image::Store::cache).await?;
        let keep = u64::try_from(request.reserved_space).unwrap_or(0);
        let oldest = i128::from(request.keep_duration);
        let now = jiff::Timestamp::now().as_nanosecond();
        let unwanted = cache.iter().filter(|item| {
            keep == 0 && (request.all || !item.shared) && now - item.last_used.as_nanosecond() >= oldest
        });
        let keys = unwanted.map(|item| item.key.clone()).collect();
        let limit = if keep == 0 { u64::MAX } else { keep };
        let pruned = self.builder.prune(keys, limit, keep == 0 && oldest == 0).await?;
        let removed: Vec<_> =
            cache.iter().filter(|item| pruned.keys.contains(&item.key)).map(|item| Ok(record(item))).collect();
        Ok(Response::new(Box::pin(futures::stream::iter(removed))))
    }

    async fn session(
        &self,
        request: Request<Streaming<BytesMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let id = request.metadata().get(SESSION_HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
        let id = id.ok_or_else(|| Status::invalid_argument(format!("the header {SESSION_HEADER} is missing")))?;
        let active = &self.builder.active;
        let slot = active.reserve_session(None, id.clone())?;
        // The messages of both directions are the bytes of a connection, like that of `POST /session`.
        let received = request
            .into_inner()
            .map(|message| message.map(|message| Bytes::from(message.data)).map_err(std::io::Error::other));
        let (writer, sent) = tokio::io::duplex(SESSION_BUFFER);
        let connection = tokio::io::join(StreamReader::new(received.boxed()), writer);
        let opened = active.open_session(connection, slot).await;
        opened.map_err(|error| Status::unavailable(format!("session {id} can't be opened: {error}")))?;
        let sent = ReaderStream::new(sent).map_ok(|data| BytesMessage { data: data.into() }).map_err(Status::from);
        Ok(Response::new(Box::pin(sent)))
    }

    async fn info(&self, _: Request<InfoRequest>) -> Result<Response<InfoResponse>, Status> {
        unsupported("the version of BuildKit")
    }

    async fn listen_build_history(
        &self,
        request: Request<BuildHistoryRequest>,
    ) -> Result<Response<Self::ListenBuildHistoryStream>, Status> {
        Ok(Response::new(self.builder.active.maps().history.read(request.get_ref())))
    }

    async fn update_build_history(
        &self,
        request: Request<UpdateBuildHistoryRequest>,
    ) -> Result<Response<UpdateBuildHistoryResponse>, Status> {
        let request = request.into_inner();
        match (request.delete, request.pinned) {
            (true, _) => self.builder.active.maps().history.remove(&request.r#ref)?,
            (false, true) => return unsupported("builds that stay in the history"),
            // The client asks to finalize the record. Records are always complete, so there is nothing to do.
            (false, false) => {}
        }
        Ok(Response::new(UpdateBuildHistoryResponse {}))
    }
}
