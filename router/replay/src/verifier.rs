//! Keeps the samples and the comparisons of one service at one router.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::comparison::{Comparison, DueReplay, Exposure, HttpOutcome};
use crate::report::{CheckPhase, FailingRoute, ReplaySubject, Report, StackCheck};
use crate::route::HttpRoute;
use crate::table::{RouteTable, Sample};

/// The pause after each call of [`Verifier::next_replays`]. It limits a comparison to 40 requests per second.
pub const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// The least time for the response of a reference.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The subject gets so many times longer, because its caches may be cold.
const SUBJECT_TIMEOUT_FACTOR: u32 = 3;
/// The most regular tasks that are being examined at a time.
const MAX_SUSPECTS: usize = 4;
/// How long a task is left alone after a suspicion. Clients must not be able to multiply their requests.
const SUSPICION_PAUSE: Duration = Duration::from_secs(2);

/// What a task is for a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// It serves clients.
    Regular,
    /// It has a version that is not verified yet.
    Canary,
}

/// A request to send now. Pass its outcomes to [`Verifier::record_replay`].
#[derive(Debug)]
pub struct Replay<R> {
    subject: ReplaySubject,
    route: HttpRoute,
    /// The request.
    pub sample: Arc<Sample<R>>,
    /// The id of the task that gets it.
    pub task: String,
    /// The id of the task that gets it at the same time, for comparison.
    pub reference: Option<String>,
}

impl<R> Replay<R> {
    /// The time for the response of [`Self::task`].
    pub fn timeout(&self) -> Duration {
        self.reference_timeout() * SUBJECT_TIMEOUT_FACTOR
    }

    /// The time for the response of [`Self::reference`].
    pub fn reference_timeout(&self) -> Duration {
        MIN_TIMEOUT.max(self.sample.latency * 2)
    }
}

/// The samples and comparisons of a service. `R` is a request, and times count from any fixed start.
pub struct Verifier<R> {
    routes: RouteTable<R>,
    tasks: BTreeMap<String, Role>,
    comparisons: BTreeMap<ReplaySubject, Comparison<R>>,
    /// When each regular task was last suspected.
    suspected_at: BTreeMap<String, Duration>,
    /// Spreads the replays of a stack check over the tasks.
    turn: usize,
    /// When the baseline of the last stack check got its first response.
    baseline_at: Option<Duration>,
}

impl<R> Default for Verifier<R> {
    fn default() -> Self {
        let (routes, tasks, comparisons, suspected_at, turn, baseline_at) = Default::default();
        Self { routes, tasks, comparisons, suspected_at, turn, baseline_at }
    }
}

impl<R> Verifier<R> {
    /// Sets the tasks by id, and the order of the managers. Begins and ends the comparisons that follow from them.
    pub fn configure(&mut self, tasks: BTreeMap<String, Role>, check: Option<StackCheck>) {
        if let Some(check) = check.filter(|check| !self.comparisons.contains_key(&ReplaySubject::Service(*check))) {
            self.comparisons.insert(ReplaySubject::Service(check), self.begin(check));
            self.baseline_at.take_if(|_| check.phase == CheckPhase::Baseline);
        }
        self.comparisons.retain(|subject, _| match subject {
            ReplaySubject::Canary(id) => tasks.get(id) == Some(&Role::Canary),
            ReplaySubject::Task(id) => tasks.get(id) == Some(&Role::Regular),
            ReplaySubject::Service(own) => check == Some(*own),
        });
        self.suspected_at.retain(|id, _| tasks.contains_key(id));
        for (id, _) in tasks.iter().filter(|(_, role)| **role == Role::Canary) {
            self.comparisons
                .entry(ReplaySubject::Canary(id.clone()))
                .or_insert_with(|| Comparison::new(Exposure::Isolated));
        }
        self.tasks = tasks;
        self.update_comparisons();
    }

    fn begin(&self, check: StackCheck) -> Comparison<R> {
        let mut comparison = Comparison::new(Exposure::Live);
        match check.phase {
            CheckPhase::Baseline => comparison.add(self.routes.samples()),
            CheckPhase::Verify => {
                let baseline = ReplaySubject::Service(StackCheck { phase: CheckPhase::Baseline, ..check });
                comparison.add(self.comparisons.get(&baseline).into_iter().flat_map(Comparison::succeeded));
            }
        }
        comparison
    }

    /// Gives new samples to the canaries, and ends the comparisons of regular tasks that have shown nothing.
    fn update_comparisons(&mut self) {
        let has_reference = !self.references().is_empty();
        self.comparisons.retain(|subject, comparison| match subject {
            ReplaySubject::Canary(_) | ReplaySubject::Service(_) => true,
            ReplaySubject::Task(_) => has_reference && comparison.has_replays_left(),
        });
        for (subject, comparison) in &mut self.comparisons {
            if has_reference && matches!(subject, ReplaySubject::Canary(_)) {
                comparison.add(self.routes.samples());
            }
        }
    }

    /// Drops the samples, because requests now reach the tasks in another form.
    pub fn forget_samples(&mut self) {
        self.routes.forget_samples();
        self.comparisons.values_mut().for_each(Comparison::clear);
    }

    /// Drops old samples and failures. Call it every few seconds.
    pub fn expire(&mut self, now: Duration) {
        self.routes.expire(now);
    }

    /// Records that a client has got a status below 400. `sample` is called if the route needs a new one, and returns
    /// `None` unless the request may be replayed.
    pub fn record_success(
        &mut self,
        route: HttpRoute,
        client: IpAddr,
        sample: impl FnOnce() -> Option<Sample<R>>,
        now: Duration,
    ) {
        self.routes.record_success(route, client, sample, now);
    }

    /// Records that a client has got a status from 500, or no response.
    pub fn record_failure(&mut self, route: &HttpRoute, client: IpAddr, outcome: HttpOutcome, now: Duration) {
        self.routes.record_failure(route, client, outcome.status(), now);
    }

    /// Compares a regular task with another one, because a request of this route has failed there or is late. Returns
    /// whether that comparison begins.
    pub fn suspect(&mut self, task: &str, route: &HttpRoute, now: Duration) -> bool {
        let Some(sample) = self.routes.sample(route) else { return false };
        // A client could create something in the memory of one task, and then ask another one for it.
        if sample.is_client_specific(route) && !self.routes.fails_for_several_clients(route, now) {
            return false;
        }
        let subject = ReplaySubject::Task(task.to_owned());
        let is_examined = |(subject, comparison): &(&ReplaySubject, &Comparison<R>)| {
            matches!(subject, ReplaySubject::Task(_)) && comparison.regression().is_none()
        };
        let begins = self.tasks.get(task) == Some(&Role::Regular)
            && self.suspected_at.get(task).is_none_or(|at| now >= *at + SUSPICION_PAUSE)
            && !self.comparisons.contains_key(&subject)
            && self.comparisons.iter().filter(is_examined).count() < MAX_SUSPECTS
            && self.references().len() > 1;
        if begins {
            let mut comparison = Comparison::new(Exposure::Live);
            comparison.add([(route, sample)]);
            self.comparisons.insert(subject, comparison);
            self.suspected_at.insert(task.to_owned(), now);
        }
        begins
    }

    /// Whether a regular task fails a request that another one answers, so that it should get no requests of clients.
    pub fn is_ejected(&self, task: &str) -> bool {
        let comparison = self.comparisons.get(&ReplaySubject::Task(task.to_owned()));
        comparison.is_some_and(|comparison| comparison.regression().is_some())
    }

    /// The regular tasks that are not ejected. All routers prefer the first one, so that a rate limit of the
    /// application affects it no less than the subject.
    fn references(&self) -> Vec<&String> {
        let regular = self.tasks.iter().filter(|(id, role)| **role == Role::Regular && !self.is_ejected(id));
        regular.map(|(id, _)| id).collect()
    }

    /// Whether [`Self::next_replays`] may return something, now or later.
    pub fn has_work(&self) -> bool {
        let is_active = |(subject, comparison): (&ReplaySubject, &Comparison<R>)| match subject {
            ReplaySubject::Canary(_) => true,
            ReplaySubject::Service(_) | ReplaySubject::Task(_) => comparison.has_replays_left(),
        };
        self.comparisons.iter().any(is_active)
    }

    /// The requests to send now. Record all of them before the next call.
    pub fn next_replays(&mut self, now: Duration) -> Vec<Replay<R>> {
        self.update_comparisons();
        self.turn = self.turn.wrapping_add(1);
        let (references, mut replays) = (self.references(), Vec::new());
        for (subject, comparison) in &self.comparisons {
            let due = comparison.due(now).into_iter();
            replays.extend(due.filter_map(|due| self.replay(subject, &due, &references)));
        }
        replays
    }

    /// `None`: the task that it needs is missing.
    fn replay(&self, subject: &ReplaySubject, due: &DueReplay<'_, R>, references: &[&String]) -> Option<Replay<R>> {
        let (task, reference) = match subject {
            ReplaySubject::Service(_) => (references[self.turn.checked_rem(references.len())?], None),
            ReplaySubject::Canary(id) | ReplaySubject::Task(id) => {
                let others: Vec<&String> = references.iter().copied().filter(|other| *other != id).collect();
                let position = due.reference.unwrap_or_default().checked_rem(others.len())?;
                (id, due.reference.map(|_| others[position].clone()))
            }
        };
        let (subject, route, sample) = (subject.clone(), due.route.clone(), Arc::clone(due.sample));
        Some(Replay { subject, route, sample, task: task.clone(), reference })
    }

    /// Records the outcomes at [`Replay::task`] and [`Replay::reference`].
    pub fn record_replay(
        &mut self,
        replay: &Replay<R>,
        outcome: HttpOutcome,
        reference: Option<HttpOutcome>,
        now: Duration,
    ) {
        let reference = match replay.subject {
            ReplaySubject::Canary(_) | ReplaySubject::Task(_) => reference,
            // The reference is the success in the baseline. Without one, a failure is inconclusive.
            ReplaySubject::Service(StackCheck { phase: CheckPhase::Baseline, .. }) => {
                self.baseline_at.get_or_insert(now);
                Some(outcome)
            }
            ReplaySubject::Service(_) if self.is_baseline_outdated(replay, now) => Some(outcome),
            ReplaySubject::Service(_) => Some(HttpOutcome::Status(200)),
        };
        if let Some(comparison) = self.comparisons.get_mut(&replay.subject) {
            comparison.record(&replay.route, outcome, reference, now);
        }
    }

    /// Whether a client, and not the deployment, may have changed the response since the baseline. That is unlikely if
    /// the route fails for others too.
    fn is_baseline_outdated(&self, Replay { route, sample, .. }: &Replay<R>, now: Duration) -> bool {
        sample.is_client_specific(route)
            && self.routes.was_written_since(route, self.baseline_at.unwrap_or_default())
            && !self.routes.fails_for_several_clients(route, now)
    }

    /// The comparisons that the managers have to know of.
    pub fn reports(&self) -> Vec<Report> {
        let has_reference = !self.references().is_empty();
        let mut reports = Vec::new();
        for (subject, comparison) in &self.comparisons {
            let routes = u32::try_from(comparison.succeeded().count()).unwrap_or(u32::MAX);
            let (is_running, regression) = (has_reference && comparison.is_running(), comparison.regression());
            let is_reported = match subject {
                // The managers wait for this report.
                ReplaySubject::Service(_) => true,
                ReplaySubject::Canary(_) => routes > 0 || is_running || regression.is_some(),
                ReplaySubject::Task(_) => regression.is_some(),
            };
            if is_reported {
                reports.push(Report { subject: subject.clone(), routes, is_running, regression });
            }
        }
        reports
    }

    /// The routes whose requests fail, at most three.
    pub fn failing_routes(&self, now: Duration) -> Vec<FailingRoute> {
        self.routes.failing(now)
    }
}
