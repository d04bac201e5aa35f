//! Links, addresses, routes, rules, neighbours and forwarding entries of one network namespace, over rtnetlink.
//!
//! Every call is one request with its answer, and changes only the object that the caller named. The driver has one
//! [`Handle`] for each namespace.
//!
//! Calls on one handle are combined: if several are polled together (`futures::join!`, `join_all`), the kernel receives
//! them in one system call, in the order of their first poll. For this reason the driver has its own socket: the
//! `rtnetlink` crate sends each request separately and receives its answer in another task, which takes longer than the
//! kernel's work. Where speed does not matter, use that crate through [`crate::rtnl`].

mod address;
mod device;
mod dump;
mod neighbour;
mod route;
mod socket;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;

use self::socket::{Failed, Socket};
use crate::ns::{self, Namespace};

pub use address::Address;
pub use device::{Bridge, Change, Port, Shared, SharedMode, VethEnd, Vxlan};
pub use dump::{Kind, Link};
pub use ipnet::IpNet;
pub use neighbour::{Fdb, FdbTarget, Neighbour};
pub use netlink_packet_route::link::{IpVlanMode, MacVlanMode};
pub use route::{Route, RouteScope, RouteType, Rule, TABLE_MAIN};
pub use skep_common::Mac;

/// How long to wait for an answer of the kernel, which usually takes microseconds.
const DEADLINE: Duration = Duration::from_secs(5);
/// How often a dump is repeated if the objects change during it.
const ATTEMPTS: usize = 8;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The object exists already.
    #[error("{0}: already exists")]
    AlreadyExists(String),
    /// The object or its link does not exist.
    #[error("{0}: no such object")]
    NotFound(String),
    /// Any other refusal of the kernel.
    #[error("{what}: {}", std::io::Error::from(*errno))]
    Refused {
        /// The request, with its object.
        what: String,
        /// The kernel's error number.
        errno: Errno,
    },
    /// An invalid value. The request was not sent.
    #[error("{what}: {why}")]
    Invalid {
        /// The request, with its object.
        what: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// The kernel did not answer within five seconds.
    #[error("{0}: no answer from the kernel within {seconds} s", seconds = DEADLINE.as_secs())]
    TimedOut(String),
    /// The socket failed.
    #[error("{what}: netlink socket: {}", std::io::Error::from(*errno))]
    Broken {
        /// The request, with its object.
        what: String,
        /// The system's error number.
        errno: Errno,
    },
    /// The objects changed during each attempt to list them; try again later.
    #[error("{0}: the kernel's network configuration changed during each attempt to read it")]
    Interrupted(String),
    /// The kernel's answer had an unexpected type.
    #[error("{0}: unexpected answer from the kernel")]
    Unexpected(String),
    /// The socket could not be opened.
    #[error("open a netlink socket: {0}")]
    Socket(#[source] std::io::Error),
    /// The namespace could not be entered.
    #[error(transparent)]
    Namespace(#[from] ns::Error),
}

/// Result of this module.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    fn from_errno(what: String, errno: Errno) -> Self {
        match errno {
            Errno::EXIST => Self::AlreadyExists(what),
            Errno::NODEV | Errno::NOENT | Errno::SRCH | Errno::ADDRNOTAVAIL => Self::NotFound(what),
            errno => Self::Refused { what, errno },
        }
    }
}

/// For removals: ignores the error that the object does not exist.
pub fn absent_is_fine(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::NotFound(_)) => Ok(()),
        other => other,
    }
}

/// For additions of objects without further properties: ignores the error that the object exists.
pub fn present_is_fine(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::AlreadyExists(_)) => Ok(()),
        other => other,
    }
}

/// Every IPv4 address: the destination of a default route.
pub const ALL_V4: IpNet = IpNet::new_assert(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);
/// Every IPv6 address: the destination of a default route.
pub const ALL_V6: IpNet = IpNet::new_assert(IpAddr::V6(Ipv6Addr::UNSPECIFIED), 0);

/// A netlink socket in one namespace. Clones share it.
#[derive(Debug, Clone)]
pub struct Handle {
    socket: Arc<Mutex<Socket>>,
}

/// A request whose result is awaited. Dropping it discards the result.
struct Posted<'a> {
    handle: &'a Handle,
    sequence: u32,
}

impl Drop for Posted<'_> {
    fn drop(&mut self) {
        self.handle.socket().abandon(self.sequence);
    }
}

impl Handle {
    /// Opens a socket in `namespace`.
    pub fn open(namespace: &Namespace) -> Result<Self> {
        namespace.run(Self::here)?
    }

    /// Opens a socket in the namespace of the calling thread.
    pub fn here() -> Result<Self> {
        Ok(Self { socket: Arc::new(Mutex::new(Socket::here().map_err(Error::Socket)?)) })
    }

    fn socket(&self) -> MutexGuard<'_, Socket> {
        self.socket.lock()
    }

    /// Sends a request, together with others that are polled at the same time.
    async fn act(&self, message: RouteNetlinkMessage, flags: u16, what: impl FnOnce() -> String) -> Result<()> {
        let posted = Posted { handle: self, sequence: self.socket().post(message, flags) };
        // Let other calls post their requests first.
        yield_once().await;
        let outcome = self.socket().outcome(posted.sequence);
        outcome.map_err(|failed| failed_to(what(), failed))
    }

    /// Sends a query and collects the results of `pick`.
    async fn query<T>(
        &self,
        message: RouteNetlinkMessage,
        dump: bool,
        what: impl Fn() -> String,
        mut pick: impl FnMut(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<Vec<T>> {
        // Objects that the library can't parse are of types that are not needed here.
        let parse = |bytes: &[u8]| match NetlinkMessage::deserialize(bytes).ok()?.payload {
            NetlinkPayload::InnerMessage(object) => pick(object),
            _ => None,
        };
        self.query_bytes(message, dump, what, parse).await
    }

    /// `pick` gets each message with its netlink header. Repeats a dump if the objects changed during it.
    async fn query_bytes<T>(
        &self,
        message: RouteNetlinkMessage,
        dump: bool,
        what: impl Fn() -> String,
        mut pick: impl FnMut(&[u8]) -> Option<T>,
    ) -> Result<Vec<T>> {
        for _ in 0..ATTEMPTS {
            let found = self.socket().query(message.clone(), dump, &mut pick);
            match found {
                Err(Failed::Interrupted) => yield_once().await,
                other => return other.map_err(|failed| failed_to(what(), failed)),
            }
        }
        Err(Error::Interrupted(what()))
    }
}

fn failed_to(what: String, failed: Failed) -> Error {
    match failed {
        Failed::Unencodable => Error::Invalid { what, why: "a value does not fit into a netlink message" },
        Failed::Refused(errno) => Error::from_errno(what, errno),
        Failed::TimedOut => Error::TimedOut(what),
        Failed::Interrupted => Error::Interrupted(what),
        Failed::Socket(errno) => Error::Broken { what, errno },
    }
}

/// Lets futures that are polled together with the caller run once.
async fn yield_once() {
    let mut yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
