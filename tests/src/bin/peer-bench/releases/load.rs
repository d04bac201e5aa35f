//! The traffic of a scenario. Clients send requests at a fixed rate, also while earlier ones have no answer.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;
use serde::Serialize;

use super::site::{CLIENTS, Response, Sender, Site};

/// Requests per second.
pub(super) const RATE: usize = 50;
/// The rate where a request causes further ones, or where the application limits the rate.
pub(super) const LOW_RATE: usize = 10;
/// The traffic before the first release. Routers can only replay what they have seen.
pub(super) const WARM_UP: Duration = Duration::from_secs(3);
/// An attacker gets more time, so that its requests outnumber the routes of the application.
const ATTACK_WARM_UP: Duration = Duration::from_secs(15);

const PAGES: [&str; 5] = ["/", "/products", "/cart", "/search", "/about"];
/// What scanners look for. The query makes each version of the shop answer 500.
const PROBES: [(&str, &str); 7] = [
    ("GET", "/.env"),
    ("GET", "/.git/config"),
    ("POST", "/wp-login.php"),
    ("GET", "/search?q=1%27%20OR%201=1"),
    ("GET", "/oauth/callback"),
    ("PROPFIND", "/"),
    ("GET", "/cart?number=..%2F..%2Fetc%2Fpasswd"),
];

/// What the regular clients do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Traffic {
    /// They request one page. Every tenth request is a POST.
    OnePage,
    /// The same, but they leave the last router idle.
    OnePageAtOtherRouters,
    /// They request one page, and `/cart` once a second.
    RareRoute,
    FivePages,
    FivePagesSlowly,
    /// Every tenth request is one of two kinds of write.
    Writes,
    /// They log in, and do so again whenever the application has forgotten them.
    LoggedIn,
    /// They follow the links of the home page.
    Links,
    OneTimeLinks,
    OAuthCallbacks,
}

/// What an anonymous client does meanwhile. Its requests do not count as failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Attack {
    /// One malformed request and seven with an unknown method, at the last router. It repeats that each second, so
    /// that it meets each phase of a release.
    InvalidRequests,
    /// Five new paths a second.
    NewPaths,
    /// Twenty probes a second.
    Scanner,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Requests {
    pub(super) sent: u32,
    /// Their number by method and cause.
    pub(super) failed: BTreeMap<String, u32>,
    /// What else the clients have observed.
    pub(super) remarks: Vec<String>,
}

struct Load<'a> {
    site: &'a Site,
    is_done: AtomicBool,
    requests: Mutex<Requests>,
    logouts: AtomicU32,
    /// The number of the attacker's requests by outcome.
    attack_outcomes: Mutex<BTreeMap<String, u32>>,
}

impl Requests {
    pub(super) fn record(&mut self, failure: Option<String>) {
        self.sent += 1;
        if let Some(cause) = failure {
            *self.failed.entry(cause).or_default() += 1;
        }
    }
}

/// Sends requests while `work` runs, and waits for their answers.
pub(super) fn during<T>(
    site: &Site,
    traffic: Traffic,
    attack: Option<Attack>,
    work: impl FnOnce() -> T,
) -> Result<(T, Requests)> {
    if traffic == Traffic::LoggedIn {
        (0..CLIENTS).try_for_each(|number| site.client(number).expect(200, "POST", "/login").map(drop))?;
    }
    let (is_done, requests, logouts, attack_outcomes) = Default::default();
    let load = Load { site, is_done, requests, logouts, attack_outcomes };
    let result = thread::scope(|scope| {
        let load = &load;
        scope.spawn(move || load.repeat(traffic.rate(), |number| load.visit(traffic, number)));
        if let Some(attack) = attack {
            scope.spawn(move || load.repeat(attack.rate(), |number| load.attack(attack, number)));
        }
        thread::sleep(if attack.is_some() { ATTACK_WARM_UP } else { WARM_UP });
        let result = work();
        load.is_done.store(true, Ordering::Relaxed);
        result
    });
    let remarks = load.traffic_remark(traffic)?.into_iter().chain(load.attack_remark()).collect();
    Ok((result, Requests { remarks, ..load.requests.into_inner() }))
}

impl Traffic {
    fn rate(self) -> usize {
        match self {
            Self::FivePagesSlowly | Self::Links | Self::OneTimeLinks | Self::OAuthCallbacks => LOW_RATE,
            _ => RATE,
        }
    }
}

impl Attack {
    fn rate(self) -> usize {
        match self {
            Self::InvalidRequests => 1,
            Self::NewPaths => 5,
            Self::Scanner => 20,
        }
    }
}

impl Load<'_> {
    /// Calls `step` with rising numbers, `rate` times a second and each time on a new thread.
    fn repeat(&self, rate: usize, step: impl Fn(usize) + Sync) {
        let (begun, step) = (Instant::now(), &step);
        thread::scope(|scope| {
            for number in (1..).take_while(|_| !self.is_done.load(Ordering::Relaxed)) {
                scope.spawn(move || step(number));
                let next = Duration::from_secs_f64(number as f64 / rate as f64);
                thread::sleep(next.saturating_sub(begun.elapsed()));
            }
        });
    }

    /// Sends a request, and counts it. Returns the body if the response has this status.
    fn count(&self, client: Sender<'_>, status: u16, method: &str, path: &str) -> Option<String> {
        let body = client.expect(status, method, path);
        self.requests.lock().record(body.as_ref().err().map(|error| format!("{method}: {error:#}")));
        body.ok()
    }

    fn visit(&self, traffic: Traffic, number: usize) {
        let (client, routers) = (self.site.client(number), &self.site.routers);
        let page = PAGES[number % PAGES.len()];
        let method = if number.is_multiple_of(10) { "POST" } else { "GET" };
        let get = |path: &str| self.count(client, 200, "GET", path);
        match traffic {
            Traffic::OnePage => self.count(client, 200, method, "/page"),
            Traffic::OnePageAtOtherRouters => {
                self.count(client.through(routers[number % (routers.len() - 1)]), 200, method, "/page")
            }
            Traffic::RareRoute => get(if number % RATE == 1 { "/cart" } else { "/page" }),
            Traffic::FivePages | Traffic::FivePagesSlowly => get(page),
            Traffic::Writes => match number % 20 {
                0 => self.count(client, 200, "POST", "/orders"),
                10 => self.count(client, 200, "POST", "/comments"),
                _ => get("/page"),
            },
            Traffic::LoggedIn if number.is_multiple_of(2) => {
                self.visit_account(client);
                None
            }
            Traffic::LoggedIn => get(page),
            Traffic::Links => {
                let home = get("/").unwrap_or_default();
                home.split_whitespace().for_each(|link| drop(get(link)));
                get(page)
            }
            Traffic::OneTimeLinks => get(&format!("/confirm/token{number:08}")).and_then(|_| get(page)),
            Traffic::OAuthCallbacks => {
                let callback = format!("/oauth/callback?code={number}");
                self.count(client, 302, "GET", &callback).and_then(|_| get(page))
            }
        };
    }

    fn visit_account(&self, client: Sender<'_>) {
        let failure = match client.send("GET", "/account") {
            Ok(Response { status: 200, .. }) => None,
            Ok(Response { status: 302, .. }) => {
                self.logouts.fetch_add(1, Ordering::Relaxed);
                self.count(client, 200, "POST", "/login");
                Some("GET: logged out".to_owned())
            }
            Ok(Response { status, .. }) => Some(format!("GET: status {status}")),
            Err(error) => Some(format!("GET: {error:#}")),
        };
        self.requests.lock().record(failure);
    }

    fn attack(&self, attack: Attack, number: usize) {
        let attacker = self.site.attacker(number);
        match attack {
            Attack::InvalidRequests => {
                let attacker = attacker.through(self.site.routers[self.site.routers.len() - 1]);
                self.probe(attacker, "GET", "/page?number=x");
                (0..7).for_each(|_| self.probe(attacker, "FROBNICATE", "/page"));
            }
            // The segment is short, so that routers do not take it for an id.
            Attack::NewPaths => self.probe(attacker, "GET", &format!("/p{number}")),
            Attack::Scanner if number.is_multiple_of(2) => self.probe(attacker, "GET", &format!("/p{number}")),
            Attack::Scanner => {
                let (method, path) = PROBES[number % PROBES.len()];
                self.probe(attacker, method, path);
            }
        }
    }

    fn probe(&self, attacker: Sender<'_>, method: &str, path: &str) {
        let outcome = attacker.send(method, path).map_or("no answer".to_owned(), |answer| answer.status.to_string());
        *self.attack_outcomes.lock().entry(outcome).or_default() += 1;
    }

    fn traffic_remark(&self, traffic: Traffic) -> Result<Option<String>> {
        Ok(match traffic {
            Traffic::LoggedIn => {
                Some(format!("{CLIENTS} clients were logged out {} times", self.logouts.load(Ordering::Relaxed)))
            }
            Traffic::OneTimeLinks | Traffic::OAuthCallbacks => {
                let reuses = self.site.client(0).expect(200, "POST", "/reuses")?;
                Some(format!("{reuses} requests with a used token reached the application"))
            }
            _ => None,
        })
    }

    /// Shows that the attack has reached the application.
    fn attack_remark(&self) -> Option<String> {
        let outcomes = self.attack_outcomes.lock();
        let counts: Vec<String> = outcomes.iter().map(|(outcome, count)| format!("{count} × {outcome}")).collect();
        (!counts.is_empty()).then(|| format!("the anonymous client got {}", counts.join(", ")))
    }
}
