//! Jobs: what clients, quotas and deployments need to know about their runs.

use skep_proto::v1::service_spec::Mode;
use skep_proto::v1::{Service, ServiceSpec};

/// Whether the job is scaled to 0, so that no run starts.
pub fn is_paused(service: &Service) -> bool {
    matches!(service.spec().mode, Some(Mode::ReplicatedJob(job)) if job.total_completions == 0)
}

/// Maximum number of runs at the same time. More show that the job takes longer than the time between its runs.
pub const MAX_RUNNING: usize = 10;

/// Whether the service is a job without a schedule.
pub fn runs_once(spec: &ServiceSpec) -> bool {
    spec.is_job() && skep_common::labels::ServiceSettings::read(&spec.annotations().labels).schedule.is_none()
}
