//! The errors of moves, with their hints.

use skep_common::Hinted;

use crate::volumes::moves::{MAX_MOVES, MAX_VOLUMES};

/// Why a move can't start, go on or be cancelled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum MoveError {
    #[error("{}", Hinted::new(format!("volume {} not found", .0), "\"skep volume ls --all\" lists the volumes"))]
    NotFound(String),
    #[error("{}", Hinted::new(
        format!("volume {} can't be restored while in use: that works only for a plain volume used by one task", .0),
        "stop its services and restore it with --force, or restore the backup into a new volume",
    ))]
    NotRestorable(String),
    #[error("volume {0} is shared, so tasks can use it on all nodes")]
    Shared(String),
    #[error("{}", Hinted::new(format!("volume {volume} exists on several nodes: {nodes}"), adopt_hint(volume)))]
    Split { volume: String, nodes: String },
    #[error("service {service} has one volume {volume} on each node, and these can't move")]
    OnEachNode { volume: String, service: String },
    #[error("service {service} mounts volume {volume} in several replicas")]
    SeveralReplicas { volume: String, service: String },
    #[error("service {service} also uses {data} on node {node}, and that data can't be moved")]
    Tied { service: String, data: String, node: String },
    #[error("volume {0} can't be moved: its services use more than {MAX_VOLUMES} other volumes that must move too")]
    TooManyVolumes(String),
    #[error("{}", Hinted::new(
        format!("node {} is at its limit of {MAX_MOVES} concurrent volume moves", .0),
        "wait for one to finish",
    ))]
    TooManyMoves(String),
    #[error("volume {volume} is on node {node} already")]
    SameNode { volume: String, node: String },
    #[error("{}", Hinted::new(format!("volume {volume} is being moved to node {node}"), cancel_hint(volume)))]
    Moving { volume: String, node: String },
    #[error("node {node} {absence}")]
    TargetAway { node: String, absence: &'static str },
    #[error("{}", Hinted::new(format!("node {node} of volume {volume} {absence}"), restore_hint(volume)))]
    SourceAway { volume: String, node: String, absence: &'static str },
    #[error("{}", Hinted::new(format!("node {node} has no volume {volume}"), restore_hint(volume)))]
    NoCopy { volume: String, node: String },
    #[error("{}", Hinted::new(format!("node {node} lacks the newest data of volume {volume}"), adopt_hint(volume)))]
    Mismatch { volume: String, node: String },
    #[error("{}", Hinted::new(
        format!("node {node} already has a different volume named {volume}"),
        remove_hint(volume, node),
    ))]
    Occupied { volume: String, node: String },
    #[error("{}", Hinted::new(
        format!("node {node} has only an outdated copy of volume {volume}, from {time}, before the volume was moved"),
        FORCE,
    ))]
    Outdated { volume: String, node: String, time: String },
    #[error("{}", Hinted::new(
        format!("node {node} has two copies of volume {volume}: a newly created one, and one retained since {time}"),
        choice_hint(volume, node),
    ))]
    TwoCopies { volume: String, node: String, time: String },
    #[error("{}", Hinted::new(format!("the data of volume {volume} is on node {primary}, and the copy on node {node} may be older"), FORCE))]
    HasPrimary { volume: String, primary: String, node: String },
    #[error("{}", Hinted::new(
        format!("volume {volume} is empty on node {node}, but node {retaining_node} still has its earlier data"),
        FORCE,
    ))]
    Empty { volume: String, retaining_node: String, node: String },
    #[error("{}", Hinted::new(format!("service {service} can't run on node {node}: {reason}"), PLACE))]
    NoPlace { service: String, node: String, reason: String },
    #[error("{}", Hinted::new(
        format!("a service started to use another volume, {}, during the move", .0),
        "move the volumes again",
    ))]
    Grown(String),
    #[error("{}", Hinted::new(
        format!("job {} is using the volume and would be interrupted", .0),
        "try again when it completes",
    ))]
    JobRuns(String),
    #[error("{}", Hinted::new(format!("node {node} has the standby copy of volume {volume}, which may lack the last writes"), FORCE))]
    OnlyStandby { volume: String, node: String },
    #[error("{}", Hinted::new(format!("volume {volume} is available again on node {node}, and stays there"), UNUSED))]
    NotLost { volume: String, node: String },
    #[error("{}", Hinted::new(format!("a recovery needs a newer version of Skep on {}", .0), "upgrade, and try again"))]
    NeedsUpgrade(String),
    #[error("{}", Hinted::new(format!("service {service} has no task on node {node}"), "name a node on which it runs with --to"))]
    NoGlobalTask { service: String, node: String },
    #[error("volume {0} is not being moved")]
    NotMoving(String),
    #[error("{}", Hinted::new(format!("volume {volume} belongs to node {node} already"), adopt_hint(volume)))]
    TooLate { volume: String, node: String },
}

const PLACE: &str =
    "correct that, or choose another node: the service must be able to run on both nodes until the move completes";

const UNUSED: &str = "\"skep volume ls --all\" shows the unused copies";

const FORCE: &str = "add --force to use that copy; the services then lack all that was written elsewhere";

fn remove_hint(volume: &str, node: &str) -> String {
    format!("\"skep volume ls --all\" shows both; if you do not need that data: skep volume rm {node}/{volume}")
}

fn choice_hint(volume: &str, node: &str) -> String {
    format!(
        "add --force to use the new volume. To use the retained content, first remove the new volume: skep volume rm {node}/{volume}"
    )
}

fn adopt_hint(volume: &str) -> String {
    format!("choose the data to use: skep volume move --adopt {volume} NODE")
}

fn cancel_hint(volume: &str) -> String {
    format!("wait for that, or end it: skep volume move --cancel {volume}")
}

fn restore_hint(volume: &str) -> String {
    format!("continue with its newest copy or backup: skep volume recover {volume}")
}
