//! `/containers/{id}/archive`, `/export` and `/changes`: `docker cp`, `docker export` and `docker diff`.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt;
use http::{HeaderName, StatusCode, header};
use serde_json::{Value, json};
use skep_engine::{Engine, FileChange, PathStat};
use skep_proto::time::NS_PER_SECOND;

use crate::ApiError;
use crate::convert::inspect;
use crate::protocol::params::{Params, Path};
use crate::protocol::{clock, file_mode, pipe};

/// Bytes of an unwanted upload that are read and dropped before the error is sent.
const DISCARD_MAX: usize = 16 << 20;
/// Time limit for reading an unwanted upload.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// Header with a file's metadata, JSON in base64. `docker cp` requests it first.
const PATH_STAT: HeaderName = HeaderName::from_static("x-docker-container-path-stat");

fn path(params: &Params) -> Result<&str, ApiError> {
    match params.text("path") {
        "" => Err(ApiError::bad_request("missing parameter: path")),
        path => Ok(path),
    }
}

pub(crate) async fn stat(State(engine): State<Engine>, Path(name): Path, params: Params) -> Result<Response, ApiError> {
    let stat = engine.containers().stat(&name, path(&params)?).await?;
    Ok(([(PATH_STAT, encode_stat(&stat))], ()).into_response())
}

pub(crate) async fn read(State(engine): State<Engine>, Path(name): Path, params: Params) -> Result<Response, ApiError> {
    let path = path(&params)?;
    let stat = engine.containers().stat(&name, path).await?;
    let path = path.to_owned();
    let archive = pipe::download(|writer| async move { engine.containers().read_files(&name, &path, writer).await });
    let headers = [(PATH_STAT, encode_stat(&stat)), (header::CONTENT_TYPE, "application/x-tar".to_owned())];
    Ok((headers, Body::from_stream(archive)).into_response())
}

pub(crate) async fn write(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
    request: Request,
) -> Result<StatusCode, ApiError> {
    let mut archive = request.into_body().into_data_stream().map(|piece| piece.map_err(std::io::Error::other));
    if let Err(error) = engine.containers().stat(&name, path(&params)?).await {
        // Read the upload first: a client that is still writing would report a broken connection, not this error.
        let mut read = 0;
        let rest = async {
            while let Some(Ok(piece)) = archive.next().await
                && read < DISCARD_MAX
            {
                read += piece.len();
            }
        };
        drop(tokio::time::timeout(DISCARD_TIMEOUT, rest).await);
        return Err(error.into());
    }
    let (keep_kind, own) = (params.flag("noOverwriteDirNonDir"), params.flag("copyUIDGID"));
    let path = path(&params)?;
    engine.containers().write_files(&name, path, pipe::reader(Box::pin(archive)), keep_kind, own).await?;
    Ok(StatusCode::OK)
}

pub(crate) async fn export(State(engine): State<Engine>, Path(name): Path) -> Result<Response, ApiError> {
    // After the response headers, an error can't be reported.
    engine.containers().inspect(&name)?;
    let archive = pipe::download(|writer| async move { engine.containers().export(&name, writer).await });
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], Body::from_stream(archive)).into_response())
}

pub(crate) async fn changes(State(engine): State<Engine>, Path(name): Path) -> Result<Json<Value>, ApiError> {
    let changes = engine.containers().changes(&name).await?;
    let entry = |(path, change): (&std::path::PathBuf, &FileChange)| {
        let kind = match change {
            FileChange::Modified => 0,
            FileChange::Added => 1,
            FileChange::Deleted => 2,
        };
        json!({ "Path": path.to_string_lossy(), "Kind": kind })
    };
    Ok(Json(inspect::list(&changes.iter().map(entry).collect::<Vec<_>>())))
}

fn encode_stat(stat: &PathStat) -> String {
    let document = json!({
        "name": stat.name, "size": stat.size, "mode": file_mode::to_go(stat.mode),
        "mtime": clock::rfc3339(stat.modified.saturating_mul(NS_PER_SECOND)), "linkTarget": stat.link,
    });
    STANDARD.encode(document.to_string())
}
