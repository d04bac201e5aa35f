//! `/certificate`: the certificate with which this node proves to the others who it is. Only Skep has this request.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use http::Uri;
use skep_model::swarm::NodeCertificate;

use crate::ApiError;
use crate::backends::NodeInfo;
use crate::protocol::clock::rfc3339;
use crate::protocol::query::take_filter;

/// Returns the expiry date of the node's swarm certificate.
#[cfg_attr(test, utoipa::path(
    get, path = "/certificate", operation_id = "CertificateInspect",
    responses((status = 200, description = "The certificate.", body = NodeCertificate)),
))]
pub(crate) async fn inspect(
    State(node): State<Arc<dyn NodeInfo>>,
    uri: Uri,
) -> Result<Json<NodeCertificate>, ApiError> {
    // A manager has removed this filter.
    if take_filter(&uri, "node").is_some() {
        return Err(ApiError::only_managers_forward());
    }
    let expiry = node.facts().await.swarm.certificate_expiry;
    let expiry = expiry.ok_or_else(|| ApiError::unavailable("this node is not a member of a swarm"))?;
    Ok(Json(NodeCertificate { expires_at: rfc3339(expiry.as_ns()) }))
}
