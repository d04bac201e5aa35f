//! Conditions of services that follow the tags of their images.

use std::time::Duration;

use skep_common::labels::IMAGE_FOLLOW;
use skep_domain::volumes::utc;
use skep_proto::time::UnixTime;
use skep_proto::v1::ConditionKind;
use skep_stacks::stack::queue::WaitReason;
use skep_stacks::tags::following::{self, FollowingService, TagStatus};
use skep_state::State;

use super::finding::{Finding, Findings};
use super::subjects;

/// A registry that fails for a shorter time causes no notification. That is about three polls.
const BRIEF_FAILURE: Duration = Duration::from_mins(12);
/// After so many delays in which each digest was replaced too early, a tag counts as moving too often.
const MAX_DELAYS: u32 = 3;

pub(super) fn derive(state: &State, now: UnixTime, findings: &mut Findings) {
    for found in following::all(state).filter_map(|following| finding(state, &following, now)) {
        findings.add(found);
    }
}

fn finding(state: &State, following: &FollowingService<'_>, now: UnixTime) -> Option<Finding> {
    let FollowingService { service, delay, tag, status } = following;
    let (name, image) = (service.name(), &tag.image);
    let [seen, moving, failing] = [tag.seen_ns, tag.moving_ns, tag.error_ns].map(UnixTime::from_ns);
    let new = |kind, predicate: String| {
        Finding::new(&subjects::service(service), kind, format!("{name} {predicate}")).since(seen)
    };
    let stopped = |why: &str| new(ConditionKind::ImageNotFollowed, format!("is not auto-updating from {image}: {why}"));
    let digest = format!("image {:.19}", tag.digest);
    let by_hand = format!("skep service update --image {image} {name}");
    Some(match *status {
        TagStatus::Built => {
            let hint = format!("push or pull the image on a manager, or remove the label {IMAGE_FOLLOW}");
            stopped("the image was built or loaded in the swarm, not pulled from a registry").notice().hint(hint)
        }
        _ if !tag.error.is_empty() => {
            let hint = match tag.retry_ns {
                0 => format!(
                    "check the registry; to store another login: skep service update --with-registry-auth {name}"
                ),
                retry_ns => format!("rate-limited by the registry until {}", utc(retry_ns)),
            };
            stopped(&tag.error).since(failing).hint(hint).provisional_if(now.since(failing) < BRIEF_FAILURE)
        }
        TagStatus::Unchanged => return None,
        TagStatus::Used => {
            let hint = format!("the next image clears this notice; to retry this one: {by_hand}");
            stopped(&format!("{digest} failed to deploy, or was replaced manually")).notice().hint(hint)
        }
        TagStatus::Waiting(_) if !tag.refusal.is_empty() => {
            stopped(&format!("{digest} can't be deployed: {}", tag.refusal))
        }
        TagStatus::Waiting(due) if due > now && seen.since(moving) > delay.saturating_mul(MAX_DELAYS) => {
            let why = format!("since {}, the tag changes faster than its images are deployed", utc(tag.moving_ns));
            stopped(&why).since(moving).hint(format!("shorten {IMAGE_FOLLOW}, or use a tag that moves less often"))
        }
        TagStatus::Waiting(due) => {
            let when = if due > now {
                format!("at {}", utc(due.as_ns()))
            } else {
                describe_wait(following::wait_reason(state, following, now)).to_owned()
            };
            let found = new(ConditionKind::ImageWaits, format!("will be updated to {digest} of {image} {when}"));
            found.notice().hint(format!("to deploy it now, without running a job: {by_hand}"))
        }
    })
}

fn describe_wait(wait_reason: Option<WaitReason>) -> &'static str {
    match wait_reason {
        None => "after the next poll of its registry",
        Some(WaitReason::Commit) => "after the newest commit of its stack is deployed",
        Some(WaitReason::Deployment | WaitReason::MonitoringPeriod) => {
            "when the current deployment or update completes"
        }
    }
}
