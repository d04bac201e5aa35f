//! These tests have no counting allocator, so they call `count` themselves.
#![allow(clippy::unwrap_used)]

use tokio::sync::oneshot;

use super::*;

const LONG: Duration = Duration::from_secs(60);

fn spin() {
    loop {
        checkpoint();
    }
}

#[test]
fn endless_work_ends_at_its_limit() {
    let time = Duration::from_millis(10);
    assert_eq!(Budget::new(time, 0).run(spin), Err(Overrun::Time(time)));
    assert_eq!(check(), Ok(()));
}

#[tokio::test]
async fn the_requests_of_an_account_share_its_memory_and_its_turns() {
    let request = async |name: &str| Account::named(name.to_owned()).request().await.unwrap();
    let take = |budget: &Budget, mib: isize| budget.run(|| count(mib << 20)).and_then(|()| budget.verdict());
    let [first, second, third, _fourth] =
        [request("a").await, request("a").await, request("a").await, request("a").await];
    assert!(tokio::time::timeout(Duration::ZERO, request("a")).await.is_err());
    assert_eq!([take(&first, -900), take(&first, 200), take(&request("b").await, 200)], [Ok(()); 3]);
    assert_eq!(take(&second, 100), Err(Overrun::Memory(256 << 20)));
    drop(second);
    let call = Account::named("a".to_owned()).call().await.unwrap();
    assert_eq!(take(&call, 100), Err(Overrun::Memory(256 << 20)));
    drop((first, call));
    assert_eq!(take(&third, 200), Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn endless_work_blocks_no_other_task_and_ends_with_its_client() {
    for is_blocking in [false, true] {
        let (budget, (start, started)) = (Budget::new(LONG, 0), oneshot::channel());
        let client = budget.cancel_on_drop();
        let work = move || start.send(()).map(|()| spin());
        let request = async move { if is_blocking { blocking(work).await } else { Ok(work()) } };
        let request = tokio::spawn(async move { budget.meter(request).await });
        started.await.unwrap();
        tokio::spawn(async { drop(client) }).await.unwrap();
        assert_eq!(request.await.unwrap().flatten(), Err(Overrun::Cancelled));
    }
}

#[tokio::test]
async fn work_without_a_budget_ends_when_nobody_waits_for_it() {
    for has_own_thread in [false, true] {
        let ((start, started), (running, ended)) = (oneshot::channel(), oneshot::channel::<()>());
        let work = move || {
            let _running = running;
            start.send(()).map(|()| spin())
        };
        let caller =
            tokio::spawn(async move { if has_own_thread { on_own_thread(work).await } else { blocking(work).await } });
        started.await.unwrap();
        caller.abort();
        assert!(tokio::time::timeout(LONG, ended).await.is_ok());
    }
}

#[tokio::test]
async fn the_searches_of_a_client_wait_only_for_each_other() {
    let _running = Account::search_step("first").await.unwrap();
    assert!(tokio::time::timeout(Duration::ZERO, Account::search_step("first")).await.is_err());
    Account::search_step("second").await.unwrap();
}
