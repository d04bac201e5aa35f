//! Compares the responses of a subject and its reference to a set of samples.
//!
//! A sample first goes to the subject alone. Only if it fails there does the reference get it too:
//!
//! | subject | reference | next state of the sample |
//! |---|---|---|
//! | 429 or 503, the first three times | | stays, and the comparison slows down: it may have hit a rate limit |
//! | succeeds | | `Passed`, for good; after a failure, that takes three successes in a row |
//! | fails | was not asked | `Suspect` |
//! | fails | succeeds | `Suspect`; `Regressed` after three such rounds |
//! | fails | fails | `Inconclusive`: it is tried a few more times, but nobody waits for that |

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::report::Regression;
use crate::route::HttpRoute;
use crate::table::{MAX_ROUTES, Sample};

/// The most samples of a comparison. New routes can appear for as long as it lasts.
const MAX_SAMPLES: usize = 2 * MAX_ROUTES;
/// The most samples from one client, so that a scanner can't multiply the replays.
const MAX_SAMPLES_OF_CLIENT: usize = 30;
/// The most replays at a time, if the subject has no clients and no rate limit. Otherwise there is one.
const BATCH: usize = 4;
/// How often a sample may hit a rate limit before its status counts, and the pause of the comparison each time.
const MAX_THROTTLED_ROUNDS: u32 = 3;
const THROTTLED_PAUSE: Duration = Duration::from_millis(700);
/// After so many pauses nobody waits for further samples. A scanner at its rate limit must not hold up a release.
const MAX_AWAITED_PAUSES: u32 = 8;
/// The rounds that reproduce a failure, and the successes in a row that end one.
const REPRODUCTIONS: u32 = 3;
const SUSPECT_INTERVAL: Duration = Duration::from_millis(300);
/// A regression is replayed until it ends, because its cause may be a slow start.
const REGRESSED_INTERVAL: Duration = Duration::from_secs(1);
/// After so many rounds its replays end. A canary has failed by then, and an ejected task gets another chance.
const MAX_REGRESSED_ROUNDS: u32 = 600;
const INCONCLUSIVE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INCONCLUSIVE_ROUNDS: u32 = 5;

/// How a request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpOutcome {
    /// With a response that has this status.
    Status(u16),
    /// With a redirect that has this status, and leads to the same request.
    RedirectLoop(u16),
    /// With a reset or a timeout.
    NoResponse,
}

impl HttpOutcome {
    /// The status; 0: there was no response.
    pub fn status(self) -> u16 {
        match self {
            Self::Status(status) | Self::RedirectLoop(status) => status,
            Self::NoResponse => 0,
        }
    }

    pub(crate) fn is_success(self) -> bool {
        matches!(self, Self::Status(200..=299))
    }
}

/// Whether the subject of a comparison also gets the requests of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exposure {
    Isolated,
    /// Then 503 proves nothing: nginx answers so when a client has exhausted a rate limit.
    Live,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckState {
    Untried,
    /// The rounds in a row in which only the subject has failed.
    Suspect(u32),
    Regressed(u32),
    Inconclusive,
    Passed,
}

impl CheckState {
    /// The samples that are closest to a result are replayed first.
    fn turn(self) -> u8 {
        match self {
            Self::Suspect(_) => 0,
            Self::Untried => 1,
            Self::Regressed(_) | Self::Inconclusive | Self::Passed => 2,
        }
    }
}

struct Check<R> {
    sample: Arc<Sample<R>>,
    /// Its position in the order of importance.
    rank: usize,
    state: CheckState,
    /// The time of the next replay; `None`: there is none.
    due: Option<Duration>,
    inconclusive_rounds: u32,
    throttled_rounds: u32,
    /// Since its last failure.
    successes: u32,
    /// The last statuses of subject and reference.
    statuses: [u16; 2],
}

/// A replay that a comparison asks for.
pub(crate) struct DueReplay<'a, R> {
    pub(crate) route: &'a HttpRoute,
    pub(crate) sample: &'a Arc<Sample<R>>,
    /// `None`: only the subject gets it. Otherwise the number of references that have failed it before.
    pub(crate) reference: Option<usize>,
}

pub(crate) struct Comparison<R> {
    exposure: Exposure,
    checks: BTreeMap<HttpRoute, Check<R>>,
    /// The end of the last pause for a rate limit. `None`: there was none.
    throttled_until: Option<Duration>,
}

impl<R> Comparison<R> {
    pub(crate) fn new(exposure: Exposure) -> Self {
        Self { exposure, checks: BTreeMap::new(), throttled_until: None }
    }

    /// Adds the samples of routes that it does not have yet. The most important come first in `samples`.
    pub(crate) fn add<'a>(&mut self, samples: impl IntoIterator<Item = (&'a HttpRoute, &'a Arc<Sample<R>>)>)
    where
        R: 'a,
    {
        for (route, sample) in samples {
            if !self.checks.contains_key(route) && self.has_room_for(sample.client) {
                self.checks.insert(route.clone(), Check::new(Arc::clone(sample), self.checks.len()));
            }
        }
    }

    fn has_room_for(&self, client: IpAddr) -> bool {
        let of_client = self.checks.values().filter(|check| check.sample.client == client);
        self.checks.len() < MAX_SAMPLES && of_client.count() < MAX_SAMPLES_OF_CLIENT
    }

    /// The next replays. While a sample gets errors, only that is replayed, so the task's log shows their cause.
    pub(crate) fn due(&self, now: Duration) -> Vec<DueReplay<'_, R>> {
        let batch = match (self.throttled_until, self.exposure) {
            (Some(until), _) if now < until => 0,
            (None, Exposure::Isolated) => BATCH,
            (Some(_), _) | (None, Exposure::Live) => 1,
        };
        // Whether missing pages are a regression depends on the other samples.
        let regressed = self.regressed().filter(|(_, check)| !check.is_missing());
        let is_due = |(route, check): &(&HttpRoute, &Check<R>)| {
            check.due.is_some_and(|due| due <= now) && regressed.is_none_or(|(only, _)| only == *route)
        };
        let mut due: Vec<_> = self.checks.iter().filter(is_due).collect();
        due.sort_by_key(|(_, check)| (check.state.turn(), check.rank));
        let replays = due.into_iter().take(batch).map(|(route, check)| DueReplay {
            route,
            sample: &check.sample,
            reference: (check.state != CheckState::Untried).then_some(check.inconclusive_rounds as usize),
        });
        replays.collect()
    }

    pub(crate) fn record(
        &mut self,
        route: &HttpRoute,
        subject: HttpOutcome,
        reference: Option<HttpOutcome>,
        now: Duration,
    ) {
        let Some(check) = self.checks.get_mut(route) else { return };
        if matches!(subject, HttpOutcome::Status(429 | 503)) && check.throttled_rounds < MAX_THROTTLED_ROUNDS {
            check.throttled_rounds += 1;
            self.throttled_until = Some(now + THROTTLED_PAUSE);
            return;
        }
        let has_failed = match subject {
            HttpOutcome::NoResponse | HttpOutcome::RedirectLoop(_) | HttpOutcome::Status(500..) => true,
            // A script with another hash is gone by design, and a redirect may lead to a login.
            HttpOutcome::Status(404) => check.sample.is_page || check.is_home_page(route),
            // So nginx answers for an empty directory. With credentials, the canary may only lack the session.
            HttpOutcome::Status(403) => check.sample.is_plain && (check.sample.is_page || route.is_home_page()),
            HttpOutcome::Status(_) => false,
        };
        check.successes = if has_failed { 0 } else { check.successes + 1 };
        // A route that fails most of the time also succeeds now and then.
        if !has_failed && check.is_failing() && check.successes < REPRODUCTIONS {
            check.due = Some(now + SUSPECT_INTERVAL);
            return;
        }
        let may_be_rate_limit = self.exposure == Exposure::Live && subject == HttpOutcome::Status(503);
        check.statuses = [subject.status(), reference.map_or(0, HttpOutcome::status)];
        check.state = match reference {
            _ if !has_failed => CheckState::Passed,
            _ if may_be_rate_limit => CheckState::Inconclusive,
            None => CheckState::Suspect(0),
            Some(reference) if reference.is_success() => reproduced(check.state),
            Some(_) => CheckState::Inconclusive,
        };
        check.inconclusive_rounds += u32::from(check.state == CheckState::Inconclusive);
        check.due = check.interval().map(|interval| now + interval);
    }

    pub(crate) fn clear(&mut self) {
        self.checks.clear();
    }

    /// The samples that the subject has answered with 2xx.
    pub(crate) fn succeeded(&self) -> impl Iterator<Item = (&HttpRoute, &Arc<Sample<R>>)> {
        let has_succeeded =
            |check: &Check<R>| check.state == CheckState::Passed && HttpOutcome::Status(check.statuses[0]).is_success();
        self.checks.iter().filter(move |(_, check)| has_succeeded(check)).map(|(route, check)| (route, &check.sample))
    }

    pub(crate) fn is_running(&self) -> bool {
        let pauses: u32 = self.checks.values().map(|check| check.throttled_rounds).sum();
        let is_open = |check: &Check<R>| match check.state {
            CheckState::Untried => pauses <= MAX_AWAITED_PAUSES,
            CheckState::Suspect(_) => true,
            CheckState::Regressed(_) | CheckState::Inconclusive | CheckState::Passed => false,
        };
        self.regressed().is_none() && self.checks.values().any(is_open)
    }

    pub(crate) fn has_replays_left(&self) -> bool {
        self.checks.values().any(|check| check.due.is_some())
    }

    pub(crate) fn regression(&self) -> Option<Regression> {
        let (route, Check { statuses: [status, reference_status], .. }) = self.regressed()?;
        Some(Regression { route: route.clone(), status: *status, reference_status: *reference_status })
    }

    fn regressed(&self) -> Option<(&HttpRoute, &Check<R>)> {
        let mut regressed = self.checks.iter().filter(|(_, check)| matches!(check.state, CheckState::Regressed(_)));
        let error = regressed.clone().find(|(route, check)| !check.is_missing() || check.is_home_page(route));
        error.or_else(|| regressed.next().filter(|_| self.lacks_most_pages() || self.lacks_everything()))
    }

    /// No sample succeeds, and several plain ones get 403 or 404. The managers ignore this if the samples of another
    /// router succeed, because one client may be the only one here.
    fn lacks_everything(&self) -> bool {
        let is_gone = |check: &&Check<R>| check.sample.is_plain && matches!(check.state, CheckState::Regressed(_));
        self.succeeded().next().is_none() && self.checks.values().filter(is_gone).count() >= 2
    }

    /// A release may rename some pages. And a client can choose pages that only the old version answers, so each client
    /// has one vote, and one alone decides nothing.
    fn lacks_most_pages(&self) -> bool {
        let mut balances = BTreeMap::<IpAddr, i32>::new();
        for check in self.checks.values().filter(|check| check.sample.is_page) {
            let is_gone = matches!(check.state, CheckState::Regressed(_));
            *balances.entry(check.sample.client).or_default() += if is_gone { 1 } else { -1 };
        }
        let votes = balances.values().filter(|balance| **balance > 0).count();
        votes >= 2 && 2 * votes > balances.len()
    }
}

impl<R> Check<R> {
    fn new(sample: Arc<Sample<R>>, rank: usize) -> Self {
        let (state, due) = (CheckState::Untried, Some(Duration::ZERO));
        Self { sample, rank, state, due, inconclusive_rounds: 0, throttled_rounds: 0, successes: 0, statuses: [0; 2] }
    }

    fn is_failing(&self) -> bool {
        matches!(self.state, CheckState::Suspect(_) | CheckState::Regressed(_))
    }

    /// With a query, a client could choose a page that the release has removed.
    fn is_home_page(&self, route: &HttpRoute) -> bool {
        route.is_home_page() && self.sample.is_plain
    }

    fn is_missing(&self) -> bool {
        matches!(self.statuses[0], 403 | 404)
    }

    fn interval(&self) -> Option<Duration> {
        match self.state {
            CheckState::Untried | CheckState::Suspect(_) => Some(SUSPECT_INTERVAL),
            CheckState::Regressed(rounds) => (rounds < MAX_REGRESSED_ROUNDS).then_some(REGRESSED_INTERVAL),
            CheckState::Inconclusive => {
                (self.inconclusive_rounds < MAX_INCONCLUSIVE_ROUNDS).then_some(INCONCLUSIVE_INTERVAL)
            }
            CheckState::Passed => None,
        }
    }
}

/// The state after a round in which only the subject has failed.
fn reproduced(state: CheckState) -> CheckState {
    match state {
        CheckState::Untried | CheckState::Inconclusive | CheckState::Passed => CheckState::Suspect(1),
        CheckState::Suspect(rounds) if rounds + 1 < REPRODUCTIONS => CheckState::Suspect(rounds + 1),
        CheckState::Suspect(_) => CheckState::Regressed(0),
        CheckState::Regressed(rounds) => CheckState::Regressed(rounds.saturating_add(1)),
    }
}
