//! Verdicts about services and tasks, for made-up clients.

use super::*;

/// So many requests in each second: the last byte of the client's address, the target, the status, and their number.
type Requests<'a> = &'a [(u8, &'static str, u16, u32)];

fn serve(service: &ServiceEvidence, seconds: u32, requests: Requests<'_>) -> Option<u16> {
    for _ in 0..seconds {
        for &(client, target, status, count) in requests {
            let (method, target) =
                target.strip_prefix("POST ").map_or((Method::GET, target), |path| (Method::POST, path));
            let visit = Visit::new([10, 0, 0, client].into(), &method, &Uri::from_static(target));
            (0..count).for_each(|_| match status {
                ..500 => service.add_success(visit, status),
                _ => service.add_failure(visit, status, service.is_fault(visit, status)),
            });
        }
        service.tick();
    }
    service.failing().map(|outage| outage.status)
}

#[test]
fn a_service_fails_if_its_clients_do() {
    let many: Vec<_> = (0..9).map(|client| (client, "/new", 502, 1)).collect();
    let cases: [(&str, Requests<'_>, _); 10] = [
        ("a page that has worked", &[(1, "/cart?id=2", 500, 1)], Some(500)),
        ("the first page", &[(1, "/", 500, 1)], Some(500)),
        ("many clients", &many, Some(502)),
        ("no clients", &[], None),
        ("missing pages", &[(1, "/gone", 404, 100)], None),
        ("an API without a first page", &[(1, "/", 503, 100)], None),
        ("a stranger alone", &[(2, "/broken", 500, 100)], None),
        ("a stranger with a client's address", &[(1, "/broken", 500, 100), (1, "/cart?id=1", 200, 1)], None),
        ("a stranger alone, with a hostile value", &[(2, "/cart?id='", 500, 100)], None),
        ("a stranger with a hostile value", &[(2, "/cart?id='", 500, 100), (1, "/cart?id=1", 200, 1)], None),
    ];
    for (what, requests, expected) in cases {
        let service = ServiceEvidence::new();
        assert_eq!(serve(&service, 7, &[(1, "/cart?id=1", 200, 1)]), None);
        assert_eq!(serve(&service, 10, requests), expected, "{what}");
        assert_eq!(serve(&service, 60, &[]), expected, "{what}: silence is no recovery");
        assert_eq!(serve(&service, 10, &[(1, "/cart?id=1", 200, 1)]), None, "{what}");
    }
}

#[test]
fn a_service_fails_if_only_its_writes_do() {
    let (page, order, broken) = ((1, "/", 200, 9), (1, "POST /order", 200, 1), (1, "POST /order", 500, 1));
    let service = ServiceEvidence::new();
    serve(&service, 5, &[page, order]);
    assert_eq!(serve(&service, 60, &[page, (2, "POST /order", 500, 5)]), None, "a stranger");
    let mixed: Vec<_> =
        (2..6).flat_map(|client| [(client, "POST /login.php", 501, 1), (client, "/", 200, 2)]).collect();
    assert_eq!(serve(&service, 60, &[]).or(serve(&service, 60, &mixed)), None, "scanners");
    serve(&service, 65, &[page, order]);
    serve(&service, 5, &[page, broken]);
    assert_eq!(service.failing(), Some(Outage { status: 500, unnoticed_seconds: 5, only_writes: true }));
    serve(&service, 10, &[(1, "/", 500, 9), broken]);
    assert!(service.failing().is_some_and(|outage| !outage.only_writes));
    assert_eq!(serve(&service, 10, &[page]), None, "the outage of all requests has ended");
}

#[derive(Default)]
struct Tasks([(TaskEvidence, Tally); 3]);

impl Tasks {
    /// `rates`: the successes and faults of each task in a second. Returns which ones fail afterwards.
    fn serve(&mut self, seconds: u32, first_is_canary: bool, rates: [[u32; 2]; 3]) -> [bool; 3] {
        for _ in 0..seconds {
            let mut siblings = Vec::new();
            for ((evidence, tally), [successes, faults]) in self.0.iter_mut().zip(rates) {
                (0..successes).for_each(|_| tally.add_success());
                (0..faults).for_each(|_| tally.add_fault(500));
                siblings.push(Sibling { evidence, tally, is_canary: first_is_canary && siblings.is_empty() });
            }
            compare(&mut siblings);
        }
        self.0.each_ref().map(|(evidence, _)| evidence.failing.is_some())
    }
}

#[test]
fn a_task_fails_if_it_is_clearly_worse_than_its_siblings() {
    for (what, is_canary, rates, expected) in [
        ("one is broken", false, [[0, 10], [10, 0], [10, 0]], [true, false, false]),
        ("two are broken", false, [[0, 10], [0, 10], [10, 0]], [true, true, false]),
        ("the database is down", false, [[0, 10], [0, 10], [0, 10]], [false; 3]),
        ("all are flaky", true, [[7, 3], [8, 2], [8, 2]], [false; 3]),
        ("one page is broken", false, [[19, 1], [20, 0], [20, 0]], [false; 3]),
        ("the same for a canary", true, [[19, 1], [20, 0], [20, 0]], [true, false, false]),
        ("a rare error of a canary", true, [[999, 1], [1000, 0], [1000, 0]], [false; 3]),
        ("the others get no requests", false, [[0, 10], [0, 0], [0, 0]], [false; 3]),
    ] {
        assert_eq!(Tasks::default().serve(4, is_canary, rates), expected, "{what}");
    }
}

#[test]
fn a_broken_page_fails_a_canary_until_that_page_works() {
    let (mut tasks, cart) =
        (Tasks::default(), Visit::new([10, 0, 0, 1].into(), &Method::GET, &Uri::from_static("/cart")));
    for is_broken in [false, true] {
        tasks.0[0].1.add_canary_request(cart, true);
        tasks.serve(1, true, [[100, 1], [100, 0], [100, 0]]);
        assert_eq!(tasks.serve(30, true, [[100, 0]; 3])[0], is_broken);
    }
    tasks.0[0].1.add_canary_request(cart, false);
    assert!(!tasks.serve(1, true, [[100, 0]; 3])[0]);
}

#[test]
fn a_task_returns_when_it_recovers_or_the_others_fail_too() {
    let (mut tasks, broken, recovering) = (Tasks::default(), [[0, 9], [9, 0], [9, 0]], [[1, 0], [9, 0], [9, 0]]);
    for seconds in [3, 6] {
        assert!(tasks.serve(3, false, broken)[0] && tasks.serve(seconds - 1, false, recovering)[0]);
        assert!(!tasks.serve(1, false, recovering)[0]);
    }
    assert!(tasks.serve(3, false, broken)[0]);
    assert_eq!(tasks.serve(5, false, [[0, 1], [0, 9], [0, 9]]), [false; 3]);
}
