//! Raft as its users see it: a log that commits proposals late, or not at all.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Command, CommandReply, Task};
use skep_state::{State, Value};

const MIN_DELAY: Duration = Duration::from_millis(5);

/// The replicated log.
#[derive(Default)]
pub struct Log {
    /// The result of all committed entries.
    pub state: State,
    /// The number of committed entries.
    pub index: u64,
    pub(crate) delay: Duration,
    /// By how much the wall clock of the leader is ahead. All times in the state are read from it.
    pub(crate) clock_offset_ns: i64,
    /// So many of the next proposals are refused.
    pub(crate) refusals: u32,
    /// How often proposals were lost. Nodes then report everything again.
    pub(crate) losses: u64,
    /// Checkers need these to explain later events, for example if a task never got a process.
    pub(crate) removed_tasks: Vec<Arc<Task>>,
    proposals: VecDeque<Proposal>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Proposer {
    Planner,
    Stacks,
    Autoscaler,
    Node(String),
}

struct Proposal {
    proposer: Proposer,
    command: Command,
    /// The index of the state from which it was made.
    basis: u64,
    proposed_at: UnixTime,
    due: UnixTime,
}

/// A proposal that was applied.
pub(crate) struct Commit {
    pub(crate) proposer: Proposer,
    /// In true time.
    pub(crate) proposed_at: UnixTime,
    /// Whether it was applied to the state from which it was made.
    pub(crate) was_current: bool,
    pub(crate) reply: CommandReply,
}

impl Log {
    /// What the wall clock of the leader shows at a true time.
    pub(super) fn wall(&self, now: UnixTime) -> UnixTime {
        UnixTime::from_ns(now.as_ns() + self.clock_offset_ns)
    }

    pub(super) fn true_time(&self, wall: UnixTime) -> UnixTime {
        UnixTime::from_ns(wall.as_ns().saturating_sub(self.clock_offset_ns))
    }

    pub(super) fn propose(&mut self, proposer: Proposer, actions: Vec<Action>, now: UnixTime) {
        if !actions.is_empty() {
            let best_effort = matches!(proposer, Proposer::Planner | Proposer::Node(_));
            let command = Command { at_ns: self.wall(now).as_ns(), actions, best_effort, ..Command::default() };
            let due = now + self.delay.max(MIN_DELAY);
            self.proposals.push_back(Proposal { proposer, command, basis: self.index, proposed_at: now, due });
        }
    }

    pub(crate) fn has_proposal_of(&self, proposer: &Proposer) -> bool {
        self.proposals.iter().any(|proposal| proposal.proposer == *proposer)
    }

    pub(crate) fn next_commit(&self) -> Option<UnixTime> {
        self.proposals.front().map(|proposal| proposal.due)
    }

    /// Commits the next proposal, if it is due.
    pub(crate) fn commit(&mut self, now: UnixTime) -> Option<Commit> {
        loop {
            let Proposal { proposer, command, basis, proposed_at, .. } =
                self.proposals.pop_front_if(|proposal| proposal.due <= now)?;
            if self.refusals == 0 {
                let was_current = basis == self.index;
                return Some(Commit { proposer, proposed_at, was_current, reply: self.apply(&command) });
            }
            self.refusals -= 1;
            self.losses += 1;
        }
    }

    /// Commits a command before all proposals in progress, which were made without knowing it.
    pub(crate) fn apply(&mut self, command: &Command) -> CommandReply {
        self.index += 1;
        let (reply, changes) = self.state.apply(self.index, command);
        for change in changes {
            if let (Some(Value::Task(task)), None) = (change.old, change.new) {
                self.removed_tasks.push(task);
            }
        }
        reply
    }

    pub(super) fn lose_proposals(&mut self) {
        self.proposals.clear();
        self.losses += 1;
    }
}
