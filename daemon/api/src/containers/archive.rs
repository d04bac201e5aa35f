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

use crate::ApiError;
use crate::protocol::params::{Params, Path};
use crate::protocol::{clock, pipe};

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
    let changes: Vec<Value> = changes.iter().map(entry).collect();
    Ok(Json(if changes.is_empty() { Value::Null } else { Value::Array(changes) }))
}

fn encode_stat(stat: &PathStat) -> String {
    let document = json!({
        "name": stat.name, "size": stat.size, "mode": go_mode(stat.mode),
        "mtime": clock::rfc3339(stat.modified.saturating_mul(1_000_000_000)), "linkTarget": stat.link,
    });
    STANDARD.encode(document.to_string())
}

/// Converts `st_mode` to Go's `os.FileMode`, which clients expect.
fn go_mode(mode: u32) -> u32 {
    let kind = match mode & 0o170_000 {
        0o040_000 => 1 << 31,
        0o120_000 => 1 << 27,
        0o060_000 => 1 << 26,
        0o020_000 => (1 << 26) | (1 << 21),
        0o010_000 => 1 << 25,
        0o140_000 => 1 << 24,
        _ => 0,
    };
    let special = [(0o4000, 1 << 23), (0o2000, 1 << 22), (0o1000, 1 << 20)];
    let special = special.iter().filter(|(bit, _)| mode & bit != 0).map(|(_, flag)| flag).sum::<u32>();
    kind | special | (mode & 0o777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_modes_are_converted_to_go_s() {
        for (mode, expected) in [
            (0o100_644, 0o644),
            (0o040_755, (1 << 31) | 0o755),
            (0o120_777, (1 << 27) | 0o777),
            (0o104_755, (1 << 23) | 0o755),
            (0o041_777, (1 << 31) | (1 << 20) | 0o777),
            (0o020_666, (1 << 26) | (1 << 21) | 0o666),
        ] {
            assert_eq!(go_mode(mode), expected, "{mode:o}");
        }
    }
}
