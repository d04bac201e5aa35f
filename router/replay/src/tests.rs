//! Runs a verifier against applications that are functions of task and path.

use std::net::IpAddr;
use std::time::Duration;

use super::*;

/// Takes the id of a task and a path, and returns a status; 0: no response.
type Application<'a> = &'a mut dyn FnMut(&str, &str) -> u16;

#[derive(Default)]
struct Router {
    verifier: Verifier<String>,
    now: Duration,
}

fn client(number: u8) -> IpAddr {
    [192, 0, 2, number].into()
}

fn outcome(status: u16) -> HttpOutcome {
    if status == 0 { HttpOutcome::NoResponse } else { HttpOutcome::Status(status) }
}

impl Router {
    /// A router at which the first client has got 200 for these paths.
    fn after(paths: &[&str]) -> Self {
        let mut router = Self::default();
        paths.iter().for_each(|path| router.visit(1, path));
        router
    }

    fn visit(&mut self, number: u8, path: &str) {
        let (client, is_page) = (client(number), !path.contains('.'));
        let is_plain = !path.contains("my-");
        let sample = || Some(Sample { request: path.to_owned(), client, is_page, is_plain, latency: Duration::ZERO });
        self.verifier.record_success(HttpRoute::new("GET", path), client, sample, self.now);
    }

    fn write(&mut self, path: &str) {
        self.verifier.record_success(HttpRoute::new("POST", path), client(1), || None, self.now);
    }

    fn configure(&mut self, tasks: &[&str], phase: Option<CheckPhase>) {
        let role = |id: &str| if id == "new" { Role::Canary } else { Role::Regular };
        let tasks = tasks.iter().map(|id| ((*id).to_owned(), role(id))).collect();
        self.verifier.configure(tasks, phase.map(|phase| StackCheck { revision: 2, phase }));
    }

    /// Returns the route and the status of the regression afterwards.
    fn run(&mut self, seconds: u64, application: Application<'_>) -> Option<(String, u16)> {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            for replay in self.verifier.next_replays(self.now) {
                let mut send = |task: &String| outcome(application(task, &replay.sample.request));
                let (subject, reference) = (send(&replay.task), replay.reference.as_ref().map(send));
                self.verifier.record_replay(&replay, subject, reference, self.now);
            }
            self.now += ROUND_INTERVAL;
        }
        let reports = self.verifier.reports();
        assert!(reports.iter().all(|report| !report.is_running), "{reports:?}");
        reports.into_iter().find_map(|report| report.regression).map(|found| (found.route.to_string(), found.status))
    }
}

#[test]
fn only_what_fails_on_the_new_version_alone_is_a_regression() {
    // The path, its status on the old and on the new version, and whether that is a regression.
    let table = [
        ("/cart", 200, 500, true),
        ("/cart", 200, 503, true),
        ("/cart", 200, 0, true),
        ("/", 200, 404, true),
        ("/", 200, 403, true),
        ("/", 200, 401, false),
        ("/cart", 200, 403, false),
        ("/cart", 200, 404, false),
        ("/app.js", 200, 404, false),
        ("/cart", 200, 302, false),
        ("/cart", 200, 429, false),
        ("/cart", 500, 500, false),
        ("/cart", 410, 500, false),
    ];
    for (path, old, new, is_regression) in table {
        let mut router = Router::after(&["/", "/cart", "/app.js", "/help"]);
        router.configure(&["old", "new"], None);
        let mut application = |task: &str, requested: &str| match (requested == path, task) {
            (false, _) => 200,
            (true, "old") => old,
            (true, _) => new,
        };
        let expected = is_regression.then(|| (format!("GET {path}"), new));
        assert_eq!(router.run(5, &mut application), expected, "{path}: {old}, {new}");
    }
}

#[test]
fn a_good_release_gets_each_sample_once_and_the_old_version_none() {
    let mut router = Router::after(&["/", "/orders/1", "/orders/2", "/help"]);
    router.configure(&["old", "new"], None);
    let mut requests = Vec::new();
    router.run(10, &mut |task, path| {
        requests.push(format!("{task} {path}"));
        200
    });
    assert_eq!(requests, ["new /orders/1", "new /", "new /help"]);
    assert_eq!(router.verifier.reports()[0].routes, 3);
}

#[test]
fn a_regression_ends_when_the_canary_has_warmed_up() {
    let mut router = Router::after(&["/", "/cart"]);
    router.configure(&["old", "new"], None);
    assert!(router.run(2, &mut |task, _| if task == "new" { 502 } else { 200 }).is_some());
    assert_eq!(router.run(3, &mut |_, _| 200), None);
}

#[test]
fn missing_pages_count_only_if_several_clients_miss_most_of_theirs() {
    let mut application = |task: &str, path: &str| if task == "new" && path != "/" { 404 } else { 200 };
    let mut router = Router::after(&["/", "/a", "/b", "/c", "/d"]);
    router.configure(&["old", "new"], None);
    assert_eq!(router.run(3, &mut application), None);
    router.visit(2, "/e");
    assert_eq!(router.run(3, &mut application), Some(("GET /a".to_owned(), 404)));
}

#[test]
fn a_scanner_displaces_only_its_own_routes() {
    let mut router = Router::after(&["/", "/cart"]);
    for number in 0..1000 {
        router.now += Duration::from_millis(1);
        router.visit(2, &format!("/x{number}"));
    }
    router.configure(&["old", "new"], None);
    let found = router.run(5, &mut |task, path| if (task, path) == ("new", "/cart") { 500 } else { 200 });
    assert_eq!(found, Some(("GET /cart".to_owned(), 500)));
}

#[test]
fn a_rate_limit_slows_the_replays_down_and_spares_the_current_version() {
    let mut router = Router::default();
    (0..100).for_each(|number| router.visit(2, &format!("/x{number}")));
    router.configure(&["old", "new"], None);
    let mut requests = 0;
    let found = router.run(30, &mut |task, _| {
        assert_eq!(task, "new");
        requests += 1;
        if requests % 2 == 0 { 200 } else { 503 }
    });
    assert_eq!((found, router.verifier.reports()[0].routes), (None, 30));
}

#[test]
fn a_stack_check_blames_only_what_worked_just_before_the_deployment() {
    for (before, after, is_regression) in [(200, 500, true), (500, 500, false), (410, 500, false), (200, 503, false)] {
        let mut router = Router::after(&["/", "/stock"]);
        router.configure(&["old"], Some(CheckPhase::Baseline));
        assert_eq!(router.run(10, &mut |_, path| if path == "/" { 200 } else { before }), None);
        router.configure(&["old"], Some(CheckPhase::Verify));
        let found = router.run(5, &mut |_, path| if path == "/" { 200 } else { after });
        assert_eq!(found.is_some(), is_regression, "{before}, {after}");
    }
}

#[test]
fn a_stack_check_ignores_what_one_client_may_have_changed() {
    // The sample, the write during the deployment, the clients that get errors, and whether that is a regression.
    for (path, written, clients, is_regression) in [
        ("/my-cart", "/login", 0, true),
        ("/my-cart", "/my-cart", 1, false),
        ("/my-cart", "/my-cart", 2, true),
        ("/pastes/1", "/pastes/1/delete", 1, false),
        ("/pastes/1", "/pastes", 0, true),
        ("/stock", "/stock", 0, true),
    ] {
        let (mut router, route) = (Router::after(&[path]), HttpRoute::new("GET", path));
        router.write(path);
        router.now += Duration::from_secs(1);
        router.configure(&["a"], Some(CheckPhase::Baseline));
        router.run(1, &mut |_, _| 200);
        router.write(written);
        (1..=clients)
            .for_each(|number| router.verifier.record_failure(&route, client(number), outcome(500), router.now));
        router.configure(&["a"], Some(CheckPhase::Verify));
        assert_eq!(router.run(3, &mut |_, _| 500).is_some(), is_regression, "{path}, {written}, {clients}");
    }
}

#[test]
fn a_request_with_credentials_or_an_id_can_eject_a_task_only_if_two_clients_fail() {
    for path in ["/my-cart", "/pastes/1"] {
        let (mut router, route) = (Router::after(&[path]), HttpRoute::new("GET", path));
        router.configure(&["a", "b"], None);
        for number in [1, 2] {
            router.verifier.record_failure(&route, client(number), outcome(500), router.now);
            assert_eq!(router.verifier.suspect("a", &route, router.now), number == 2, "{path}");
        }
    }
}

#[test]
fn one_client_shows_that_everything_is_missing_until_a_sample_succeeds() {
    let mut application = |task: &str, path: &str| if task == "new" && path != "/kept" { 404 } else { 200 };
    let mut router = Router::after(&["/api/users"]);
    router.configure(&["old", "new"], None);
    assert_eq!(router.run(3, &mut application), None);
    router.visit(1, "/api/orders/1");
    assert!(router.run(3, &mut application).is_some());
    router.visit(1, "/kept");
    assert_eq!(router.run(1, &mut application), None);
}

#[test]
fn a_route_that_fails_most_of_the_time_stays_a_regression() {
    let (mut router, mut requests) = (Router::after(&["/cart"]), 0);
    router.configure(&["old", "new"], None);
    let mut application = |task: &str, _: &str| {
        requests += u32::from(task == "new");
        if task == "new" && requests % 4 != 0 { 500 } else { 200 }
    };
    assert!(router.run(3, &mut application).is_some() && router.run(10, &mut application).is_some());
}

#[test]
fn two_broken_tasks_do_not_excuse_each_other() {
    let mut router = Router::after(&["/"]);
    router.configure(&["a", "b", "c"], None);
    router.verifier.suspect("a", &HttpRoute::new("GET", "/"), router.now);
    router.run(4, &mut |task, _| if task == "c" { 200 } else { 500 });
    assert!(router.verifier.is_ejected("a"));
}

#[test]
fn a_task_is_ejected_only_while_it_fails_what_another_one_answers() {
    let (mut router, home) = (Router::after(&["/"]), HttpRoute::new("GET", "/"));
    router.configure(&["a", "b"], None);
    for (status_at_a, status_at_b, is_ejected) in
        [(200, 200, false), (500, 500, false), (503, 200, false), (0, 200, true)]
    {
        assert!(router.verifier.suspect("a", &home, router.now));
        router.run(9, &mut |task, _| if task == "a" { status_at_a } else { status_at_b });
        assert_eq!(router.verifier.is_ejected("a"), is_ejected, "{status_at_a}, {status_at_b}");
    }
    assert!(!router.verifier.suspect("b", &home, router.now), "the last task is never ejected");
    router.run(3, &mut |_, _| 200);
    assert!(!router.verifier.is_ejected("a") && !router.verifier.has_work());
}

#[test]
fn a_route_fails_if_it_has_worked_and_no_success_follows() {
    let (mut router, order) = (Router::default(), HttpRoute::new("POST", "/orders"));
    router.verifier.record_success(order.clone(), client(1), || None, Duration::ZERO);
    for route in [&order, &HttpRoute::new("POST", "/never-worked")] {
        router.verifier.record_failure(route, client(1), HttpOutcome::Status(500), Duration::from_secs(60));
    }
    let failing = |router: &Router, seconds| router.verifier.failing_routes(Duration::from_secs(seconds));
    assert_eq!(failing(&router, 61), []);
    let gap = Some(Duration::from_secs(60));
    let expected = FailingRoute { route: order.clone(), status: 500, failures: 1, has_several_clients: false, gap };
    assert_eq!(failing(&router, 65), [expected]);
    router.verifier.record_success(order, client(2), || None, Duration::from_secs(66));
    assert_eq!(failing(&router, 66), []);
}
