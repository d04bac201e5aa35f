//! Applies several commands to one copy of the state.
//!
//! After each clone of the state, a change copies its path through each table and index. For a small command, that is
//! most of the work. So a batch keeps no clone for each command. It undoes a refused one by applying the earlier ones
//! again.

use skep_proto::v1::{Command, CommandReply};

use crate::change::Change;
use crate::tables::State;

/// A copy of the state that takes commands. Each command is applied at most twice.
#[derive(Debug)]
pub struct CommandBatch {
    state: State,
    /// The state at the start, or after the last refusal.
    checkpoint: State,
    /// The commands that lead from `checkpoint` to `state`, with their log indexes.
    accepted: Vec<(u64, Command)>,
}

impl CommandBatch {
    /// Starts with a copy of `state`.
    pub fn new(state: &State) -> Self {
        Self { state: state.clone(), checkpoint: state.clone(), accepted: Vec::new() }
    }

    /// Has the same result as [`State::apply`].
    pub fn apply(&mut self, index: u64, command: Command) -> (CommandReply, Vec<Change>) {
        match self.state.try_apply(index, &command) {
            Ok(applied) => {
                self.accepted.push((index, command));
                applied
            }
            Err(refusal) => {
                for (index, earlier) in self.accepted.drain(..) {
                    let repeated = self.checkpoint.try_apply(index, &earlier);
                    debug_assert!(repeated.is_ok(), "entry {index} is not deterministic");
                }
                self.state = self.checkpoint.clone();
                (self.state.reply_to_refused(index, &command, refusal), Vec::new())
            }
        }
    }

    /// The state after the commands so far.
    pub fn state(&self) -> &State {
        &self.state
    }
}
