//! Tests of the supervisor with fake steps that record their calls.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use skep_lifecycle::{
    AfterRun, Answers, Condition, Container, Delay, Exit, Facts, Health, HealthStatus, Process, RECONNECT_GRACE,
    Sandbox,
};
use skep_proto::v1::{ContainerSpec, TaskState};
use tokio::sync::{Notify, Semaphore};

use super::manager_link::{RECOVERY_TIMEOUT, SLOW};
use super::*;
use crate::container::supervisor::executor::STEP_TIMEOUT;
use crate::error::{Error, Result};
use crate::events::{Action, Event};

mod users;

/// Does everything at once; the process ends when it is told to, or killed by `end`.
#[derive(Default)]
struct Fake {
    exits: Notify,
    found: Facts,
    unreadable: AtomicBool,
    recreates_badly: bool,
    /// This step always fails.
    failing: Option<&'static str>,
    /// Blocks creations, and counts the current and the maximum number of blocked calls.
    gate: Option<Semaphore>,
    making: AtomicUsize,
    most: AtomicUsize,
    /// Volumes can't be used.
    lacks_data: AtomicBool,
    /// Processes accept no connections.
    deaf: AtomicBool,
    /// Processes go on after they were told to stop.
    never_stops: bool,
    done: Mutex<Vec<&'static str>>,
    health: Option<watch::Receiver<Health>>,
    in_use: BTreeMap<OwnedTaskId, Exclusive>,
    /// The container that was created last.
    created: Mutex<Option<Arc<ContainerEntry>>>,
}

impl Fake {
    fn note(&self, step: &'static str) -> Result<()> {
        self.done.lock().push(step);
        if self.failing == Some(step) { Err(Error::Conflict(format!("{step} has failed"))) } else { Ok(()) }
    }
}

impl TaskSteps for Fake {
    async fn find(&self, _: &Arc<ContainerEntry>, _: &AssignedTask) -> Result<Facts> {
        if self.unreadable.load(Ordering::Relaxed) {
            return Err(Error::Failed("its record is torn".to_owned()));
        }
        let end_unreported = self.found.exit().is_some() && self.found.sandbox.is_open();
        Ok(Facts { process: Process { pid: 7, started_ns: 1_000 }, end_unreported, ..self.found.clone() })
    }
    async fn ensure_image(&self, _: &ContainerEntry, _: &AssignedTask) -> Result<()> {
        self.note("image")
    }
    async fn await_data(&self, _: &AssignedTask) {
        if self.lacks_data.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    }
    async fn is_ready(&self, _: &ContainerEntry, _: &TaskContainer, _: RequiredPorts) -> bool {
        !self.deaf.load(Ordering::Relaxed)
    }
    async fn other_listener(&self, _: &ContainerEntry, _: &TaskContainer, _: i32) -> Option<std::net::SocketAddr> {
        None
    }
    async fn ask(&self, _: &ContainerEntry, _: &AssignedTask, _: Duration) -> Answers {
        Answers::new()
    }
    async fn ask_siblings(&self, _: &AssignedTask) -> Answers {
        Answers::new()
    }
    async fn leftovers(&self) -> Result<Vec<OwnedTaskId>> {
        let running = self.found.container == Container::Running;
        Ok(running.then(|| "t".into()).into_iter().collect())
    }
    async fn in_use(&self) -> Result<BTreeMap<OwnedTaskId, Exclusive>> {
        Ok(self.in_use.clone())
    }
}

impl Steps for Fake {
    fn begin_run(&self, _: &ContainerEntry, _: u64) -> Result<()> {
        self.note("begin")
    }
    async fn await_dependencies(&self, _: &ContainerEntry) {}
    async fn open_sandbox(&self, _: &ContainerEntry, _: Option<&AssignedTask>) -> Result<()> {
        self.note("open")
    }
    async fn await_networks(&self, _: &ContainerEntry) -> Result<()> {
        self.note("networks")
    }
    async fn create(&self, entry: &Arc<ContainerEntry>, _: Option<&AssignedTask>) -> Result<()> {
        *self.created.lock() = Some(Arc::clone(entry));
        self.note("create")?;
        if let Some(gate) = &self.gate {
            let making = self.making.fetch_add(1, Ordering::SeqCst) + 1;
            self.most.fetch_max(making, Ordering::SeqCst);
            gate.acquire().await.unwrap().forget();
            self.making.fetch_sub(1, Ordering::SeqCst);
        }
        Ok(())
    }
    async fn renew(&self, _: &Arc<ContainerEntry>, _: Option<&AssignedTask>) -> Result<()> {
        self.note("recreate")?;
        if self.recreates_badly { Err(Error::Failed("the disk is full".to_owned())) } else { Ok(()) }
    }
    async fn start(&self, _: &ContainerEntry) -> Result<Process> {
        self.note("start")?;
        Ok(Process { pid: 42, started_ns: skep_proto::time::unix_ns(std::time::SystemTime::now()) })
    }
    fn health(&self, _: &ContainerEntry) -> Option<watch::Receiver<Health>> {
        self.health.clone()
    }
    async fn wait(&self, _: &ContainerEntry) -> Result<Exit> {
        self.exits.notified().await;
        self.note("wait")?;
        Ok(Exit { code: 137, oom_killed: true, ..Exit::default() })
    }
    async fn stop_signal(&self, _: &ContainerEntry) -> Option<i32> {
        Some(3)
    }
    async fn stop(&self, entry: &ContainerEntry, _: Option<i32>, _: Duration) -> Result<Exit> {
        let is_known = !entry.owner.is_task() || entry.sandbox_id().starts_with('t');
        assert!(is_known, "also where no manager assigns it any more");
        self.note("stop")?;
        if self.never_stops {
            std::future::pending::<()>().await;
        }
        Ok(Exit { code: 0, ..Exit::default() })
    }
    async fn close_sandbox(&self, _: &Arc<ContainerEntry>, _: Option<&AssignedTask>) -> Result<()> {
        self.note("close")
    }
    async fn record_end(&self, _: &ContainerEntry, _: &Facts, _: AfterRun) {}
    fn emit_attachment_events(&self, _: &ContainerEntry, _: bool) {}
    async fn remove_files(&self, _: &ContainerEntry) {}
    async fn remove(&self, _: &ContainerEntry, _: bool) -> Result<()> {
        self.note("remove")
    }
}

/// Records events.
#[derive(Default)]
struct Memory(Mutex<Vec<Action>>);

impl Observer for Memory {
    fn event(&self, event: Event) {
        assert_eq!(event.container.id, task_container_id(TaskId::new("t")));
        self.0.lock().push(event.action);
    }
}

/// The newest status of each task.
#[derive(Default)]
struct Statuses {
    latest: Mutex<HashMap<OwnedTaskId, TaskStatus>>,
    news: watch::Sender<()>,
}

impl Statuses {
    fn get(&self, task_id: &str) -> Option<TaskStatus> {
        self.latest.lock().get(TaskId::new(task_id)).cloned()
    }
}

impl Agent for Statuses {
    fn siblings(&self, _: &TaskId) -> Option<(String, Vec<HttpEndpoint>)> {
        None
    }
    fn tls_connector(&self, _: bool) -> Option<tokio_rustls::TlsConnector> {
        None
    }
    fn report(&self, task_id: &TaskId, status: TaskStatus) {
        self.latest.lock().insert(task_id.to_owned(), status);
        self.news.send_replace(());
    }

    fn forget(&self, task_id: &TaskId) {
        self.latest.lock().remove(task_id);
    }

    fn image<'a>(&'a self, _: &'a ContainerSpec) -> Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>> {
        Box::pin(async { Ok(()) })
    }

    fn image_waits_for(&self, _: &ContainerSpec) -> Option<String> {
        None
    }

    fn await_start<'a>(&'a self, _: &'a TaskId) -> Pin<Box<dyn Future<Output = ()> + Send + 'a>> {
        Box::pin(async {})
    }

    fn files(&self, _: &TaskId) -> Result<Vec<InjectedFile>> {
        Ok(Vec::new())
    }
}

struct World {
    steps: Arc<Fake>,
    memory: Arc<Memory>,
    statuses: Arc<Statuses>,
    supervisors: Supervisors<Fake>,
    connected: watch::Sender<Option<String>>,
}

impl World {
    fn new(fake: Fake) -> Self {
        let memory = Arc::new(Memory::default());
        Self::with(fake, Arc::clone(&memory), memory)
    }

    /// The task `t` is assigned, and has been reported as running.
    async fn running(fake: Fake) -> Self {
        let world = Self::new(fake);
        world.want(Some(TaskState::Running));
        world.reach(TaskState::Running).await;
        world
    }

    /// Remembers no events: for several tasks.
    fn quiet(fake: Fake) -> Self {
        Self::with(fake, Arc::default(), Arc::new(NoObserver))
    }

    fn with(fake: Fake, memory: Arc<Memory>, told: Arc<dyn Observer>) -> Self {
        let (steps, statuses) = (Arc::new(fake), Arc::new(Statuses::default()));
        let connected = watch::Sender::new(Some("manager".to_owned()));
        let session = connected.subscribe();
        let supervisors = Supervisors::new(Arc::clone(&steps), Arc::clone(&statuses) as _, told, session);
        Self { steps, memory, statuses, supervisors, connected }
    }

    /// The managers want the task to be in this state; `None`: they assign it no more.
    fn want(&self, desired: Option<TaskState>) {
        let wanted: Vec<_> = desired.into_iter().map(|state| task("t", state)).collect();
        self.supervisors.reconcile(&wanted);
    }

    /// Waits until a condition holds after a report.
    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let mut news = self.statuses.news.subscribe();
        let waited = tokio::time::timeout(Duration::from_secs(30), news.wait_for(|()| holds())).await;
        assert!(waited.is_ok(), "never {what}");
    }

    async fn reach(&self, state: TaskState) {
        self.until(state.word(), || self.statuses.get("t").is_some_and(|status| status.state() == state)).await;
    }

    async fn gone(&self) {
        self.want(None);
        let gone = async {
            while !self.supervisors.idle() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(5), gone).await.expect("the task never went");
    }

    fn told(&self) -> Vec<Action> {
        self.memory.0.lock().clone()
    }
}

use Action::{Create, Destroy, Die, Kill, Oom, Start, Stop};

#[tokio::test]
async fn stopping_a_container_emits_events_in_order() {
    let world = World::running(Fake::default()).await;
    assert_eq!(world.told(), [Create, Start]);
    world.want(Some(TaskState::Shutdown));
    world.reach(TaskState::Shutdown).await;
    world.gone().await;
    let end = [Kill { signal: 3 }, Die { exit_code: 0 }, Stop, Destroy];
    assert_eq!(world.told()[2..], end);
    let done = world.steps.done.lock().clone();
    assert_eq!(done, ["image", "open", "networks", "create", "start", "stop", "close", "remove"]);
}

#[tokio::test]
async fn an_oom_kill_is_reported() {
    let world = World::running(Fake::default()).await;
    world.steps.exits.notify_one();
    world.reach(TaskState::Failed).await;
    assert_eq!(world.told(), [Create, Start, Oom, Die { exit_code: 137 }]);
}

#[tokio::test(start_paused = true)]
async fn without_a_manager_a_container_is_started_again_as_the_same_task() {
    let world = World::running(Fake::default()).await;
    world.connected.send_replace(None);
    world.steps.exits.notify_one();
    let again = || {
        let status = world.statuses.get("t").unwrap();
        assert_eq!(status.state(), TaskState::Running, "no state goes back");
        status.message.contains("restarted once")
    };
    world.until("started again", again).await;
    let done = world.steps.done.lock().clone();
    assert_eq!(done[4..], ["start", "wait", "recreate", "start"], "the sandbox stays");
    assert_eq!(world.told()[2..], [Oom, Die { exit_code: 137 }, Start], "it is the same container");
    // With a manager that can replace the task, its end is reported.
    world.connected.send_replace(Some("manager".to_owned()));
    world.steps.exits.notify_one();
    world.reach(TaskState::Failed).await;
}

#[tokio::test(start_paused = true)]
async fn leftover_tasks_are_stopped_and_removed() {
    let found = Facts { image: true, sandbox: Sandbox::Attached, container: Container::Running, ..Facts::default() };
    let world = World::new(Fake { found, ..Fake::default() });
    assert!(world.supervisors.remove_leftovers().await);
    assert!(!world.supervisors.idle());
    world.gone().await;
    assert_eq!(*world.steps.done.lock(), ["stop", "remove", "close"]);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_can_not_be_created_again_has_failed_for_that_reason() {
    let world = World::running(Fake { recreates_badly: true, ..Fake::default() }).await;
    let known = world.statuses.get("t").and_then(|status| status.container).map(|container| container.container_id);
    assert_eq!(known, Some(task_container_id(TaskId::new("t"))), "what inspecting a container takes");
    world.connected.send_replace(None);
    world.steps.exits.notify_one();
    world.reach(TaskState::Failed).await;
    assert_eq!(world.statuses.get("t").map(|status| status.error), Some("the disk is full".to_owned()));
    let done = world.steps.done.lock().clone();
    assert_eq!(done[4..], ["start", "wait", "recreate", "close"], "its log stays");
}

#[tokio::test(start_paused = true)]
async fn a_manager_that_comes_back_during_the_pause_decides() {
    let world = World::running(Fake::default()).await;
    world.connected.send_replace(None);
    world.steps.exits.notify_one();
    tokio::time::sleep(RECONNECT_GRACE - Duration::from_millis(1)).await;
    assert_eq!(world.statuses.get("t").map(|status| status.state()), Some(TaskState::Running));
    world.connected.send_replace(Some("manager".to_owned()));
    world.reach(TaskState::Failed).await;
}

#[tokio::test(start_paused = true)]
async fn a_task_that_is_stopped_while_it_waits_for_its_data_creates_nothing() {
    let is_waiting = |world: &World| world.statuses.get("t").is_some_and(|status| status.error.starts_with("waiting"));
    let world = World::new(Fake { lacks_data: AtomicBool::new(true), ..Fake::default() });
    world.want(Some(TaskState::Running));
    world.until("waiting", || is_waiting(&world)).await;
    world.want(Some(TaskState::Shutdown));
    world.reach(TaskState::Shutdown).await;
    assert_eq!(*world.steps.done.lock(), ["image", "open", "networks", "close"]);

    // The end of a lease has killed the process, and the node restarts it by itself.
    let world = World::running(Fake::default()).await;
    world.connected.send_replace(None);
    world.steps.lacks_data.store(true, Ordering::Relaxed);
    world.steps.exits.notify_one();
    world.until("waiting", || is_waiting(&world)).await;
    world.want(Some(TaskState::Shutdown));
    world.reach(TaskState::Failed).await;
    assert_eq!(world.steps.done.lock()[4..], ["start", "wait", "close"]);
}

#[tokio::test]
async fn an_exit_without_a_daemon_is_reported_by_the_next_daemon() {
    let exit = Exit { code: 1, ..Exit::default() };
    let found =
        Facts { container: Container::Exited(exit), sandbox: Sandbox::Attached, image: true, ..Facts::default() };
    let world = World::new(Fake { found, ..Fake::default() });
    world.want(Some(TaskState::Running));
    world.reach(TaskState::Failed).await;
    assert_eq!(world.told(), [Die { exit_code: 1 }]);
}

#[tokio::test]
async fn reported_times_survive_a_restart_of_the_daemon() {
    let running = Facts { image: true, sandbox: Sandbox::Attached, container: Container::Running, ..Facts::default() };
    let world = World::running(Fake { found: running, ..Fake::default() }).await;
    assert_eq!(world.statuses.get("t").map(|status| status.at_ns), Some(1_000));
    let why = Some("its supervisor was killed".to_owned());
    let exit = Exit { code: 255, error: why, at_ns: 3_000, ..Exit::default() };
    let found = Facts { container: Container::Exited(exit), sandbox: Sandbox::Closed, image: true, ..Facts::default() };
    let world = World::new(Fake { found, ..Fake::default() });
    world.want(Some(TaskState::Running));
    world.reach(TaskState::Failed).await;
    let said = world.statuses.get("t").map(|status| (status.at_ns, status.lost, status.error));
    assert_eq!(said, Some((3_000, true, "task: non-zero exit (255): its supervisor was killed".to_owned())));
}

#[tokio::test]
async fn a_stop_request_survives_a_restart_of_the_daemon() {
    let exit = Exit { code: 143, ..Exit::default() };
    let container = Container::Exited(exit);
    let found = Facts { container, sandbox: Sandbox::Attached, image: true, stop_ordered: true, ..Facts::default() };
    let world = World::new(Fake { found, ..Fake::default() });
    // What that daemon remembered is older than the request to stop it, and no manager is there.
    world.connected.send_replace(None);
    world.want(Some(TaskState::Running));
    world.reach(TaskState::Shutdown).await;
    assert_eq!(*world.steps.done.lock(), ["close"]);
}

#[tokio::test(start_paused = true)]
async fn a_container_that_can_not_be_read_is_looked_at_again_and_never_started() {
    let running = Facts { image: true, sandbox: Sandbox::Attached, container: Container::Running, ..Facts::default() };
    let world = World::new(Fake { found: running, unreadable: AtomicBool::new(true), ..Fake::default() });
    world.want(Some(TaskState::Running));
    tokio::time::sleep(RECOVERY_TIMEOUT / 2).await;
    assert!(world.steps.done.lock().is_empty());
    world.steps.unreadable.store(false, Ordering::Relaxed);
    world.reach(TaskState::Running).await;
    assert!(world.steps.done.lock().is_empty(), "it runs on");

    let world = World::new(Fake { unreadable: AtomicBool::new(true), ..Fake::default() });
    world.want(Some(TaskState::Running));
    tokio::time::sleep(RECOVERY_TIMEOUT).await;
    world.reach(TaskState::Failed).await;
    assert_eq!(world.statuses.get("t").map(|status| status.error), Some("its record is torn".to_owned()));
    assert_eq!(*world.steps.done.lock(), ["remove", "close"]);
}

/// Ignores all events.
struct NoObserver;

impl Observer for NoObserver {
    fn event(&self, _: Event) {}
}

/// A task that has ten seconds until its process has to accept connections.
fn task(id: &str, state: TaskState) -> Arc<TaskContainer> {
    Arc::new(TaskContainer {
        desired: Desired::from_state(state),
        restart: Policy { condition: Condition::Always, attempts: None, delay: Delay::Fixed(Duration::from_secs(1)) },
        ready_within: Some(Duration::from_secs(10)),
        ..TaskContainer::unknown(TaskId::new(id))
    })
}

/// Tasks `t0`, `t1`, … with the same desired state.
fn assigned(tasks: std::ops::Range<usize>, state: TaskState) -> Vec<Arc<TaskContainer>> {
    tasks.map(|id| task(&format!("t{id}"), state)).collect()
}

fn permits() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from) * permits::PER_CORE
}

#[tokio::test]
async fn stopped_tasks_that_stay_in_the_history_do_not_block_new_ones() {
    let world = World::quiet(Fake::default());
    let reached = async |state: TaskState, count: usize| {
        let there = |id: usize| world.statuses.get(&format!("t{id}")).is_some_and(|status| status.state() == state);
        world.until(state.word(), || (0..count).all(there)).await;
    };
    world.supervisors.reconcile(&assigned(0..permits(), TaskState::Running));
    reached(TaskState::Running, permits()).await;
    world.supervisors.reconcile(&assigned(0..permits(), TaskState::Shutdown));
    reached(TaskState::Shutdown, permits()).await;
    // The stopped ones stay assigned.
    world.supervisors.reconcile(&assigned(0..permits() + 1, TaskState::Running));
    world.until("another start", || begun(&world.steps, "start") > permits()).await;
}

#[tokio::test]
async fn concurrent_starts_are_limited() {
    let limit = permits();
    let World { steps, supervisors, .. } = &World::quiet(Fake { gate: Some(Semaphore::new(0)), ..Fake::default() });
    let until = async |what: &str, holds: &dyn Fn() -> bool| {
        let waited = async {
            while !holds() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(10), waited).await.unwrap_or_else(|_| panic!("not {what}"));
    };
    let done = |step| begun(steps, step);
    let all = limit * 3;
    // Permits are granted in order, but tasks that are assigned together start in any order.
    supervisors.reconcile(&assigned(0..limit, TaskState::Running));
    until("so many are being made", &|| steps.making.load(Ordering::SeqCst) == limit).await;
    supervisors.reconcile(&assigned(0..all, TaskState::Running));
    until("the rest is ready for its turn", &|| done("image") == all).await;
    assert_eq!((done("open"), done("start")), (limit, 0), "those that wait hold nothing");
    // A task that is no longer assigned stops waiting.
    supervisors.reconcile(&assigned(0..all - 1, TaskState::Running));
    until("it is gone", &|| done("remove") == 0 && supervisors.wanted.lock().len() == all - 1).await;
    steps.gate.as_ref().unwrap().add_permits(all);
    until("all run", &|| done("start") == all - 1).await;
    assert_eq!(steps.most.load(Ordering::SeqCst), limit);
}

/// Counts how often a step was begun.
fn begun(steps: &Fake, step: &str) -> usize {
    steps.done.lock().iter().filter(|done| **done == step).count()
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_has_a_reason_and_an_end() {
    let world = World::quiet(Fake { gate: Some(Semaphore::new(0)), ..Fake::default() });
    let all = permits() + 1;
    let with = |error: &str| {
        let errors = (0..all).filter_map(|id| world.statuses.get(&format!("t{id}"))).map(|status| status.error);
        errors.filter(|found| found == error).count()
    };
    world.supervisors.reconcile(&assigned(0..all, TaskState::Running));
    tokio::time::sleep(SLOW * 2).await;
    assert_eq!(with("waiting: creating the container"), all - 1);
    assert_eq!(with(&format!("waiting: {} other containers are being started on this node", permits())), 1);
    assert_eq!(begun(&world.steps, "create"), all - 1);
    tokio::time::sleep(STEP_TIMEOUT).await;
    assert_eq!(with(&format!("creating the container took longer than {} s", STEP_TIMEOUT.as_secs())), all - 1);
    assert_eq!(begun(&world.steps, "create"), all, "a creation that hangs blocks the others for a limited time");
}

#[tokio::test(start_paused = true)]
async fn processes_that_do_not_stop_hold_up_neither_other_removals_nor_starts() {
    let world = World::quiet(Fake { never_stops: true, ..Fake::default() });
    let many = permits() * 3;
    world.supervisors.reconcile(&assigned(0..many, TaskState::Running));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(begun(&world.steps, "start"), many);
    world.supervisors.reconcile(&assigned(0..many, TaskState::Shutdown));
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(begun(&world.steps, "stop"), permits(), "not all at once");
    world.supervisors.reconcile(&assigned(0..many + 1, TaskState::Running));
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(begun(&world.steps, "start"), many + 1);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(begun(&world.steps, "stop"), many);
}

#[tokio::test(start_paused = true)]
async fn a_task_is_ready_when_it_accepts_connections_or_its_time_is_over() {
    let unready = |world: &World| world.statuses.get("t").is_some_and(|status| status.unready);
    let world = World::running(Fake { deaf: AtomicBool::new(true), ..Fake::default() }).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(unready(&world));
    world.steps.deaf.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!unready(&world));

    let world = World::running(Fake { deaf: AtomicBool::new(true), ..Fake::default() }).await;
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert!(unready(&world));
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(!unready(&world), "it gets traffic in any case");
    let error = |world: &World| world.statuses.get("t").map(|status| status.error.clone()).unwrap_or_default();
    assert!(error(&world).contains("not accepting connections"));
    world.steps.deaf.store(false, Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(error(&world), "", "it has only started slowly");
    world.steps.exits.notify_one();
    world.reach(TaskState::Failed).await;

    let world = World::running(Fake { deaf: AtomicBool::new(true), ..Fake::default() }).await;
    world.steps.exits.notify_one();
    world.reach(TaskState::Failed).await;
}

#[tokio::test(start_paused = true)]
async fn an_unhealthy_task_leaves_the_balancers_before_it_is_stopped() {
    let (health, receiver) = watch::channel(Health::default());
    let world = World::new(Fake { health: Some(receiver), ..Fake::default() });
    let status = |world: &World| world.statuses.get("t").unwrap();
    world.want(Some(TaskState::Running));
    world.reach(TaskState::Running).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(status(&world).unready, "it is not healthy yet");
    health.send_modify(|health| health.status = HealthStatus::Healthy);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(!status(&world).unready);
    let probe = skep_lifecycle::Probe { exit_code: 7, output: "no\r\n\x07answer\n".to_owned(), ..Default::default() };
    health.send_modify(|health| (health.status, health.log) = (HealthStatus::Unhealthy, [probe].into()));
    tokio::time::sleep(Duration::from_millis(100)).await;
    let told = status(&world);
    assert!(told.unready && told.unhealthy && told.state() == TaskState::Running, "{told:?}");
    assert!(!world.steps.done.lock().contains(&"stop"));
    world.reach(TaskState::Failed).await;
    assert_eq!(status(&world).error, "task: unhealthy container: the health check exited with 7: no answer");
}

#[tokio::test(start_paused = true)]
async fn a_successor_starts_after_the_task_that_had_its_volume_has_ended() {
    let data = Exclusive::from(["volume data of db.1".to_owned()]);
    let with_data = |id: &str, state| {
        let wanted = task(id, state);
        Arc::new(TaskContainer { exclusive: data.clone(), ..TaskContainer::clone(&wanted) })
    };
    // An earlier daemon started the first task. Its assignment arrives after that of its successor.
    let in_use = BTreeMap::from([("t0".into(), data.clone())]);
    let world = World::quiet(Fake { in_use, ..Fake::default() });
    let (old, new) = (with_data("t0", TaskState::Running), with_data("t1", TaskState::Running));
    world.supervisors.reconcile(std::slice::from_ref(&new));
    tokio::time::sleep(SLOW * 2).await;
    let status = world.statuses.get("t1").unwrap();
    let why = "waiting: volume data of db.1 is in use until task t0 stops";
    assert_eq!((status.state(), status.error.as_str()), (TaskState::Preparing, why));
    world.supervisors.reconcile(&[Arc::clone(&old), Arc::clone(&new)]);
    tokio::time::sleep(STEP_TIMEOUT * 2).await;
    assert_eq!(begun(&world.steps, "start"), 1, "a long wait is no failure");
    world.supervisors.reconcile(&[with_data("t0", TaskState::Shutdown), new]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(world.statuses.get("t1").map(|status| status.state()), Some(TaskState::Running));
    let steps = world.steps.done.lock().clone();
    let at = |step| steps.iter().rposition(|done| *done == step).unwrap();
    assert!(at("stop") < at("close") && at("close") < at("start"), "{steps:?}");
}
