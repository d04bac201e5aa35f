//! Further Tokio runtimes, for the work that grows with the number of nodes.
//!
//! A runtime polls its tasks in the order in which they became ready. When thousands of nodes reconnect, that takes
//! seconds. Raft's messages must not wait among them, or the leader's lease ends. Neither must the loop that accepts
//! connections: if the kernel's queue overflows, the port looks like that of a failed machine.

use std::io;
use std::sync::OnceLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime that starts at its first use, so that a small cluster needs no further threads.
#[derive(Debug)]
pub struct SideRuntime {
    threads: &'static str,
    runtime: OnceLock<io::Result<Runtime>>,
}

impl SideRuntime {
    /// `threads`: the name of its threads.
    pub const fn new(threads: &'static str) -> Self {
        Self { threads, runtime: OnceLock::new() }
    }

    /// `None`: the runtime can't be started. The first call logs why.
    pub fn handle(&self) -> Option<&Handle> {
        let start = || {
            Builder::new_multi_thread().thread_name(self.threads).enable_all().build().inspect_err(|error| {
                tracing::warn!(%error, "failed to start the threads that serve worker nodes; restart the daemon, or \
                    many workers reconnecting at once may cause a leader election");
            })
        };
        self.runtime.get_or_init(start).as_ref().ok().map(Runtime::handle)
    }
}
