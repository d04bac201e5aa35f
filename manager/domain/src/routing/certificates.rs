//! Decides when the leader gets a certificate, and records the results. All of it is in the state, so a new leader
//! neither repeats an order nor forgets a back-off.
//!
//! The limits are those of Let's Encrypt: five failures of a name in an hour, and five certificates for it in a week.
//! They hold for requests of users too.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use skep_common::labels::{HostName, Value};
use skep_common::{Hinted, text};
use skep_proto::id::HostCertificateId;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, HostCertificate, OrderHistory, Routing, SignedCertificate};
use skep_state::{Difference, State};

use super::table::{RouteTable, Signer, routers};
use super::{assignments, record, settings};

/// How many failures in [`FAILURE_WINDOW`], and how many certificates in [`SIGNING_WINDOW`], a name may have.
const MAX_IN_WINDOW: usize = 5;
const FAILURE_WINDOW: Duration = Duration::from_hours(1);
const SIGNING_WINDOW: Duration = Duration::from_hours(7 * 24);
/// The minutes after each failure in a row; the last one repeats. The first hour has four orders, which leaves one for
/// a user.
const BACKOFF_MINUTES: [u64; 6] = [1, 5, 15, 45, 120, 360];
/// The longest pause that a CA can demand.
const MAX_REFUSAL: Duration = SIGNING_WINDOW;
/// The limits for the time between two questions about a renewal (RFC 9773, 4.3.2).
const MIN_ASK_INTERVAL: Duration = Duration::from_mins(1);
const MAX_ASK_INTERVAL: Duration = Duration::from_hours(24);
/// The most records that are kept for names without a route.
const MAX_UNUSED: usize = 1000;
/// The most characters of a CA's error.
const MAX_ERROR: usize = 400;

/// What the leader has to do now.
#[derive(Debug, Default)]
pub struct CertificateWork {
    /// Names for which the local CA signs.
    pub local: Vec<HostName>,
    /// Names with an order to continue or to begin. Renewals are first, and stacks take turns.
    pub orders: Vec<HostName>,
    /// Names for which the CA is asked when to renew.
    pub questions: Vec<HostName>,
    /// Removes records that nothing needs.
    pub removals: Vec<Action>,
    /// When more is due if the state does not change.
    pub next: Option<UnixTime>,
}

/// Plans the work on the certificates of all routes.
pub fn plan(state: &State, now: UnixTime) -> CertificateWork {
    let (table, routing) = (RouteTable::of(state), record::stored(state));
    let mut work = CertificateWork { removals: removals(state, &table, now), ..CertificateWork::default() };
    let mut is_due = |at: UnixTime| {
        work.next = work.next.into_iter().chain((at > now).then_some(at)).min();
        at <= now
    };
    // Without a router, each challenge would fail, and count.
    let can_answer = routers(state).next().is_some();
    let mut orders = Vec::new();
    for (host, signer) in &table.hosts {
        let record = record(state, host);
        let Some(at) = next_order(&record, signer, &routing) else { continue };
        let stack = table.ordering_stack(host);
        let ask_ns = record.signed.as_ref().map_or(0, |signed| signed.ask_ns);
        match is_due(at) {
            true if *signer == Signer::LocalCa => work.local.push(host.clone()),
            true if can_answer => orders.push((record.signed.is_none(), at, stack, host.clone())),
            false if ask_ns != 0 && is_due(UnixTime::from_ns(ask_ns)) => work.questions.push(host.clone()),
            true | false => {}
        }
    }
    work.orders = in_turns(orders);
    work
}

/// Sorts orders, each given as: whether its name is new, when it was due, its stack, and its name.
fn in_turns<T: Ord>(mut orders: Vec<(bool, UnixTime, Option<&str>, T)>) -> Vec<T> {
    orders.sort();
    let (mut turns, mut queue) = (BTreeMap::new(), Vec::new());
    for (is_new, _, stack, host) in orders {
        let turn = turns.entry(stack).or_insert(0_usize);
        *turn += 1;
        queue.push((is_new, *turn, host));
    }
    queue.sort_by_key(|(is_new, turn, _)| (*is_new, *turn));
    queue.into_iter().map(|(.., host)| host).collect()
}

/// Whether a change of the state may change the result of [`plan`].
pub fn is_affected_by(difference: &Difference) -> bool {
    assignments::may_differ(difference) || !difference.nodes.is_empty()
}

/// The record of a name, or one that a put creates.
pub fn record(state: &State, host: &HostName) -> Arc<HostCertificate> {
    let new = || Arc::new(HostCertificate { id: host.to_string(), ..HostCertificate::default() });
    state.host_certificate(HostCertificateId::new(host.as_str())).unwrap_or_else(new)
}

/// When the next certificate is due. `None`: the managers get none for the name.
pub(super) fn next_order(record: &HostCertificate, signer: &Signer, routing: &Routing) -> Option<UnixTime> {
    let renewal = |directory: &str| {
        let current =
            record.signed.as_ref().filter(|signed| signed.directory == directory && !record.renewal_requested);
        UnixTime::from_ns(current.map_or(0, |signed| signed.renew_ns))
    };
    match signer {
        Signer::Nobody | Signer::Secret(_) => None,
        Signer::LocalCa => Some(renewal("")),
        Signer::Acme => {
            let history = history(record, routing);
            let backs_off = history.acme_version == routing.acme_version && !record.renewal_requested;
            let retry = UnixTime::from_ns(if backs_off { history.retry_ns } else { 0 });
            Some(renewal(settings::directory(routing)).max(retry).max(allowed_from(&history)))
        }
    }
}

/// The orders of a name at the current CA.
pub fn history(record: &HostCertificate, routing: &Routing) -> OrderHistory {
    let directory = settings::directory(routing);
    let new = || OrderHistory { directory: directory.to_owned(), ..OrderHistory::default() };
    record.history.clone().filter(|history| history.directory == directory).unwrap_or_else(new)
}

/// From when the CA's limits allow another order.
fn allowed_from(history: &OrderHistory) -> UnixTime {
    let end = |times: &[i64], window| times.get(MAX_IN_WINDOW - 1).map(|oldest| UnixTime::from_ns(*oldest) + window);
    let of_limits = end(&history.failed_ns, FAILURE_WINDOW).max(end(&history.signed_ns, SIGNING_WINDOW));
    of_limits.unwrap_or_default().max(UnixTime::from_ns(history.refused_until_ns))
}

/// A record without a route stays while its certificate is valid or its history counts, because the name may come back.
fn removals(state: &State, table: &RouteTable, now: UnixTime) -> Vec<Action> {
    let signer = |record: &HostCertificate| table.hosts.get(&HostName::parse(&record.id).ok()?);
    let is_unused = |record: &&Arc<HostCertificate>| !matches!(signer(record), Some(Signer::LocalCa | Signer::Acme));
    let kept_until = |record: &HostCertificate| match &record.signed {
        Some(signed) if signed.directory.is_empty() => UnixTime::EPOCH,
        Some(signed) => UnixTime::from_ns(signed.expires_ns).max(record.meta().updated_at() + SIGNING_WINDOW),
        None => record.meta().updated_at() + MAX_REFUSAL,
    };
    let mut unused: Vec<_> = state.host_certificates().filter(is_unused).collect();
    unused.sort_by_key(|record| Reverse(kept_until(record)));
    let ended =
        unused.into_iter().enumerate().filter(|(rank, record)| *rank >= MAX_UNUSED || kept_until(record) <= now);
    ended.map(|(_, record)| Action::remove(record.id(), record.meta().version)).collect()
}

/// A certificate that has just arrived.
#[derive(Clone)]
pub struct NewCertificate {
    /// The chain and the key.
    pub pem: String,
    /// The end of its validity.
    pub expires: UnixTime,
}

/// Stores a certificate. It is renewed after two thirds of its time, unless its CA names another time. `acme`: the
/// settings of the order; `None`: the local CA has signed.
pub fn record_success(record: &mut HostCertificate, new: NewCertificate, acme: Option<&Routing>, now: UnixTime) {
    record.history = acme.map(|routing| {
        let mut history = OrderHistory { failures: 0, error: String::new(), retry_ns: 0, ..history(record, routing) };
        remember(&mut history.signed_ns, now);
        history
    });
    record.signed = Some(SignedCertificate {
        pem: new.pem,
        directory: record.history().directory.clone(),
        expires_ns: new.expires.as_ns(),
        renew_ns: (now + new.expires.since(now) / 3 * 2).as_ns(),
        ask_ns: acme.map_or(0, |_| now.as_ns()),
    });
    (record.order, record.renewal_requested) = (None, false);
}

/// Why an order has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderFailure {
    /// The CA has not found the answer to its challenge. The text is the CA's.
    Challenge(String),
    /// The CA does not sign for the name or the account.
    Refused {
        /// The CA's reason.
        detail: String,
        /// The pause that it demands.
        retry_after: Duration,
    },
    /// The CA did not answer as ACME requires. The order may still be open.
    Unreachable(String),
    /// The challenge has not reached the routers of these nodes, so the CA was not asked to look for it.
    Routers(String),
}

/// Stores a failure, and the time of the next attempt. `routing`: the settings of the order.
pub fn record_failure(record: &mut HostCertificate, failure: &OrderFailure, routing: &Routing, now: UnixTime) {
    let (mut history, host) = (history(record, routing), &record.id);
    let earlier = if history.acme_version == routing.acme_version { history.failures } else { 0 };
    let mut pause = Duration::from_mins(BACKOFF_MINUTES[(earlier as usize).min(BACKOFF_MINUTES.len() - 1)]);
    let error = match failure {
        OrderFailure::Challenge(detail) => {
            // Only one of the two ports may be open.
            history.uses_alpn = !history.uses_alpn;
            pause = if earlier == 0 { Duration::ZERO } else { pause };
            format!("{host} does not point to this cluster: {detail}")
        }
        OrderFailure::Refused { detail, retry_after } => {
            history.refused_until_ns = (now + MAX_REFUSAL.min(*retry_after)).as_ns();
            format!("the CA rejected {host}: {detail}")
        }
        OrderFailure::Unreachable(detail) => format!("the leader can't order from {}: {detail}", history.directory),
        OrderFailure::Routers(nodes) => format!("the challenge for {host} did not reach the routers of {nodes}"),
    };
    let has_counted = matches!(failure, OrderFailure::Challenge(_) | OrderFailure::Refused { .. });
    if has_counted {
        remember(&mut history.failed_ns, now);
    }
    // After a lost answer, the certificate may be waiting at the CA. An order that fails again and again may be the
    // cause itself.
    if has_counted || earlier > 1 {
        record.order = None;
    }
    (history.failures, history.error) = (earlier.saturating_add(1), text::line(&error, MAX_ERROR));
    (history.retry_ns, history.acme_version) = ((now + pause).as_ns(), routing.acme_version);
    if let Some(signed) = &mut record.signed {
        // A renewal that a user has requested is repeated like any other.
        signed.renew_ns = signed.renew_ns.min(now.as_ns());
    }
    (record.history, record.renewal_requested) = (Some(history), false);
}

fn remember(times: &mut Vec<i64>, now: UnixTime) {
    times.insert(0, now.as_ns());
    times.truncate(MAX_IN_WINDOW);
}

/// What a CA says about the renewal of a certificate (RFC 9773).
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum RenewalAdvice {
    /// The certificate should be renewed between two times.
    Window {
        /// The earliest time.
        start: UnixTime,
        /// The latest time.
        end: UnixTime,
        /// A random number from 0 to 1 that chooses the time, so that the CA's load is spread.
        position: f64,
        /// When to ask again.
        ask_after: Duration,
    },
    /// The CA gives no advice.
    Unsupported,
    /// The CA has not answered.
    Unknown,
}

/// Stores the time of renewal that a CA advises.
pub fn record_advice(record: &mut HostCertificate, advice: RenewalAdvice, now: UnixTime) {
    let Some(signed) = &mut record.signed else { return };
    signed.ask_ns = match advice {
        RenewalAdvice::Unsupported => 0,
        RenewalAdvice::Unknown => (now + MAX_ASK_INTERVAL / 4).as_ns(),
        RenewalAdvice::Window { start, end, position, ask_after } => {
            let renew = UnixTime::from_ns(signed.renew_ns);
            let is_sound = start < end && end.as_ns() < signed.expires_ns;
            if is_sound && renew > now && !(start..=end).contains(&renew) {
                signed.renew_ns = (start + end.since(start).mul_f64(position)).as_ns();
            }
            (now + ask_after.clamp(MIN_ASK_INTERVAL, MAX_ASK_INTERVAL)).as_ns()
        }
    };
}

/// Why a user's request for a certificate is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// No service has the name.
    #[error("{}", Hinted::new(format!("no service has the host name {_0}"), "\"skep route ls\" lists the names"))]
    Unknown(String),
    /// The name has no certificate, or one of the user.
    #[error("{}", Hinted::new(
        format!("the certificate for {_0} is not managed by Skep"),
        "\"skep secret update\" replaces a certificate that you provided",
    ))]
    NotManaged(HostName),
    /// The CA would refuse the order.
    #[error("can't request a certificate for {host} because of the CA's rate limits; try again in {minutes} minutes")]
    TooSoon {
        /// The name.
        host: HostName,
        /// The time until then.
        minutes: u64,
    },
}

/// The action with which a name gets a certificate now.
///
/// # Errors
/// The managers get no certificates for the name, or not yet.
pub fn request_renewal(state: &State, name: &str, now: UnixTime) -> Result<Action, RenewalError> {
    let (mut table, routing) = (RouteTable::of(state), record::stored(state));
    let found = HostName::parse(name).ok().and_then(|host| table.hosts.remove_entry(&host));
    let (host, signer) = found.ok_or_else(|| RenewalError::Unknown(text::line(name, MAX_ERROR)))?;
    let requested = HostCertificate { renewal_requested: true, ..Arc::unwrap_or_clone(record(state, &host)) };
    match next_order(&requested, &signer, &routing) {
        None => Err(RenewalError::NotManaged(host)),
        Some(at) if at > now => Err(RenewalError::TooSoon { host, minutes: at.since(now).as_secs().div_ceil(60) }),
        Some(_) => Ok(Action::put(requested)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: u64) -> UnixTime {
        UnixTime::EPOCH + Duration::from_mins(number)
    }

    /// The minutes of the first orders, if each has the same result.
    fn minutes(count: usize, is_urged: bool, result: Result<(), OrderFailure>) -> Vec<i64> {
        let (mut record, routing, mut now) = (HostCertificate::default(), Routing::default(), minute(0));
        let order = |_| {
            record.renewal_requested = is_urged;
            now = next_order(&record, &Signer::Acme, &routing).unwrap_or_default().max(now);
            let new = NewCertificate { pem: String::new(), expires: now + Duration::from_mins(90_000) };
            match &result {
                Ok(()) => record_success(&mut record, new, Some(&routing), now),
                Err(failure) => record_failure(&mut record, failure, &routing, now),
            }
            now.as_secs() / 60
        };
        (0..count).map(order).collect()
    }

    #[test]
    fn renewals_are_first_and_stacks_take_turns() {
        let new = |stack, name| (true, minute(0), Some(stack), name);
        let orders = vec![new("shop", 1), new("shop", 2), new("shop", 3), new("wiki", 4), (false, minute(9), None, 5)];
        assert_eq!(in_turns(orders), [5, 1, 4, 2, 3]);
    }

    #[test]
    fn orders_stay_within_the_limits_of_the_ca() {
        let wrong_dns = || Err(OrderFailure::Challenge(String::new()));
        let refused =
            |mins| Err(OrderFailure::Refused { detail: String::new(), retry_after: Duration::from_mins(mins) });
        for (is_urged, result, expected) in [
            (false, Ok(()), &[0, 60_000, 120_000][..]),
            (true, Ok(()), &[0, 0, 0, 0, 0, 10_080]),
            (false, wrong_dns(), &[0, 0, 5, 20, 65, 185, 545, 905]),
            (true, wrong_dns(), &[0, 0, 0, 0, 0, 60]),
            (false, refused(0), &[0, 1, 6, 21, 66]),
            (true, refused(180), &[0, 180, 360]),
            (true, Err(OrderFailure::Unreachable(String::new())), &[0; 7]),
        ] {
            assert_eq!(minutes(expected.len(), is_urged, result.clone()), expected, "{is_urged} {result:?}");
        }
    }

    #[test]
    fn the_ca_moves_a_renewal_within_the_life_of_the_certificate() {
        for (start, end, expected) in [(10, 20, 15), (50, 70, 60), (70, 80, 75), (80, 100, 60), (20, 10, 60)] {
            let mut record = HostCertificate::default();
            let new = NewCertificate { pem: String::new(), expires: minute(90) };
            record_success(&mut record, new, Some(&Routing::default()), minute(0));
            let (start, end, ask_after) = (minute(start), minute(end), Duration::ZERO);
            record_advice(&mut record, RenewalAdvice::Window { start, end, position: 0.5, ask_after }, minute(1));
            let times = record.signed.map(|signed| (signed.renew_ns, signed.ask_ns));
            assert_eq!(times, Some((minute(expected).as_ns(), minute(2).as_ns())));
        }
    }
}
