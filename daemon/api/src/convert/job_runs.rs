//! Converts the runs of jobs with a schedule.

use bollard_stubs::models;
use skep_common::labels::{SCHEDULE, TIME_ZONE};
use skep_model::service::{JobRun, JobRunState, JobRuns};
use skep_proto::v1;

use crate::protocol::clock::rfc3339;

/// Formats a time. Returns `None` for zero, which means that there is no time.
fn time(ns: i64) -> Option<String> {
    (ns != 0).then(|| rfc3339(ns))
}

/// The status of a job, as Docker has it: its last run.
pub(super) fn status(service: &v1::Service) -> models::ServiceJobStatus {
    let runs = service.runs();
    let last = runs.runs.iter().find(|run| run.number != 0);
    let (iteration, at_ns) = match (&service.runs, last) {
        (None, _) => (service.spec_version, service.spec_ns),
        (Some(runs), last) => (runs.number, last.map_or(0, |run| run.started_ns)),
    };
    models::ServiceJobStatus {
        job_iteration: Some(models::ObjectVersion { index: Some(iteration) }),
        last_execution: time(at_ns),
    }
}

/// The schedule of a service with its runs, the newest first.
pub(crate) fn out(service: &v1::Service) -> JobRuns {
    let runs = service.runs().runs.iter().map(|run| JobRun {
        number: run.number,
        state: state_out(run.state()),
        due_at: time(run.due_ns),
        started_at: time(run.started_ns),
        ended_at: time(run.ended_ns),
        exit_code: run.exit_code,
        message: run.message.clone(),
        task_id: run.task_id.clone(),
        count: run.count,
    });
    let next_ns = if skep_domain::services::jobs::is_paused(service) { 0 } else { service.runs().next_ns };
    JobRuns {
        schedule: SCHEDULE.text(service.labels()).map(str::to_owned),
        time_zone: TIME_ZONE.read(service.labels()).to_string(),
        next_run: time(next_ns),
        runs: runs.collect(),
    }
}

fn state_out(state: v1::JobRunState) -> JobRunState {
    match state {
        v1::JobRunState::Running => JobRunState::Running,
        v1::JobRunState::Succeeded => JobRunState::Succeeded,
        v1::JobRunState::Failed => JobRunState::Failed,
        v1::JobRunState::Replaced => JobRunState::Replaced,
        v1::JobRunState::Skipped => JobRunState::Skipped,
        v1::JobRunState::Missed => JobRunState::Missed,
    }
}
