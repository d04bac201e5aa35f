//! `/conditions`, and the failures of services. The managers derive both; this module only converts them.

use axum::Json;
use skep_model::conditions::{
    Condition, ConditionObject, HealthQuery, HealthReport, ObjectState, Severity, SubjectKind, SwarmTotals, TaskFailure,
};
use skep_proto::v1;

use crate::protocol::clock::rfc3339;
use crate::protocol::params::{Params, Path};
use crate::{ApiError, Swarm};

/// Lists the problems of the swarm, root causes first. Works even if the managers have lost their quorum.
#[cfg_attr(test, utoipa::path(
    get, path = "/conditions", operation_id = "ConditionList",
    params(HealthQuery),
    responses((status = 200, description = "The conditions, also if the swarm is not healthy.", body = HealthReport)),
))]
pub(crate) async fn list(swarm: Swarm, params: Params) -> Result<Json<HealthReport>, ApiError> {
    let HealthQuery { name } = params.read()?;
    let request = v1::HealthRequest { reference: name.clone() };
    let report = match swarm.control().await?.get_health(swarm.call(request)).await {
        // The same for objects that are missing and for those of other stacks.
        Err(status)
            if swarm.caller.permit().is_some()
                && matches!(status.code(), tonic::Code::NotFound | tonic::Code::InvalidArgument) =>
        {
            return Err(ApiError::not_found(format!("no such node, service, stack or volume: {name}")));
        }
        report => report?.into_inner(),
    };
    let v1::SwarmTotals { nodes, managers, services, running_tasks } = report.totals.unwrap_or_default();
    let selected = report.selected.into_iter().map(|v1::ObjectState { subject, state, tasks }| ObjectState {
        object: object_out(subject),
        state,
        tasks,
    });
    Ok(Json(HealthReport {
        healthy: report.conditions.iter().all(|condition| condition.severity() == v1::Severity::Notice),
        current: report.current,
        conditions: report.conditions.into_iter().map(condition_out).collect(),
        omitted: report.omitted,
        totals: SwarmTotals { nodes, managers, services, running_tasks },
        spare_managers: report.spare_managers,
        selected: selected.collect(),
        last_failure: report.last_failure.map(failure_out),
    }))
}

/// Lists the recent task failures of a service, with their last log lines. For a removed service, use its name.
#[cfg_attr(test, utoipa::path(
    get, path = "/services/{id}/failures", operation_id = "ServiceFailures",
    responses((status = 200, description = "At most ten failures, the newest first.", body = Vec<TaskFailure>)),
))]
pub(crate) async fn failures(swarm: Swarm, Path(reference): Path) -> Result<Json<Vec<TaskFailure>>, ApiError> {
    let request = v1::GetRequest { reference };
    let list = swarm.control().await?.get_service_failures(swarm.call(request)).await?.into_inner();
    Ok(Json(list.failures.into_iter().map(failure_out).collect()))
}

pub(super) fn severity_out(severity: v1::Severity) -> Severity {
    match severity {
        v1::Severity::Notice => Severity::Notice,
        v1::Severity::Warning => Severity::Warning,
        v1::Severity::Critical => Severity::Critical,
    }
}

fn condition_out(condition: v1::Condition) -> Condition {
    let severity = severity_out(condition.severity());
    Condition {
        kind: skep_domain::text::kind_name(condition.kind()).as_str().into(),
        object: object_out(condition.subject),
        severity,
        since: (condition.since_ns != 0).then(|| rfc3339(condition.since_ns)),
        message: condition.message,
        hint: condition.hint,
        cause: condition.cause,
    }
}

fn object_out(subject: Option<v1::ConditionSubject>) -> ConditionObject {
    let subject = subject.unwrap_or_default();
    let kind = match subject.kind() {
        v1::SubjectKind::Swarm => SubjectKind::Swarm,
        v1::SubjectKind::Node => SubjectKind::Node,
        v1::SubjectKind::Volume => SubjectKind::Volume,
        v1::SubjectKind::Service => SubjectKind::Service,
        v1::SubjectKind::Stack => SubjectKind::Stack,
    };
    ConditionObject { kind, id: subject.id, name: subject.name, stack: subject.stack }
}

fn failure_out(failure: v1::TaskFailure) -> TaskFailure {
    TaskFailure {
        at: rfc3339(failure.at_ns),
        service: failure.service_name,
        task: failure.task_name,
        task_id: failure.task_id,
        node: failure.node_name,
        node_id: failure.node_id,
        image: failure.image,
        exit_code: failure.exit_code,
        out_of_memory: failure.out_of_memory,
        error: failure.error,
        output: failure.output.lines().map(str::to_owned).collect(),
    }
}

#[cfg(test)]
mod tests {
    use skep_model::conditions::ConditionKind;

    use super::*;

    #[test]
    fn clients_know_each_kind_of_condition_and_show_later_ones() {
        for kind in (0..1000).filter_map(|number| v1::ConditionKind::try_from(number).ok()) {
            let converted = condition_out(v1::Condition { kind: kind.into(), ..v1::Condition::default() }).kind;
            assert_eq!(format!("{converted:?}"), format!("{kind:?}"));
        }
        assert_eq!(ConditionKind::from("on-fire").to_string(), "on-fire");
    }
}
