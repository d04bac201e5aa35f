//! Resolves the image name of a service to a digest when the service is created or updated, so that all nodes run the
//! same image.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use http::{HeaderMap, StatusCode};
use skep_admission::access::repository;
use skep_common::Hinted;
use skep_common::labels::IMAGE_FOLLOW;
use skep_image::Reference;
use skep_model::service::Revision;
use skep_proto::v1;

use crate::admission;
use crate::backends::{ImageResolver, ResolvedImage};
use crate::protocol::registry_auth;
use crate::{ApiError, Swarm};

/// How the name of an image is resolved.
#[derive(Clone, Copy, Default)]
pub(crate) struct NameLookup<'a> {
    /// An unchanged name is resolved too.
    pub(crate) again: bool,
    /// No registry is asked, and a name that the managers do not know is an error.
    pub(crate) never_pull: bool,
    /// The id of the image that was built for this request. Empty: the newest image of the name counts.
    pub(crate) built_image: &'a str,
}

/// Sets the digests of the spec's image and of those that it mounts, and the credentials for the nodes. For an
/// unchanged image, they are copied from `before`, the current spec. Returns a warning if an image was not found, or
/// may not be the newest.
pub(crate) async fn resolve(
    swarm: &Swarm,
    resolver: &dyn ImageResolver,
    spec: &mut v1::ServiceSpec,
    before: Option<&v1::ServiceSpec>,
    NameLookup { again, never_pull, built_image }: NameLookup<'_>,
    headers: &HeaderMap,
) -> Result<Option<String>, ApiError> {
    let auth = registry_auth::auth(headers);
    let is_restart = before.is_some_and(|before| before.task().force_update != spec.task().force_update);
    // A restart must not undo the rollback of a stack, run a build that was never deployed, or shorten a delay.
    let forced = again || (is_restart && spec.annotations().stack().is_none() && !follows_tag(swarm, spec).await?);
    let registry_auth = admission::login(swarm, spec, before, headers)?;
    let before = before.and_then(|spec| spec.task.as_ref()?.container.as_ref());
    let Some(container) = spec.task.as_mut().and_then(|task| task.container.as_mut()) else { return Ok(None) };
    container.registry_auth.clone_from(&registry_auth);
    let lookup = NameLookup { again: forced, never_pull, built_image };
    let mut warnings: Vec<String> = Vec::new();
    warnings.extend(resolve_name(swarm, resolver, container, before, lookup, auth).await?);
    let image_of = |mount: &v1::Mount| v1::ContainerSpec {
        image: mount.source.clone(),
        image_digest: mount.image_digest.clone(),
        registry_auth: registry_auth.clone(),
        ..v1::ContainerSpec::default()
    };
    for mount in &mut container.mounts {
        // A name with placeholders is no reference before a node has expanded them.
        if mount.r#type() != v1::MountType::Image || name(&mount.source).is_none() {
            continue;
        }
        let former = before.and_then(|before| {
            before.mounts.iter().find(|former| former.r#type == mount.r#type && former.target == mount.target)
        });
        // Scaling must not replace the tasks of a service whose mount has no digest yet.
        if !forced && former == Some(&*mount) {
            continue;
        }
        let (mut image, former) = (Box::new(image_of(mount)), former.map(image_of).map(Box::new));
        let lookup = NameLookup { again: forced, ..NameLookup::default() };
        warnings.extend(resolve_name(swarm, resolver, &mut image, former.as_deref(), lookup, auth).await?);
        (mount.source, mount.image_digest) = (image.image, image.image_digest);
    }
    Ok((!warnings.is_empty()).then(|| warnings.join("; ")))
}

/// Whether the managers follow the tag of a spec's image. They do not for a build of the swarm.
async fn follows_tag(swarm: &Swarm, spec: &v1::ServiceSpec) -> Result<bool, ApiError> {
    if IMAGE_FOLLOW.read(&spec.annotations().labels).is_none() {
        return Ok(false);
    }
    let request = swarm.call(v1::GetRequest { reference: spec.task().container().image.clone() });
    Ok(!swarm.control().await?.get_image_name(request).await?.into_inner().is_built())
}

/// Refuses a stack file that pins an image and follows its tag. Each deployment would return to the pinned digest.
pub(crate) fn check_unpinned(spec: &v1::ServiceSpec) -> Result<(), ApiError> {
    if IMAGE_FOLLOW.read(&spec.annotations().labels).is_some() && spec.task().container().image.contains('@') {
        let message = format!("the image is pinned to a digest, so {IMAGE_FOLLOW} can't follow its tag");
        return Err(ApiError::bad_request(Hinted::new(message, "remove the digest or the label")));
    }
    Ok(())
}

/// Sets the digest of one image, and returns its warning. `auth`: the credentials of the request.
async fn resolve_name(
    swarm: &Swarm,
    resolver: &dyn ImageResolver,
    container: &mut v1::ContainerSpec,
    before: Option<&v1::ContainerSpec>,
    NameLookup { again, never_pull, built_image }: NameLookup<'_>,
    auth: &str,
) -> Result<Option<String>, ApiError> {
    let same = before.filter(|before| is_same_reference(&before.image, &container.image));
    let named = skep_proto::image::digest(container).is_some();
    if let Some(before) = same.filter(|before| named || !(before.image_digest.is_empty() || again)) {
        container.image.clone_from(&before.image);
        container.image_digest.clone_from(&before.image_digest);
        return Ok(None);
    }
    if named && before.is_none() {
        return Ok(None);
    }
    // Stored credentials are for the repository of the stored name.
    let has_repository = before.is_some_and(|before| repository(&before.image) == repository(&container.image));
    let auth = if has_repository { container.registry_auth.as_str() } else { auth };
    let found = if let Some(digest) = digest_of_build(swarm, &container.image, built_image).await? {
        Ok(ResolvedImage { digest, registry_failure: None })
    } else if never_pull && !named {
        Ok(without_registry(resolver, &container.image).await?)
    } else {
        resolver.digest(&container.image, auth).await
    };
    let own = same.map(|before| before.image_digest.clone()).filter(|digest| !digest.is_empty());
    let mut warning = None;
    match found {
        Ok(_) if named => {}
        Ok(ResolvedImage { digest, registry_failure }) => {
            container.image_digest = digest;
            warning = registry_failure.map(|why| unconfirmed(&container.image, &why));
        }
        // The managers did not say what the name means. Any other digest could be that of older code.
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => return Err(error),
        Err(error) => match (own.or(in_services(swarm, container).await?), error) {
            (Some(digest), why) if !named => {
                container.image_digest = digest;
                warning = Some(unconfirmed(&container.image, &why.message));
            }
            // Refuse the update before any task is stopped.
            (None, why) if named && why.status == StatusCode::NOT_FOUND => {
                return Err(ApiError::bad_request(format!("image {} does not exist: {why}", container.image)));
            }
            // The nodes would run the image that another stack builds under this name later.
            (None, why) if !named && swarm.caller.permit().is_some() => {
                return Err(admission::not_found(&container.image, &why));
            }
            // Not an error: each node resolves the name by itself.
            (_, error) => {
                tracing::info!(image = container.image, %error, "the image is not resolved");
                warning = (!named).then(|| {
                    format!(
                        "image {} was not found on a manager or in its registry; each node looks for it again",
                        container.image
                    )
                });
            }
        },
    }
    keep_notation(container, before);
    Ok(warning)
}

/// The digest of the image with this id among those that have had a name. `None`: there is no id, or the managers are
/// too old to store names.
async fn digest_of_build(swarm: &Swarm, image: &str, id: &str) -> Result<Option<String>, ApiError> {
    if id.is_empty() {
        return Ok(None);
    }
    let request = swarm.call(v1::GetRequest { reference: skep_proto::image::tagged_name(image) });
    let name = swarm.control().await?.get_image_name(request).await?.into_inner();
    let digest = name.images().find(|known| known.id == id).map(|built| built.digest.clone());
    if digest.is_none() && name.newest.is_some() {
        let message = format!("the managers have no record of build {id:.19} of image {image}");
        return Err(ApiError::bad_request(Hinted::new(message, "deploy again")));
    }
    Ok(digest)
}

async fn without_registry(resolver: &dyn ImageResolver, image: &str) -> Result<ResolvedImage, ApiError> {
    let Some(digest) = resolver.known_digest(image).await? else {
        let message = format!("no manager has image {image}, and the pull_policy is never");
        return Err(ApiError::bad_request(Hinted::new(message, "build, load or pull it on a manager")));
    };
    Ok(ResolvedImage { digest, registry_failure: None })
}

fn unconfirmed(image: &str, why: &str) -> String {
    let why = why.lines().next().unwrap_or_default();
    format!("the last known image {image} is used, because its registry does not say whether it has a newer one: {why}")
}

/// Adds the ids of the images that were built or loaded in the swarm. `docker images` shows no digest for them.
pub(crate) async fn add_ids(swarm: &Swarm, revisions: &mut [Revision]) -> Result<(), ApiError> {
    let control = swarm.control().await?;
    let mut names: BTreeMap<String, v1::ImageName> = BTreeMap::new();
    for revision in revisions {
        let container = revision.spec.as_ref().and_then(|spec| spec.task_template.as_ref()?.container_spec.as_ref());
        let image = container.and_then(|container| container.image.as_deref());
        let (Some(image), Some(digest)) = (image, &revision.image_digest) else { continue };
        let name = match names.entry(skep_proto::image::tagged_name(image)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let request = swarm.call(v1::GetRequest { reference: unknown.key().clone() });
                unknown.insert(control.get_image_name(request).await?.into_inner())
            }
        };
        revision.image_id = name.id_of(digest).filter(|id| !id.is_empty()).map(str::to_owned);
    }
    Ok(())
}

/// Keeps the current notation if the image is the same. Clients add the digest to the name only if they can resolve it,
/// and any difference in the spec would replace all tasks.
fn keep_notation(container: &mut v1::ContainerSpec, before: Option<&v1::ContainerSpec>) {
    let digest = skep_proto::image::digest(container);
    if let Some(before) = before.filter(|before| digest.is_some() && skep_proto::image::digest(before) == digest)
        && name(&before.image) == name(&container.image)
    {
        container.image.clone_from(&before.image);
        container.image_digest.clone_from(&before.image_digest);
    }
}

/// Whether two texts differ only in their notation. The `docker` client adds `:latest` in each update, also when it
/// scales.
fn is_same_reference(one: &str, other: &str) -> bool {
    let parsed = |image| Reference::parse(image).ok().map(Reference::or_latest);
    one == other || parsed(one).is_some_and(|one| Some(one) == parsed(other))
}

fn name(image: &str) -> Option<Reference> {
    Reference::parse(image).ok().map(|name| name.without_digest().or_latest())
}

/// Finds the digest that another service uses for the same image name, or confirms the digest in the name: nodes have
/// that image. The most recently updated service has precedence.
async fn in_services(swarm: &Swarm, wanted: &v1::ContainerSpec) -> Result<Option<String>, ApiError> {
    let listed = swarm.control().await?.list_services(swarm.call(v1::ListServicesRequest {})).await?.into_inner();
    let mut services: Vec<_> = listed.services.into_iter().filter_map(|view| view.service).collect();
    services.sort_by_key(|service| std::cmp::Reverse(service.meta.map_or(0, |meta| meta.updated_ns)));
    let containers = services.iter().filter_map(|service| service.spec().task().container.as_ref());
    Ok(known(wanted, containers))
}

fn known<'a>(
    wanted: &v1::ContainerSpec,
    mut containers: impl Iterator<Item = &'a v1::ContainerSpec>,
) -> Option<String> {
    let (digest, wanted) = (skep_proto::image::digest(wanted), name(&wanted.image)?);
    containers.find_map(|container| {
        let of_service = skep_proto::image::digest(container)?;
        let same =
            digest.map_or_else(|| name(&container.image).as_ref() == Some(&wanted), |digest| digest == of_service);
        same.then(|| of_service.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_image_keeps_its_notation() {
        let container = |image: &str, digest: &str| v1::ContainerSpec {
            image: image.to_owned(),
            image_digest: digest.to_owned(),
            ..v1::ContainerSpec::default()
        };
        let (first, second) = (format!("sha256:{:064}", 1), format!("sha256:{:064}", 2));
        let pinned = container(&format!("web:latest@{first}"), "");
        for (image, digest, same) in [
            ("web", first.as_str(), true),
            ("web:latest", &first, true),
            ("web:latest", &second, false),
            ("web:latest", "", false),
            ("web:2", &first, false),
        ] {
            let mut now = container(image, digest);
            keep_notation(&mut now, Some(&pinned));
            assert_eq!(now == pinned, same, "{image} {digest}");
        }
    }

    #[test]
    fn names_resolve_to_the_digests_of_other_services() {
        let container = |image: &str, digest: &str| v1::ContainerSpec {
            image: image.to_owned(),
            image_digest: digest.to_owned(),
            ..v1::ContainerSpec::default()
        };
        let digest = |number: u8| format!("sha256:{number:064}");
        let pinned = format!("docker.io/library/db:2@{}", digest(2));
        let services = [container("other", ""), container("web:latest", &digest(1)), container(&pinned, "")];
        for (image, expected) in [
            ("web", Some(digest(1))),
            ("web:2", None),
            ("other", None),
            ("db:2", Some(digest(2))),
            (&format!("any@{}", digest(1)), Some(digest(1))),
            (&format!("web@{}", digest(3)), None),
        ] {
            assert_eq!(known(&container(image, ""), services.iter()), expected, "{image}");
        }
    }
}
