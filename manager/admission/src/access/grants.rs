//! Changes what administrators have granted to a stack.

use std::num::NonZeroU16;

use skep_common::labels::{HostName, Value as _};
use skep_common::reach::Destination;
use skep_proto::image::tagged_name;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, ChangeGrantsRequest, Grant, GrantKind, ServiceSpec, StackGrants};
use skep_state::State;

use super::owners::{has_deploy_tokens, is_granted, possible_specs};
pub use super::records::missing;
use super::records::{record, store, word};
use super::revoked;
use super::tokens::{AccessError, check_name, invalid};

/// With these limits, the grants of a stack fit into a log entry.
const MAX_GRANTS: usize = 500;
const MAX_VALUE: usize = 255;

/// The actions that add and remove grants.
pub fn change(state: &State, request: &ChangeGrantsRequest) -> Result<Vec<Action>, AccessError> {
    check_name("stack", &request.stack)?;
    let mut next = record(state, &request.stack).as_ref().clone();
    for grant in &request.remove {
        let grant = normalised(grant)?;
        let position = next.grants.iter().position(|existing| *existing == grant);
        next.grants.remove(
            position
                .ok_or_else(|| AccessError::NotFound(format!("grant of {} {}", word(grant.kind()), grant.value)))?,
        );
    }
    for grant in &request.add {
        if grant.kind() == GrantKind::Network && !state.networks().any(|network| network.name() == grant.value) {
            return Err(invalid(
                format!("the swarm has no network {}", grant.value),
                "create it first: skep network create --driver overlay NAME",
            ));
        }
        let grant = normalised(grant)?;
        check_present_users(state, &request.stack, &grant)?;
        next.grants.push(grant);
    }
    next.grants.sort_by(|a, b| (a.kind, &a.value).cmp(&(b.kind, &b.value)));
    next.grants.dedup();
    if next.grants.len() > MAX_GRANTS {
        return Err(invalid(format!("a stack has at most {MAX_GRANTS} grants"), "use wildcards"));
    }
    next.revoked.retain(|grant| !next.grants.contains(grant));
    if next.restricted {
        revoke(state, &mut next)?;
    }
    Ok(store(next).into_iter().collect())
}

/// Records the grants that a stack loses. Refuses that while a service needs one: the access would not end.
fn revoke(state: &State, next: &mut StackGrants) -> Result<(), AccessError> {
    let mut after = state.clone();
    // The log reports a refusal.
    drop(after.apply_action(u64::MAX, UnixTime::default(), &Action::put(next.clone())));
    for grant in record(state, &next.id).grants.iter().filter(|grant| !next.grants.contains(grant)) {
        if let Some(service) = revoked::user(&after, &next.id, grant) {
            return Err(invalid(
                format!("service {service} still uses {} {}", word(grant.kind()), grant.value),
                "update or remove that service, and repeat this when its old tasks have ended",
            ));
        }
        next.revoked.push(grant.clone());
    }
    next.revoked.drain(..next.revoked.len().saturating_sub(MAX_GRANTS));
    Ok(())
}

/// Refuses to grant a host name or port that the tokens of another stack use without a grant.
fn check_present_users(state: &State, stack: &str, grant: &Grant) -> Result<(), AccessError> {
    let (kind, value) = (grant.kind(), grant.value.as_str());
    let uses = |spec: &&ServiceSpec| match kind {
        GrantKind::Host => {
            spec.http().is_some_and(|http| http.addresses().any(|address| address.host.as_str() == value))
        }
        GrantKind::Port => spec.endpoint().ports.iter().any(|port| port.published_port.to_string() == value),
        GrantKind::Network | GrantKind::Image | GrantKind::Volume | GrantKind::Reach => false,
    };
    let mut users = state
        .services()
        .flat_map(|service| possible_specs(service))
        .filter(uses)
        .filter_map(|spec| spec.annotations().stack());
    let would_lose = |other: &&str| {
        *other != stack
            && has_deploy_tokens(state, other)
            && !is_granted(state, other, kind, |granted| granted == value)
    };
    users.find(would_lose).map_or(Ok(()), |other| {
        let kind = word(kind);
        Err(invalid(
            format!("stack {other} uses {kind} {value}, and its tokens could no longer deploy it"),
            format!("remove it there, or grant it to both: skep grant add {other} --{kind} {value}"),
        ))
    })
}

fn normalised(grant: &Grant) -> Result<Grant, AccessError> {
    let text = grant.value.as_str();
    let (value, hint) = match grant.kind() {
        GrantKind::Port => (text.parse::<NonZeroU16>().ok().map(|port| port.to_string()), "use 1 to 65535"),
        GrantKind::Host => (
            HostName::parse(text).ok().map(|host| host.as_str().to_owned()),
            "use a name such as shop.example.com or *.example.com",
        ),
        GrantKind::Image => {
            (tagged_name(text).strip_suffix(":latest").map(str::to_owned), "use a name without a tag; it may end in *")
        }
        GrantKind::Network | GrantKind::Volume => (Some(text.to_owned()), "use its full name"),
        GrantKind::Reach => {
            (Destination::parse(text).map(|destination| destination.to_string()), "use metadata or nodes:PORT")
        }
    };
    let value = value.filter(|value| {
        (1..=MAX_VALUE).contains(&value.len()) && value.chars().all(|character| character.is_ascii_graphic())
    });
    Ok(Grant {
        kind: grant.kind,
        value: value.ok_or_else(|| invalid(format!("invalid {} {text:?}", word(grant.kind())), hint))?,
    })
}
