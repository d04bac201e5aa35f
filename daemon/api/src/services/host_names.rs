//! `/routes`: the host names of services, their certificates, and their common settings. This module only converts.

use axum::Json;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::StatusCode;
use skep_common::Hinted;
use skep_model::routes::{CertificateSource, ExternalAccount, HttpRoute, LocalCa, RouteCertificate, RouteSettings};
use skep_proto::v1;

use crate::protocol::body::JsonBody;
use crate::protocol::clock::rfc3339;
use crate::protocol::params::Path;
use crate::{ApiError, Swarm};

/// Lists the host names of services, with their certificates.
#[cfg_attr(test, utoipa::path(
    get, path = "/routes", operation_id = "RouteList",
    responses((status = 200, description = "The routes, by host name.", body = Vec<HttpRoute>)),
))]
pub(crate) async fn list(swarm: Swarm) -> Result<Json<Vec<HttpRoute>>, ApiError> {
    let list = swarm.control().await?.list_routes(swarm.call(v1::Empty {})).await?.into_inner();
    Ok(Json(list.routes.into_iter().map(route_out).collect()))
}

/// Returns the certificate of the local CA, which is created for the first local host name, such as `shop.test`.
#[cfg_attr(test, utoipa::path(
    get, path = "/routes/ca", operation_id = "RouteCa",
    responses((status = 200, description = "The certificate.", body = LocalCa)),
))]
pub(crate) async fn local_ca(swarm: Swarm) -> Result<Json<LocalCa>, ApiError> {
    let certificate = view(&swarm).await?.local_ca_pem;
    if certificate.is_empty() {
        let hint = "it is created when a service gets a name such as shop.test";
        return Err(ApiError::not_found(Hinted::new("this swarm has no local CA yet", hint)));
    }
    Ok(Json(LocalCa { certificate }))
}

/// Returns the router settings.
#[cfg_attr(test, utoipa::path(
    get, path = "/routes/settings", operation_id = "RouteSettings",
    responses((status = 200, description = "The settings, without keys.", body = RouteSettings)),
))]
pub(crate) async fn settings(swarm: Swarm) -> Result<Json<RouteSettings>, ApiError> {
    let view = view(&swarm).await?;
    let v1::RoutingSettings { acme, router, labelled_nodes_only } = view.settings.unwrap_or_default();
    let (acme, router) = (acme.unwrap_or_default(), router.unwrap_or_default());
    Ok(Json(RouteSettings {
        acme_directory: Some(acme.directory),
        acme_email: Some(acme.email),
        acme_roots: Some(acme.roots_pem),
        external_account: (!acme.eab_key_id.is_empty())
            .then_some(ExternalAccount { key_id: acme.eab_key_id, key: String::new() }),
        trusted_proxies: Some(router.trusted_proxies),
        access_log: Some(router.access_log),
        labelled_nodes_only: Some(labelled_nodes_only),
        floating_ip: Some(view.floating_ip),
        floating_node: Some(view.floating_node),
    }))
}

/// Changes the router settings. If the ACME directory changes, all host names get new certificates.
#[cfg_attr(test, utoipa::path(
    post, path = "/routes/settings", operation_id = "RouteSettingsUpdate", request_body = RouteSettings,
    responses((status = 204, description = "The settings are stored.")),
))]
pub(crate) async fn update_settings(
    swarm: Swarm,
    JsonBody(change): JsonBody<RouteSettings>,
) -> Result<StatusCode, ApiError> {
    let key = change.external_account.as_ref().map_or("", |account| account.key.trim_end_matches('='));
    let key = URL_SAFE_NO_PAD
        .decode(key)
        .map_err(|_| ApiError::bad_request("the key of the external account is not base64url"))?;
    let request = v1::UpdateRoutingRequest {
        acme_directory: change.acme_directory,
        acme_email: change.acme_email,
        acme_roots_pem: change.acme_roots,
        eab_key_id: change.external_account.map(|account| account.key_id),
        eab_key: key.into(),
        trusted_proxies: change.trusted_proxies.map(|subnets| v1::TrustedProxies { subnets }),
        access_log: change.access_log,
        labelled_nodes_only: change.labelled_nodes_only,
        floating_ip: change.floating_ip,
    };
    swarm.control().await?.update_routing(swarm.call(request)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Requests a certificate for a host name now, if the rate limits of the CA allow it.
#[cfg_attr(test, utoipa::path(
    post, path = "/routes/{name}/renew", operation_id = "RouteRenew",
    responses((status = 202, description = "The order begins. The list of routes shows its result.")),
))]
pub(crate) async fn renew(swarm: Swarm, Path(reference): Path) -> Result<StatusCode, ApiError> {
    swarm.control().await?.renew_host_certificate(swarm.call(v1::GetRequest { reference })).await?;
    Ok(StatusCode::ACCEPTED)
}

async fn view(swarm: &Swarm) -> Result<v1::RoutingView, ApiError> {
    Ok(swarm.control().await?.get_routing(swarm.call(v1::Empty {})).await?.into_inner())
}

fn route_out(route: v1::RouteView) -> HttpRoute {
    let time = |ns| (ns != 0).then(|| rfc3339(ns));
    let source = match route.source() {
        v1::CertificateSource::None => None,
        v1::CertificateSource::Local => Some(CertificateSource::Local),
        v1::CertificateSource::Acme => Some(CertificateSource::Acme),
        v1::CertificateSource::Secret => Some(CertificateSource::Secret),
    };
    HttpRoute {
        url: route.url,
        host: route.host,
        redirects_to: Some(route.redirects_to).filter(|url| !url.is_empty()),
        service: route.service,
        service_id: route.service_id,
        stack: route.stack,
        ready_tasks: route.ready_tasks,
        certificate: source.map(|source| RouteCertificate {
            source,
            issuer: route.issuer,
            expires_at: time(route.expires_ns),
            renews_at: time(route.renew_ns),
            ordering: route.ordering,
        }),
        problems: route.problems,
    }
}
