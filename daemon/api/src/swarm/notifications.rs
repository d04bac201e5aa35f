//! `/notifications`.

use axum::Json;
use http::StatusCode;
use skep_model::conditions::Severity;
use skep_model::notifications::{NewNotificationTarget, NotificationTarget, NotificationType};
use skep_proto::v1::{self, NotificationFormat};

use super::conditions::severity_out;
use crate::protocol::body::JsonBody;
use crate::protocol::clock::rfc3339;
use crate::protocol::params::Path;
use crate::{ApiError, Swarm};

/// Lists the notification targets, without their URLs.
#[cfg_attr(test, utoipa::path(
    get, path = "/notifications", operation_id = "NotificationTargetList",
    responses((status = 200, description = "The targets, by name.", body = Vec<NotificationTarget>)),
))]
pub(crate) async fn list(swarm: Swarm) -> Result<Json<Vec<NotificationTarget>>, ApiError> {
    let views = swarm.control().await?.list_notification_targets(swarm.call(v1::Empty {})).await?.into_inner();
    Ok(Json(views.targets.into_iter().map(target_out).collect()))
}

/// Adds a target for notifications about problems and failed deployments.
#[cfg_attr(test, utoipa::path(
    post, path = "/notifications", operation_id = "NotificationTargetAdd", request_body = NewNotificationTarget,
    responses((status = 204, description = "The target is stored. Nothing was sent to it yet.")),
))]
pub(crate) async fn add(swarm: Swarm, JsonBody(new): JsonBody<NewNotificationTarget>) -> Result<StatusCode, ApiError> {
    let format = match new.kind {
        NotificationType::Webhook => NotificationFormat::Webhook,
        NotificationType::Slack => NotificationFormat::Slack,
        NotificationType::Discord => NotificationFormat::Discord,
        NotificationType::Ntfy => NotificationFormat::Ntfy,
    };
    let severity = match new.severity {
        Severity::Notice => v1::Severity::Notice,
        Severity::Warning => v1::Severity::Warning,
        Severity::Critical => v1::Severity::Critical,
    };
    // A user who swaps the arguments gives the address as the name, which errors and the audit log would show.
    if new.name.contains('/') {
        return Err(ApiError::bad_request(
            "Name: use only letters, digits, - and _; did you swap the name and the URL?",
        ));
    }
    swarm.caller.note_object(&new.name, None);
    let (id, url, format, severity) = (new.name, new.url, format.into(), severity.into());
    let target = v1::NotificationTarget { id, url, format, severity, ..v1::NotificationTarget::default() };
    swarm.control().await?.add_notification_target(swarm.call(target)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes a notification target and its queued messages.
#[cfg_attr(test, utoipa::path(
    delete, path = "/notifications/{name}", operation_id = "NotificationTargetRemove",
    responses((status = 204, description = "The target is removed.")),
))]
pub(crate) async fn remove(swarm: Swarm, Path(reference): Path) -> Result<StatusCode, ApiError> {
    let request = swarm.call(v1::GetRequest { reference });
    swarm.control().await?.remove_notification_target(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Sends a test message to a notification target.
#[cfg_attr(test, utoipa::path(
    post, path = "/notifications/{name}/test", operation_id = "NotificationTargetTest",
    responses((status = 204, description = "The target has accepted the message.")),
))]
pub(crate) async fn test(swarm: Swarm, Path(reference): Path) -> Result<StatusCode, ApiError> {
    let request = swarm.call(v1::GetRequest { reference });
    swarm.control().await?.test_notification_target(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn target_out(view: v1::NotificationTargetView) -> NotificationTarget {
    let kind = match view.format() {
        NotificationFormat::Webhook => NotificationType::Webhook,
        NotificationFormat::Slack => NotificationType::Slack,
        NotificationFormat::Discord => NotificationType::Discord,
        NotificationFormat::Ntfy => NotificationType::Ntfy,
    };
    let severity = severity_out(view.severity());
    let v1::DeliveryStatus { delivered_ns, error, dropped, .. } = view.status.unwrap_or_default();
    let delivered_at = (delivered_ns != 0).then(|| rfc3339(delivered_ns));
    NotificationTarget { name: view.name, kind, severity, waiting: view.waiting, dropped, delivered_at, error }
}
