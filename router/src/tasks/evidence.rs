//! Judges services and tasks by what their visitors get. It has no clock: a tick is a second.
//!
//! Anybody can call a broken page, so a failure is a *fault* only if such a request has succeeded before. A task fails
//! if it has clearly more faults than its siblings in the same time. A service fails if most of its clients do.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU16, AtomicU32};

use http::{Method, Uri};
use parking_lot::Mutex;

/// The kinds of requests whose success a service remembers. A new one may displace another.
const REMEMBERED: usize = 1024;
/// Clients are counted in so many groups, so one of them has one vote however much it sends.
const GROUPS: usize = 32;
/// The ticks between two verdicts about a service, and after which too few requests for one are forgotten.
const INTERVAL: u32 = 5;
const MAX_INTERVAL: u32 = 60;
/// The ticks after which a verdict ends that no request has confirmed. The watch of a revision relies on this.
const LIFETIME: u32 = 180;
/// The fewest failures for a verdict. Fewer suffice on trial, where a regular task has answered each of them.
const MIN_FAILURES: u32 = 5;
const MIN_TRIAL_FAULTS: u32 = 3;
/// So many clients show that a service fails, whatever they ask for.
const MIN_CLIENTS: usize = 3;
/// How many times higher than those of its siblings the odds of a fault are at a task that fails.
const MIN_ODDS_RATIO: f32 = 4.0;
/// The least share of faults among the requests of a task that fails, and of one on trial.
const MIN_SHARE: f32 = 0.25;
const MIN_TRIAL_SHARE: f32 = 0.01;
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
        Self { group: of_client.finish() as usize % GROUPS, kind: hasher.finish() as u32, is_root }
    }
}

/// The requests that have ended. The numbers wrap around.
#[derive(Debug, Default)]
pub(super) struct Tally {
    successes: AtomicU32,
    faults: AtomicU32,
    /// Of the last fault; 0: there was no answer.
    status: AtomicU16,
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
}

/// What the visitors of a service get.
pub(super) struct ServiceEvidence {
    succeeded: [AtomicU32; REMEMBERED],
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
    /// The status with which it began to fail.
    failing: Option<u16>,
    /// The ticks since the counts began, and since requests last showed that it fails.
    counted_for: u32,
    unconfirmed_for: u32,
}

impl ServiceEvidence {
    pub(super) fn new() -> Self {
        let (groups, status, verdict) = Default::default();
        Self { succeeded: [const { AtomicU32::new(0) }; REMEMBERED], groups, status, verdict }
    }

    pub(super) fn add_success(&self, visit: Visit, status: u16) {
        self.groups[visit.group].successes.fetch_add(1, Relaxed);
        let slot = &self.succeeded[visit.kind as usize % REMEMBERED];
        // Scanners would displace all pages that exist.
        if status != 404 && slot.load(Relaxed) != visit.kind {
            slot.store(visit.kind, Relaxed);
        }
    }

    /// Whether a failure with this status is a fault. The first page always has to work, but some APIs answer 503 there.
    pub(super) fn is_fault(&self, visit: Visit, status: u16) -> bool {
        self.succeeded[visit.kind as usize % REMEMBERED].load(Relaxed) == visit.kind || (visit.is_root && status != 503)
    }

    pub(super) fn add_failure(&self, visit: Visit, status: u16, is_fault: bool) {
        self.status.store(status, Relaxed);
        self.groups[visit.group].failures.fetch_add(1, Relaxed);
        self.groups[visit.group].faults.fetch_add(is_fault.into(), Relaxed);
    }

    /// The status with which most requests fail.
    pub(super) fn failing(&self) -> Option<u16> {
        self.verdict.lock().failing
    }

    pub(super) fn tick(&self) {
        let mut verdict = self.verdict.lock();
        (verdict.counted_for, verdict.unconfirmed_for) =
            (verdict.counted_for + 1, verdict.unconfirmed_for.saturating_add(1));
        if !verdict.counted_for.is_multiple_of(INTERVAL) {
            return;
        }
        let counts =
            self.groups.each_ref().map(|it| [&it.successes, &it.failures, &it.faults].map(|it| it.load(Relaxed)));
        let [successes, failures, faults] = [0, 1, 2].map(|column| counts.iter().map(|row| row[column]).sum::<u32>());
        let clients = counts.iter().filter(|[successes, failures, _]| successes + failures > 0).count();
        let failing = counts.iter().filter(|[successes, failures, _]| failures > successes).count();
        let is_shown =
            if failing >= MIN_CLIENTS { failures >= MIN_FAILURES } else { faults >= MIN_FAILURES.max(successes + 1) };
        if is_shown && 2 * failing > clients {
            verdict.failing.get_or_insert(self.status.load(Relaxed));
            verdict.unconfirmed_for = 0;
        } else if successes > faults || verdict.unconfirmed_for >= LIFETIME {
            verdict.failing = None;
            if failures > successes && verdict.counted_for < MAX_INTERVAL && faults > 0 {
                return;
            }
        } else if verdict.counted_for < MAX_INTERVAL {
            return;
        }
        verdict.counted_for = 0;
        let counters = self.groups.iter().flat_map(|it| [&it.successes, &it.failures, &it.faults]);
        counters.for_each(|counter| counter.store(0, Relaxed));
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
    calm_for: u32,
    streak: u32,
    relapses: u32,
}

/// A task in a comparison.
pub(super) struct Sibling<'a> {
    pub(super) evidence: &'a mut TaskEvidence,
    pub(super) tally: &'a Tally,
    pub(super) is_on_trial: bool,
}

impl Sibling<'_> {
    /// Whether other tasks are compared with it.
    fn is_reference(&self) -> bool {
        !self.is_on_trial && self.evidence.failing.is_none()
    }
}

/// Compares the tasks of a service. Call at each tick.
pub(super) fn compare(tasks: &mut [Sibling<'_>]) {
    // A busy service is judged by its last five seconds, and a quiet one by its last minutes.
    let is_busy = tasks.iter().any(|task| task.evidence.successes + task.evidence.faults >= 20.0);
    tasks.iter_mut().for_each(|task| task.evidence.add(task.tally, if is_busy { 0.8 } else { 0.99 }));
    let references = || tasks.iter().filter(|task| task.is_reference()).map(|task| &task.evidence);
    let (count, successes, faults) =
        references().fold((0, 0.0, 0.0), |sum, it| (sum.0 + 1, sum.1 + it.successes, sum.2 + it.faults));
    for task in tasks {
        let own = &task.evidence;
        let others = match task.is_reference() {
            true => (count > 1).then_some([successes - own.successes, faults - own.faults]),
            false => (count > 0).then_some([successes, faults]),
        };
        task.evidence.judge(others, task.is_on_trial);
    }
}

impl TaskEvidence {
    fn add(&mut self, tally: &Tally, decay: f32) {
        let now = [tally.successes(), tally.faults.load(Relaxed)];
        let [successes, faults] = [0, 1].map(|column| now[column].wrapping_sub(self.seen[column]));
        (self.seen, self.status) = (now, tally.status.load(Relaxed));
        self.successes = self.successes * decay + successes as f32;
        self.faults = self.faults * decay + faults as f32;
        (self.calm_for, self.streak) =
            if faults > 0 { (0, 0) } else { (self.calm_for.saturating_add(1), self.streak.saturating_add(successes)) };
        if self.calm_for >= LIFETIME {
            (self.faults, self.failing, self.relapses) = (0.0, None, 0);
        }
    }

    /// `others`: the successes and faults of its siblings, if it has any.
    fn judge(&mut self, others: Option<[f32; 2]>, is_on_trial: bool) {
        let [successes, faults] = others.unwrap_or_default();
        let (least, share) = if is_on_trial { (MIN_TRIAL_FAULTS, MIN_TRIAL_SHARE) } else { (MIN_FAILURES, MIN_SHARE) };
        // Half a request in each count keeps the odds finite.
        let is_worse = self.faults + 0.5 >= least as f32
            && successes >= faults
            && self.faults >= share * (self.faults + self.successes)
            && self.faults * successes >= MIN_ODDS_RATIO * (faults + 0.5) * (self.successes + 0.5);
        if self.failing.is_none() {
            self.failing = is_worse.then_some(self.status);
        } else if self.calm_for >= RECOVERY && self.streak >= RECOVERY << self.relapses.min(MAX_DOUBLINGS) {
            (self.faults, self.failing, self.relapses) = (0.0, None, self.relapses + 1);
        } else if is_on_trial {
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
