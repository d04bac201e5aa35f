//! `/volumes`: directories that exist independently of the containers that use them.

pub(crate) mod backups;
pub(crate) mod moves;
pub(crate) mod swarm;

use std::path::PathBuf;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, State};
use bollard_stubs::models::{VolumeCreateRequest, VolumeUsageData};
use http::StatusCode;
use serde_json::{Value, json};
use skep_backup::Backups;
use skep_common::Hinted;
use skep_common::labels::{self, BackupPlan, Object};
use skep_engine::{ANONYMOUS_LABEL, Engine, Error, NewVolume, VOLUME_DRIVER};
use skep_model::volume::{self, VolumeList, VolumeStatus};
use skep_proto::v1::LocalVolume;

use super::convert::map_in;
use super::{ApiError, ApiVersion, EventHub, EventKind, Swarm};
use crate::protocol::body::{JsonBody, SortedJson};
use crate::protocol::clock;
use crate::protocol::params::{Params, Path};
use crate::volumes::backups as volume_backups;

/// A volume as the API shows it.
pub(super) struct Volume {
    /// Name, labels and options.
    record: Arc<LocalVolume>,
    /// Host path of its content.
    path: PathBuf,
    /// Ids of the containers that use it.
    pub(super) users: Vec<String>,
    /// Used bytes, if requested.
    pub(super) size: Option<u64>,
    /// The results of its backups, if there are any.
    status: Option<VolumeStatus>,
}

impl Volume {
    fn new(engine: &Engine, backups: &Backups, record: Arc<LocalVolume>) -> Self {
        let (path, users) = (engine.volumes().mountpoint(&record.name), engine.volumes().users(&record.name));
        let status = volume_backups::status(backups, &record, engine.volumes().claim(&record.name).backup_ns);
        Self { record, path, users, size: None, status }
    }
}

/// The volumes of this node; with `sizes`, also the bytes that they use.
pub(super) async fn load(engine: &Engine, backups: &Backups, sizes: bool) -> Vec<Volume> {
    let mut volumes = Vec::new();
    for record in engine.volumes().list() {
        let size = if sizes { engine.containers().size_of_volume(&record.name).await.ok() } else { None };
        volumes.push(Volume { size, ..Volume::new(engine, backups, record) });
    }
    volumes
}

/// A volume as in `GET /volumes/{name}`.
pub(super) fn describe(volume: &Volume) -> volume::Volume {
    let record = &volume.record;
    volume::Volume {
        name: record.name.clone(),
        driver: VOLUME_DRIVER.to_owned(),
        mountpoint: volume.path.to_string_lossy().into_owned(),
        scope: "local".to_owned(),
        created_at: clock::rfc3339(record.created_ns),
        labels: (!record.labels.is_empty()).then(|| record.labels.clone()),
        options: (!record.options.is_empty()).then(|| record.options.clone()),
        status: volume.status.clone(),
        usage_data: volume.size.map(|size| VolumeUsageData {
            size: i64::try_from(size).unwrap_or(i64::MAX),
            ref_count: i64::try_from(volume.users.len()).unwrap_or(i64::MAX),
        }),
    }
}

pub(crate) async fn list(
    State(engine): State<Engine>,
    State(backups): State<Backups>,
    params: Params,
) -> Result<SortedJson<VolumeList>, ApiError> {
    let filters = params.filters(&["name", "label", "dangling", "driver"])?;
    let unused = filters.flag("dangling")?;
    let volumes = load(&engine, &backups, false).await;
    let fits = |volume: &&Volume| {
        filters.pattern("name", &volume.record.name)
            && filters.labels("label", &volume.record.labels)
            && filters.exact("driver", VOLUME_DRIVER)
            && unused.is_none_or(|unused| unused == volume.users.is_empty())
    };
    Ok(SortedJson(VolumeList { volumes: volumes.iter().filter(fits).map(describe).collect(), warnings: None }))
}

pub(crate) async fn create(
    State(engine): State<Engine>,
    State(backups): State<Backups>,
    JsonBody(body): JsonBody<VolumeCreateRequest>,
) -> Result<(StatusCode, SortedJson<volume::Volume>), ApiError> {
    if body.cluster_volume_spec.is_some() {
        return Err(ApiError::unsupported("Skep has no support for cluster volumes"));
    }
    let volume = NewVolume {
        name: body.name.unwrap_or_default(),
        driver: body.driver.unwrap_or_default(),
        options: map_in(body.driver_opts),
        labels: map_in(body.labels),
    };
    // A request for a volume that exists succeeds, and stacks repeat it in each deployment.
    let stored = engine.volumes().find(&volume.name).map(|stored| stored.labels.clone()).unwrap_or_default();
    let checked = labels::check(Object::Volume, &volume.labels, &[&stored]);
    checked.map_err(ApiError::bad_request)?;
    // Compose may use the file of a stack on one machine.
    if labels::VOLUME_STANDBY.read(&volume.labels).is_some()
        && !volume.labels.contains_key("com.docker.compose.project")
    {
        let text = format!("the label {} has no effect on the volume of one node", labels::VOLUME_STANDBY);
        let hint = "give it to the volume in a stack file, or to the mount of a service with volume-label=";
        return Err(ApiError::bad_request(skep_common::Hinted::new(text, hint)));
    }
    let (plan, is_named) = (BackupPlan::labels(&volume.labels), !volume.name.is_empty());
    let (volumes, name) = (engine.volumes().clone(), volume.name.clone());
    tokio::task::spawn_blocking(move || volumes.require_not_retained(&name)).await??;
    let name = engine.volumes().create(volume).await?.name.clone();
    // Docker ignores the labels for a volume that exists. These ones are an order.
    if !plan.is_empty() {
        engine.volumes().set_backup_labels(&name, plan).await?;
    }
    let volume = Volume::new(&engine, &backups, engine.volumes().find(&name)?);
    if is_named {
        engine.volumes().wait_until_reported().await;
    }
    Ok((StatusCode::CREATED, SortedJson(describe(&volume))))
}

pub(crate) async fn inspect(
    State(engine): State<Engine>,
    State(backups): State<Backups>,
    Path(name): Path,
) -> Result<SortedJson<volume::Volume>, ApiError> {
    let volumes = load(&engine, &backups, false).await;
    let found = volumes.iter().find(|volume| volume.record.name == name);
    found
        .map(|volume| SortedJson(describe(volume)))
        .ok_or_else(|| ApiError::not_found(format!("get {name}: no such volume")))
}

pub(crate) async fn remove(
    State(engine): State<Engine>,
    cluster: Swarm,
    Path(name): Path,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let (volumes, owned) = (engine.volumes().clone(), name.clone());
    let has_only_retained =
        tokio::task::spawn_blocking(move || volumes.find(&owned).is_err() && volumes.has_retained_copy(&owned)).await?;
    // `kept`: the user has named this node, and so means its copy from before a move, and never the volume of another
    // node. The name of a service's directory has slashes without naming a node.
    let claim = engine.volumes().claim(&name);
    let is_primary = !has_only_retained && (claim.named || claim.has_data);
    let is_local = params.flag("kept") && !name.contains(':') && !is_primary;
    let was_forgotten = !is_local && swarm::forget(&cluster, &engine, &name).await?;
    if was_forgotten && has_only_retained {
        // That copy may be the last one.
        return Ok(StatusCode::NO_CONTENT);
    }
    if has_only_retained && claim.may_be_lost && !params.flag("force") {
        let message = format!("can't remove this retained copy of volume {name}: it may be the only copy left");
        return Err(ApiError::conflict(Hinted::new(message, "recover the volume first, or add --force")));
    }
    engine.containers().release_copy(&name);
    match engine.volumes().remove(&name).await {
        Err(Error::NoVolume(_)) if params.flag("force") => {}
        // Only the record of a missing volume is left, and ended tasks may still name it.
        Err(Error::NoVolume(_) | Error::Conflict(_)) if was_forgotten => {}
        removed => removed.map_err(|refusal| engine.containers().explain_use(&name, refusal))?,
    }
    engine.volumes().wait_until_reported().await;
    Ok(StatusCode::NO_CONTENT)
}

/// Since this version, only anonymous volumes are pruned, unless the filter `all` is set.
const ANONYMOUS_ONLY_SINCE: ApiVersion = ApiVersion(1, 42);

/// Removes volumes that no container uses. Those of services and stacks stay, also while they have no tasks. What a
/// removed service has left goes only with the filter `all`.
pub(crate) async fn prune(
    State(engine): State<Engine>,
    cluster: Swarm,
    State(backups): State<Backups>,
    State(events): State<Arc<EventHub>>,
    Extension(version): Extension<ApiVersion>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let filters = params.filters(&["label", "label!", "all"])?;
    let is_explicit = filters.has("all") && filters.any("all", |value| ["1", "true"].contains(&value));
    let all = is_explicit || version < ANONYMOUS_ONLY_SINCE;
    let volumes = load(&engine, &backups, true).await;
    let claims = swarm::claims(&cluster, &engine).await;
    if is_explicit && claims.is_none() {
        let message = "this node has not heard from a manager, so it does not know which volumes services need";
        return Err(ApiError::unavailable(Hinted::new(message, "try again later, or remove volumes by their names")));
    }
    let (mut deleted, mut freed) = (Vec::new(), 0);
    for volume in volumes {
        let (name, labels) = (&volume.record.name, &volume.record.labels);
        let is_anonymous = labels.contains_key(ANONYMOUS_LABEL);
        let is_free = match &claims {
            Some(claims) => claims.get(name).is_none_or(|claim| is_explicit && !claim.needed),
            None => is_anonymous,
        };
        if volume.users.is_empty() && (all || is_anonymous) && is_free && filters.prunes(labels) {
            match engine.volumes().remove(name).await {
                // It has got a user since it was listed, is being moved, or is gone.
                Err(Error::Conflict(_) | Error::NoVolume(_)) => continue,
                removed => removed?,
            }
            deleted.push(name.clone());
            freed += volume.size.unwrap_or(0);
        }
    }
    engine.volumes().wait_until_reported().await;
    events.pruned(EventKind::Volume, freed);
    Ok(Json(json!({ "VolumesDeleted": deleted, "SpaceReclaimed": freed })))
}
