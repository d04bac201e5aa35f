//! Applies commands. An action is either applied completely, or refused without any change.
//!
//! If an action of a normal command is refused, the whole command is. A best-effort command continues with its other
//! actions. Times come from the command, and versions from its log index.

mod node;
mod put;
mod remove;
mod task;
mod writers;

use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Command, CommandReply, Meta, ObjectKind, Refusal, RefusalReason, action};

pub use self::remove::UsePeriod;
use crate::change::Change;
use crate::tables::State;

/// Log index and time of a command. They are the same on all managers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CommandContext {
    pub(crate) index: u64,
    pub(crate) at: UnixTime,
}

impl CommandContext {
    /// The metadata of an object after this command. `old`: its metadata before; `None` for a new object.
    pub(crate) fn meta(self, old: Option<&Meta>) -> Option<Meta> {
        let created_ns = old.map_or(self.at.as_ns(), |meta| meta.created_ns);
        let spec_index = old.map_or(0, |meta| meta.spec_index);
        Some(Meta { version: self.index, created_ns, updated_ns: self.at.as_ns(), spec_index })
    }
}

impl State {
    /// Applies the command at a log index. Deterministic: the same commands in the same order give the same state.
    pub fn apply(&mut self, index: u64, command: &Command) -> (CommandReply, Vec<Change>) {
        let before = (!command.best_effort).then(|| self.clone());
        self.try_apply(index, command).unwrap_or_else(|refusal| {
            if let Some(before) = before {
                *self = before;
            }
            (self.reply_to_refused(index, command, refusal), Vec::new())
        })
    }

    /// After an error, the state has the changes of the actions before the refused one.
    pub(crate) fn try_apply(&mut self, index: u64, command: &Command) -> Result<(CommandReply, Vec<Change>), Refusal> {
        let mut reply = CommandReply { index, ..CommandReply::default() };
        let (at, mut changes) = (UnixTime::from_ns(command.at_ns), Vec::with_capacity(command.actions.len()));
        for action in &command.actions {
            match self.apply_action(index, at, action) {
                Ok(change) => changes.extend(change),
                Err(refusal) if command.best_effort => reply.left_out.push(refusal),
                Err(refusal) => return Err(refusal),
            }
        }
        if let Some(call) = command.call.as_ref().filter(|_| !command.best_effort) {
            self.answered.keep(index, at, call);
        }
        Ok((reply, changes))
    }

    pub(crate) fn reply_to_refused(&self, index: u64, command: &Command, refusal: Refusal) -> CommandReply {
        match command.call.as_ref().and_then(|call| self.answered.get(&call.id)) {
            // The command was proposed twice, and the first one was applied.
            Some((index, _)) => CommandReply { index, ..CommandReply::default() },
            None => CommandReply { index, refusal: Some(refusal), ..CommandReply::default() },
        }
    }

    /// Applies a single action. `Ok(None)`: it changes nothing. The planner also calls this, for its copy of the state.
    pub fn apply_action(&mut self, index: u64, at: UnixTime, action: &Action) -> Result<Option<Change>, Refusal> {
        let now = CommandContext { index, at };
        match &action.kind {
            Some(action::Kind::Put(object)) => self.put(now, object).map(Some),
            Some(action::Kind::Remove(reference)) => self.remove(now, reference).map(Some),
            Some(action::Kind::Task(change)) => self.change_task(now, change),
            Some(action::Kind::Node(change)) => self.change_node(now, change),
            None => Err(invalid(
                ObjectKind::Cluster,
                "",
                "unknown type of change; check that all managers run the same version of Skep",
            )),
        }
    }
}

pub(crate) fn refuse(reason: RefusalReason, kind: ObjectKind, id: &str, message: impl Into<String>) -> Refusal {
    Refusal { reason: reason.into(), kind: kind.into(), id: id.to_owned(), message: message.into() }
}

pub(crate) fn invalid(kind: ObjectKind, id: &str, message: impl Into<String>) -> Refusal {
    refuse(RefusalReason::Invalid, kind, id, message)
}

pub(crate) fn in_use(kind: ObjectKind, id: &str, message: impl Into<String>) -> Refusal {
    refuse(RefusalReason::InUse, kind, id, message)
}

pub(crate) fn not_found(kind: ObjectKind, id: &str) -> Refusal {
    refuse(RefusalReason::NotFound, kind, id, format!("{} {id} not found", kind.word()))
}
