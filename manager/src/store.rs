//! The replicated state of this manager, and the functions that propose changes to it.
//!
//! Raft orders the commands, and `skep-state` applies them. Readers get a [`View`]: a snapshot of the tables that never
//! changes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use prost::Message;
use skep_admission::access::audit;
use skep_proto::time::UnixTime;
use skep_proto::v1::{Action, Command, CommandReply, ObjectKind, Refusal, RefusalReason, action};
use skep_state::{Change, CommandBatch, State};
use tokio::sync::{broadcast, watch};

use crate::{outdated, raft};

/// The number of commands that a reader of events may be behind.
const EVENT_BACKLOG: usize = 4096;

/// Size limit in bytes for the commands of a plan. Raft refuses much larger ones.
const MAX_COMMAND_BYTES: usize = 1024 * 1024;
/// The least that the change of a node counts for this limit. It is short, and yet copies and indexes the whole node.
/// Raft's messages may wait while a command is applied, and all nodes can become slow at once.
const NODE_CHANGE_BYTES: usize = 2048;

/// An applied command.
#[derive(Debug, Clone)]
pub struct Applied {
    /// Log index of the command.
    pub index: u64,
    /// When it was proposed, Unix nanoseconds.
    pub at_ns: i64,
    /// The changed objects, in order.
    pub changes: Arc<Vec<Change>>,
}

/// The tables at one log index.
#[derive(Debug, Clone)]
pub struct View {
    /// Log index of the last applied command.
    pub index: u64,
    /// The tables.
    pub state: Arc<State>,
}

/// The state machine that Raft replicates.
#[derive(Debug)]
pub struct Store {
    current: RwLock<View>,
    applied: watch::Sender<u64>,
    changed: watch::Sender<()>,
    needs_plan: watch::Sender<()>,
    events: RwLock<broadcast::Sender<Applied>>,
}

impl Default for Store {
    fn default() -> Self {
        Self {
            current: RwLock::new(View { index: 0, state: Arc::default() }),
            applied: watch::Sender::new(0),
            changed: watch::Sender::new(()),
            needs_plan: watch::Sender::new(()),
            events: RwLock::new(broadcast::Sender::new(EVENT_BACKLOG)),
        }
    }
}

impl Store {
    /// The current state. Cheap: the tables are shared, not copied.
    pub fn view(&self) -> View {
        self.current.read().clone()
    }

    /// Wakes after commands were applied, and has the index of the last one.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Wakes after a change of an object. Entries of the audit log don't count, because a client that only reads can
    /// cause them.
    pub fn changed(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    /// Wakes after each applied command, unless it has only added objects that nothing can use yet.
    pub(crate) fn needs_plan(&self) -> watch::Receiver<()> {
        self.needs_plan.subscribe()
    }

    /// The changes from now on, in order. A reader that is too slow gets `Lagged`. The stream ends when this manager
    /// restores a snapshot of another one, because the changes before the snapshot are unknown.
    pub fn events(&self) -> broadcast::Receiver<Applied> {
        self.events.read().subscribe()
    }

    /// Shows readers the state after `commands`, and then wakes them.
    fn publish(&self, state: &State, commands: Vec<Applied>) {
        let index = commands.last().map_or_else(|| self.view().index, |last| last.index);
        let view = View { index, state: state.clone().into() };
        let replaced = std::mem::replace(&mut *self.current.write(), view);
        drop(replaced);
        if commands.is_empty() {
            return;
        }
        self.applied.send_replace(index);
        let changes = || commands.iter().flat_map(|command| command.changes.iter());
        if changes().any(|change| change.kind != ObjectKind::AuditEntry) {
            self.changed.send_replace(());
        }
        // Without a change, the actions of a plan may have been refused.
        if commands.iter().any(|command| command.changes.is_empty())
            || !changes().all(is_unused)
            || state.audit_entry_count() > audit::MAX_ENTRIES
        {
            self.needs_plan.send_replace(());
        }
        for command in commands.into_iter().filter(|command| !command.changes.is_empty()) {
            // Fails if there is no reader.
            let _ = self.events.read().send(command);
        }
    }
}

impl raft::StateMachine for Store {
    fn apply(&self, index: u64, command: &[u8]) -> std::io::Result<Vec<u8>> {
        Ok(self.apply_batch(&[(index, command)])?.concat())
    }

    fn apply_batch(&self, commands: &[(u64, &[u8])]) -> std::io::Result<Vec<Vec<u8>>> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        // On a copy, so that readers do not wait for a large command. Raft applies one batch at a time.
        let (mut batch, mut applied) = (CommandBatch::new(&self.view().state), Vec::new());
        let apply = |&(index, command): &(u64, &[u8])| {
            debug_assert!(outdated::reason(batch.state()).is_none(), "an outdated manager applies entry {index}");
            let command = match Command::decode(command) {
                Ok(command) => command,
                Err(error) => return Ok(reply_to_invalid(index, &error).encode_to_vec()),
            };
            let at_ns = command.at_ns;
            let (reply, changes) = batch.apply(index, command);
            outdated::check(batch.state())?;
            applied.push(Applied { index, at_ns, changes: Arc::new(changes) });
            Ok(reply.encode_to_vec())
        };
        let replies = commands.iter().map(apply).collect();
        // Also after an error, because the state tells that this manager is outdated.
        self.publish(batch.state(), applied);
        replies
    }

    fn snapshot(&self) -> Box<dyn FnOnce(&mut dyn std::io::Write) -> std::io::Result<()> + Send> {
        let view = self.view();
        Box::new(move |out| view.state.encode_snapshot(view.index, out).map_err(std::io::Error::other))
    }

    fn restore(&self, snapshot: &mut dyn std::io::Read) -> std::io::Result<()> {
        let (index, state) = State::decode_snapshot(snapshot).map_err(std::io::Error::other)?;
        outdated::check(&state)?;
        *self.current.write() = View { index, state: state.into() };
        *self.events.write() = broadcast::Sender::new(EVENT_BACKLOG);
        self.applied.send_replace(index);
        self.changed.send_replace(());
        self.needs_plan.send_replace(());
        Ok(())
    }
}

/// Every member refuses an invalid entry in the same way, so that apply is deterministic.
fn reply_to_invalid(index: u64, error: &prost::DecodeError) -> CommandReply {
    let refusal = Refusal {
        reason: RefusalReason::Invalid.into(),
        message: format!("log entry {index} is not a command that this version of Skep knows: {error}"),
        ..Refusal::default()
    };
    CommandReply { index, refusal: Some(refusal), ..CommandReply::default() }
}

/// Whether a change adds an object that no task depends on.
fn is_unused(change: &Change) -> bool {
    change.old.is_none() && matches!(change.kind, ObjectKind::AuditEntry | ObjectKind::Config | ObjectKind::Secret)
}

/// Why a proposal failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The state machine refused the command; it changed nothing.
    #[error("{}", .0.message)]
    Refused(Refusal),
    /// Raft failed. The command may be committed later.
    #[error(transparent)]
    Raft(#[from] raft::Error),
    /// The state machine's reply could not be decoded.
    #[error(
        "failed to decode the result of a change to the swarm: {0}; check that all managers run the same \
        version of Skep"
    )]
    Reply(#[from] prost::DecodeError),
}

/// Proposes a command, and returns the state machine's reply once this manager has applied it.
pub async fn propose_command(raft: &raft::Raft, command: &Command, deadline: Duration) -> Result<CommandReply, Error> {
    let committed = raft.propose(command.encode_to_vec(), deadline).await?;
    let reply = CommandReply::decode(committed.reply.as_slice())?;
    debug_assert!(reply.index <= committed.index, "the reply is for an entry that is not committed");
    Ok(reply)
}

/// Proposes a command whose actions succeed or fail together, and waits until this manager has applied it. Returns its
/// log index.
pub async fn propose(raft: &raft::Raft, at: UnixTime, actions: Vec<Action>, deadline: Duration) -> Result<u64, Error> {
    let command = Command { at_ns: at.as_ns(), actions, ..Command::default() };
    accepted(propose_command(raft, &command, deadline).await?)
}

/// Proposes actions in their order, in commands that are small enough for the log. Ends at the first command that is
/// refused.
pub async fn propose_all(
    raft: &raft::Raft,
    at: UnixTime,
    actions: Vec<Action>,
    deadline: Duration,
) -> Result<(), Error> {
    for actions in split_by_size(actions, MAX_COMMAND_BYTES) {
        propose(raft, at, actions, deadline).await?;
    }
    Ok(())
}

/// The log index of an accepted command, or the refusal.
pub fn accepted(reply: CommandReply) -> Result<u64, Error> {
    match reply.refusal {
        Some(refusal) => Err(Error::Refused(refusal)),
        None => Ok(reply.index),
    }
}

/// Proposes the actions of a plan, in commands that are small enough for the log. Actions succeed or fail separately.
/// Returns the refusals. The caller does not repeat refused actions, but plans again from the newer state.
pub async fn propose_plan(
    raft: &raft::Raft,
    at: UnixTime,
    actions: Vec<Action>,
    deadline: Duration,
) -> Result<Vec<Refusal>, Error> {
    let mut refusals = Vec::new();
    for actions in split_by_size(actions, MAX_COMMAND_BYTES) {
        let command = Command { at_ns: at.as_ns(), actions, best_effort: true, ..Command::default() };
        refusals.extend(propose_command(raft, &command, deadline).await?.left_out);
    }
    Ok(refusals)
}

/// Splits a list of actions into parts of at most `max_bytes` encoded bytes. A larger action is a part of its own.
fn split_by_size(actions: Vec<Action>, max_bytes: usize) -> impl Iterator<Item = Vec<Action>> {
    let mut actions = actions.into_iter();
    std::iter::from_fn(move || {
        let mut size = 0;
        let fits = |action: &&Action| {
            let least = if matches!(action.kind, Some(action::Kind::Node(_))) { NODE_CHANGE_BYTES } else { 0 };
            // With the tag and the length prefix of a repeated field.
            size += least.max(action.encoded_len() + 6);
            size <= max_bytes
        };
        // Actions are large, so each is moved once at most.
        let count = actions.as_slice().iter().take_while(fits).count().max(1);
        let part: Vec<_> = match count == actions.len() {
            true => std::mem::take(&mut actions).collect(),
            false => actions.by_ref().take(count).collect(),
        };
        (!part.is_empty()).then_some(part)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::StateMachine as _;
    use skep_proto::v1::{ApiCall, Node, TaskChange};

    fn action(id: &str) -> Action {
        Action::new(TaskChange { id: id.into(), ..TaskChange::default() })
    }

    #[test]
    fn event_streams_end_when_a_snapshot_is_restored() {
        let store = Store::default();
        let mut image = Vec::new();
        assert!(raft::StateMachine::snapshot(&store)(&mut image).is_ok());
        let mut before = store.events();
        assert!(raft::StateMachine::restore(&store, &mut image.as_slice()).is_ok());
        let mut after = store.events();
        let node = Node { id: "n".into(), ..Node::default() };
        let put = Action::put(node);
        let command = Command { at_ns: 1, actions: vec![put], ..Command::default() };
        assert!(raft::StateMachine::apply(&store, 1, &command.encode_to_vec()).is_ok());
        assert_eq!(before.try_recv().err(), Some(broadcast::error::TryRecvError::Closed));
        assert_eq!(after.try_recv().map(|applied| applied.index), Ok(1));
    }

    #[test]
    fn the_size_of_batches_changes_no_state_reply_or_event() -> std::io::Result<()> {
        let command = |call: &str, nodes: &[&str], best_effort| {
            let actions = nodes.iter().map(|&id| Action::put(Node { id: id.into(), ..Node::default() })).collect();
            let call = Some(ApiCall { id: call.into(), ..ApiCall::default() });
            Command { at_ns: 1, actions, best_effort, call }.encode_to_vec()
        };
        let log = [
            command("first", &["a"], false),
            command("refused after its first action", &["undone", "a"], false),
            command("partly applied", &["a", "b"], true),
            vec![0xff],
            command("second", &["c"], false),
            command("second", &["c"], false),
            command("refused", &["d", "c"], false),
            command("third", &["d"], false),
        ];
        let log: Vec<_> = (1..).zip(log.iter().map(Vec::as_slice)).collect();
        let mut results = Vec::new();
        for size in 1..=log.len() {
            let (store, mut replies, mut snapshot) = (Store::default(), Vec::new(), Vec::new());
            let mut events = store.events();
            for batch in log.chunks(size) {
                replies.extend(store.apply_batch(batch)?);
            }
            assert_eq!(store.view().state.nodes().map(|node| &node.id).collect::<Vec<_>>(), ["a", "b", "c", "d"]);
            assert_eq!(std::iter::from_fn(|| Some(events.try_recv().ok()?.index)).collect::<Vec<_>>(), [1, 3, 5, 8]);
            assert_eq!(replies[4], replies[5], "a repeated call gets the first reply");
            store.snapshot()(&mut snapshot)?;
            results.push((replies, snapshot));
        }
        assert!(results.iter().all(|result| *result == results[0]));
        Ok(())
    }

    #[test]
    fn actions_are_split_in_order_and_within_the_size_limit() {
        let actions: Vec<Action> = (0..100).map(|number| action(&format!("task-{number:03}"))).collect();
        let parts: Vec<_> = split_by_size(actions.clone(), 100).collect();
        assert!(parts.len() > 1);
        assert!(parts.iter().all(|part| part.iter().map(|action| action.encoded_len() + 6).sum::<usize>() <= 100));
        assert_eq!(parts.into_iter().flatten().collect::<Vec<_>>(), actions);
        assert_eq!(split_by_size(vec![action(&"x".repeat(500))], 100).count(), 1);
        assert_eq!(split_by_size(Vec::new(), 100).count(), 0);
    }

    #[tokio::test]
    async fn each_proposer_gets_its_own_result_and_one_that_has_left_changes_nothing() -> Result<(), Error> {
        use futures::FutureExt as _;
        use futures::future::try_join_all;
        use skep_proto::id::NodeId;
        use skep_proto::v1::Node;

        let (_dir, manager) = crate::testing::start_single_manager(Vec::new()).await;
        let add = |id: String| {
            let put = Action::put(Node { id, ..Node::default() });
            propose(manager.raft(), crate::control::now(), vec![put], Duration::from_secs(120))
        };
        let mut events = manager.store().events();
        assert!(add("left".into()).now_or_never().is_none());
        // More commands than fit into one group commit.
        let indexes = try_join_all((0..512).map(|number| add(number.to_string()))).await?;
        let applied: Vec<_> = std::iter::from_fn(|| events.try_recv().ok()).collect();
        for (number, index) in indexes.into_iter().enumerate() {
            let command = applied.iter().find(|command| command.index == index);
            assert_eq!(command.map(|command| command.changes[0].id.to_string()), Some(number.to_string()));
        }
        assert_eq!(manager.store().view().state.node(NodeId::new("left")), None);
        Ok(())
    }
}
