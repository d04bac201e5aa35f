//! Validates the settings for autoscaling, and keeps the number of replicas that it has chosen.

use skep_common::Hinted;
use skep_common::labels::{HTTP, REPLICAS, SCALE_ON};
use skep_domain::autoscaling::{MAX_PERCENT_OF_LIMIT, cpu_limit};
use skep_proto::v1::{Service, ServiceSpec};

use super::error::{Error, invalid};

/// Replaces the requested number of replicas, so that no deployment or rollback takes tasks from a service under load.
pub(super) fn apply(spec: &mut ServiceSpec, old: Option<&Service>) -> Result<(), Error> {
    let Some(scaling) = spec.autoscaling() else { return Ok(()) };
    let refuse = |why: String, hint: String| Err(invalid("Labels", Hinted::new(why, hint)));
    if spec.replicas().is_none() {
        return refuse(format!("{REPLICAS}: only replicated services scale"), "use the mode replicated".to_owned());
    }
    if scaling.goals.requests.is_some() && spec.task_http_port().is_none() {
        let why = format!("{SCALE_ON}: only the requests to host names are counted");
        return refuse(why, format!("add the label {HTTP}, or scale on cpu"));
    }
    if cpu_limit(spec).is_some() && scaling.goals.cpu.is_some_and(|percent| percent.get() > MAX_PERCENT_OF_LIMIT) {
        let why = format!("{SCALE_ON}: a task can't exceed its CPU limit, so the service would never grow");
        return refuse(why, format!("use at most cpu={MAX_PERCENT_OF_LIMIT}"));
    }
    spec.set_replicas(scaling.range.nearest(old.and_then(|old| old.spec().replicas()).unwrap_or(0)));
    Ok(())
}

/// Tells the author of an update that its number of replicas has no effect.
pub fn warning(requested: &ServiceSpec, old: &ServiceSpec) -> Option<String> {
    let range = requested.autoscaling()?.range;
    let replicas = requested.replicas().filter(|_| requested.replicas() != old.replicas())?;
    Some(format!(
        "Mode.Replicated.Replicas: {replicas} is ignored, because autoscaling chooses from {range}; for a fixed number, use \
         \"skep service scale\""
    ))
}
