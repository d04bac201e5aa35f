//! Converts the runs of jobs with a schedule.

use bollard_stubs::models;
use serde_json::{Value, json};
use skep_common::labels::{SCHEDULE, TIME_ZONE};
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
pub fn out(service: &v1::Service) -> Value {
    let runs = service.runs().runs.iter().map(|run| {
        json!({
            "Number": run.number, "State": word(run.state()), "DueAt": time(run.due_ns), "StartedAt": time(run.started_ns),
            "EndedAt": time(run.ended_ns), "ExitCode": run.exit_code, "Message": run.message, "TaskID": run.task_id,
            "Count": run.count,
        })
    });
    let next_ns = if skep_plan::orchestrate::runs::is_paused(service) { 0 } else { service.runs().next_ns };
    json!({
        "Schedule": SCHEDULE.text(service.labels()), "TimeZone": TIME_ZONE.read(service.labels()).to_string(),
        "NextRun": time(next_ns), "Runs": runs.collect::<Vec<_>>(),
    })
}

fn word(state: v1::JobRunState) -> &'static str {
    match state {
        v1::JobRunState::Running => "running",
        v1::JobRunState::Succeeded => "succeeded",
        v1::JobRunState::Failed => "failed",
        v1::JobRunState::Replaced => "replaced",
        v1::JobRunState::Skipped => "skipped",
        v1::JobRunState::Missed => "missed",
    }
}
