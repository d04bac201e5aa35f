//! A second Tokio runtime, for the connections of a large cluster.

use std::os::fd::AsFd as _;

use skep_manager::side_runtime::SideRuntime;
use tokio::net::TcpStream;
use tokio::runtime::Handle;

/// See [`SideRuntime::handle`].
pub(super) fn handle() -> Option<&'static Handle> {
    static RUNTIME: SideRuntime = SideRuntime::new("connections");
    RUNTIME.handle()
}

/// Lets the runtime wait for the events of a socket. `None`: the process lacks threads or descriptors, and nothing has
/// changed.
pub(super) fn adopt(socket: &mut TcpStream) -> Option<&'static Handle> {
    let runtime = handle()?;
    let _entered = runtime.enter();
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned().ok()?.into()).ok()?;
    Some(runtime)
}
