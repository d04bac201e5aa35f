//! Connections of the `rtnetlink` crate in a namespace, with a deadline. For links that are set up once: those of the
//! lab and of the tunnel. [`crate::link`] explains why the driver has its own socket.

use std::io;
use std::time::Duration;

use futures::StreamExt;
use rtnetlink::LinkUnspec;
use rustix::io::Errno;

use crate::ns::{self, Namespace};

pub use rtnetlink::Handle;

/// Time limit for all requests of one connection. The kernel usually answers each within microseconds.
const DEADLINE: Duration = Duration::from_secs(10);

/// Why a connection or a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The socket could not be opened.
    #[error("open a netlink socket: {0}")]
    Socket(#[source] io::Error),
    /// The socket failed, or the kernel did not answer in time.
    #[error("netlink: no answer from the kernel within {} s", DEADLINE.as_secs())]
    NoAnswer,
    /// A request for a link failed.
    #[error("{what}: {why}")]
    Link {
        /// The request, with the name of the link.
        what: String,
        /// The error of the kernel or of the library.
        why: String,
    },
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Runs `requests` with a new connection in `namespace`; `None` = that of the calling thread.
pub async fn connect<T, E: From<Error>>(
    namespace: Option<&Namespace>,
    requests: impl AsyncFnOnce(&Handle) -> Result<T, E>,
) -> Result<T, E> {
    let runtime = tokio::runtime::Handle::current();
    let open = || {
        let _context = runtime.enter();
        rtnetlink::new_connection()
    };
    let opened = match namespace {
        Some(namespace) => namespace.run(open).map_err(Error::from)?,
        None => open(),
    };
    let (connection, handle, _) = opened.map_err(Error::Socket)?;
    tokio::select! {
        // If the socket fails, all requests fail with it. The end of the connection has priority, as it is the cause.
        biased;
        _ = tokio::time::timeout(DEADLINE, connection) => Err(Error::NoAnswer.into()),
        result = requests(&handle) => result,
    }
}

/// The index of the link of that name.
pub async fn index(handle: &Handle, name: &str) -> Result<u32, Error> {
    let failed = |why| Error::Link { what: format!("find link {name}"), why };
    match handle.link().dump().match_name(name).execute().next().await {
        Some(Ok(link)) => Ok(link.header.index),
        Some(Err(error)) => Err(failed(error.to_string())),
        None => Err(failed("the answer can't be read".to_owned())),
    }
}

/// Deletes the link of that name, if it exists.
pub async fn remove_link(handle: &Handle, name: &str) -> Result<(), Error> {
    match handle.link().del(LinkUnspec::new_with_name(name).build()).execute().await {
        Ok(()) => Ok(()),
        Err(rtnetlink::Error::NetlinkError(error)) if -error.code == Errno::NODEV.raw_os_error() => Ok(()),
        Err(error) => Err(Error::Link { what: format!("delete link {name}"), why: error.to_string() }),
    }
}
