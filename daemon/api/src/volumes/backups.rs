//! `/volumes/{name}/backup`, `backups` and `restore`: backups of volumes. Only Skep has these requests.
//!
//! A backup or restore answers with lines of JSON: the progress every second, and at the end the result or an error.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, post};
use axum::{Json, Router};
use bytes::Bytes;
use futures::stream;
use http::{StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_backup::{BackupProgress, Backups, Choice, Run, Secrets, Snapshot, Summary, Work};
use skep_common::labels::{self, BackupPlan, Timetable};
use skep_engine::{Engine, Error};
use skep_proto::v1::LocalVolume;

use crate::ApiError;
use crate::protocol::body::JsonBody;
use crate::protocol::clock;
use crate::protocol::params::{Params, Path};

/// Time between two messages about the progress.
const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

pub(crate) fn routes(engine: Engine, backups: Backups) -> Router {
    Router::new()
        .route("/volumes/{name}/backup", post(back_up).merge(delete(remove_plan).with_state(engine.clone())))
        .route("/volumes/{name}/backups", post(list))
        .route("/volumes/{name}/restore", post(restore))
        .with_state((engine, backups))
}

/// The body of all requests. Without a target, the volume's labels say how it is backed up.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct BackupRequest {
    target: String,
    /// Passwords and credentials by the names of environment variables. Without them, the node reads its own file.
    secrets: Option<BTreeMap<String, String>>,
    env_file: String,
    keep: Option<usize>,
    before: String,
    after: String,
    container: String,
    schedule: String,
    time_zone: String,
    /// For a restore: a prefix of the snapshot's id.
    snapshot: String,
    /// For a restore: the source volume, if it has another name.
    from: String,
    /// For a restore: replaces the content of the volume.
    force: bool,
}

impl BackupRequest {
    fn plan(&self, engine: &Engine, volume: &str) -> Result<BackupPlan, ApiError> {
        if self.target.is_empty() {
            let plan = BackupPlan::parse(&engine.volume(volume)?.labels)
                .map_err(|error| ApiError::bad_request(error.to_string()))?;
            let missing = format!("volume {volume} has no target for backups: give a directory, or s3://BUCKET/PATH");
            return plan.ok_or_else(|| ApiError::bad_request(missing));
        }
        let keep = |count| NonZeroUsize::new(count).ok_or_else(|| ApiError::bad_request("keep at least one snapshot"));
        let zone = parse("time zone", &self.time_zone)?.unwrap_or_else(|| labels::BACKUP_TIME_ZONE.default_value());
        Ok(BackupPlan {
            target: self.target.clone(),
            keep: self.keep.map(keep).transpose()?,
            before: self.before.clone(),
            after: self.after.clone(),
            container: self.container.clone(),
            env_file: parse("file", &self.env_file)?.unwrap_or_else(|| labels::BACKUP_ENV_FILE.default_value()),
            schedule: parse("schedule", &self.schedule)?.map(|cron| Timetable { cron, zone }),
        })
    }
}

/// Parses a member of a request like the value of its label. `None`: it is empty.
fn parse<T: labels::Value>(what: &str, text: &str) -> Result<Option<T>, ApiError> {
    let parsed = (!text.is_empty()).then(|| T::parse(text)).transpose();
    parsed.map_err(|reason| ApiError::bad_request(format!("{what} {text:?}: {reason}")))
}

/// Refuses a request for another node, which only managers can pass on.
fn check_node(params: &Params) -> Result<(), ApiError> {
    match params.filters(&["node"])?.get("node").first() {
        Some(node) => Err(ApiError::unavailable(format!(
            "This node is not a swarm manager. Connect to a manager or to node {node} itself."
        ))),
        None => Ok(()),
    }
}

/// Adds a hint that the volume may be on another node.
fn explain(error: Error) -> ApiError {
    match error {
        Error::NoVolume(name) => ApiError::not_found(format!(
            "volume {name} does not exist on this node; a manager finds the volumes of other nodes with --node"
        )),
        other => other.into(),
    }
}

async fn back_up(
    State((engine, backups)): State<(Engine, Backups)>,
    Path(name): Path,
    params: Params,
    JsonBody(request): JsonBody<BackupRequest>,
) -> Result<Response, ApiError> {
    check_node(&params)?;
    engine.volume(&name).map_err(explain)?;
    let plan = request.plan(&engine, &name)?;
    let save = !request.schedule.is_empty();
    if save && request.secrets.is_some() {
        return Err(ApiError::bad_request("a schedule needs its secrets in a file of the node: give EnvFile"));
    }
    let work = backups.back_up(&name, plan, request.secrets.map(Secrets), save)?;
    Ok(respond(work, |run| run_out(&run)))
}

/// Ends the schedule of a volume.
async fn remove_plan(State(engine): State<Engine>, Path(name): Path, params: Params) -> Result<StatusCode, ApiError> {
    check_node(&params)?;
    let mut labels = engine.volume(&name).map_err(explain)?.labels.clone();
    BackupPlan::default().write(&mut labels);
    engine.set_volume_labels(&name, labels).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn list(
    State((engine, backups)): State<(Engine, Backups)>,
    Path(name): Path,
    params: Params,
    JsonBody(request): JsonBody<BackupRequest>,
) -> Result<Json<Value>, ApiError> {
    check_node(&params)?;
    let plan = request.plan(&engine, &name)?;
    let found = backups.snapshots(&name, &plan, request.secrets.map(Secrets)).await?;
    Ok(Json(found.iter().map(snapshot_out).collect()))
}

async fn restore(
    State((engine, backups)): State<(Engine, Backups)>,
    Path(name): Path,
    params: Params,
    JsonBody(request): JsonBody<BackupRequest>,
) -> Result<Response, ApiError> {
    check_node(&params)?;
    let plan = request.plan(&engine, &name)?;
    let BackupRequest { secrets, snapshot, from, force, .. } = request;
    let choice = Choice { id: snapshot, volume: if from.is_empty() { name.clone() } else { from } };
    let work = backups.restore(&name, &plan, secrets.map(Secrets), choice, force)?;
    Ok(respond(work, |restored| {
        let mut value = snapshot_out(&restored.snapshot);
        value["Files"] = json!(restored.summary.files);
        value["Size"] = json!(restored.summary.size);
        value
    }))
}

/// Answers with the progress and the result of some work. It is cancelled if the client disconnects.
fn respond<T: Send + 'static>(work: Work<T>, result: fn(T) -> Value) -> Response {
    let lines = stream::unfold(Some(work), move |state| async move {
        let mut work = state?;
        let (line, next) = tokio::select! {
            done = &mut work.result => (match done {
                Ok(Ok(done)) => result(done),
                Ok(Err(error)) => json!({ "error": error.to_string() }),
                Err(error) => json!({ "error": format!("a background task panicked or was cancelled: {error}") }),
            }, None),
            () = tokio::time::sleep(PROGRESS_PERIOD) => {
                let BackupProgress { summary: Summary { files, size, added }, waiting, .. } = work.progress.borrow().clone();
                (json!({ "Progress": { "Files": files, "Size": size, "Added": added, "Waiting": waiting } }), Some(work))
            }
        };
        Some((Ok::<_, std::io::Error>(Bytes::from(format!("{line}\n"))), next))
    });
    ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(lines)).into_response()
}

fn snapshot_out(snapshot: &Snapshot) -> Value {
    json!({ "Snapshot": snapshot.id(), "Time": snapshot.time.to_string(), "Host": snapshot.hostname })
}

fn run_out(run: &Run) -> Value {
    json!({
        "Time": clock::rfc3339(run.started_ns), "Ended": clock::rfc3339(run.ended_ns), "Target": run.target,
        "Snapshot": run.snapshot, "Error": run.error, "Size": run.size, "Added": run.added,
    })
}

/// The `Status` of a volume that is backed up; `None`: it never was, and has no schedule.
pub(crate) fn status(backups: &Backups, volume: &LocalVolume) -> Option<Value> {
    let history = backups.history(&volume.name);
    let plan = BackupPlan::parse(&volume.labels);
    if history.is_none() && plan == Ok(None) {
        return None;
    }
    let history = history.unwrap_or_default();
    let since = history.runs.last().map_or(volume.created_ns, |run| run.started_ns);
    let next = plan.as_ref().ok().and_then(|plan| skep_backup::due(plan.as_ref()?, since, clock::now_ns()));
    Some(json!({ "Backup": {
        "LastGood": history.last_good.as_ref().map(run_out),
        "Next": next.map(clock::rfc3339),
        "Error": plan.err().map(|error| error.to_string()),
        "Runs": history.runs.iter().map(run_out).collect::<Vec<_>>(),
    } }))
}
