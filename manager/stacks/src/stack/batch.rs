//! The actions of one atomic command, and a copy of the state to which they are already applied.

use prost::Message;
use skep_admission::validate;
use skep_domain::round::draft::PROVISIONAL;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Meta, StackObject, object};
use skep_state::State;

use super::error::Error;

/// The most bytes of actions in one command. A log entry has 1.5 MiB, and contains the stack too.
pub(super) const COMMAND_BYTES: usize = 1 << 20;

/// Why a step was not taken.
#[derive(Debug)]
pub(super) enum Stop {
    /// It has to be in the next command.
    Full,
    /// It can't be taken.
    Refused(Error),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

/// The steps of one command, or of a dry run.
pub(super) struct StepBatch {
    /// The state after the actions so far.
    pub(super) state: State,
    pub(super) now: UnixTime,
    actions: Vec<Action>,
    /// The bytes that are left in the command. `None`: a dry run, which has no limit.
    room: Option<usize>,
    is_full: bool,
}

impl StepBatch {
    pub(super) fn of_command(state: State, now: UnixTime) -> Self {
        Self { room: Some(COMMAND_BYTES), ..Self::of_dry_run(state, now) }
    }

    pub(super) fn of_dry_run(state: State, now: UnixTime) -> Self {
        Self { state, now, actions: Vec::new(), room: None, is_full: false }
    }

    /// Creates or replaces an object. `meta`: that of `value`. `object`: its name for errors.
    pub(super) fn put(
        &mut self,
        object: &StackObject,
        meta: Option<Meta>,
        value: impl Into<object::Kind>,
    ) -> Result<(), Stop> {
        let action = Action::put(value);
        let size = action.encoded_len();
        if size > COMMAND_BYTES {
            let message = format!("{object} has {size} bytes with its labels; {COMMAND_BYTES} are allowed");
            return Err(Error::refused(message, "give it fewer labels").into());
        }
        if let Some(room) = &mut self.room {
            // A second change of an object would have to name the log index of this command as the object's version.
            if size > *room || meta.is_some_and(|meta| meta.version == PROVISIONAL) {
                self.is_full = true;
                return Err(Stop::Full);
            }
            *room -= size;
        }
        let applied = self.state.apply_action(PROVISIONAL, self.now, &action);
        applied.map_err(|refusal| Error::Object {
            object: object.clone(),
            why: validate::Error::InUse(refusal.message),
        })?;
        self.actions.push(action);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.actions.is_empty()
    }

    /// Whether a step had no room.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    pub(super) fn finish(self) -> (State, Vec<Action>) {
        (self.state, self.actions)
    }
}
