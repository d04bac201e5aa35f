//! The language of scripts. Each line is a [`ScriptStep`]. Comments begin with `#`, and lines that begin with
//! `>` are the output of an earlier run.
//!
//! ```text
//! nodes 2
//! create web replicas=2 port=ingress
//! run 10s
//! update web image=exits:2
//! power-off n2
//! settle
//! show services
//! ```
//!
//! In place of a node, `primary:data` and `standby:data` name the one that has this role for a volume at that moment.
//!
//! A step that names something absent is refused or has no effect, so a script stays valid without any of its lines.

mod behaviour;
mod setting;
mod world;

use std::str::FromStr;
use std::time::Duration;

use strum::EnumString;

pub(crate) use behaviour::Behaviour;
pub use setting::{Definition, Overlap, RolloutSetting, Setting};
pub(crate) use setting::{
    MEMORY_BYTES, NETWORK, NODE_LABEL, OVERLAP_LABEL, RUN_TIMEOUT, RUN_TIMEOUT_LABEL, STANDBY_LABEL,
};
pub use world::{PathState, Timing, WorldChange};

/// A part of a script that has no meaning.
#[derive(Debug, thiserror::Error)]
#[error("{0:?} is not valid in a script; manager/sim/src/script/ describes the language")]
pub struct Error(String);

/// One line of a script. Time passes only in `nodes`, `run` and `settle`.
#[derive(Debug)]
pub enum ScriptStep {
    /// `nodes 3`: so many nodes join. They are called `n1`, `n2` and so on.
    Nodes(usize),
    /// `run 30s`
    Run(Duration),
    /// `settle`: repairs everything, and runs until the cluster has converged.
    Settle,
    /// `show tasks`
    Show(Listing),
    /// A user calls the managers.
    Request(UserRequest),
    /// `load web 300`: clients cause so many percent of one CPU in a service.
    Load(String, f64),
    /// `visit n2`: the clients of host names arrive only at this node, which may not exist. By default: at all.
    Visit(String),
    /// `outage true`: the database of all services with a host name is down, or is back.
    Outage(bool),
    /// `kill web 2`: kills the process of a slot. Global services have only slot 0.
    Kill(String, u64),
    /// `partition n2`
    Machine(MachineEvent, String),
    /// `latency n2 200ms`
    World(WorldChange),
    /// `elect`: another manager leads, and the proposals in progress are lost.
    Elect,
    /// `leader-clock -40s`: the wall clock of the leader is ahead by so many nanoseconds. Checkers read the times of
    /// requests from the state, so only faults may follow, and seeds do not use it.
    LeaderClock(i64),
    /// `delay 200ms`: the time from a proposal to its commit.
    Delay(Duration),
    /// `refuse 3`: the log refuses so many proposals.
    Refuse(u32),
    /// `back-up data`: the node of a volume adds a snapshot to the repository.
    BackUpVolume(String),
    /// `backup`: saves the managers' state.
    Backup,
    /// `restore`: the managers return to the last backup.
    Restore,
}

/// What a user asks of the managers.
#[derive(Debug)]
pub enum UserRequest {
    /// `create web replicas=2`
    Create(Definition),
    /// `update web image=good:2`
    Update(Definition),
    /// `rollback web`
    Rollback(String),
    /// `remove web`
    Remove(String),
    /// `rebalance web`
    Rebalance(String),
    /// `one-off web`: starts a one-off task, whose lease nobody renews.
    OneOff(String),
    /// `deploy store volume=files + api after=store`: deploys the only stack, and prunes its other services.
    Deploy(Vec<Definition>),
    /// `revert`: rolls the stack back.
    Revert,
    /// `drain n1`
    Node(NodeUpdate, String),
    /// `evacuate n1`: moves the volumes of a node, and then drains it.
    Evacuate(String),
    /// `move data n2`
    Move(String, String),
    /// `adopt data n2`: the copy on that node becomes the volume, whatever it contains.
    Adopt(String, String),
    /// `recover data`: continues with the newest copy, on a node or in the repository.
    Recover(String),
    /// `promote n2`: the node counts as a manager. The log does not depend on its machine.
    Promote(String),
    /// `floating-ip`: the swarm gets one.
    FloatingIp,
    /// `encrypt`: the swarm uses the encrypted data path.
    Encrypt,
}

/// A change of the specification of a node.
#[derive(Debug, Clone, Copy, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum NodeUpdate {
    /// Its tasks have to leave.
    Drain,
    /// It gets tasks again.
    Activate,
    /// It loses the label that all nodes have at first, and that `on=labelled` requires.
    Unlabel,
    /// It gets that label back.
    Label,
}

/// What can happen to a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum MachineEvent {
    /// Its processes end, and it does not answer.
    PowerOff,
    /// Its processes run on without supervision.
    StopDaemon,
    /// Its daemon gets `SIGSTOP`.
    PauseDaemon,
    /// The whole machine is paused. Its clocks catch up when it resumes.
    PauseMachine,
    /// It reaches no other machine.
    Partition,
    /// It reaches only its standbys, and the primaries of its standby copies.
    LoseManagers,
    /// It reaches the managers, but no standby or primary.
    LosePeers,
    /// It can store no further image, and no copy of a volume.
    FillDisk,
    /// Its disk returns errors while its daemon runs on. Processes with volumes crash.
    FailDisk,
    /// Ends all of the above.
    Repair,
    /// It restarts before the managers miss it.
    Reboot,
    /// It restarts without its volumes.
    LoseVolumes,
    /// From now on it reports space for only one more volume.
    ShrinkDisk,
    /// From now on it can be neither primary nor standby. Use it before the machine has volumes.
    RemoveBtrfs,
    /// Its disk is saved.
    Snapshot,
    /// It restarts with the last snapshot of its disk.
    Reset,
}

/// What `show` prints.
#[derive(Debug, Clone, Copy, EnumString)]
#[strum(serialize_all = "kebab-case")]
pub enum Listing {
    /// The tasks that have not ended, as the managers know them.
    Tasks,
    /// The same tasks with their health, and the state that `skep service ps` shows.
    Health,
    /// The revisions of each service with the results of their updates, and the image to which a rollback would return.
    History,
    /// What the clients of each service get, and the state of its update.
    Services,
    /// The volumes on the disks.
    Volumes,
    /// The catalogue of each volume, the newest copy first.
    Copies,
    /// What users learn about standby copies.
    Standby,
    /// The machines that have the floating IP, and its voters.
    FloatingIp,
    /// The pairs of machines whose packets take a relay, or do not arrive.
    Paths,
    /// The results of the stack's deployments.
    Stack,
    /// The conditions.
    Status,
}

impl FromStr for ScriptStep {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self, Error> {
        let words: Vec<&str> = line.split_whitespace().collect();
        if let Some(change) = WorldChange::parse(&words)? {
            return Ok(Self::World(change));
        }
        Ok(match words[..] {
            ["nodes", count] => Self::Nodes(parse(count)?),
            ["run", time] => Self::Run(duration(time)?),
            ["settle"] => Self::Settle,
            ["show", table] => Self::Show(parse(table)?),
            ["load", service, percent] => Self::Load(service.into(), parse(percent)?),
            ["kill", service, slot] => Self::Kill(service.into(), parse(slot)?),
            ["visit", node] => Self::Visit(node.into()),
            ["outage", begins] => Self::Outage(parse(begins)?),
            ["elect"] => Self::Elect,
            ["leader-clock", offset] => Self::LeaderClock(world::offset_ns(offset)?),
            ["delay", time] => Self::Delay(duration(time)?),
            ["refuse", count] => Self::Refuse(parse(count)?),
            ["back-up", volume] => Self::BackUpVolume(volume.into()),
            ["backup"] => Self::Backup,
            ["restore"] => Self::Restore,
            [event, node] if MachineEvent::from_str(event).is_ok() => Self::Machine(parse(event)?, node.into()),
            _ => Self::Request(UserRequest::parse(&words)?),
        })
    }
}

impl UserRequest {
    fn parse(words: &[&str]) -> Result<Self, Error> {
        Ok(match *words {
            ["create", ref service @ ..] => Self::Create(Definition::parse(service)?),
            ["update", ref service @ ..] => Self::Update(Definition::parse(service)?),
            ["rollback", service] => Self::Rollback(service.into()),
            ["remove", service] => Self::Remove(service.into()),
            ["rebalance", service] => Self::Rebalance(service.into()),
            ["one-off", service] => Self::OneOff(service.into()),
            ["deploy", ref services @ ..] => {
                Self::Deploy(services.split(|word| *word == "+").map(Definition::parse).collect::<Result<_, _>>()?)
            }
            ["revert"] => Self::Revert,
            ["evacuate", node] => Self::Evacuate(node.into()),
            ["move", volume, node] => Self::Move(volume.into(), node.into()),
            ["adopt", volume, node] => Self::Adopt(volume.into(), node.into()),
            ["recover", volume] => Self::Recover(volume.into()),
            ["floating-ip"] => Self::FloatingIp,
            ["encrypt"] => Self::Encrypt,
            ["promote", node] => Self::Promote(node.into()),
            [update, node] => Self::Node(parse(update)?, node.into()),
            _ => return Err(Error(words.join(" "))),
        })
    }
}

fn parse<T: FromStr>(word: &str) -> Result<T, Error> {
    word.parse().map_err(|_| Error(word.into()))
}

fn duration(word: &str) -> Result<Duration, Error> {
    match word.split_at(word.find(char::is_alphabetic).unwrap_or(0)) {
        (number, "ms") => parse(number).map(Duration::from_millis),
        (number, "s") => parse(number).map(Duration::from_secs),
        (number, "m") => parse(number).map(Duration::from_mins),
        _ => Err(Error(word.into())),
    }
}
