//! The managers of a simulation. They run the product's Raft code with disks and a network in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skep_history::State;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::{Extensions, Status};

use super::disk::{self, Disk};
use super::invariants::Invariants;
use super::net::{ManagerProcess, Net};
use super::reads;
use crate::log::blocks::BlockFile;
use crate::log::crypt::Cipher;
use crate::log::store::LogStore;
use crate::snapshot::SnapshotStore;
use crate::types::Runtime;
use crate::{Authorizer, Config, Error, Parts, Raft, SnapshotFn, StateMachine};

const KEY: [u8; 32] = [3; 32];
/// A manager detects within this time that its log lacks entries, if the other managers have no faults.
const DETECTION_DEADLINE: Duration = Duration::from_secs(30);

/// The log and the other files of a manager.
type Backup = (Arc<Disk>, TempDir);

/// The state machine: each command by its index. Reports each applied command to the invariants.
struct SimulatedStateMachine {
    manager: u64,
    invariants: Arc<Invariants>,
    state: Mutex<BTreeMap<u64, u64>>,
}

impl StateMachine for SimulatedStateMachine {
    fn apply(&self, index: u64, command: &[u8]) -> io::Result<Vec<u8>> {
        let command = command.first_chunk().copied().map_or(0, u64::from_be_bytes);
        self.invariants.record_applied(self.manager, index, command);
        self.state.lock().unwrap().insert(index, command);
        Ok(Vec::new())
    }

    fn snapshot(&self) -> SnapshotFn {
        let state = self.state.lock().unwrap().clone();
        Box::new(move |out| {
            state.iter().try_for_each(|(index, command)| {
                out.write_all(&index.to_be_bytes())?;
                out.write_all(&command.to_be_bytes())
            })
        })
    }

    fn restore(&self, snapshot: &mut dyn Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        let numbers: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
        let state: BTreeMap<u64, u64> =
            numbers.as_chunks().0.iter().map(|[index, command]| (*index, *command)).collect();
        for (index, command) in &state {
            self.invariants.record_applied(self.manager, *index, *command);
        }
        *self.state.lock().unwrap() = state;
        Ok(())
    }
}

struct AllowAll;

impl Authorizer for AllowAll {
    fn authorize(&self, _: &Extensions, _: u64) -> Result<(), Status> {
        Ok(())
    }
}

/// A running manager.
#[derive(Clone)]
pub(super) struct Running {
    pub(super) raft: Arc<Raft>,
    pub(super) process: ManagerProcess,
    /// The number of this start, among those of all managers.
    run: u64,
    machine: Arc<SimulatedStateMachine>,
}

impl Running {
    pub(super) fn leads(&self) -> bool {
        self.raft.leadership().borrow().is_self
    }

    /// The value that clients replace (see `reads`), in the state of this manager.
    pub(super) fn value(&self) -> State {
        reads::state(self.machine.state.lock().unwrap().iter())
    }
}

/// A manager, which may be down.
struct Manager {
    raft_id: u64,
    /// Earlier Raft ids, whose logs are lost.
    former: BTreeSet<u64>,
    has_log: bool,
    disk: Arc<Disk>,
    files: TempDir,
    /// The file with the snapshots, as the last process has opened it.
    blocks: Option<Arc<BlockFile>>,
    running: Option<Running>,
}

pub(super) struct Cluster {
    managers: Vec<Manager>,
    pub(super) net: Arc<Net>,
    pub(super) invariants: Arc<Invariants>,
    /// The running managers, for the clients.
    pub(super) running: Arc<Mutex<Vec<Running>>>,
    seed: u64,
    /// The number of starts of all managers.
    runs: u64,
    /// A disk was lost, and the group has not been complete since then.
    incomplete: bool,
    /// The next command of the simulation itself. These commands count down from the largest number.
    own_commands: AtomicU64,
}

fn address(node: usize) -> String {
    format!("m{node}:1")
}

/// A directory for snapshots, which are real files. In memory if possible.
fn directory() -> TempDir {
    let memory = Path::new("/dev/shm");
    tempfile::tempdir_in(memory).or_else(|_| tempfile::tempdir()).unwrap()
}

/// Asks each leader to add a manager, until one succeeds or the manager crashes.
async fn rejoin(manager: Running, former: BTreeSet<u64>, address: String, running: Arc<Mutex<Vec<Running>>>) {
    let asking = async {
        loop {
            let leader = running.lock().unwrap().iter().find(|manager| manager.leads()).cloned();
            if let Some(leader) = leader
                && leader.raft.replace_members(&former, manager.raft.id(), &address).await.is_ok()
            {
                return;
            }
            sleep(Duration::from_millis(200)).await;
        }
    };
    manager.process.crashed.run_until_cancelled(asking).await;
}

/// Waits for a condition in virtual time. Returns false at the deadline.
pub(super) async fn until(within: Duration, condition: impl Fn() -> bool) -> bool {
    let end = Instant::now() + within;
    while !condition() {
        if Instant::now() >= end {
            return false;
        }
        sleep(Duration::from_millis(20)).await;
    }
    true
}

impl Cluster {
    /// Creates a cluster of `count` managers.
    pub(super) async fn create(seed: u64, count: usize) -> Self {
        let manager = |raft_id| Manager {
            raft_id,
            former: BTreeSet::new(),
            has_log: false,
            disk: Arc::default(),
            files: directory(),
            blocks: None,
            running: None,
        };
        let mut cluster = Self {
            managers: (1..=count as u64).map(manager).collect(),
            net: Net::new(seed),
            invariants: Arc::default(),
            running: Arc::default(),
            seed,
            runs: 0,
            incomplete: false,
            own_commands: AtomicU64::new(u64::MAX),
        };
        for node in 0..count {
            cluster.start(node).await;
        }
        let first = cluster.running(0).unwrap();
        first.raft.bootstrap().await.unwrap();
        for (node, manager) in cluster.managers.iter().enumerate().skip(1) {
            first.raft.add_member(manager.raft_id, &address(node)).await.unwrap();
        }
        cluster
    }

    pub(super) fn nodes(&self) -> std::ops::Range<usize> {
        0..self.managers.len()
    }

    pub(super) fn running(&self, node: usize) -> Option<Running> {
        self.managers[node].running.clone()
    }

    pub(super) fn leader(&self) -> Option<usize> {
        self.nodes().find(|node| self.running(*node).is_some_and(|running| running.leads()))
    }

    /// The leader, if it is one of these managers.
    pub(super) fn leader_of(&self, nodes: &[usize]) -> Option<usize> {
        nodes.iter().copied().find(|node| self.running(*node).is_some_and(|running| running.leads()))
    }

    /// The manager with this Raft id.
    pub(super) fn node_of(&self, raft_id: u64) -> Option<usize> {
        self.managers.iter().position(|manager| manager.raft_id == raft_id)
    }

    pub(super) fn raft_id(&self, node: usize) -> u64 {
        self.managers[node].raft_id
    }

    /// The members of the group as the leader knows them: Raft id, and whether it has a vote.
    pub(super) fn members(&self) -> Vec<(u64, bool)> {
        let leader = self.leader().and_then(|node| self.running(node));
        leader.map_or_else(Vec::new, |leader| {
            leader.raft.members().iter().map(|member| (member.id, member.voter)).collect()
        })
    }

    /// The highest term that a running manager knows.
    pub(super) fn term(&self) -> u64 {
        let running = self.running.lock().unwrap();
        running.iter().map(|running| running.raft.inner.metrics().current_term).max().unwrap_or(0)
    }

    /// A command that no client uses.
    pub(super) fn next_own_command(&self) -> u64 {
        self.own_commands.fetch_sub(1, Ordering::Relaxed)
    }

    pub(super) fn disk(&self, node: usize) -> &Disk {
        &self.managers[node].disk
    }

    pub(super) fn cut_both(&self, one: usize, other: usize) {
        self.net.cut(one, other);
        self.net.cut(other, one);
    }

    /// Starts a manager unless it runs. If the log of the manager is lost or damaged, it gets a new Raft id and joins
    /// again, as in the daemon.
    pub(super) async fn start(&mut self, node: usize) {
        if self.managers[node].running.is_some() {
            return;
        }
        if let Err(error) = self.open(node).await {
            let is_lost = matches!(error, Error::LogLost { .. } | Error::Damaged(_));
            assert!(is_lost, "manager {node} does not start: {error}");
            self.lose_disk(node);
            let manager = &mut self.managers[node];
            manager.former.insert(manager.raft_id);
            manager.raft_id = 100 + self.runs;
            manager.has_log = false;
            self.open(node).await.unwrap();
        }
        let manager = &mut self.managers[node];
        manager.has_log = true;
        // Also after a crash, because the manager may have crashed before it was added.
        if let Some(running) = manager.running.clone()
            && !manager.former.is_empty()
        {
            tokio::spawn(rejoin(running, manager.former.clone(), address(node), Arc::clone(&self.running)));
        }
    }

    async fn open(&mut self, node: usize) -> Result<(), Error> {
        self.runs += 1;
        let manager = &mut self.managers[node];
        let process = ManagerProcess { node, crashed: CancellationToken::new() };
        let loaded = manager.disk.load().map_err(|error| Error::Damaged(error.to_string()))?;
        let (log, writer) = LogStore::with_writer(Arc::clone(&manager.disk) as _, loaded);
        tokio::spawn(disk::run_writer(writer, Arc::clone(&manager.disk), process.crashed.clone()));
        let cipher = Arc::new(Cipher::new(KEY).unwrap());
        // The tasks of a crashed process may still run.
        if let Some(former) = &manager.blocks {
            former.close();
        }
        let path = manager.files.path().join("blocks");
        let file = if path.exists() {
            BlockFile::open(&path, cipher, 0).unwrap()
        } else {
            BlockFile::create(&path, cipher, 0).unwrap()
        };
        let snapshots = Arc::new(SnapshotStore::open(Arc::clone(manager.blocks.insert(Arc::new(file)))).unwrap());
        let mut config = Config::new(manager.files.path(), manager.raft_id, address(node), KEY);
        config.has_log = manager.has_log;
        config.epoch = tokio::time::Instant::now().into_std();
        config.log.snapshot_every = 60;
        config.log.keep_entries = 20;
        let machine = Arc::new(SimulatedStateMachine {
            manager: manager.raft_id,
            invariants: Arc::clone(&self.invariants),
            state: Mutex::default(),
        });
        let parts = Parts { log, closer: None, snapshots, connect: self.net.connect(&process) };
        let engine = config.engine().unwrap();
        let start = Raft::start(config, engine, Arc::clone(&machine) as _, parts);
        let raft = Arc::new(Runtime::scope(self.seed ^ self.runs, start).await?);
        if manager.has_log {
            // As in the product, before other managers can send the missing entries.
            raft.detect_lost_entries(Duration::from_secs(5)).await;
        }
        self.net.serve(&address(node), &process, raft.service(Arc::new(AllowAll)));
        self.managers[node].running = Some(Running { raft, process, run: self.runs, machine });
        self.publish();
        Ok(())
    }

    /// Copies the disk of a running manager, as a snapshot of a virtual machine does.
    pub(super) fn back_up(&self, node: usize) -> Backup {
        let manager = &self.managers[node];
        let (disk, files) = (Arc::new(manager.disk.copy()), directory());
        for entry in std::fs::read_dir(manager.files.path()).unwrap().flatten() {
            std::fs::copy(entry.path(), files.path().join(entry.file_name())).unwrap();
        }
        (disk, files)
    }

    /// Restarts a manager on an earlier copy of its disk. Returns whether it detects that entries are missing.
    pub(super) async fn restore(&mut self, node: usize, (disk, files): Backup) -> bool {
        self.crash(node);
        self.incomplete = true;
        let manager = &mut self.managers[node];
        (manager.disk, manager.files) = (disk, files);
        self.open(node).await.unwrap();
        let running = self.running(node).unwrap();
        until(DETECTION_DEADLINE, || matches!(running.raft.failure(), Some(Error::LogReverted { .. }))).await
    }

    /// Restarts a manager without its log and with a new Raft id, and lets it join the group again.
    pub(super) async fn rejoin_as_new(&mut self, node: usize) {
        self.lose_disk(node);
        let manager = &mut self.managers[node];
        manager.former.insert(manager.raft_id);
        manager.raft_id = 100 + self.runs;
        manager.has_log = false;
        self.start(node).await;
    }

    /// Crashes a manager and deletes its disk. No other manager may lose its disk until the group is complete again,
    /// because a group that loses the majority of its disks loses its state.
    pub(super) fn lose_disk(&mut self, node: usize) {
        self.crash(node);
        self.incomplete = true;
        let manager = &mut self.managers[node];
        (manager.disk, manager.files) = (Arc::default(), directory());
    }

    /// Whether the committed membership consists of all managers as voters, and no former ones. During a change of
    /// voters, the group may need more managers than a majority.
    pub(super) fn is_complete(&self) -> bool {
        let Some(leader) = self.leader().and_then(|node| self.running(node)) else { return false };
        let metrics = leader.raft.inner.metrics();
        let is_changing = metrics.membership_config.membership().get_joint_config().len() > 1;
        if is_changing || *metrics.membership_config.log_id() > metrics.last_applied {
            return false;
        }
        let members = leader.raft.members();
        let is_voter = |manager: &Manager| members.iter().any(|member| member.id == manager.raft_id && member.voter);
        members.len() == self.managers.len() && self.managers.iter().all(is_voter)
    }

    /// Whether the group has been complete since the last loss of a disk.
    pub(super) fn has_recovered(&mut self) -> bool {
        self.incomplete &= !self.is_complete();
        !self.incomplete
    }

    /// Crashes a manager: unwritten changes are lost, and it sends no more messages.
    pub(super) fn crash(&mut self, node: usize) {
        let Some(running) = self.managers[node].running.take() else { return };
        running.process.crashed.cancel();
        self.publish();
        // Only to free its memory: the crashed manager has no effect any more.
        tokio::spawn(async move { running.raft.shutdown().await });
    }

    fn publish(&self) {
        *self.running.lock().unwrap() = self.managers.iter().filter_map(|manager| manager.running.clone()).collect();
    }

    /// Checks the leaders, and that no manager has stopped by itself.
    pub(super) fn check(&self) {
        for manager in self.running.lock().unwrap().iter() {
            let metrics = manager.raft.inner.metrics();
            if metrics.state.is_leader() {
                self.invariants.record_leader(metrics.current_term, manager.raft.id(), manager.run);
            }
            if let Some(error) = manager.raft.failure() {
                self.invariants.record_violation(format!("manager {} has stopped: {error}", manager.raft.id()));
            }
        }
    }

    /// Checks the final states of all managers.
    pub(super) fn check_final_states(&self) {
        for manager in self.running.lock().unwrap().iter() {
            self.invariants.check_final_state(manager.raft.id(), &manager.machine.state.lock().unwrap());
        }
    }

    /// Whether all managers have applied an entry.
    pub(super) fn have_all_applied(&self, index: u64) -> bool {
        let has_applied = |manager: &Manager| {
            let running = manager.running.as_ref();
            running.is_some_and(|running| running.machine.state.lock().unwrap().contains_key(&index))
        };
        self.managers.iter().all(has_applied)
    }
}
