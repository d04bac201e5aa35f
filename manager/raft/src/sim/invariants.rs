//! The invariants of the simulation: all managers apply the same entries, acknowledged commands are not lost, and a
//! manager that was restarted does not lead again in the same term.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

use skep_history::State;

use super::reads;

/// Records the events of all managers, and checks them.
#[derive(Default)]
pub(super) struct Invariants(Mutex<Records>);

#[derive(Default)]
struct Records {
    /// Index -> command, as the first manager applied it.
    applied: BTreeMap<u64, u64>,
    /// Command -> index, as the first manager applied it.
    indexes: BTreeMap<u64, u64>,
    /// Acknowledged command -> index.
    acknowledged: BTreeMap<u64, u64>,
    /// Term and leader -> the run of the leader.
    leaders: BTreeMap<(u64, u64), u64>,
    /// The first violation.
    violation: Option<String>,
}

impl Records {
    fn record_violation(&mut self, violation: String) {
        self.violation.get_or_insert(violation);
    }
}

impl Invariants {
    fn records(&self) -> MutexGuard<'_, Records> {
        self.0.lock().unwrap()
    }

    /// A manager has applied a command.
    pub(super) fn record_applied(&self, manager: u64, index: u64, command: u64) {
        let mut records = self.records();
        let first = *records.applied.entry(index).or_insert(command);
        if first != command {
            let text = format!("entry {index} is command {first}, but on manager {manager} it is command {command}");
            records.record_violation(text);
        }
        let first = *records.indexes.entry(command).or_insert(index);
        if first != index {
            let text = format!("command {command} is entry {first}, but on manager {manager} it is entry {index}");
            records.record_violation(text);
        }
    }

    /// A client's command was acknowledged.
    pub(super) fn record_acknowledged(&self, command: u64, index: u64) {
        let mut records = self.records();
        if records.applied.get(&index) != Some(&command) {
            let text = format!("command {command} was acknowledged as entry {index}, which is another command");
            records.record_violation(text);
        }
        records.acknowledged.insert(command, index);
    }

    /// The value that clients replace (see `reads`), after the entry with this index.
    pub(super) fn value_at(&self, index: u64) -> State {
        reads::state(self.records().applied.range(..=index))
    }

    /// A manager leads.
    pub(super) fn record_leader(&self, term: u64, manager: u64, run: u64) {
        let mut records = self.records();
        let first = *records.leaders.entry((term, manager)).or_insert(run);
        if first != run {
            let text = format!("manager {manager} leads in term {term} again after a restart, without an election");
            records.record_violation(text);
        }
    }

    pub(super) fn record_violation(&self, violation: String) {
        self.records().record_violation(violation);
    }

    pub(super) fn violation(&self) -> Option<String> {
        self.records().violation.clone()
    }

    /// The number of acknowledged commands.
    pub(super) fn count(&self) -> usize {
        self.records().acknowledged.len()
    }

    /// Checks that the final state of a manager contains all acknowledged commands, and is the same as on other
    /// managers.
    pub(super) fn check_final_state(&self, manager: u64, state: &BTreeMap<u64, u64>) {
        let mut records = self.records();
        let lost = records.acknowledged.iter().filter(|(command, index)| state.get(index) != Some(command)).count();
        if lost > 0 {
            let all = records.acknowledged.len();
            records.record_violation(format!("manager {manager} lacks {lost} of {all} acknowledged commands"));
        }
        if *state != records.applied {
            records.record_violation(format!("the state of manager {manager} differs from the applied commands"));
        }
    }
}
