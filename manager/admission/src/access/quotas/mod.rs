//! Quotas: how much of the swarm a stack may take.
//!
//! One function compares the states before and after a change. The dry run of a deployment calls it, and so does each
//! command of a client, also of an administrator. Only growth is refused, so a stack can always shrink.

mod usage;

use std::time::Duration;

use skep_common::Hinted;
use skep_proto::ONE_CPU;
use skep_proto::id::StackGrantsId;
use skep_proto::v1::{Action, ChangeQuotasRequest, Quota, QuotaKind, QuotaView, Resources};
use skep_state::State;

use super::denial::Denial;
use super::owners::named_stacks;
use super::records;
use super::tokens::{AccessError, check_name, invalid};
use usage::{Share, explicit_quota};

/// The limit of a resource that has none.
pub const UNLIMITED: u64 = u64::MAX;

/// All kinds of quotas.
pub const KINDS: [QuotaKind; 7] = {
    use QuotaKind::{Bytes, Cpus, Grace, Hosts, Memory, Networks, Tasks};
    [Memory, Cpus, Tasks, Bytes, Networks, Hosts, Grace]
};

/// The name of a kind for clients, and of its flag.
pub fn name(kind: QuotaKind) -> String {
    kind.as_str_name().trim_start_matches("QUOTA_KIND_").to_lowercase()
}

/// The default for a restricted stack, and for all such stacks together: one token can have many stacks.
fn defaults(state: &State, kind: QuotaKind) -> (u64, u64) {
    let of_nodes = |part: fn(Resources) -> i64| {
        let amounts = state
            .nodes()
            .filter_map(|node| node.description().resources)
            .map(|resources| part(resources).unsigned_abs());
        let all = amounts.fold(0, u64::saturating_add);
        (all / 2, all / 4 * 3)
    };
    match kind {
        QuotaKind::Memory => of_nodes(|resources| resources.memory_bytes),
        QuotaKind::Cpus => of_nodes(|resources| resources.nano_cpus),
        // A node runs 1,000 tasks at most.
        QuotaKind::Tasks => (200, 500 * state.node_count() as u64),
        QuotaKind::Bytes => (32 << 20, 256 << 20),
        QuotaKind::Networks => (20, 200),
        QuotaKind::Hosts => (50, 500),
        QuotaKind::Grace => (Duration::from_mins(5).as_nanos() as u64, UNLIMITED),
    }
}

/// What leads to a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// A command, or a rollback that a client asks for.
    Command,
    /// A deployment, which also stores a revision.
    Deployment,
    /// The managers undo a deployment. What that has left behind must not prevent it.
    Recovery,
}

/// Refuses a change by which a stack grows beyond a quota. `by_token`: the change makes it a restricted stack.
pub fn check(before: &State, after: &State, stack: &str, by_token: bool, occasion: Occasion) -> Result<(), Denial> {
    let mut kinds = KINDS.into_iter().filter(|kind| (*kind, occasion) != (QuotaKind::Bytes, Occasion::Recovery));
    kinds.try_for_each(|kind| check_kind([before, after], stack, by_token, occasion, kind))
}

fn check_kind(
    [before, after]: [&State; 2],
    stack: &str,
    by_token: bool,
    occasion: Occasion,
    kind: QuotaKind,
) -> Result<(), Denial> {
    let is_restricted = |name: &str| by_token && name == stack || records::record(before, name).restricted;
    let (limit, common_limit) = match explicit_quota(before, stack, kind) {
        Some(limit) => (limit, UNLIMITED),
        None if is_restricted(stack) => defaults(before, kind),
        None => (UNLIMITED, UNLIMITED),
    };
    if limit == UNLIMITED {
        return Ok(());
    }
    let refuse = |text: String| {
        let hint = format!("ask for less, or ask an administrator for: skep quota set {stack} --{} VALUE", name(kind));
        Err(Denial::Quota(Hinted::new(text, hint)))
    };
    let quota = format!("its quota \"{}\" is {}", name(kind), amount(kind, limit));
    let [mut peak, next] = [before, after].map(|state| usage::shares(state, kind, &|name| name == stack));
    // Changes that follow each other quickly pile up revisions and stopping tasks, although none of them grows.
    let former = usage::total(kind, peak.values().map(|share| Share { current: 0, ..*share }));
    let adds_more = || match kind {
        QuotaKind::Bytes => occasion == Occasion::Deployment,
        _ => occasion != Occasion::Recovery && replaces_tasks(before, after),
    };
    if former > limit && adds_more() {
        return refuse(format!(
            "old tasks and revisions of stack {stack} still take {}, and {quota}",
            amount(kind, former)
        ));
    }
    // A deployment may end after any step, so what one object gives up is not free for another one yet.
    let mut grows = false;
    for (key, share) in next {
        let old = peak.entry(key).or_default();
        grows |= share.current > old.current;
        old.current = old.current.max(share.current);
    }
    if !grows {
        return Ok(());
    }
    let needed = usage::total(kind, peak.into_values());
    if needed > limit {
        let kept = if kind == QuotaKind::Bytes { " with what its revisions keep for rollbacks" } else { "" };
        return refuse(format!("stack {stack} would need {}{kept}, and {quota}", amount(kind, needed)));
    }
    let has_default = |name: &str| is_restricted(name) && explicit_quota(before, name, kind).is_none();
    // Other stacks can't take the first part of the quota from a stack that an administrator has named in a token.
    let is_assured = needed <= limit / 8 && named_stacks(before).any(|named| named == stack);
    if !is_assured
        && common_limit < UNLIMITED
        && usage::total(kind, usage::shares(after, kind, &has_default).into_values()) > common_limit
    {
        let (name, limit) = (name(kind), amount(kind, common_limit));
        return refuse(format!("the stacks with the default quota \"{name}\" would need more than {limit} together"));
    }
    Ok(())
}

fn replaces_tasks(before: &State, after: &State) -> bool {
    let mut updated = after.since(before).services.into_iter().filter_map(|(old, new)| old.zip(new));
    updated.any(|(old, new)| skep_domain::services::canonical::replaces_tasks(old.spec(), new.spec()))
}

/// An amount with its unit.
fn amount(kind: QuotaKind, value: u64) -> String {
    match kind {
        QuotaKind::Memory | QuotaKind::Bytes => {
            format!("{} MiB", (value as f64 / f64::from(1 << 20) * 100.0).ceil() / 100.0)
        }
        QuotaKind::Cpus => format!("{} CPUs", value as f64 / ONE_CPU as f64),
        QuotaKind::Tasks | QuotaKind::Networks | QuotaKind::Hosts => format!("{value} {}", name(kind)),
        QuotaKind::Grace => format!("{} s to stop", Duration::from_nanos(value).as_secs_f64()),
    }
}

/// The quotas that apply, with their use, by stack.
pub fn list(state: &State) -> Vec<QuotaView> {
    let mut views = Vec::new();
    for kind in KINDS {
        let default = Some(defaults(state, kind).0).filter(|limit| *limit < UNLIMITED);
        let shares = usage::shares(state, kind, &|name| state.stack_grants(StackGrantsId::new(name)).is_some());
        for record in state.all_stack_grants() {
            let Some(limit) = record.quota(kind).or(default.filter(|_| record.restricted)) else { continue };
            let used = usage::total(kind, shares.iter().filter(|(key, _)| key.0 == record.id).map(|(_, share)| *share));
            let is_default = record.quota(kind).is_none();
            views.push(QuotaView { stack: record.id.clone(), kind: kind.into(), limit, used, is_default });
        }
    }
    views.sort_by(|a, b| a.stack.cmp(&b.stack));
    views
}

/// The actions that set and reset quotas.
pub fn change(state: &State, request: &ChangeQuotasRequest) -> Result<Vec<Action>, AccessError> {
    check_name("stack", &request.stack)?;
    request.set.iter().try_for_each(check_limit)?;
    let mut next = records::record(state, &request.stack).as_ref().clone();
    next.quotas.retain(|old| !request.reset.contains(&old.kind) && request.set.iter().all(|new| new.kind != old.kind));
    // 1865e963 had disk quotas, which no request can reset now.
    next.quotas.retain(|old| QuotaKind::try_from(old.kind).is_ok());
    next.quotas.extend(&request.set);
    next.quotas.sort_by_key(|quota| quota.kind);
    Ok(records::store(next).into_iter().collect())
}

/// Nodes enforce some quotas on running tasks, so a missing unit, or 0 for "no limit", would stop the stack.
fn check_limit(quota: &Quota) -> Result<(), AccessError> {
    let unknown = |_| invalid("this kind of quota does not exist", "see `skep quota set --help`");
    let kind = QuotaKind::try_from(quota.kind).map_err(unknown)?;
    let least = match kind {
        QuotaKind::Memory => skep_common::container::MIN_MEMORY,
        QuotaKind::Cpus => ONE_CPU.unsigned_abs() / 100,
        QuotaKind::Tasks | QuotaKind::Bytes | QuotaKind::Networks | QuotaKind::Hosts | QuotaKind::Grace => 0,
    };
    if quota.limit >= least {
        return Ok(());
    }
    Err(invalid(
        format!("the quota \"{}\" is too small", name(kind)),
        format!("use at least {}, or unlimited", amount(kind, least)),
    ))
}
