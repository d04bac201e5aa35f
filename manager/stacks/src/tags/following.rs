//! The services that follow their tags, and what the last poll means for each.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use skep_domain::rollout::{self, Rollout};
use skep_domain::services::target::tasks_to_replace;
use skep_domain::tags::{TagQuery, attempts, registry};
use skep_proto::id::{ImageNameId, StackId};
use skep_proto::image;
use skep_proto::time::UnixTime;
use skep_proto::v1::{FollowedTag, Service, Stack};
use skep_state::State;

use crate::stack::queue::{self, AutomaticUpdate, WaitReason};
use crate::stack::{StackState, missing_services, state_of};

/// What the digest of a tag means for a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagStatus {
    /// The name means a build of the swarm. An image with that name in a registry may be a stranger's.
    Built,
    /// The service has the digest, or no poll has succeeded yet.
    Unchanged,
    /// The digest has failed, or a user has replaced it: in this service, or in another one of its stack.
    Used,
    /// The digest is deployed from this time on.
    Waiting(UnixTime),
}

/// A service that follows its tag.
pub struct FollowingService<'a> {
    /// The service with the label.
    pub service: &'a Arc<Service>,
    /// How long a new digest waits before it is deployed.
    pub delay: Duration,
    /// What is known about its present tag.
    pub tag: FollowedTag,
    /// What the last poll means for the service.
    pub status: TagStatus,
}

/// All services that follow their tags.
pub fn all(state: &State) -> impl Iterator<Item = FollowingService<'_>> {
    let mut all: Vec<_> =
        state.following_services().filter_map(|service| FollowingService::of(state, service)).collect();
    // A service with a longer delay would otherwise run the stack's jobs with that digest again.
    let key = |following: &FollowingService<'_>| {
        (following.stack().to_owned(), following.tag.image.clone(), following.tag.digest.clone())
    };
    let used: BTreeSet<_> = all
        .iter()
        .filter(|following| following.status == TagStatus::Used && !following.stack().is_empty())
        .map(key)
        .collect();
    for following in &mut all {
        if matches!(following.status, TagStatus::Waiting(_)) && used.contains(&key(following)) {
            following.status = TagStatus::Used;
        }
    }
    all.into_iter()
}

impl<'a> FollowingService<'a> {
    fn of(state: &State, service: &'a Arc<Service>) -> Option<Self> {
        let delay = state.settings(service).image_delay.filter(|_| !service.is_job())?;
        let image = image::tagged_name(&service.spec().task().container().image);
        let name = state.image_name(ImageNameId::new(&image));
        let mut tag = service.followed_tag.as_deref().cloned().unwrap_or_default();
        if registry(&tag.image) != registry(&image) {
            (tag.error, tag.retry_ns) = (String::new(), 0);
        }
        if tag.image != image {
            (tag.image, tag.digest) = (image, String::new());
        }
        let status = if name.is_some_and(|name| name.is_built()) {
            TagStatus::Built
        } else if tag.digest.is_empty() || attempts::has_digest(service.spec(), &tag.digest) {
            TagStatus::Unchanged
        } else if attempts::is_used(service, &tag) {
            TagStatus::Used
        } else {
            TagStatus::Waiting(attempts::due_at(&tag, delay))
        };
        Some(Self { service, delay, tag, status })
    }

    /// The name in its stack label; empty: it has none.
    pub(super) fn stack(&self) -> &str {
        self.service.spec().annotations().stack().unwrap_or_default()
    }

    pub(super) fn query(&self) -> TagQuery {
        TagQuery {
            image: self.tag.image.clone(),
            auth: self.service.spec().task().container().registry_auth.clone(),
            restricted_stack: self.service.of_token.then(|| self.stack().to_owned()),
        }
    }

    /// The service with another record.
    pub(super) fn with_tag(&self, tag: FollowedTag) -> Service {
        Service { followed_tag: Some(Box::new(tag)), ..self.service.as_ref().clone() }
    }
}

/// The stack of a service, if that has revisions.
pub(super) fn stack_of(state: &State, service: &Service) -> Option<Arc<Stack>> {
    state.stack(StackId::new(service.spec().annotations().stack()?))
}

/// What the new image of a service waits for. `None`: it can be deployed.
pub fn wait_reason(state: &State, following: &FollowingService<'_>, now: UnixTime) -> Option<WaitReason> {
    let unfinished = || (!is_settled(state, following.service)).then_some(WaitReason::Deployment);
    queue::wait_reason(state, following.stack(), AutomaticUpdate::Image, now).or_else(unfinished)
}

/// Whether no update or deployment of a service or its stack is in progress, or was left half done.
fn is_settled(state: &State, service: &Service) -> bool {
    let is_done = |service: &Service| {
        // A rollout begins in the round after its update.
        let is_pending = || !rollout::has_begun(service) && tasks_to_replace(state, service, service.spec()) > 0;
        Rollout::of(service) == Rollout::Done && !service.is_yielding() && !is_pending()
    };
    let Some(stack) = stack_of(state, service) else { return is_done(service) };
    let mut members = state
        .services()
        .filter(|service| !service.removing && service.spec().annotations().stack() == Some(&*stack.id));
    matches!(state_of(&stack), StackState::Deployed | StackState::RolledBack { .. })
        && stack.newest().is_some_and(|newest| missing_services(state, newest).is_empty())
        && members.all(|member| is_done(member))
}
