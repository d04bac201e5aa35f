//! Gives each digest one attempt. An attempt does not count if it fails before the image could run.

use std::time::Duration;

use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{DeploymentResult, FollowedTag, Service, ServiceSpec, Stack};

/// The most digests that a service remembers as used. A tag rarely returns to an older one.
const MAX_USED: usize = 20;
/// The shortest pause after an attempt that does not count. A registry may have refused a pull for its rate limit.
const MIN_RETRY_PAUSE: Duration = Duration::from_mins(15);

/// When the digest of a tag is deployed. The pauses between attempts double, because a node may never get the image.
pub fn due_at(tag: &FollowedTag, delay: Duration) -> UnixTime {
    let (first, untried) = (UnixTime::from_ns(tag.seen_ns) + delay, UnixTime::from_ns(tag.untried_ns));
    first.max(untried + untried.since(first).max(MIN_RETRY_PAUSE))
}

/// Whether the digest of a tag has had its attempt in a service.
pub fn is_used(service: &Service, tag: &FollowedTag) -> bool {
    tag.used_digests.contains(&tag.digest) || has_had(service, tag)
}

/// Whether the last attempt was an automatic revision that does not count. One that a user's change has ended counts
/// for the services that it has reached.
pub fn is_untried(stack: &Stack, service: &Service, tag: &FollowedTag) -> bool {
    let automatic = stack.deployment(tag.stack_revision).filter(|deployment| deployment.is_untried);
    automatic.is_some_and(|deployment| deployment.result() != DeploymentResult::Replaced || !has_had(service, tag))
}

/// Whether the service has had the digest of its tag. Revisions before the last digest of the managers do not count:
/// the service has worked with the one that they have replaced, so the tag may return to it.
fn has_had(service: &Service, tag: &FollowedTag) -> bool {
    let present = service.spec.iter().filter(|_| service.revision >= tag.revision);
    let later = service.history.iter().filter(|earlier| earlier.revision >= tag.revision);
    let mut specs = present.chain(later.flat_map(|earlier| &earlier.spec));
    specs.any(|spec| has_digest(spec, &tag.digest))
}

/// Remembers the digest of a tag for longer than the history of the service does.
pub fn mark_used(tag: &mut FollowedTag) {
    if !tag.used_digests.contains(&tag.digest) {
        tag.used_digests.insert(0, tag.digest.clone());
        tag.used_digests.truncate(MAX_USED);
    }
}

/// The record of a service whose next revision has the digest of its tag. `stack_revision`: 0 for an update.
pub fn begin(service: &Service, mut tag: FollowedTag, stack_revision: u64) -> FollowedTag {
    tag.used_digests.retain(|used| !has_digest(service.spec(), used));
    mark_used(&mut tag);
    FollowedTag { refusal: String::new(), revision: service.revision + 1, stack_revision, ..tag }
}

/// Forgets the last attempt, so that the digest is deployed again after a pause.
pub fn cancel(service: &Service, tag: &mut FollowedTag, now: UnixTime) {
    tag.used_digests.retain(|used| *used != tag.digest);
    (tag.revision, tag.stack_revision) = (service.revision + 1, 0);
    (tag.moving_ns, tag.untried_ns) = (tag.seen_ns, now.as_ns());
}

/// The record of a service whose rollout fails because a node does not get the image.
pub fn after_missing_image(service: &Service, now: UnixTime) -> Option<Box<FollowedTag>> {
    let mut tag = service.followed_tag.clone()?;
    if service.undoes_failure && has_digest(service.spec(), &tag.digest) {
        cancel(service, &mut tag, now);
    }
    Some(tag)
}

/// Whether a specification pins its image to this digest.
pub fn has_digest(spec: &ServiceSpec, digest: &str) -> bool {
    image::digest(spec.task().container()) == Some(digest)
}
