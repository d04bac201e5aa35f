//! Executes one build of a BuildKit client: receives its files and builds the image.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use skep_build::{Built, Excluded, NamedContext, Plan};
use skep_image::Workspace;
use tonic::Status;

use super::files::{self, DirectoryRequest};
use super::options::{self, BuildRequest};
use super::progress::StepProgress;
use super::session::Session;
use super::state::Build;
use crate::build::builder::{BuildContext, Builder, fetch_files};

impl Build {
    /// Builds the image.
    pub(super) async fn run(&self, builder: &Builder, attributes: &HashMap<String, String>) -> Result<Built, Status> {
        let mut build_request = options::read(attributes, &self.names())?;
        build_request.options.cache.inline |= self.inline_cache;
        build_request.options.allow_host_network = self.allow_host_network;
        let session = builder.active.session(&self.session).await?;
        let workspace = builder.workspace().await?;
        let (build_request, received) = self.receive(builder, build_request, &session, workspace).await?;
        let plan = skep_budget::aside(|| Plan::read(&received.dockerfile, &build_request.options))
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let steps = plan.steps().to_vec();
        let progress =
            Arc::new(StepProgress { progress: Arc::clone(&self.progress), steps, started: Mutex::default() });
        let client = Arc::new(session);
        let built = builder.build(received, plan, build_request.options, progress, client).await;
        built.map_err(|error| Status::unknown(error.to_string()))
    }

    /// The Dockerfile of a build that is not carried out.
    pub(super) async fn dockerfile(&self, builder: &Builder, request: BuildRequest) -> Result<String, Status> {
        let session = builder.active.session(&self.session).await?;
        let workspace = builder.workspace().await?;
        if request.context_url.is_empty() {
            return Ok(read_file(&session, &workspace, &request).await?.0);
        }
        Ok(self.receive(builder, request, &session, workspace).await?.1.dockerfile)
    }

    /// Receives the Dockerfile and the build context.
    async fn receive(
        &self,
        builder: &Builder,
        mut build_request: BuildRequest,
        session: &Session,
        workspace: Arc<Workspace>,
    ) -> Result<(BuildRequest, BuildContext), Status> {
        if let Some(received) = &self.context {
            return Ok((build_request, received.clone()?));
        }
        if !build_request.context_url.is_empty() {
            let task = self.progress.start_task("[internal] load remote build context");
            let upload = match build_request.context_url.split_once(':') {
                Some(("upload-request", id)) => builder.active.upload(id).await?,
                _ if build_request.context_url.starts_with("http://buildkit-session/") => {
                    files::upload(session, &build_request.context_url).await?
                }
                _ => {
                    let received = builder.fetch(&build_request.context_url, build_request.file.clone(), session).await;
                    task.end(&received);
                    return Ok((build_request, received?));
                }
            };
            let received = builder.receive(upload, build_request.file.clone()).await;
            task.end(&received);
            return Ok((build_request, received?));
        }
        let task = self.progress.start_task("[internal] load build definition from Dockerfile");
        let read = read_file(session, &workspace, &build_request).await;
        task.end(&read);
        let (dockerfile, ignored) = read?;
        let excluded = Excluded::lines(&ignored);
        Excluded::new(excluded.iter().map(String::as_str))
            .map_err(|why| Status::invalid_argument(format!(".dockerignore: {why}")))?;
        let task = self.progress.start_task("[internal] load build context");
        let directory_request =
            DirectoryRequest { name: build_request.context_directory.clone(), excluded, ..DirectoryRequest::default() };
        let directory = copy(session, &workspace, directory_request).await;
        task.end(&directory);
        for (name, value) in std::mem::take(&mut build_request.contexts) {
            let context = match value.split_once(':') {
                Some(("local", directory)) => {
                    let directory_request =
                        DirectoryRequest { name: directory.to_owned(), ..DirectoryRequest::default() };
                    NamedContext::Directory(copy(session, &workspace, directory_request).await?)
                }
                Some(("http" | "https" | "git" | "ssh", _)) => {
                    NamedContext::Directory(fetch_files(&workspace, &value, session).await?.0)
                }
                Some(("docker-image", image)) => NamedContext::Image(image.trim_start_matches('/').to_owned()),
                _ => {
                    return Err(Status::unimplemented(format!(
                        "build context {name}={value} is not supported: use a directory, an image or an address"
                    )));
                }
            };
            build_request.options.contexts.insert(name, context);
        }
        Ok((build_request, BuildContext { workspace, directory: directory?, dockerfile }))
    }
}

/// Copies a directory of the client into the workspace.
async fn copy(
    session: &Session,
    workspace: &Workspace,
    directory_request: DirectoryRequest,
) -> Result<PathBuf, Status> {
    let directory = workspace.directory().map_err(|error| Status::internal(error.to_string()))?;
    files::receive(session, directory_request, &directory).await?;
    Ok(directory)
}

/// Returns the Dockerfile and its `.dockerignore` file.
async fn read_file(
    session: &Session,
    workspace: &Workspace,
    build_request: &BuildRequest,
) -> Result<(String, String), Status> {
    let own = format!("{}.dockerignore", build_request.file);
    let directory_request = DirectoryRequest {
        name: build_request.file_directory.clone(),
        paths: vec![build_request.file.clone(), own.clone()],
        ..DirectoryRequest::default()
    };
    let directory = copy(session, workspace, directory_request).await?;
    let read = |directory: &PathBuf, name: &str| {
        skep_build::context::read(directory, name).map_err(|error| Status::invalid_argument(error.to_string()))
    };
    let missing = || {
        Status::not_found(format!("failed to read dockerfile: open {}: no such file or directory", build_request.file))
    };
    let file = read(&directory, &build_request.file)?.ok_or_else(missing)?;
    if let Some(ignored) = read(&directory, &own)? {
        return Ok((file, ignored));
    }
    let name = ".dockerignore".to_owned();
    let directory_request = DirectoryRequest {
        name: build_request.context_directory.clone(),
        paths: vec![name.clone()],
        ..DirectoryRequest::default()
    };
    let directory = copy(session, workspace, directory_request).await?;
    Ok((file, read(&directory, &name)?.unwrap_or_default()))
}
