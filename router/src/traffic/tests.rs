//! Follows requests from the threads of the process to the totals of the daemon.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use super::*;

struct Counter {
    process: Unreported,
    daemon: TrafficTotals,
    now: Instant,
}

impl Counter {
    fn new() -> Self {
        let daemon = TrafficTotals::default();
        daemon.keep(["web", "web"].into_iter());
        Self { process: Unreported::new(2), daemon, now: Instant::now() }
    }

    fn count(&self, thread: usize, line: &str, status: u16) {
        let (method, target) = line.split_once(' ').unwrap();
        let route = (method.parse().unwrap(), target.parse().unwrap());
        let (status, waited) = (status.try_into().unwrap(), Duration::from_millis(2));
        self.process.count(thread, &CountedRequest { service: "web", route: Some(&route), status, waited });
    }

    fn use_often(&self, line: &str) {
        (0..3).for_each(|_| self.count(0, line, 200));
    }

    fn report(&mut self) -> ServiceTraffic {
        self.now += Duration::from_secs(1);
        self.daemon.add(self.process.take_services(), self.process.take_routes(), self.now);
        self.daemon.read().remove("web").unwrap()
    }
}

#[test]
fn a_route_has_the_requests_of_all_threads_and_reports() {
    let mut counter = Counter::new();
    counter.count(0, "GET /orders/1?secret", 200);
    counter.count(1, "GET /orders/2", 200);
    counter.count(0, "POST /orders", 500);
    counter.count(0, "BREW /orders", 501);
    counter.report();
    counter.daemon.keep(["web", "web"].into_iter());
    counter.count(1, "GET /orders/3", 404);
    let ServiceTraffic { total, routes } = counter.report();
    let statuses: Vec<_> = routes.iter().map(|(route, traffic)| (route.as_str(), traffic.statuses)).collect();
    assert_eq!(statuses, [("GET /orders/{id}", [0, 2, 0, 1, 0]), ("POST /orders", [0, 0, 0, 0, 1])]);
    assert_eq!(total.requests(), 5);
}

#[test]
fn a_scanner_adds_no_route_and_hides_none() {
    // The server of a single-page application answers each path with 200.
    for (status, paths_per_second) in [(404, 3000), (200, 50)] {
        let mut counter = Counter::new();
        for second in 0..10 {
            (0..paths_per_second).for_each(|number| counter.count(0, &format!("GET /s{second}/n{number}"), status));
            counter.count(0, "GET /cart", 200);
            counter.report();
        }
        let routes = counter.report().routes;
        assert_eq!((routes.len(), routes["GET /cart"].requests()), (1, 10), "{status}");
    }
}

#[test]
fn a_full_table_has_room_for_a_failing_route_and_after_an_idle_hour() {
    let mut counter = Counter::new();
    (0..100).for_each(|number| counter.use_often(&format!("GET /post{number}")));
    counter.report();
    counter.use_often("GET /new");
    counter.count(0, "POST /checkout", 500);
    let routes = counter.report().routes;
    assert!(routes.len() == 100 && routes.contains_key("POST /checkout") && !routes.contains_key("GET /new"));
    counter.now += Duration::from_hours(1);
    counter.use_often("GET /new");
    assert!(counter.report().routes.contains_key("GET /new"));
}
