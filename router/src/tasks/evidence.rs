//! Judges services and tasks by what their clients get. It has no clock: a tick is a second.
//!
//! Anybody can call a broken page, so a failure is a *fault* only if such a request has succeeded before. A task fails
//! if it has clearly more faults than its siblings in the same time, and a canary also if one of its pages is broken. A
//! service fails if most of its clients do, or most of those that write.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU16, AtomicU32};
use std::time::Duration;

use http::{Method, Uri};
use parking_lot::Mutex;

/// The kinds of requests whose success a service remembers. A new one may displace another.
const REMEMBERED: usize = 1024;
/// The number of kinds of requests for which a canary remembers its last result.
const PAGES: usize = 256;
const UNTRIED: u8 = 0;
const ANSWERED: u8 = 1;
/// Two canary requests in a row were faults.
const BROKEN: u8 = ANSWERED + 2;
/// A request counts as failed if its task answers neither it nor any other for this time.
pub(super) const LATE: Duration = Duration::from_secs(10);
/// Clients are counted in so many groups, so one of them has one vote however much it sends.
const GROUPS: usize = 32;
/// The ticks between two verdicts about a service, and after which too few requests for one are forgotten.
const INTERVAL: u32 = 5;
const MAX_INTERVAL: u32 = 60;
/// The ticks after which a verdict ends that no request has confirmed. The monitoring of a revision relies on this.
const LIFETIME: u32 = 180;
/// The fewest failures for a verdict. Fewer suffice for a canary, where a regular task has answered each of them.
const MIN_FAILURES: u32 = 5;
const MIN_CANARY_FAULTS: u32 = 3;
/// So many clients show that a service fails, whatever they ask for.
const MIN_CLIENTS: usize = 3;
/// How many times higher than those of its siblings the odds of a fault are at a task that fails.
const MIN_ODDS_RATIO: f32 = 4.0;
/// The least share of faults among the requests of a task that fails, and of a canary.
const MIN_SHARE: f32 = 0.25;
const MIN_CANARY_SHARE: f32 = 0.01;
/// A task has recovered after so many ticks without a fault, and as many successes. Each relapse doubles the latter.
const RECOVERY: u32 = 3;
const MAX_DOUBLINGS: u32 = 4;

/// A request, as far as it matters for evidence.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Visit {
    group: usize,
    /// The hash of the method, the path, and the names and the sorts of characters in the query.
    kind: u32,
    is_root: bool,
    is_write: bool,
}

impl Visit {
    pub(crate) fn new(client: IpAddr, method: &Method, uri: &Uri) -> Self {
        let (mut of_client, mut hasher) = (DefaultHasher::new(), DefaultHasher::new());
        client.hash(&mut of_client);
        (method, uri.path()).hash(&mut hasher);
        let parameters = uri.query().into_iter().flat_map(|query| query.split('&'));
        for (name, value) in parameters.map(|parameter| parameter.split_once('=').unwrap_or((parameter, ""))) {
            // That `id=1` has worked says something about `id=2`, and nothing about `id=x` or `id='`.
            let sort = |byte: u8| u8::from(!byte.is_ascii_digit()) + u8::from(!byte.is_ascii_alphanumeric());
            (name, value.bytes().map(sort).max()).hash(&mut hasher);
        }
        let is_root = method == Method::GET && uri.path() == "/" && uri.query().is_none();
        let group = of_client.finish() as usize % GROUPS;
        Self { group, kind: hasher.finish() as u32, is_root, is_write: !method.is_safe() }
    }

    /// The same request with gRPC. It needs HTTP/2, so a page that works says nothing about it.
    pub(crate) fn with_grpc(self) -> Self {
        Self { kind: !self.kind, is_root: false, ..self }
    }
}

/// The requests that have ended at a task. The numbers wrap around.
#[derive(Debug)]
pub(super) struct Tally {
    successes: AtomicU32,
    faults: AtomicU32,
    /// Of the last fault; 0: there was no answer.
    status: AtomicU16,
    /// How the last canary requests of each kind ended: [`UNTRIED`], [`ANSWERED`], or more for each
    /// fault.
    pages: [AtomicU8; PAGES],
}

impl Default for Tally {
    fn default() -> Self {
        let (successes, faults, status) = Default::default();
        Self { successes, faults, status, pages: [const { AtomicU8::new(UNTRIED) }; PAGES] }
    }
}

impl Tally {
    pub(super) fn add_success(&self) {
        self.successes.fetch_add(1, Relaxed);
    }

    pub(super) fn add_fault(&self, status: u16) {
        self.status.store(status, Relaxed);
        self.faults.fetch_add(1, Relaxed);
    }

    pub(super) fn successes(&self) -> u32 {
        self.successes.load(Relaxed)
    }

    /// Records a canary request. It is a fault if only a regular task could answer the request.
    pub(super) fn add_canary_request(&self, visit: Visit, is_fault: bool) {
        let next = |last: u8| Some(if is_fault { last.clamp(ANSWERED, BROKEN - 1) + 1 } else { ANSWERED });
        let _ = self.pages[visit.kind as usize % PAGES].try_update(Relaxed, Relaxed, next);
    }

    /// Whether the last canary request of this kind ended without a fault.
    pub(super) fn has_answered(&self, visit: Visit) -> bool {
        self.pages[visit.kind as usize % PAGES].load(Relaxed) == ANSWERED
    }

    fn has_broken_page(&self) -> bool {
        self.pages.iter().any(|page| page.load(Relaxed) == BROKEN)
    }
}

/// What the clients of a service get.
pub(super) struct ServiceEvidence {
    succeeded: [AtomicU32; REMEMBERED],
    all: Votes,
    /// The requests that change data. No canary gets them, and they are too rare to decide the verdict of `all`.
    writes: Votes,
}

/// The results of some requests of a service, by their clients.
#[derive(Default)]
struct Votes {
    groups: [ClientGroup; GROUPS],
    /// Of the last failure.
    status: AtomicU16,
    verdict: Mutex<ServiceVerdict>,
}

#[derive(Default)]
struct ClientGroup {
    successes: AtomicU32,
    failures: AtomicU32,
    /// Those of the failures that are faults.
    faults: AtomicU32,
}

#[derive(Default)]
struct ServiceVerdict {
    failing: Option<Outage>,
    /// The ticks since the counts began, and since requests last showed that it fails.
    counted_for: u32,
    unconfirmed_for: u32,
    /// The successes and failures at the last tick.
    seen: [u32; 2],
    /// The ticks since the first one with more failures than successes; 0: a later one had fewer.
    failed_for: u32,
    /// The clients in the last counts that had any.
    clients: usize,
}

/// Most requests of a service fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outage {
    /// The status with which it began.
    pub(super) status: u16,
    /// For how many seconds it had lasted at the verdict.
    pub(super) unnoticed_seconds: u32,
    /// It concerns only the requests that change data.
    pub(super) only_writes: bool,
}

impl ServiceEvidence {
    pub(super) fn new() -> Self {
        Self { succeeded: [const { AtomicU32::new(0) }; REMEMBERED], all: Votes::default(), writes: Votes::default() }
    }

    fn votes(&self, visit: Visit) -> impl Iterator<Item = &Votes> {
        std::iter::once(&self.all).chain(visit.is_write.then_some(&self.writes))
    }

    pub(super) fn add_success(&self, visit: Visit, status: u16) {
        for votes in self.votes(visit) {
            votes.groups[visit.group].successes.fetch_add(1, Relaxed);
        }
        let slot = &self.succeeded[visit.kind as usize % REMEMBERED];
        // Scanners would displace all pages that exist.
        if status != 404 && slot.load(Relaxed) != visit.kind {
            slot.store(visit.kind, Relaxed);
        }
    }

    /// Whether a failure with this status is a fault. The first page has to work, but some APIs answer 503 there.
    pub(super) fn is_fault(&self, visit: Visit, status: u16) -> bool {
        self.succeeded[visit.kind as usize % REMEMBERED].load(Relaxed) == visit.kind || (visit.is_root && status != 503)
    }

    pub(super) fn add_failure(&self, visit: Visit, status: u16, is_fault: bool) {
        for votes in self.votes(visit) {
            votes.status.store(status, Relaxed);
            votes.groups[visit.group].failures.fetch_add(1, Relaxed);
            votes.groups[visit.group].faults.fetch_add(is_fault.into(), Relaxed);
        }
    }

    pub(super) fn failing(&self) -> Option<Outage> {
        let of_writes = || self.writes.verdict.lock().failing.map(|outage| Outage { only_writes: true, ..outage });
        self.all.verdict.lock().failing.or_else(of_writes)
    }

    pub(super) fn tick(&self) {
        let (mut all, mut writes) = (self.all.verdict.lock(), self.writes.verdict.lock());
        self.all.tick(&mut all, None);
        self.writes.tick(&mut writes, Some(all.clients));
        // Writes are rare, so their verdict would outlast an outage of all requests.
        if all.failing.is_some() {
            self.writes.restart(&mut writes);
            writes.failing = None;
        }
    }
}

impl Votes {
    /// `all_clients`: all clients of the service, if only some of them are counted here.
    fn tick(&self, verdict: &mut ServiceVerdict, all_clients: Option<usize>) {
        let counts = self
            .groups
            .each_ref()
            .map(|group| [&group.successes, &group.failures, &group.faults].map(|counter| counter.load(Relaxed)));
        let [successes, failures, faults] = [0, 1, 2].map(|column| counts.iter().map(|row| row[column]).sum::<u32>());
        verdict.advance(successes, failures);
        if !verdict.counted_for.is_multiple_of(INTERVAL) {
            return;
        }
        let clients = counts.iter().filter(|[successes, failures, _]| successes + failures > 0).count();
        let failing = counts.iter().filter(|[successes, failures, _]| failures > successes).count();
        verdict.clients = if clients > 0 { clients } else { verdict.clients };
        let is_shown = match (failing, all_clients) {
            (MIN_CLIENTS.., None) => failures >= MIN_FAILURES,
            // On many sites only scanners write.
            (MIN_CLIENTS.., Some(_)) => faults >= MIN_FAILURES,
            _ => faults >= MIN_FAILURES.max(successes + 1) && 2 * failing > all_clients.unwrap_or(0),
        };
        if is_shown && 2 * failing > clients {
            let status = self.status.load(Relaxed);
            let unnoticed_seconds = verdict.failed_for + if status == 0 { LATE.as_secs() as u32 } else { 0 };
            verdict.failing.get_or_insert(Outage { status, unnoticed_seconds, only_writes: false });
            verdict.unconfirmed_for = 0;
        } else if successes > faults || verdict.unconfirmed_for >= LIFETIME {
            verdict.failing = None;
            if failures > successes && verdict.counted_for < MAX_INTERVAL && faults > 0 {
                return;
            }
        } else if verdict.counted_for < MAX_INTERVAL {
            return;
        }
        self.restart(verdict);
    }

    fn restart(&self, verdict: &mut ServiceVerdict) {
        (verdict.counted_for, verdict.seen) = (0, [0; 2]);
        let counters = self.groups.iter().flat_map(|group| [&group.successes, &group.failures, &group.faults]);
        counters.for_each(|counter| counter.store(0, Relaxed));
    }
}

impl ServiceVerdict {
    fn advance(&mut self, successes: u32, failures: u32) {
        let [old_successes, old_failures] = std::mem::replace(&mut self.seen, [successes, failures]);
        let (successes, failures) = (successes.saturating_sub(old_successes), failures.saturating_sub(old_failures));
        let goes_on = failures > successes || (self.failed_for > 0 && failures == successes);
        self.failed_for = if goes_on { MAX_INTERVAL.min(self.failed_for + 1) } else { 0 };
        self.counted_for += 1;
        self.unconfirmed_for = self.unconfirmed_for.saturating_add(1);
    }
}

/// The recent requests of a task. Older ones count less.
#[derive(Debug, Default)]
pub(super) struct TaskEvidence {
    /// The status with which it began to fail.
    pub(super) failing: Option<u16>,
    successes: f32,
    faults: f32,
    /// The successes and faults of its tally at the last tick.
    seen: [u32; 2],
    status: u16,
    /// The ticks and the successes since its last fault.
    ticks_since_fault: u32,
    streak: u32,
    relapses: u32,
}

/// A task in a comparison.
pub(super) struct Sibling<'a> {
    pub(super) evidence: &'a mut TaskEvidence,
    pub(super) tally: &'a Tally,
    pub(super) is_canary: bool,
}

impl Sibling<'_> {
    /// Whether other tasks are compared with it.
    fn is_reference(&self) -> bool {
        !self.is_canary && self.evidence.failing.is_none()
    }
}

/// Compares the tasks of a service. Call at each tick.
pub(super) fn compare(tasks: &mut [Sibling<'_>]) {
    // A busy service is judged by its last five seconds, and a quiet one by its last minutes.
    let is_busy = tasks.iter().any(|task| task.evidence.successes + task.evidence.faults >= 20.0);
    tasks.iter_mut().for_each(|task| task.evidence.add(task.tally, if is_busy { 0.8 } else { 0.99 }));
    let references = || tasks.iter().filter(|task| task.is_reference()).map(|task| &task.evidence);
    let (count, successes, faults) =
        references().fold((0, 0.0, 0.0), |sum, group| (sum.0 + 1, sum.1 + group.successes, sum.2 + group.faults));
    for task in tasks {
        let own = &task.evidence;
        let others = match task.is_reference() {
            true => (count > 1).then_some([successes - own.successes, faults - own.faults]),
            false => (count > 0).then_some([successes, faults]),
        };
        task.evidence.judge(others, task.is_canary, task.is_canary && task.tally.has_broken_page());
    }
}

impl TaskEvidence {
    fn add(&mut self, tally: &Tally, decay: f32) {
        let now = [tally.successes(), tally.faults.load(Relaxed)];
        let [successes, faults] = [0, 1].map(|column| now[column].wrapping_sub(self.seen[column]));
        (self.seen, self.status) = (now, tally.status.load(Relaxed));
        self.successes = self.successes * decay + successes as f32;
        self.faults = self.faults * decay + faults as f32;
        (self.ticks_since_fault, self.streak) = if faults > 0 {
            (0, 0)
        } else {
            (self.ticks_since_fault.saturating_add(1), self.streak.saturating_add(successes))
        };
        if self.ticks_since_fault >= LIFETIME {
            (self.faults, self.failing, self.relapses) = (0.0, None, 0);
        }
    }

    /// `others`: the successes and faults of its siblings, if it has any.
    fn judge(&mut self, others: Option<[f32; 2]>, is_canary: bool, has_broken_page: bool) {
        let [successes, faults] = others.unwrap_or_default();
        let (least, share) = if is_canary { (MIN_CANARY_FAULTS, MIN_CANARY_SHARE) } else { (MIN_FAILURES, MIN_SHARE) };
        // Half a request in each count keeps the odds finite.
        let is_worse = self.faults + 0.5 >= least as f32
            && successes >= faults
            && self.faults >= share * (self.faults + self.successes)
            && self.faults * successes >= MIN_ODDS_RATIO * (faults + 0.5) * (self.successes + 0.5);
        // A broken page counts although other pages work, unless the siblings have faults too.
        if has_broken_page && faults <= self.faults / MIN_ODDS_RATIO {
            self.failing.get_or_insert(self.status);
        } else if self.failing.is_none() {
            self.failing = is_worse.then_some(self.status);
        } else if self.ticks_since_fault >= RECOVERY && self.streak >= RECOVERY << self.relapses.min(MAX_DOUBLINGS) {
            (self.faults, self.failing, self.relapses) = (0.0, None, self.relapses + 1);
        } else if is_canary {
            // The end of the old tasks says nothing in favour of a new one.
            self.failing.take_if(|_| !is_worse && others.is_some());
        } else if others.is_none() || faults > successes {
            // A task that gets few requests has few faults, so only its siblings can show that it is no worse.
            self.failing = None;
        }
    }
}

#[cfg(test)]
mod tests;
