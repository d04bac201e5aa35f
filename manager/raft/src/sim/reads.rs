//! Clients that read a value from random managers and replace the version that they have read. Their results must be
//! linearizable.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use skep_history::{Event, Operation, State, check};
use tokio::time::{Instant, sleep};

use super::cluster::Running;
use super::invariants::Invariants;
use super::millis;

/// Deadline for the answer of a manager.
const ANSWER_DEADLINE: Duration = Duration::from_millis(500);
/// The number of values that each client can write. No two clients write the same value.
const VALUES_PER_CLIENT: u64 = 1 << 20;

/// The operations of all clients.
#[derive(Clone, Default)]
pub(super) struct Reads(Arc<Mutex<Vec<Operation>>>);

/// A command that replaces a version of the value. The commands of other clients are less than 2^32 and match no
/// version.
fn command(replaces: u64, value: u64) -> u64 {
    ((replaces + 1) << 32) | value
}

/// The value after these entries. A command replaces the value if it contains the current version, which is the index
/// of an entry.
pub(super) fn state<'a>(entries: impl Iterator<Item = (&'a u64, &'a u64)>) -> State {
    entries.fold(State { version: 0, value: 0 }, |state, (index, command)| {
        if command >> 32 == state.version + 1 {
            State { version: *index, value: command & u64::from(u32::MAX) }
        } else {
            state
        }
    })
}

impl Reads {
    /// Reads and writes until this task is aborted. `number`: the number of the client, from 1.
    pub(super) async fn client(
        self,
        number: u64,
        seed: u64,
        running: Arc<Mutex<Vec<Running>>>,
        invariants: Arc<Invariants>,
    ) {
        let (mut rng, mut value) = (StdRng::seed_from_u64(seed), number * VALUES_PER_CLIENT);
        let start = Instant::now();
        loop {
            sleep(millis(&mut rng, 0, 40)).await;
            let Some(manager) = running.lock().unwrap().choose(&mut rng).cloned() else { continue };
            let asked = start.elapsed();
            if manager.raft.read_barrier(ANSWER_DEADLINE).await.is_err() {
                continue;
            }
            let found = manager.value();
            // A client gets no answer from a crashed manager.
            if manager.process.crashed.is_cancelled() {
                continue;
            }
            self.add(asked, start.elapsed(), Event::Read(found));
            if rng.random_bool(0.5) {
                continue;
            }
            value += 1;
            let (asked, replaces) = (start.elapsed(), found.version);
            // Record the operation before the call, because this task may be aborted during the call.
            let operation = self.add(asked, asked, Event::InDoubt { replaces, value });
            let command = command(replaces, value).to_be_bytes().into();
            let done = manager.raft.propose(command, ANSWER_DEADLINE).await;
            if let Ok(done) = done
                && !manager.process.crashed.is_cancelled()
            {
                let accepted = invariants.value_at(done.index).version == done.index;
                let event = if accepted { Event::Updated { replaces, value } } else { Event::Refused { replaces } };
                self.0.lock().unwrap()[operation] = Operation { begun: asked, ended: start.elapsed(), event };
            }
        }
    }

    /// Records an operation, and returns its index.
    fn add(&self, begun: Duration, ended: Duration, event: Event) -> usize {
        let mut operations = self.0.lock().unwrap();
        operations.push(Operation { begun, ended, event });
        operations.len() - 1
    }

    /// The first violation of linearizability.
    pub(super) fn violation(&self) -> Option<String> {
        check(0, &self.0.lock().unwrap()).first().map(ToString::to_string)
    }

    /// The number of operations.
    pub(super) fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}
