//! The same supervisor with users' requests.

use skep_lifecycle::Request;
use skep_proto::v1::{LocalRestartCondition, LocalRestartPolicy};

use super::*;
use crate::container::supervisor::requests::RequestOptions;

struct Supervised {
    steps: Arc<Fake>,
    memory: Arc<Memory>,
    entry: Arc<ContainerEntry>,
    stop: CancellationToken,
    supervisor: tokio::task::JoinHandle<Ended>,
}

impl Supervised {
    fn new(fake: Fake, condition: LocalRestartCondition) -> Self {
        let restart = Some(LocalRestartPolicy { condition: condition.into(), max_attempts: 0 });
        let record = LocalContainer {
            id: task_container_id(TaskId::new("t")),
            restart,
            wanted: true,
            ..LocalContainer::default()
        };
        let entry = Arc::new(ContainerEntry::new(Owner::User, record));
        let (steps, memory, stop) = (Arc::new(fake), Arc::new(Memory::default()), CancellationToken::new());
        let executor = Executor::new(Arc::clone(&steps), Arc::clone(&memory) as _, Arc::clone(&entry));
        let supervisor = Supervisor::new(executor, Lifecycle::of_new_user_container(), None, stop.clone());
        Self { steps, memory, entry, stop, supervisor: tokio::spawn(supervisor.run()) }
    }

    async fn request(&self, request: Request) -> Result<()> {
        self.entry.request(self.entry.lock().await, request, RequestOptions::default()).await
    }

    /// The steps since the last call, once all other tasks wait. The clock must be paused.
    async fn steps(&self) -> Vec<&'static str> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        std::mem::take(&mut self.steps.done.lock())
    }
}

const START: [&str; 5] = ["begin", "open", "networks", "create", "start"];

#[tokio::test(start_paused = true)]
async fn requests_are_answered_when_they_are_complete() {
    let container = Supervised::new(Fake::default(), LocalRestartCondition::Always);
    let stopped = [Kill { signal: 3 }, Die { exit_code: 0 }, Stop];
    for (request, steps, events) in [
        (Request::Start, START.to_vec(), vec![Start]),
        (
            Request::Restart,
            [&["stop", "close"], &START[..]].concat(),
            [&stopped[..], &[Start, Action::Restart]].concat(),
        ),
        (Request::Stop, vec!["stop", "close"], stopped.to_vec()),
        (Request::Remove { force: false }, vec!["remove"], vec![Destroy]),
    ] {
        container.request(request).await.unwrap();
        assert_eq!(std::mem::take(&mut *container.memory.0.lock()), events, "{request:?}");
        assert_eq!(container.steps().await, steps, "{request:?}");
    }
    assert_eq!(container.supervisor.await.unwrap(), Ended::Gone);
}

#[tokio::test(start_paused = true)]
async fn the_client_gets_the_error_of_the_step_that_has_failed() {
    for (failing, request, last_step) in
        [("open", Request::Start, "close"), ("start", Request::Start, "close"), ("stop", Request::Restart, "stop")]
    {
        let container =
            Supervised::new(Fake { failing: Some(failing), ..Fake::default() }, LocalRestartCondition::Always);
        if request != Request::Start {
            container.request(Request::Start).await.unwrap();
        }
        let result = container.request(request).await;
        assert!(matches!(&result, Err(Error::Conflict(text)) if text.starts_with(failing)), "{result:?}");
        assert_eq!(container.steps().await.last(), Some(&last_step));
        assert_eq!(container.steps().await, [""; 0], "{failing} is not repeated");
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_is_completed_after_the_client_has_gone_and_while_the_daemon_stops() {
    let container =
        Supervised::new(Fake { gate: Some(Semaphore::new(0)), ..Fake::default() }, LocalRestartCondition::No);
    assert!(tokio::time::timeout(Duration::from_secs(1), container.request(Request::Start)).await.is_err());
    container.stop.cancel();
    container.steps.gate.as_ref().unwrap().add_permits(1);
    assert_eq!(container.steps().await, START);
    let late = container.request(Request::Stop).await;
    assert!(matches!(&late, Err(Error::Failed(text)) if text.contains("temporarily unavailable")), "{late:?}");
}

#[tokio::test(start_paused = true)]
async fn an_exit_waits_for_the_holder_of_the_lock() {
    for (request, steps) in [(None, [&["close"], &START[..]].concat()), (Some(Request::Stop), vec!["close"])] {
        let container = Supervised::new(Fake::default(), LocalRestartCondition::Always);
        container.request(Request::Start).await.unwrap();
        let lock = container.entry.lock().await;
        container.steps.exits.notify_one();
        assert_eq!(container.steps().await.last(), Some(&"wait"));
        match request {
            Some(request) => container.entry.request(lock, request, RequestOptions::default()).await.unwrap(),
            None => drop(lock),
        }
        assert_eq!(container.steps().await, steps, "{request:?}");
        assert_eq!(container.memory.0.lock().contains(&Stop), request.is_some());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_goes_on_while_the_daemon_stops() {
    let container = Supervised::new(Fake { never_stops: true, ..Fake::default() }, LocalRestartCondition::No);
    container.request(Request::Start).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(1), container.request(Request::Stop)).await.is_err());
    container.stop.cancel();
    assert_eq!(container.steps().await.last(), Some(&"stop"));
    assert!(!container.supervisor.is_finished(), "the next daemon would not kill the process");
}

#[tokio::test(start_paused = true)]
async fn a_users_failed_stop_of_a_task_is_not_repeated_or_reported() {
    let world = World::running(Fake { failing: Some("stop"), ..Fake::default() }).await;
    let entry = world.steps.created.lock().clone().unwrap();
    assert!(entry.request(entry.lock().await, Request::Stop, RequestOptions::default()).await.is_err());
    tokio::time::sleep(Duration::from_secs(60)).await;
    let status = world.statuses.get("t").unwrap();
    assert_eq!((status.state(), status.error.as_str(), begun(&world.steps, "stop")), (TaskState::Running, "", 1));
}
