//! Checks what a limited caller names before this node contacts a registry or a server for it.

use std::collections::BTreeSet;

use http::HeaderMap;
use skep_admission::access::{Denial, ImageSource, Permit, grants};
use skep_common::Hinted;
use skep_domain::tags::registry_host;
use skep_proto::v1::{GrantKind, ServiceSpec};

use crate::backends::ImageResolver;
use crate::protocol::registry_auth;
use crate::{ApiError, Swarm};

/// Completes and checks the specification in a request. `before`: the current one.
pub(crate) async fn service(
    swarm: &Swarm,
    resolver: &dyn ImageResolver,
    spec: &mut ServiceSpec,
    before: Option<&ServiceSpec>,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    let Some(permit) = swarm.caller.permit() else { return Ok(()) };
    permit.complete(spec);
    permit.check_service(spec)?;
    let auth = login(swarm, spec, before, headers)?;
    for wanted in skep_proto::image::all(spec.task().container()) {
        image(
            permit,
            resolver,
            spec.annotations().stack().unwrap_or_default(),
            &wanted.image,
            resolver.confirm(&wanted.image, &auth),
        )
        .await?;
    }
    Ok(())
}

/// The login for the images of a specification: that of the request, or else the one that is stored in `before`.
pub(crate) fn login(
    swarm: &Swarm,
    spec: &ServiceSpec,
    before: Option<&ServiceSpec>,
    headers: &HeaderMap,
) -> Result<String, ApiError> {
    if !registry_auth::credentials(headers)?.is_empty() {
        return Ok(registry_auth::auth(headers).to_owned());
    }
    // A limited caller must not send the login of another user to its own registry, nor pull other images with it.
    let inherited =
        before.filter(|before| swarm.caller.permit().is_none() || repositories(spec).is_subset(&repositories(before)));
    Ok(inherited.map(|before| before.task().container().registry_auth.clone()).unwrap_or_default())
}

/// The names of a service's image and of those that it mounts, without tags.
fn repositories(spec: &ServiceSpec) -> BTreeSet<String> {
    let images = skep_proto::image::all(spec.task().container());
    images.iter().map(|image| skep_admission::access::repository(&image.image)).collect()
}

/// The refusal of an image that neither the swarm nor its registry has.
pub(crate) fn not_found(image: &str, why: &ApiError) -> ApiError {
    let why = why.message.lines().next().unwrap_or_default();
    ApiError::bad_request(Hinted::new(
        format!("image {image} was not found: {why}"),
        "build or push it first; for a private registry, log in and use --with-registry-auth",
    ))
}

/// Checks an image for a stack. `confirm` asks its registry with the caller's credentials, if that is needed.
pub(crate) async fn image(
    permit: &Permit,
    resolver: &dyn ImageResolver,
    stack: &str,
    name: &str,
    confirm: impl Future<Output = Result<(), ApiError>>,
) -> Result<(), ApiError> {
    let source = permit.check_image(stack, name)?;
    if source != ImageSource::Trusted
        && !permit.is_image_granted(stack, name)
        && registry_host(name).is_some()
        && resolver.is_registry_closed(name).await
    {
        return Err(grants::missing(stack, GrantKind::Image, &skep_admission::access::repository(name)).into());
    }
    if source == ImageSource::Unconfirmed
        && let Err(error) = confirm.await
    {
        let why = error.message.lines().next().unwrap_or_default();
        return Err(Denial::Forbidden(Hinted::new(
            format!("access to image {name} can't be verified with its registry: {why}"),
            "log in, and use --with-registry-auth",
        ))
        .into());
    }
    Ok(())
}

/// Refuses a login at a registry without a grant, if that is on a node.
pub(crate) async fn registry(permit: &Permit, resolver: &dyn ImageResolver, registry: &str) -> Result<(), ApiError> {
    if !resolver.is_registry_closed(registry).await {
        return Ok(());
    }
    let stack = permit.rights().stacks.first().map_or("STACK", String::as_str);
    Err(grants::missing(stack, GrantKind::Image, &format!("{registry:.253}/NAME")).into())
}

/// Checks an image for a request that names no stack.
pub(crate) async fn image_of_any_stack(
    permit: &Permit,
    resolver: &dyn ImageResolver,
    name: &str,
    auth: &str,
) -> Result<(), ApiError> {
    let stack = permit
        .rights()
        .stacks
        .iter()
        .find(|stack| permit.check_image(stack, name).is_ok())
        .or(permit.rights().stacks.first());
    image(permit, resolver, stack.map_or("", String::as_str), name, resolver.confirm(name, auth)).await
}
