//! A second Tokio runtime, for the connections of a large cluster.
//!
//! A runtime polls its tasks in the order in which they became ready. When thousands of nodes reconnect, that takes seconds. Raft's
//! messages must not wait among them, or the leader's lease ends. Neither must the loop that accepts connections: if the kernel's queue
//! overflows, the port looks like that of a failed machine.

use std::io;
use std::os::fd::AsFd as _;
use std::sync::OnceLock;

use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};

/// Starts the runtime at the first call, so that a small cluster needs no further threads. `None`: it can't be started.
pub(super) fn handle() -> Option<&'static Handle> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let start = || {
        Builder::new_multi_thread().thread_name("connections").enable_all().build().inspect_err(|error| {
            tracing::warn!(%error, "can't start the threads for many workers; restart the daemon, or reconnects may cause elections");
        })
    };
    RUNTIME.get_or_init(start).as_ref().ok().map(Runtime::handle)
}

/// Lets the runtime wait for the events of a socket. `None`: the process lacks threads or descriptors, and nothing has changed.
pub(super) fn adopt(socket: &mut TcpStream) -> Option<&'static Handle> {
    let runtime = handle()?;
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned().ok()?.into()).ok()?;
    Some(runtime)
}
