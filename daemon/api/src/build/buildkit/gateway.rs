//! BuildKit's gateway service: the client sends its build request here, and then tells which result to export.

use bollard_buildkit_proto::moby::buildkit::v1::apicaps::ApiCap;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::llb_bridge_server::LlbBridge;
use bollard_buildkit_proto::moby::buildkit::v1::frontend::{
    self as pb, EvaluateRequest, EvaluateResponse, ExecMessage, InputsRequest, InputsResponse, NewContainerRequest,
    NewContainerResponse, PingRequest, PongResponse, ReadDirRequest, ReadDirResponse, ReadFileRequest,
    ReadFileResponse, ReleaseContainerRequest, ReleaseContainerResponse, ResolveImageConfigRequest,
    ResolveImageConfigResponse, ResolveSourceMetaRequest, ResolveSourceMetaResponse, ReturnRequest, ReturnResponse,
    SolveRequest, SolveResponse, StatFileRequest, StatFileResponse, WarnRequest, WarnResponse,
};
use std::sync::Arc;
use tonic::{Code, Request, Response, Status, Streaming};

use super::control::{ControlService, worker};
use super::state::Build;
use super::{definition, describe};
use crate::backends::BoxStream;

/// Header with the id of the build that a call belongs to.
const BUILD: &str = "buildkit-controlapi-buildid";
/// Capabilities that clients require of the gateway.
const CAPABILITIES: [&str; 7] = [
    "solve.base",
    "return",
    "proto.refarray",
    "gateway.solve.evaluate",
    "gateway.evaluate",
    "reference.output",
    "frontend.inputs",
];

impl ControlService {
    async fn build_of<T>(&self, request: &Request<T>) -> Result<Arc<Build>, Status> {
        self.builder.active.build(id_of(request)?).await
    }
}

/// The id of the build that a call belongs to.
fn id_of<T>(request: &Request<T>) -> Result<&str, Status> {
    let id = request.metadata().get(BUILD).and_then(|id| id.to_str().ok());
    id.ok_or_else(|| Status::invalid_argument(format!("the BuildKit request has no {BUILD} header")))
}

fn unsupported<T>(what: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!("Skep has no support for {what} in builds")))
}

/// Removes the gRPC code from an error. The client adds the code again when it reports the error.
fn without_code(code: Code, message: &str) -> Status {
    let message = message.strip_prefix(&format!("{code:?}: ")).unwrap_or(message);
    Status::new(if code == Code::Cancelled { code } else { Code::Unknown }, message)
}

#[tonic::async_trait]
impl LlbBridge for ControlService {
    type ExecProcessStream = BoxStream<Result<ExecMessage, Status>>;

    async fn ping(&self, _: Request<PingRequest>) -> Result<Response<PongResponse>, Status> {
        let capability = |id: &str| ApiCap { id: id.to_owned(), enabled: true, ..ApiCap::default() };
        let frontend_api_caps = CAPABILITIES.iter().map(|id| capability(id)).collect();
        Ok(Response::new(PongResponse { frontend_api_caps, llb_caps: Vec::new(), workers: vec![worker()] }))
    }

    async fn solve(&self, request: Request<SolveRequest>) -> Result<Response<SolveResponse>, Status> {
        let build = self.build_of(&request).await?;
        let id = id_of(&request)?.to_owned();
        let request = request.into_inner();
        if request.frontend != "dockerfile.v0" && request.frontend != "gateway.v0" {
            return unsupported("anything but a Dockerfile");
        }
        if let Some(kind) = request.frontend_opt.get("requestid") {
            let metadata = describe::answer(&self.builder, &build, &request.frontend_opt, kind).await?;
            let reference = pb::result::Result::Ref(pb::Ref::default());
            let result = pb::Result { metadata, result: Some(reference), ..pb::Result::default() };
            return Ok(Response::new(SolveResponse { r#ref: String::new(), result: Some(result) }));
        }
        self.builder.active.maps().history.describe(&id, &request.frontend, &request.frontend_opt);
        let mut attributes = request.frontend_opt;
        definition::resolve(&mut attributes, &request.frontend_inputs)?;
        let built = build.run(&self.builder, &attributes).await?;
        let reference = pb::Ref { def: Some(definition::of_image(&built.id)), id: built.id };
        let result = pb::Result { result: Some(pb::result::Result::Ref(reference)), ..pb::Result::default() };
        Ok(Response::new(SolveResponse { r#ref: String::new(), result: Some(result) }))
    }

    async fn r#return(&self, request: Request<ReturnRequest>) -> Result<Response<ReturnResponse>, Status> {
        let build = self.build_of(&request).await?;
        let request = request.into_inner();
        let id = match request.result.and_then(|result| result.result) {
            Some(pb::result::Result::Ref(reference)) => Some(reference.id),
            Some(pb::result::Result::RefDeprecated(id)) => Some(id),
            Some(pb::result::Result::Refs(refs)) => refs.refs.into_values().next().map(|reference| reference.id),
            _ => None,
        };
        let returned = match (request.error, id) {
            (Some(error), _) => Err(without_code(error.code.into(), &error.message)),
            (None, Some(id)) => Ok(id),
            (None, None) => Err(Status::invalid_argument("the build client returned neither an image nor an error")),
        };
        build.returned.send_replace(Some(returned));
        Ok(Response::new(ReturnResponse {}))
    }

    async fn inputs(&self, _: Request<InputsRequest>) -> Result<Response<InputsResponse>, Status> {
        Ok(Response::new(InputsResponse::default()))
    }

    async fn evaluate(&self, _: Request<EvaluateRequest>) -> Result<Response<EvaluateResponse>, Status> {
        // Every result with an id is already built.
        Ok(Response::new(EvaluateResponse::default()))
    }

    async fn warn(&self, _: Request<WarnRequest>) -> Result<Response<WarnResponse>, Status> {
        Ok(Response::new(WarnResponse::default()))
    }

    async fn resolve_image_config(
        &self,
        _: Request<ResolveImageConfigRequest>,
    ) -> Result<Response<ResolveImageConfigResponse>, Status> {
        unsupported("looking at images")
    }

    async fn resolve_source_meta(
        &self,
        _: Request<ResolveSourceMetaRequest>,
    ) -> Result<Response<ResolveSourceMetaResponse>, Status> {
        unsupported("looking at sources")
    }

    async fn read_file(&self, _: Request<ReadFileRequest>) -> Result<Response<ReadFileResponse>, Status> {
        unsupported("reading files of a result")
    }

    async fn read_dir(&self, _: Request<ReadDirRequest>) -> Result<Response<ReadDirResponse>, Status> {
        unsupported("reading directories of a result")
    }

    async fn stat_file(&self, _: Request<StatFileRequest>) -> Result<Response<StatFileResponse>, Status> {
        // Older clients call this for the root directory, only to make sure that the build has finished.
        Ok(Response::new(StatFileResponse::default()))
    }

    async fn new_container(&self, _: Request<NewContainerRequest>) -> Result<Response<NewContainerResponse>, Status> {
        unsupported("containers of the client")
    }

    async fn release_container(
        &self,
        _: Request<ReleaseContainerRequest>,
    ) -> Result<Response<ReleaseContainerResponse>, Status> {
        unsupported("containers of the client")
    }

    async fn exec_process(
        &self,
        _: Request<Streaming<ExecMessage>>,
    ) -> Result<Response<Self::ExecProcessStream>, Status> {
        unsupported("containers of the client")
    }

    async fn read_file_container(&self, _: Request<ReadFileRequest>) -> Result<Response<ReadFileResponse>, Status> {
        unsupported("containers of the client")
    }

    async fn read_dir_container(&self, _: Request<ReadDirRequest>) -> Result<Response<ReadDirResponse>, Status> {
        unsupported("containers of the client")
    }

    async fn stat_file_container(&self, _: Request<StatFileRequest>) -> Result<Response<StatFileResponse>, Status> {
        unsupported("containers of the client")
    }
}
