//! `/volumes/{name}/backup`, `backups` and `restore`: backups of volumes. Only Skep has these requests.
//!
//! A backup or restore answers with lines of JSON: the progress every second, and at the end the result or an error.

use std::num::NonZeroUsize;
use std::time::Duration;

use axum::RequestPartsExt as _;
use axum::extract::{FromRef, FromRequest, Request, State};
use axum::response::Response;
use futures::{FutureExt as _, future, stream};
use http::StatusCode;
use serde::Serialize;
use skep_backup::{Backups, Choice, Run, Secrets, Work};
use skep_common::labels::{self, BackupPlan, Labels, Timetable};
use skep_domain::volumes::schedule;
use skep_engine::{Engine, Error};
use skep_model::volume::{
    BackupMessage, BackupProgress, BackupRequest, BackupRun, BackupStatus, DataVersion, RestoredVolume, Snapshot,
    VolumeStatus,
};
use skep_proto::time::UnixTime;
use skep_proto::v1::LocalVolume;

use crate::convert::write;
use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::clock;
use crate::protocol::params::{Params, Path};
use crate::protocol::stream::json_stream;
use crate::{ApiError, Swarm};

/// The route that starts a backup, or ends its schedule.
pub(crate) const PATH: &str = "/volumes/{name}/backup";
pub(crate) const LIST_PATH: &str = "/volumes/{name}/backups";
pub(crate) const RESTORE_PATH: &str = "/volumes/{name}/restore";
/// Time between two messages about the progress.
pub(crate) const PROGRESS_PERIOD: Duration = Duration::from_secs(1);

/// A request about the backups of a volume on this node.
pub(crate) struct Job {
    engine: Engine,
    backups: Backups,
    volume: String,
    request: BackupRequest,
}

impl<S: Send + Sync> FromRequest<S> for Job
where
    Engine: FromRef<S>,
    Backups: FromRef<S>,
{
    type Rejection = ApiError;

    async fn from_request(request: Request, state: &S) -> Result<Self, ApiError> {
        let (mut parts, body) = request.into_parts();
        let (Path(volume), params) = (parts.extract().await?, parts.extract().await?);
        let JsonBody(request) = JsonBody::from_request(Request::from_parts(parts, body), state).await?;
        check_node(&params)?;
        Ok(Self { engine: Engine::from_ref(state), backups: Backups::from_ref(state), volume, request })
    }
}

/// The plan that a request gives. Without a target, the volume's labels say how it is backed up.
fn plan(Job { engine, volume, request, .. }: &Job) -> Result<BackupPlan, ApiError> {
    if request.target.is_empty() {
        let plan = BackupPlan::parse(&engine.volumes().find(volume)?.labels).map_err(ApiError::bad_request)?;
        let missing = format!(
            "volume {volume} has no repository for backups: add --repository with a directory, or s3://BUCKET/PATH"
        );
        return plan.ok_or_else(|| ApiError::bad_request(missing));
    }
    given_plan(request)
}

/// The plan for a backup of the swarm, with the commands in the volume's labels.
fn plan_of_swarm(Job { engine, volume, request, .. }: &Job) -> Result<BackupPlan, ApiError> {
    let given = given_plan(request)?;
    // Nothing writes to the files, and nothing could run a command.
    if request.is_idle && engine.containers().running_users(volume).is_empty() {
        return Ok(given);
    }
    let own = BackupPlan::parse_any(&engine.volumes().find(volume)?.labels).map_err(ApiError::bad_request)?;
    Ok(BackupPlan { target: given.target, keep: given.keep, schedule: None, ..own })
}

fn secrets(request: &BackupRequest) -> Option<Secrets> {
    Some(Secrets { values: request.secrets.clone()?, is_of_swarm: request.is_of_swarm })
}

/// The labels that a request saves as the volume's plan. `None`: it saves no new one.
pub(crate) fn saved_labels(request: &BackupRequest) -> Result<Option<Labels>, ApiError> {
    if request.target.is_empty() || request.schedule.is_empty() {
        return Ok(None);
    }
    let mut labels = Labels::new();
    given_plan(request)?.write(&mut labels);
    Ok(Some(labels))
}

fn given_plan(request: &BackupRequest) -> Result<BackupPlan, ApiError> {
    let keep = |count| {
        NonZeroUsize::new(count)
            .ok_or_else(|| ApiError::bad_request("the number of snapshots to keep must be at least 1"))
    };
    let zone = parse("time zone", &request.time_zone)?.unwrap_or_else(|| labels::BACKUP_TIME_ZONE.default_value());
    Ok(BackupPlan {
        target: request.target.clone(),
        keep: request.keep.map(keep).transpose()?,
        before: request.before.clone(),
        after: request.after.clone(),
        archive: request.archive.clone(),
        dump: request.dump.clone(),
        container: request.container.clone(),
        is_confined: false,
        env_file: parse("file", &request.env_file)?.unwrap_or_else(|| labels::BACKUP_ENV_FILE.default_value()),
        schedule: parse("schedule", &request.schedule)?.map(|cron| Timetable { cron, zone }),
    })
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

/// Backs up a volume, and saves the schedule if the request has one.
#[cfg_attr(test, utoipa::path(
    post, path = "/volumes/{name}/backup", operation_id = "VolumeBackup",
    request_body = BackupRequest,
    responses((status = 200, description = "Lines of JSON, each with one message.", body = BackupMessage<BackupRun>)),
))]
pub(crate) async fn back_up(job: Job) -> Result<Response, ApiError> {
    let volume = job.engine.volumes().find(&job.volume).map_err(explain)?;
    if let Some(scheduled_ns) = job.request.scheduled_at {
        return start_scheduled(&job.backups, &volume, scheduled_ns).await;
    }
    let plan = if job.request.is_of_swarm { plan_of_swarm(&job)? } else { plan(&job)? };
    let Job { engine, backups, volume, request } = job;
    let save = !request.schedule.is_empty();
    if save && request.secrets.is_some() {
        return Err(ApiError::bad_request(
            "a scheduled backup reads its credentials from a file on the node: give EnvFile",
        ));
    }
    let work = backups.back_up(&volume, plan, secrets(&request), save)?;
    let measure = async move { engine.containers().size_of_volume(&volume).await.ok() };
    Ok(respond(work, measure, |run| run_out(&run)))
}

/// Answers the leader, which may not have the report of the last backup yet.
async fn start_scheduled(backups: &Backups, volume: &LocalVolume, scheduled_ns: i64) -> Result<Response, ApiError> {
    let earlier = [volume.created_ns, backups.last_attempt_ns(&volume.name)];
    if !schedule::is_due(&volume.labels, &earlier, UnixTime::from_ns(scheduled_ns)) {
        return Err(ApiError::conflict(format!("no backup of volume {} is due", volume.name)));
    }
    backups.start_scheduled(&volume.name, scheduled_ns).await?;
    let started = BackupMessage::<BackupRun>::Progress { progress: BackupProgress::default() };
    Ok(json_stream(stream::iter([format!("{}\n", write(&started))])))
}

/// Removes the backup schedule of a volume.
#[cfg_attr(test, utoipa::path(
    delete, path = "/volumes/{name}/backup", operation_id = "VolumeUnschedule",
    responses((status = 204, description = "The volume has no schedule.")),
))]
pub(crate) async fn remove_plan(
    State(engine): State<Engine>,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    check_node(&params)?;
    let mut labels = engine.volumes().find(&name).map_err(explain)?.labels.clone();
    BackupPlan::default().write(&mut labels);
    engine.volumes().set_labels(&name, labels).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the snapshots of a volume in a repository.
#[cfg_attr(test, utoipa::path(
    post, path = "/volumes/{name}/backups", operation_id = "VolumeSnapshots",
    request_body = BackupRequest,
    responses((status = 200, description = "The snapshots.", body = Vec<Snapshot>)),
))]
pub(crate) async fn list(job: Job) -> Result<SortedJson<Vec<Snapshot>>, ApiError> {
    let plan = plan(&job)?;
    let found = job.backups.snapshots(&job.volume, &plan, secrets(&job.request)).await?;
    Ok(SortedJson(found.iter().map(snapshot_out).collect()))
}

/// Restores a snapshot into a volume.
#[cfg_attr(test, utoipa::path(
    post, path = "/volumes/{name}/restore", operation_id = "VolumeRestore",
    request_body = BackupRequest,
    responses((status = 200, description = "Lines of JSON, each with one message.", body = BackupMessage<RestoredVolume>)),
))]
pub(crate) async fn restore(swarm: Swarm, job: Job) -> Result<Response, ApiError> {
    let plan = plan(&job)?;
    let is_unclaimed = super::swarm::is_unclaimed(&swarm, &job.engine, &job.volume).await;
    let secrets = secrets(&job.request);
    let BackupRequest { snapshot, from, force, .. } = job.request;
    let choice = Choice { id: snapshot, volume: if from.is_empty() { job.volume.clone() } else { from } };
    let work = job.backups.restore(&job.volume, &plan, secrets, choice, force)?;
    Ok(respond(work, future::ready(None), move |restored| RestoredVolume {
        is_unclaimed,
        snapshot: snapshot_out(&restored.snapshot),
        files: restored.summary.files,
        size: restored.summary.size,
    }))
}

/// Answers with the progress and the result of some work. It is cancelled if the client disconnects.
///
/// `measure` finds the total size if the work does not know it. It starts with the first message, so short work does
/// not pay for it.
fn respond<T: Send + 'static, R: Serialize + 'static>(
    work: Work<T>,
    measure: impl Future<Output = Option<u64>> + Send + 'static,
    result: impl Fn(T) -> R + Copy + Send + 'static,
) -> Response {
    let lines = stream::unfold(Some((work, measure.shared())), move |state| async move {
        let (mut work, measure) = state?;
        let (line, next) = tokio::select! {
            done = &mut work.result => (match done {
                Ok(Ok(done)) => BackupMessage::Done(result(done)),
                Ok(Err(error)) => BackupMessage::Failed { error: error.to_string() },
                Err(error) => {
                    BackupMessage::Failed { error: format!("a background task panicked or was cancelled: {error}") }
                }
            }, None),
            () = tokio::time::sleep(PROGRESS_PERIOD) => {
                let skep_backup::BackupProgress { summary, processed, total, waiting } = work.progress.borrow().clone();
                let total = total.or_else(|| measure.clone().now_or_never().flatten());
                let progress = BackupProgress { files: summary.files, size: processed, total, added: summary.added, waiting };
                (BackupMessage::Progress { progress }, Some((work, measure)))
            }
        };
        Some((format!("{}\n", write(&line)), next))
    });
    json_stream(lines)
}

pub(crate) fn snapshot_out(snapshot: &skep_backup::Snapshot) -> Snapshot {
    // The identity of the version stays here: with it, a node could pass other data off as the volume's.
    let data_version = snapshot.data_version.map(|version| DataVersion {
        lineage: version.lineage(),
        epoch: version.epoch,
        generation: version.generation,
    });
    Snapshot { id: snapshot.id(), time: snapshot.time.to_string(), host: snapshot.hostname.clone(), data_version }
}

fn run_out(run: &Run) -> BackupRun {
    BackupRun {
        time: clock::rfc3339(run.started_ns),
        ended: clock::rfc3339(run.ended_ns),
        target: run.target.clone(),
        snapshot: run.snapshot.clone(),
        error: run.error.clone(),
        size: run.size,
        added: run.added,
    }
}

/// The `Status` of a volume that is backed up; `None`: it never was, and has no schedule. `known_ns`: the last good
/// backup that the managers know, which another node may have made.
pub(crate) fn status(backups: &Backups, volume: &LocalVolume, known_ns: i64) -> Option<VolumeStatus> {
    let history = backups.history(&volume.name);
    let plan = BackupPlan::parse(&volume.labels);
    if history.is_none() && plan == Ok(None) && known_ns == 0 {
        return None;
    }
    let history = history.unwrap_or_default();
    let earlier = [volume.created_ns, backups.last_attempt_ns(&volume.name)];
    let next = schedule::next_backup(&volume.labels, &earlier, UnixTime::from_ns(clock::now_ns()));
    let known = (known_ns != 0).then(|| BackupRun { time: clock::rfc3339(known_ns), ..BackupRun::default() });
    let backup = BackupStatus {
        last_good: history.last_good.as_ref().filter(|own| own.ended_ns >= known_ns).map(run_out).or(known),
        next: next.map(|next| clock::rfc3339(next.as_ns())),
        error: plan.err().map(|error| error.to_string()),
        runs: history.runs.iter().map(run_out).collect(),
    };
    Some(VolumeStatus { backup })
}
