//! `/stacks/{name}/source`: the Git repository that a stack follows. This manager fetches its files, and reads none.

use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{StatusCode, header};
use skep_build::Repository;
use skep_domain::source::is_open;
use skep_model::source::{
    FollowAnswer, FollowRequest, GitSyncOrder, GitSyncRefusal, PreviewHead, PreviewRequest, SourceFilesQuery,
};
use skep_proto::v1::source_change::Kind;
use skep_proto::v1::{
    SourceAccess, SourceAccessRequest, SourceChange, SourceChangeResponse, SourceFetch, SourcePoll, SourceRefusal,
    SourceSettings,
};
use tokio::time::timeout;
use tokio_util::io::ReaderStream;

use super::convert;
use crate::build::builder::Builder;
use crate::build::git::{self, Commit, GitAccess, Login, Size};
use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::caller::Caller;
use crate::protocol::lists::CHUNK_BYTES;
use crate::protocol::params::{Params, Path};
use crate::{ApiError, Swarm};

/// How long a Git server may take to name the commit of a branch, and to send its files.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const CHECKOUT_TIMEOUT: Duration = Duration::from_mins(15);
/// The largest commit: twice the files of Linux. The Git sync service stores it, and no quota counts it.
const MAX_SIZE: Size = Size { entries: 200_000, bytes: 1 << 30 };

/// Starts or resumes Git sync for a stack. The latest commit is then deployed, even if it failed before.
///
/// The request is refused unless the Git server has the branch.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/source", operation_id = "StackFollow",
    request_body = FollowRequest,
    responses((status = 200, description = "The stack follows the repository.", body = FollowAnswer)),
))]
pub(crate) async fn follow(
    swarm: Swarm,
    Path(stack): Path,
    JsonBody(FollowRequest { settings, expected }): JsonBody<FollowRequest>,
) -> Result<SortedJson<FollowAnswer>, ApiError> {
    let access = access(&swarm, &stack, settings.map(convert::settings_in)).await?;
    let poll = poll_repository(&access).await;
    if !poll.error.is_empty() {
        let url = &access.source().settings().url;
        return Err(ApiError::bad_request(format!("stack {stack} can't follow {url}: {}", poll.error)));
    }
    let request = SourceChange { stack, expected: expected.map(convert::settings_in), kind: Some(Kind::Follow(poll)) };
    Ok(SortedJson(FollowAnswer { webhook_secret: send(&swarm, request).await?.webhook_secret }))
}

/// Pauses Git sync. New commits are still detected, but not deployed. A deployment in progress continues.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/source/pause", operation_id = "StackPause",
    responses((status = 204, description = "The following is paused.")),
))]
pub(crate) async fn pause(swarm: Swarm, Path(stack): Path) -> Result<StatusCode, ApiError> {
    change(&swarm, &stack, Kind::Pause(true)).await.map(|_| StatusCode::NO_CONTENT)
}

/// Fetches the files that Git sync would deploy with the given settings, so that a client can show a plan.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/source/preview", operation_id = "StackSourcePreview",
    request_body = PreviewRequest,
    responses((status = 200, description = "One line of JSON, and then a tar archive with the files.", body = PreviewHead)),
))]
pub(crate) async fn preview(
    swarm: Swarm,
    State(builder): State<Builder>,
    Path(stack): Path,
    JsonBody(PreviewRequest { settings, credentials }): JsonBody<PreviewRequest>,
) -> Result<Response, ApiError> {
    // The answer has the variables, and the server gets the credentials. Neither may become a way to read any secret.
    let stored = access(&swarm, &stack, None).await.unwrap_or_default().source().settings().clone();
    let is_own = |given: &str, own: &str| given.is_empty() || given == own;
    if !is_own(&settings.variables, &stored.variables) || !is_own(&settings.credentials, &stored.credentials) {
        return Err(ApiError::bad_request(format!(
            "a preview can only use the secrets in the Git sync settings of stack {stack}"
        )));
    }
    let mut access = access(&swarm, &stack, Some(convert::settings_in(settings))).await?;
    if !access.error.is_empty() {
        return Err(ApiError::bad_request(access.error));
    }
    if !credentials.is_empty() {
        access.credentials = credentials;
    }
    let (Commit { id, details }, archive) = fetch(&builder, &access).await?;
    let head = PreviewHead { commit: id, details, variables: access.variables };
    let head = stream::iter([Ok(Bytes::from(format!("{}\n", serde_json::json!(head))))]);
    Ok(Body::from_stream(head.chain(archive)).into_response())
}

/// Stops Git sync for a stack. The stack keeps running.
#[cfg_attr(test, utoipa::path(
    delete, path = "/stacks/{name}/source", operation_id = "StackUnfollow",
    responses((status = 204, description = "The stack follows no repository any more.")),
))]
pub(crate) async fn unfollow(swarm: Swarm, Path(stack): Path) -> Result<StatusCode, ApiError> {
    change(&swarm, &stack, Kind::End(true)).await.map(|_| StatusCode::NO_CONTENT)
}

/// Asks the Git server for the newest commit, stores the result, and tells the Git sync service what to do.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/source/look", operation_id = "StackSourcePoll",
    responses((status = 200, description = "The poll is stored, also if it has failed.", body = GitSyncOrder)),
))]
pub(crate) async fn poll(swarm: Swarm, Path(stack): Path) -> Result<SortedJson<GitSyncOrder>, ApiError> {
    let swarm = for_git_sync(swarm);
    let access = access(&swarm, &stack, None).await?;
    let poll = poll_repository(&access).await;
    let (commit, settings) = (poll.commit.clone(), convert::settings_out(access.source().settings().clone()));
    let SourceChangeResponse { due_attempt, pause_ns, .. } = change(&swarm, &stack, Kind::Poll(poll)).await?;
    let attempt = (due_attempt != 0).then_some(due_attempt);
    let variables = attempt.map(|_| access.variables).unwrap_or_default();
    Ok(SortedJson(GitSyncOrder { attempt, commit, variables, settings, pause: pause_ns.unsigned_abs() }))
}

/// Fetches the files of the commit that the Git sync service is deploying.
#[cfg_attr(test, utoipa::path(
    get, path = "/stacks/{name}/source/files", operation_id = "StackSourceFiles", params(SourceFilesQuery),
    responses((status = 200, description = "A tar archive with the files.")),
))]
pub(crate) async fn files(
    swarm: Swarm,
    State(builder): State<Builder>,
    Path(stack): Path,
    params: Params,
) -> Result<Response, ApiError> {
    let swarm = for_git_sync(swarm);
    let (access, SourceFilesQuery { attempt }) = (access(&swarm, &stack, None).await?, params.read()?);
    if !is_open(access.source(), attempt) {
        return Err(ApiError::conflict(format!("this commit is no longer pending for stack {stack}")));
    }
    let (commit, archive) = fetch(&builder, &access).await?;
    if commit.id != access.source().attempt().commit {
        return Err(ApiError::conflict("the branch moved to another commit during the deployment"));
    }
    let fetched = Kind::Fetch(SourceFetch { attempt, details: convert::details_in(commit.details) });
    // It is only for the history, and a leader of an earlier version refuses it.
    if let Err(error) = change(&swarm, &stack, fetched).await {
        tracing::debug!(stack, %error, "the details of the commit were not stored");
    }
    Ok(([(header::CONTENT_TYPE, "application/x-tar")], Body::from_stream(archive)).into_response())
}

/// The newest commit, and a tar archive with its files.
async fn fetch(builder: &Builder, access: &SourceAccess) -> Result<(Commit, ReaderStream<tokio::fs::File>), ApiError> {
    let workspace = builder.workspace().await?;
    let (scratch, (branch, git_access)) = (workspace.directory()?, remote(access));
    let fetched = within(CHECKOUT_TIMEOUT, git::archive(&branch, git_access, &scratch)).await;
    let (commit, archive) = fetched.map_err(ApiError::bad_request)?;
    Ok((commit, ReaderStream::with_capacity(tokio::fs::File::from_std(archive), CHUNK_BYTES)))
}

/// Records why the Git sync service could not deploy a commit.
#[cfg_attr(test, utoipa::path(
    post, path = "/stacks/{name}/source/refusal", operation_id = "StackSourceRefusal",
    request_body = GitSyncRefusal,
    responses((status = 204, description = "It is stored, or the attempt is over.")),
))]
pub(crate) async fn refuse(
    swarm: Swarm,
    Path(stack): Path,
    JsonBody(GitSyncRefusal { attempt, cause, is_final }): JsonBody<GitSyncRefusal>,
) -> Result<StatusCode, ApiError> {
    let refusal = Kind::Refusal(SourceRefusal { attempt, cause, is_final });
    change(&for_git_sync(swarm), &stack, refusal).await.map(|_| StatusCode::NO_CONTENT)
}

/// The gate has admitted the caller as the Git sync service of the stack. This manager acts for it with its own rights.
fn for_git_sync(swarm: Swarm) -> Swarm {
    Swarm { caller: Caller::administrator(""), ..swarm }
}

async fn access(swarm: &Swarm, stack: &str, settings: Option<SourceSettings>) -> Result<SourceAccess, ApiError> {
    let request = swarm.call(SourceAccessRequest { stack: stack.to_owned(), settings });
    Ok(swarm.control().await?.get_source_access(request).await?.into_inner())
}

async fn change(swarm: &Swarm, stack: &str, kind: Kind) -> Result<SourceChangeResponse, ApiError> {
    send(swarm, SourceChange { stack: stack.to_owned(), expected: None, kind: Some(kind) }).await
}

async fn send(swarm: &Swarm, request: SourceChange) -> Result<SourceChangeResponse, ApiError> {
    let control = swarm.control().await?;
    Ok(swarm.retry_during_removal(|| control.change_source(swarm.authored_call(request.clone()))).await?.into_inner())
}

async fn poll_repository(access: &SourceAccess) -> SourcePoll {
    let (branch, git_access) = remote(access);
    let found = match access.error.as_str() {
        "" => within(RESOLVE_TIMEOUT, git::resolve(&branch, git_access)).await,
        error => Err(skep_common::inline_hints(error)),
    };
    let (commit, error) = found.map_or_else(|error| (String::new(), error), |commit| (commit, String::new()));
    SourcePoll { settings: access.source().settings.clone(), commit, variables_id: access.variables_id.clone(), error }
}

fn remote(access: &SourceAccess) -> (Repository, GitAccess) {
    let SourceSettings { url, branch, submodules, .. } = access.source().settings().clone();
    // With its prefix, a tag of the same name can't take the place of a protected branch.
    let reference = if branch.is_empty() { branch } else { format!("refs/heads/{branch}") };
    let login = Some(access.credentials.as_str()).filter(|text| !text.is_empty()).map(Login::parse);
    (Repository { url, reference, directory: String::new() }, GitAccess { login, submodules, max_size: MAX_SIZE })
}

/// The result of `work`, or the text of an error.
async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, git::Error>>) -> Result<T, String> {
    let late = |_| format!("the server did not respond within {} s", limit.as_secs());
    timeout(limit, work).await.map_err(late)?.map_err(|error| error.why.to_string())
}
