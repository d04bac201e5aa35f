//! Simulated nodes. They follow the worker's session (`worker/src/session.rs`) with its deadlines and pauses, and
//! report each task as running when they get it.
//!
//! A process reads one [`Order`] on each line of its input, and answers each with its [`Traffic`].

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use skep_daemon::identity::{self, Clock, Dialer, Holder, JoiningNode};
use skep_proto::id::{TaskId, task_container_id};
use skep_proto::time::unix_ns;
use skep_proto::v1::{
    AssignmentChange, AssignmentKind, ContainerStatus, ImageAnswer, NodeDescription, NodeFacts, NodeVolumes, Platform,
    ReportRequest, Resources, SessionMessage, SessionRequest, TaskState, TaskStatus, TaskStatusReport, assignment,
    session_message,
};
use skep_worker::pace::Pace;
use skep_worker::registration::{self, OpenSession};
use skep_worker::reports::ReportSender;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

/// The addresses of all agents.
pub(crate) const SUBNET: &str = "100.64.0.0/16";
const NODE_PORT: u16 = 7946;
/// Managers accept 64 connections without a certificate from one address.
const PARALLEL_JOINS: usize = 8;
/// The nice value of agents.
const PRIORITY: i32 = -10;
/// As in the worker.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
const REPORT_DELAY: Duration = Duration::from_millis(100);
const REPORT_SIZE: usize = 400;
const RETRY_MIN: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The number of the first agent.
    first: u32,
    count: u32,
    token: String,
    managers: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Only answer.
    Count,
    /// End the agents with numbers below this one.
    Lose(u32),
    /// Close all connections at once.
    Reconnect,
}

/// What the agents of a process have done so far. Bytes are those of the messages, without the frames of HTTP/2 and
/// TLS.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Traffic {
    /// Now.
    pub(crate) open_sessions: u64,
    pub(crate) sessions: u64,
    pub(crate) messages: u64,
    pub(crate) bytes: u64,
    /// Tasks that they have started.
    pub(crate) starts: u64,
    /// Tasks that run now, on agents that are not lost.
    pub(crate) running: u64,
}

pub(crate) fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::new(100, 64, (number / 250) as u8, (number % 250 + 1) as u8)
}

/// Joins, and runs the agents until the input ends.
pub(crate) fn serve(options: Options) -> Result<()> {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    rustix::process::setrlimit(
        rustix::process::Resource::Nofile,
        rustix::process::Rlimit { current: limit.maximum, ..limit },
    )?;
    // Real nodes have CPUs of their own. So the agents come before the managers, and each gets its turn in order:
    // with the queues of a runtime for several threads, some would wait until their connections are closed.
    rustix::process::setpriority_process(None, PRIORITY)?;
    // The kernel may share the CPUs between sessions first.
    if rustix::process::setsid().is_ok() {
        std::fs::write("/proc/self/autogroup", PRIORITY.to_string()).ok();
    }
    let driver = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let runtime = driver.handle().clone();
    std::thread::spawn(move || driver.block_on(std::future::pending::<()>()));
    let (options, reconnect) = (Arc::new(options), watch::Sender::new(()));
    let numbers = options.first..options.first + options.count;
    let joins = stream::iter(numbers).map(|number| start(number, Arc::clone(&options), reconnect.subscribe()));
    let mut agents: Vec<RunningAgent> = runtime.block_on(joins.buffered(PARALLEL_JOINS).try_collect())?;
    for line in std::io::stdin().lines() {
        match serde_json::from_str(&line?)? {
            Order::Count => {}
            Order::Lose(below) => {
                agents.iter_mut().filter(|agent| agent.number < below).for_each(|agent| agent.task = None)
            }
            Order::Reconnect => reconnect.send_replace(()),
        }
        let mut sum = Traffic::default();
        for RunningAgent { agent, task, .. } in &agents {
            let own = agent.node.lock().traffic;
            sum += if task.is_some() { own } else { Traffic { open_sessions: 0, running: 0, ..own } };
        }
        println!("{}", serde_json::to_string(&sum)?);
    }
    Ok(())
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.open_sessions += other.open_sessions;
        self.sessions += other.sessions;
        self.messages += other.messages;
        self.bytes += other.bytes;
        self.starts += other.starts;
        self.running += other.running;
    }
}

struct RunningAgent {
    number: u32,
    agent: Arc<Agent>,
    /// `None`: the node is lost.
    task: Option<AbortOnDropHandle<()>>,
}

async fn start(number: u32, options: Arc<Options>, reconnect: watch::Receiver<()>) -> Result<RunningAgent> {
    let hostname = format!("sim{number}");
    let joining = JoiningNode { hostname: hostname.clone(), ..JoiningNode::default() };
    let manager = &options.managers[number as usize % options.managers.len()];
    let identity = identity::join(manager, &options.token, &joining, &Clock::default()).await?;
    let description = NodeDescription {
        hostname,
        platform: Some(Platform { architecture: std::env::consts::ARCH.into(), os: "linux".into() }),
        resources: Some(Resources { nano_cpus: 64 * skep_proto::ONE_CPU, memory_bytes: 256 << 30 }),
        engine_version: skep_daemon::VERSION.into(),
        data_path_address: address(number).to_string(),
        addresses: vec![address(number).to_string()],
        tunnel_key: number.to_be_bytes().repeat(8).into(),
        root_ca_pem: identity.root_pem().into(),
        certificate_issuer: Some(identity.issuer.clone()),
        wire_version: skep_proto::formats::WIRE,
        ..NodeDescription::default()
    };
    // The certificate is never renewed, so nothing is written.
    let holder = Holder::new("/nonexistent".into(), identity, Clock::default());
    let dialer = Dialer::new(holder).with_source(address(number).into());
    let agent = Arc::new(Agent {
        address: address(number),
        dialer,
        description,
        node: Mutex::default(),
        changed: Notify::new(),
    });
    // The leader connects to this port of a silent node, to learn whether the node is slow or gone.
    let listener = TcpListener::bind((address(number), NODE_PORT)).await?;
    let own = Arc::clone(&agent);
    let task = tokio::spawn(async move {
        let accept = async { while listener.accept().await.is_ok() {} };
        tokio::join!(Box::pin(own.run(number as usize, &options.managers, reconnect)), accept);
    });
    Ok(RunningAgent { number, agent, task: Some(AbortOnDropHandle::new(task)) })
}

struct Agent {
    address: Ipv4Addr,
    dialer: Dialer,
    description: NodeDescription,
    node: Mutex<SimulatedNode>,
    changed: Notify,
}

#[derive(Default)]
struct SimulatedNode {
    /// The state of each assigned task, and its time in Unix nanoseconds.
    tasks: HashMap<String, (TaskState, i64)>,
    unreported: Vec<String>,
    image_answers: Vec<ImageAnswer>,
    has_new_facts: bool,
    generation: u64,
    traffic: Traffic,
}

impl Agent {
    async fn run(&self, first: usize, managers: &[String], mut reconnect: watch::Receiver<()>) {
        let (mut pause, mut pace) = (RETRY_MIN, Pace::default());
        for (attempt, manager) in managers.iter().cycle().skip(first % managers.len()).enumerate() {
            tokio::select! {
                _ = self.session(manager, &mut pace) => {}
                _ = reconnect.changed() => {}
            }
            let was_open = std::mem::take(&mut self.node.lock().traffic.open_sessions) > 0;
            sleep(pace.next_pause()).await;
            if (attempt + 1) % managers.len() == 0 {
                pause = if was_open { RETRY_MIN } else { RETRY_MAX.min(pause * 2) };
                sleep(pause).await;
            }
        }
    }

    async fn session(&self, manager: &str, pace: &mut Pace) -> Result<(), Status> {
        let ask = |manager: String, follows_redirect| {
            let (description, pace) = (Some(self.description.clone()), *pace);
            let request = SessionRequest { description, follows_redirect, ..SessionRequest::default() };
            async move {
                let answer = registration::request(self.dialer.channel(&manager, CONNECT_TIMEOUT)?, request);
                self.answer_of(&manager, &pace, answer).await
            }
        };
        let (manager, OpenSession { client, registered, messages }) =
            Box::pin(registration::open(manager, ask)).await?;
        pace.answered(registered.heartbeat_ns, registered.spread_ns);
        {
            let mut node = self.node.lock();
            node.traffic.sessions += 1;
            (node.traffic.open_sessions, node.has_new_facts) = (1, true);
            node.unreported = node.tasks.keys().cloned().collect();
        }
        tokio::select! {
            ended = self.receive(messages) => ended,
            ended = self.report(ReportSender::new(client), &manager, registered.session_id, pace) => ended,
        }
    }

    async fn receive(&self, mut messages: Streaming<SessionMessage>) -> Result<(), Status> {
        let mut pieces = Vec::new();
        while let Some(message) = messages.message().await? {
            let mut node = self.node.lock();
            node.count(message.encoded_len());
            if let Some(session_message::Kind::Assignment(change)) = message.kind {
                let is_last = !change.more;
                pieces.push(change);
                if is_last {
                    pieces.drain(..).for_each(|piece| node.apply(piece));
                    self.changed.notify_one();
                }
            }
        }
        Ok(())
    }

    async fn report(
        &self,
        mut sender: ReportSender,
        manager: &str,
        session_id: String,
        pace: &mut Pace,
    ) -> Result<(), Status> {
        loop {
            let report = self.node.lock().take_report(&session_id);
            let is_full = report.statuses.len() == REPORT_SIZE;
            let answer = self.answer_of(manager, pace, sender.send(report)).await?;
            pace.answered(answer.heartbeat_ns, answer.spread_ns);
            self.node.lock().count(answer.encoded_len());
            let next_heartbeat = pace.next_heartbeat(&answer, Instant::now());
            if !is_full && timeout_at(next_heartbeat.into(), self.changed.notified()).await.is_ok() {
                sleep(REPORT_DELAY).await;
            }
        }
    }

    /// Waits for an answer as long as the manager's port accepts connections.
    async fn answer_of<T>(
        &self,
        manager: &str,
        pace: &Pace,
        answer: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        // From the agent's own address: one for all agents would run out of ports.
        let probe = || async {
            let socket = TcpSocket::new_v4()?;
            socket.bind((self.address, 0).into())?;
            socket.connect(manager.parse().map_err(std::io::Error::other)?).await
        };
        let gone = async {
            sleep(pace.probe_interval()).await;
            while matches!(timeout(CONNECT_TIMEOUT, probe()).await, Ok(Ok(_))) {
                sleep(pace.probe_interval()).await;
            }
        };
        tokio::select! {
            answer = timeout(ANSWER_TIMEOUT, answer) => answer.map_err(|_| Status::deadline_exceeded("no answer"))?,
            () = gone => Err(Status::unavailable("no connection")),
        }
    }
}

impl SimulatedNode {
    fn count(&mut self, bytes: usize) {
        self.traffic.messages += 1;
        self.traffic.bytes += bytes as u64;
    }

    fn apply(&mut self, change: AssignmentChange) {
        self.generation = change.generation;
        for removed in change.remove.iter().filter(|key| key.kind() == AssignmentKind::Task) {
            self.traffic.running -=
                u64::from(self.tasks.remove(&removed.id).is_some_and(|(state, _)| state == TaskState::Running));
        }
        for kind in change.put.into_iter().filter_map(|item| item.kind) {
            match kind {
                assignment::Kind::Task(assigned) => {
                    let Some(task) = assigned.task else { continue };
                    let state = task.desired_state().min(TaskState::Shutdown);
                    let before = self.tasks.get(&task.id).map(|(before, _)| *before);
                    if before != Some(state) {
                        let (runs, ran) = (state == TaskState::Running, before == Some(TaskState::Running));
                        self.tasks.insert(task.id.clone(), (state, unix_ns(SystemTime::now())));
                        self.traffic.starts += u64::from(runs);
                        self.traffic.running = self.traffic.running + u64::from(runs) - u64::from(ran);
                        self.unreported.push(task.id);
                    }
                }
                assignment::Kind::Node(own) => {
                    let answer = |request_id| ImageAnswer { request_id, ..ImageAnswer::default() };
                    let answers: Vec<_> = own.image_requests.into_iter().map(|request| answer(request.id)).collect();
                    self.has_new_facts |= answers != self.image_answers;
                    self.image_answers = answers;
                }
                _ => {}
            }
        }
    }

    fn take_report(&mut self, session_id: &str) -> ReportRequest {
        let ids = self.unreported.split_off(self.unreported.len().saturating_sub(REPORT_SIZE));
        let report = |task_id: String| {
            let (state, at_ns) = *self.tasks.get(&task_id)?;
            let container_id = task_container_id(TaskId::new(&task_id));
            let status = TaskStatus {
                at_ns,
                state: state.into(),
                message: state.word().to_owned(),
                container: (state != TaskState::Ready).then(|| ContainerStatus {
                    container_id,
                    pid: 1000,
                    ..ContainerStatus::default()
                }),
                ..TaskStatus::default()
            };
            Some(TaskStatusReport { task_id, status: Some(status), ..TaskStatusReport::default() })
        };
        let statuses = ids.into_iter().filter_map(report).collect();
        let facts = std::mem::take(&mut self.has_new_facts).then(|| NodeFacts {
            volumes: Some(NodeVolumes::default()),
            images: self.image_answers.clone(),
            ..NodeFacts::default()
        });
        let (session_id, applied_generation) = (session_id.to_owned(), self.generation);
        let report = ReportRequest { session_id, statuses, applied_generation, leaving: false, facts };
        self.count(report.encoded_len());
        report
    }
}
